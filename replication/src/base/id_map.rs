//! A map by ids that are given out one after the other.
//!
//! What is in work comes and goes by the hundred thousand a second, and is looked for by its id alone. An ordered map would make and drop a node of some kilobytes for every few of them; this one makes nothing once it
//! has grown. What hashes them is next to nothing and no secret: the ids are our own, nobody can choose them so that they collide. Ids that follow each other lie side by side, so what is in work takes few lines of the
//! cache; scattered by a multiplication it takes 2 % longer for a quorum write. Its order is the same in each run, but means nothing.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

/// Values by id.
pub type IdMap<V> = HashMap<u64, V, BuildHasherDefault<IdHasher>>;

/// The low bits of a hash say where an entry lies, the 7 highest are compared before its id is: so both are the low bits of the id.
#[derive(Clone, Copy, Debug, Default)]
pub struct IdHasher(u64);

impl Hasher for IdHasher {
    #[inline]
    fn write_u64(&mut self, id: u64) {
        self.0 = id ^ (id << 57);
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("an id is a number");
    }

    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }
}
