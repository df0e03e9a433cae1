//! How the tablets of a keyspace are divided between the shards of a node.
//!
//! A *shard* is a part of a node's state machine that can run on its own thread. Shard 0, the
//! *control shard*, runs the node itself and the engines that cannot be divided. Each other shard
//! runs its own instance of an engine, which sees only the events of that shard's tablets. Nothing
//! that is stored or sent depends on the number of shards.
//!
//! When a Raft keyspace splits, its new tablets get their own shards. The tablets of a quorum
//! keyspace stay on the shard of their ancestor, so that the requests in flight can continue, until
//! the node reassigns them (`node::reshard`).

use crate::base::ids::{KeyspaceId, RangeId, TabletId};
use crate::base::token::{Ranges, Token};
use bytes::Bytes;

/// The maximum number of shards besides the control shard.
pub const SHARD_COUNT_MAX: usize = 64;

/// The bits of a request id above these hold the shard that issued it.
const ID_BITS: u32 = 57;

/// What a message between engines refers to. It determines the shard that receives the message.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum MessageSubject {
    /// A request for the tablet that contains this token.
    Token(Token),
    /// A request for this tablet.
    Tablet(TabletId),
    /// A request for the range with this stable id, which may have split since. Only the `raft`
    /// engine uses it.
    #[doc(hidden)]
    Range(u32),
    /// The response to a request whose id counts up from
    /// [`EngineContext::first_id`](super::EngineContext::first_id).
    Response(u64),
    /// Any shard can handle the message.
    Any,
}

/// A function that returns the subject of an encoded message. It runs on the receiving thread, so
/// it should not decode more than it needs.
pub type MessageClassifier = fn(&Bytes) -> MessageSubject;

/// The position of a shard among those that divide the tablets.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ShardPosition {
    pub(crate) index: usize,
    /// The number of shards besides the control shard.
    pub(crate) count: usize,
}

impl ShardPosition {
    /// Returns whether an engine on this shard is responsible for `tablet`. An engine on the
    /// control shard is the only one of its keyspace.
    #[inline]
    pub(crate) fn owns(self, keyspace: KeyspaceId, tablet: TabletId) -> bool {
        self.index == 0 || self.index == shard_of_tablet(keyspace, tablet, self.count)
    }

    /// Returns the first request id of this shard in the process `process`.
    pub(crate) fn first_id(self, process: u64) -> u64 {
        (process << 24) & ((1 << ID_BITS) - 1) | (self.index as u64) << ID_BITS
    }
}

/// Returns the shard that issued a request id.
#[inline]
pub(crate) fn shard_of_id(id: u64) -> usize {
    (id >> ID_BITS) as usize
}

/// Returns the shard, from 1 to `count`, that owns a tablet.
///
/// Each run of `count` tablets covers every shard once, from a pseudo-random start. The tablets of
/// a node therefore spread evenly whether they are adjacent or a fixed distance apart.
#[inline]
pub(crate) fn shard_of_tablet(keyspace: KeyspaceId, tablet: TabletId, count: usize) -> usize {
    let count = count as u32;
    let run = u64::from(keyspace.0) << 32 | u64::from(tablet.0 / count);
    let mixed = (run ^ run >> 29).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let start = (mixed ^ mixed >> 32).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 40;
    1 + ((tablet.0 % count + start as u32) % count) as usize
}

/// Returns the shard of a range: that of the tablet which it was, is or will be.
#[inline]
pub(crate) fn shard_of_range(
    keyspace: KeyspaceId,
    ranges: Ranges,
    range: RangeId,
    count: usize,
) -> usize {
    shard_of_tablet(keyspace, ranges.locate(range).map_or(TabletId(0), |it| it.1), count)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tablets_per_shard(tablets: impl Iterator<Item = u32>, count: usize) -> Vec<usize> {
        let mut totals = vec![0; count];
        for tablet in tablets {
            totals[shard_of_tablet(KeyspaceId(1), TabletId(tablet), count) - 1] += 1;
        }
        totals
    }

    #[test]
    fn all_tablets_of_a_keyspace_spread_evenly() {
        for count in 1..=SHARD_COUNT_MAX {
            let totals = tablets_per_shard(0..256, count);
            assert!(totals.iter().all(|total| total.abs_diff(256 / count) <= 1), "{totals:?}");
        }
    }

    #[test]
    fn tablets_at_a_fixed_distance_use_every_shard() {
        let totals = tablets_per_shard((0..4096).step_by(8), 8);
        assert!(totals.iter().all(|total| (40..90).contains(total)), "{totals:?}");
    }

    #[test]
    fn ids_name_their_shard_whatever_the_clock() {
        for (index, process) in [(0, 1), (SHARD_COUNT_MAX, 1 << 26), (3, 1 << 40)] {
            let position = ShardPosition { index, count: SHARD_COUNT_MAX };
            assert_eq!(shard_of_id(position.first_id(process) + 1), index);
        }
    }
}
