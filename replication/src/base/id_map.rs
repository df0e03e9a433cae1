//! A hash map for sequentially allocated ids, such as those of requests in flight.
//!
//! Hundreds of thousands of entries per second are inserted, looked up by id and removed. A B-tree
//! would allocate and free a node of several kilobytes for every few entries. This map stops
//! allocating once it has grown.
//!
//! The hash is trivial and unkeyed. That is safe because the node allocates the ids itself, so an
//! attacker cannot choose ids that collide. Consecutive ids use adjacent buckets and therefore few
//! cache lines; a multiplicative hash makes a quorum write 2% slower. The iteration order is
//! deterministic but otherwise unspecified.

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
