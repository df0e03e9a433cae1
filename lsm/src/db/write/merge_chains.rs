//! Keeps the operand chains of frequently merged keys short, even if nothing reads those keys.
//!
//! A read that applies many operands caches its result in the memtable, and later reads continue
//! from there. After about 1 in 256 merges, the writer therefore reads its own key if that key has
//! a long chain. No read then has to apply more than a few hundred operands, and each operand is
//! applied about once. Sampling by sequence number needs no state per key, and is deterministic.

use crate::base::key::{KeyspaceId, Kind, SequenceNumber};
use crate::db::state::DbInner;
use crate::format::batch::BatchReader;
use crate::version::blob_scan::ValueMode;

/// A merge is sampled with a probability of 1 in 2 to this power.
const SAMPLE_BITS: u32 = 8;

/// Multiplying by the golden ratio spreads the samples evenly over keys that take turns.
#[inline]
pub(super) fn is_sampled(sequence: SequenceNumber) -> bool {
    sequence.wrapping_mul(0x9e37_79b9_7f4a_7c15).leading_zeros() >= SAMPLE_BITS
}

impl DbInner {
    /// Must be called after a merge with `sequence` has been committed, with no lock held.
    #[inline]
    pub(super) fn after_merge(&self, keyspace: KeyspaceId, key: &[u8], sequence: SequenceNumber) {
        if is_sampled(sequence) {
            self.shorten_merge_chain(keyspace, key);
        }
    }

    /// Like `after_merge`, for each merge in a batch of `count` operations.
    pub(super) fn after_batch(&self, bytes: &[u8], count: u32, first_sequence: SequenceNumber) {
        let sequences = first_sequence..first_sequence + u64::from(count);
        let Some(last) = sequences.rev().find(|it| is_sampled(*it)) else { return };
        let operations = BatchReader::new(bytes, count).map_while(Result::ok);
        for (operation, sequence) in operations.zip(first_sequence..last + 1) {
            if operation.kind == Kind::Merge {
                self.after_merge(operation.keyspace, operation.key, sequence);
            }
        }
    }

    #[cold]
    fn shorten_merge_chain(&self, keyspace: KeyspaceId, key: &[u8]) {
        let memtable = self.current.state().active.memtable(keyspace).cloned();
        if memtable.is_some_and(|memtable| memtable.is_worth_merging(key)) {
            // The write has already succeeded. The next read of the key reports any error.
            let _value = self.get(keyspace, key, None, true, ValueMode::Whole);
        }
    }
}
