//! A released hash map for sequentially allocated ids, kept so that existing programs still
//! compile. This crate uses `IdTable` instead.
//!
//! The hash is trivial and unkeyed, so the ids must not come from an untrusted source.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

/// A map from sequential ids to values.
pub type IdMap<V> = HashMap<u64, V, BuildHasherDefault<IdHasher>>;

/// The hasher of [`IdMap`]. It supports only `u64` keys.
///
/// `HashMap` selects a bucket with the low bits of the hash, and compares the top 7 bits before it
/// compares the key. This hasher fills both from the low bits of the id.
#[derive(Clone, Copy, Debug, Default)]
pub struct IdHasher(u64);

impl Hasher for IdHasher {
    #[inline]
    fn write_u64(&mut self, id: u64) {
        self.0 = id ^ (id << 57);
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("IdHasher supports only u64 keys");
    }

    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }
}
