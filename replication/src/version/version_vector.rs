//! Version vectors, which record the writes of one key that have been seen.
//!
//! A write is identified by its [`Dot`]: its coordinator's [`Incarnation`] and a counter. A version
//! vector stores the highest counter of each incarnation. That entry covers all of the
//! incarnation's writes to the key up to that counter. This is valid because a coordinator always
//! applies a new write on top of a record that includes its own earlier writes to the key.

use super::dot::{Dot, Incarnation};
use crate::base::error::{Error, Result};
use serde::{Deserialize, Serialize, Serializer};
use smallvec::SmallVec;

/// A version vector with one counter per node incarnation.
#[derive(Clone, Debug, Default, Deserialize, Eq, Hash, PartialEq)]
#[serde(try_from = "Vec<u8>")]
pub struct VersionVector {
    /// (incarnation, highest counter), sorted by incarnation, without duplicates. No counter is 0.
    pub(super) entries: SmallVec<[(Incarnation, u64); 3]>,
}

impl VersionVector {
    /// The version vector that covers no writes.
    pub const EMPTY: VersionVector = VersionVector { entries: SmallVec::new_const() };

    /// Returns whether the vector includes `dot` or a later dot of the same incarnation.
    #[inline]
    pub fn covers(&self, dot: Dot) -> bool {
        self.counter(dot.incarnation) >= dot.counter
    }

    /// Returns whether this vector covers every dot that `other` covers.
    pub fn covers_all(&self, other: &VersionVector) -> bool {
        other
            .entries
            .iter()
            .all(|&(incarnation, counter)| self.covers(Dot { incarnation, counter }))
    }

    /// Adds `dot`, and with it all earlier dots of its incarnation.
    pub fn add(&mut self, dot: Dot) {
        match self.entries.binary_search_by_key(&dot.incarnation, |entry| entry.0) {
            Ok(index) => self.entries[index].1 = self.entries[index].1.max(dot.counter),
            Err(index) => self.entries.insert(index, (dot.incarnation, dot.counter)),
        }
    }

    /// Merges `other` into this vector, keeping the higher counter of each incarnation.
    pub fn merge(&mut self, other: &VersionVector) {
        self.dots(other).for_each(|dot| self.add(dot));
    }

    /// Returns the highest dot of each incarnation.
    pub fn last_dots(&self) -> impl Iterator<Item = Dot> + '_ {
        self.dots(self)
    }

    /// Returns whether the vector covers no writes.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    fn dots<'a>(&self, vector: &'a VersionVector) -> impl Iterator<Item = Dot> + use<'a> {
        vector.entries.iter().map(|&(incarnation, counter)| Dot { incarnation, counter })
    }

    #[inline]
    fn counter(&self, incarnation: Incarnation) -> u64 {
        self.entries.iter().find(|entry| entry.0 == incarnation).map_or(0, |entry| entry.1)
    }
}

impl TryFrom<Vec<u8>> for VersionVector {
    type Error = Error;

    fn try_from(bytes: Vec<u8>) -> Result<VersionVector> {
        VersionVector::decode(&bytes)
    }
}

/// Serializes the encoding as one byte string. Postcard writes the same bytes as for the `Vec<u8>`
/// that is deserialized, but faster, which matters because every response contains a version
/// vector.
impl Serialize for VersionVector {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.encode())
    }
}
