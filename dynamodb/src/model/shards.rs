//! The shards of a stream, and their lineage.
//!
//! A stream has one open shard in each tablet, so that an item and its record take a single log
//! entry. After a split, a *generation* of more shards replaces all open ones. Their counts are
//! distinct powers of 2, so the total has one bit for each generation.
//!
//! ```text
//! shard_count = 10 = 2 + 8      |       0       |       1       |   closed
//!                               | 2 | 3 | 4 | 5 | 6 | 7 | 8 | 9 |   open
//! ```

use super::schema::{Buckets, Stream, StreamDefinition};
use std::ops::Range;
use treering_replication::base::token::Tablets;

/// The place of a shard in its stream.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Shard {
    /// The numbers of shards in all earlier generations, and in its own.
    earlier_count: u32,
    pub(super) count: u32,
    /// Its position in its generation.
    pub(super) index: u32,
}

fn last_generation_count(total: u32) -> u32 {
    total.checked_ilog2().map_or(0, |bit| 1 << bit)
}

fn first_generation_count(total: u32) -> u32 {
    total & total.wrapping_neg()
}

impl Shard {
    /// Returns its number in the stream, which is larger than that of its parent.
    pub(crate) fn number(self) -> u32 {
        self.earlier_count + self.index
    }

    /// Returns the number of its ancestors.
    pub(crate) fn generation(self) -> u32 {
        self.earlier_count.count_ones()
    }

    pub(crate) fn parent(self) -> Option<Shard> {
        let count = last_generation_count(self.earlier_count);
        let index = self.index / self.count.checked_div(count)?;
        Some(Shard { earlier_count: self.earlier_count - count, count, index })
    }
}

impl Stream {
    pub(crate) fn shard(self, number: u32) -> Option<Shard> {
        let mut earlier_count = 0;
        while earlier_count < self.shard_count {
            let count = first_generation_count(self.shard_count - earlier_count);
            if number < earlier_count + count {
                return Some(Shard { earlier_count, count, index: number - earlier_count });
            }
            earlier_count += count;
        }
        None
    }

    /// Returns the open shard that covers one of `part_count` equal parts of the ring.
    pub(super) fn open_shard(self, part: u32, part_count: u32) -> Shard {
        let count = last_generation_count(self.shard_count);
        Shard { earlier_count: self.shard_count - count, count, index: part / (part_count / count) }
    }

    /// Returns the numbers of the shards that have replaced `parent`.
    pub(crate) fn children(self, parent: Shard) -> Range<u32> {
        let first = parent.earlier_count + parent.count;
        let count = first_generation_count(self.shard_count - first) / parent.count;
        first + parent.index * count..first + (parent.index + 1) * count
    }

    /// Adds a generation if a tablet of the table has no open shard.
    pub(crate) fn covering(self, buckets: Buckets, tablets: Tablets) -> Stream {
        let count = tablets.count().min(buckets.count);
        let added = if count > self.shard_count { count } else { 0 };
        Stream { shard_count: self.shard_count + added, ..self }
    }
}

impl StreamDefinition {
    /// Returns false once the shard has its last record.
    pub(crate) fn is_open(&self, shard: Shard) -> bool {
        self.is_enabled && self.stream.children(shard).is_empty()
    }
}
