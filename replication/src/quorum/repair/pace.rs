//! Spaces the repair rounds that a shard leads.
//!
//! A round reads its tablet's tombstone index, and adds up the changes of its Merkle leaves that
//! are still in the memtables. With few tablets, that is a large part of the keyspace each time.

use crate::base::token::Tablets;
use crate::storage::LEAVES_PER_TABLET;

/// The least pause between two rounds of a keyspace that this node leads.
const PAUSE_US: u64 = 100_000;
/// A round is followed by one pause for this many entries that it may have to read.
const ENTRIES_PER_PAUSE: u64 = 128;
/// Those pauses add up to at most this number in a pass over all tablets.
const PAUSES_PER_PASS: u64 = 256;

/// The inputs that determine the pause after a round.
#[derive(Clone, Copy, Debug)]
pub(super) struct Workload {
    pub(super) tablets: Tablets,
    /// The tablets whose rounds this node leads, and those of them that this shard has.
    pub(super) led_count: u64,
    pub(super) owned_count: u64,
    /// The keys of this shard's jobs, except purges. The engine does not know which are flushed.
    pub(super) record_count: u64,
    /// The size of the last tombstone index that this shard has read.
    pub(super) tombstone_count: u64,
}

#[derive(Debug, Default)]
pub(super) struct Pace {
    next_round_us: u64,
    /// The length of a pause in this shard, and their number after the current round.
    pause_us: u64,
    pause_count: u64,
    /// The leaf digests that the current round has read without finding a difference.
    equal_leaf_count: u64,
}

impl Pace {
    pub(super) fn is_due(&self, now_us: u64) -> bool {
        self.next_round_us <= now_us
    }

    /// Prepares the pause after the round that starts now. A shard without tablets only waits.
    pub(super) fn on_due(&mut self, now_us: u64, workload: Workload) {
        let Workload { led_count, owned_count, record_count, tombstone_count, .. } = workload;
        if owned_count == 0 {
            self.next_round_us = now_us + PAUSE_US;
            return;
        }
        // Each shard takes the share of the node's rate that it has of the tablets.
        self.pause_us = PAUSE_US * led_count / owned_count;
        let tablet_count = u64::from(workload.tablets.count());
        let entry_count = record_count * led_count / owned_count / tablet_count + tombstone_count;
        self.pause_count =
            (entry_count / ENTRIES_PER_PAUSE).min(PAUSES_PER_PASS / tablet_count).max(1);
    }

    /// Records that an exchange has read `leaf_count` digests and found no difference. Each full
    /// tree adds one more pause after the round, which limits the CPU use of an idle cluster.
    pub(super) fn on_digests_equal(&mut self, leaf_count: usize) {
        self.equal_leaf_count += leaf_count as u64;
    }

    pub(super) fn on_finished(&mut self, now_us: u64) {
        let leaf_count = std::mem::take(&mut self.equal_leaf_count);
        let extra_us = self.pause_us * leaf_count / u64::from(LEAVES_PER_TABLET);
        self.next_round_us = now_us + self.pause_us * self.pause_count + extra_us;
    }
}
