//! Stable watermarks, which decide when tombstones can be purged.
//!
//! Each write is identified by a [`Dot`]: the node that coordinated it, that node's incarnation
//! number (`birth`, which grows with every restart) and a counter. A *watermark* holds one dot per
//! node, and *covers* that node's writes up to that dot. The stable watermark of a tablet (a
//! replicated token range) covers only writes that all of its replicas have seen.
//!
//! Suppose that a replica's watermark covers a write, but the replica has no record of the key. The
//! write must then have been replaced or deleted. Covered tombstones can therefore be purged: a
//! stale copy of the value is still recognized as obsolete, however late it arrives. A watermark
//! advances only after an anti-entropy round that included all replicas of the tablet. Unlike
//! Cassandra's `gc_grace_seconds`, it does not depend on clocks.
//!
//! The idea comes from the node-wide clocks in "Concise Server-Wide Causality Management for
//! Eventually Consistent Data Stores" (Goncalves, Almeida, Baquero and Fonte, DAIS 2015). Here they
//! are kept per tablet, in addition to a dotted version vector per key.

use super::dot::{Dot, Incarnation};
use crate::base::error::{Error, Result};
use crate::base::ids::NodeId;
use crate::base::time::Timestamp;
use serde::{Deserialize, Serialize};

/// A set of writes, represented by the latest dot of each node. A dot covers all earlier writes of
/// its node, including those of earlier incarnations.
///
/// The stable watermark of a tablet holds the writes that every replica has seen.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(try_from = "Vec<u8>", into = "Vec<u8>")]
pub struct Watermark {
    /// The latest covered write of each node, as (node, (incarnation number, counter)). The inner
    /// pair is the write's *position*, and orders the writes of one node. Sorted by node, without
    /// duplicates.
    pub(super) entries: Vec<(NodeId, (u64, u64))>,
    /// An upper bound on the timestamps of purged writes. New writes get a later timestamp, as they
    /// would if the purged record still existed.
    pub time: Timestamp,
}

impl Watermark {
    /// The watermark that covers no writes.
    pub const NONE: Watermark = Watermark { entries: Vec::new(), time: Timestamp(0) };

    /// Returns whether `dot` is at or below the watermark.
    #[inline]
    pub fn covers(&self, dot: Dot) -> bool {
        let position = (dot.incarnation.birth, dot.counter);
        self.entries.iter().any(|&(node, covered_position)| {
            node == dot.incarnation.node && position <= covered_position
        })
    }

    /// Returns whether this watermark covers every write that `other` covers.
    pub(crate) fn covers_all(&self, other: &Watermark) -> bool {
        other.dots().all(|dot| self.covers(dot))
    }

    /// Raises the entry of the dot's node to `dot`, unless it is already higher.
    pub fn raise(&mut self, dot: Dot) {
        let (node, position) = (dot.incarnation.node, (dot.incarnation.birth, dot.counter));
        match self.entries.binary_search_by_key(&node, |entry| entry.0) {
            Ok(index) => self.entries[index].1 = self.entries[index].1.max(position),
            Err(index) => self.entries.insert(index, (node, position)),
        }
    }

    /// Removes the entry of `node`, so that none of its writes are covered.
    pub fn remove_node(&mut self, node: NodeId) {
        self.entries.retain(|entry| entry.0 != node);
    }

    /// Merges `other` into this watermark, keeping the higher entry of each node and the later
    /// time.
    pub fn merge(&mut self, other: &Watermark) {
        other.dots().for_each(|dot| self.raise(dot));
        self.time = self.time.max(other.time);
    }

    /// Returns the latest covered dot of each node.
    pub fn dots(&self) -> impl Iterator<Item = Dot> + '_ {
        self.entries.iter().map(|&(node, (incarnation_number, counter))| Dot {
            incarnation: Incarnation { node, birth: incarnation_number },
            counter,
        })
    }
}

impl TryFrom<Vec<u8>> for Watermark {
    type Error = Error;

    fn try_from(bytes: Vec<u8>) -> Result<Watermark> {
        Watermark::decode(&bytes)
    }
}

impl From<Watermark> for Vec<u8> {
    fn from(watermark: Watermark) -> Vec<u8> {
        watermark.encode()
    }
}
