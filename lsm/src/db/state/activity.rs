//! Tracks how busy each keyspace is, which decides how thoroughly its garbage is collected.
//!
//! Steady overwrites make any tidy state short-lived, and collecting their garbage early multiplies
//! the cost. A keyspace therefore keeps the garbage that its own writes explain. Other garbage,
//! such as that of deletes or expiry, is collected whatever is being written.

use crate::base::key::KeyspaceId;
use crate::job::reclaim::Effort;
use crate::version::garbage::DataSize;
use std::collections::BTreeMap;
use std::time::Duration;

/// How often garbage is reviewed.
pub(crate) const REVIEW_INTERVAL: Duration = Duration::from_secs(5);
/// A keyspace is busy if it overwrites its size divided by this in one interval, or `BUSY_BYTES`.
const BUSY_DIVISOR: u64 = 20;
const BUSY_BYTES: u64 = 32 << 20;
/// A busy keyspace collects thoroughly while its size divided by this is unexplained garbage.
const EXCESS_DIVISOR: u64 = 20;

#[derive(Clone, Copy, Debug, Default)]
struct KeyspaceActivity {
    /// The data that the flushes since the last review have overwritten.
    overwritten_bytes: u64,
    /// The garbage that recent writes explain.
    tolerated_bytes: u64,
    /// The keyspace collects thoroughly until `overwritten_bytes` reaches this.
    thorough_below_bytes: u64,
}

/// The writes since the last review, and its results.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    pub(crate) reviewed_at: Duration,
    /// The number of the active generation at the last review.
    pub(crate) generation: u64,
    /// The end of the WAL at the last review.
    pub(crate) wal_lsn: u64,
    /// True if a table could not be measured since the last review.
    pub(crate) has_unmeasured_table: bool,
    /// Deleted tables are not dropped ahead of a flush before this time, after that has failed.
    pub(crate) next_drop_at: Duration,
    keyspaces: BTreeMap<KeyspaceId, KeyspaceActivity>,
}

impl Activity {
    /// Records a flush that wrote `written_bytes`, and hides an estimated `hidden_bytes`. Inserts
    /// hide nothing and deletes write little, so neither explains garbage.
    pub(crate) fn record_flush(&mut self, id: KeyspaceId, written_bytes: u64, hidden_bytes: u64) {
        // The factor allows for the error of the estimate.
        let bytes = written_bytes.min(hidden_bytes.saturating_mul(2));
        self.keyspaces.entry(id).or_default().overwritten_bytes += bytes;
    }

    /// Reviews all live keyspaces, given their sizes.
    pub(crate) fn review(&mut self, sizes: impl Iterator<Item = (KeyspaceId, DataSize)>) {
        let reviewed = sizes.filter(|(_, size)| size.file_bytes > 0).map(|(id, size)| {
            let old = self.keyspaces.get(&id).copied().unwrap_or_default();
            let busy_bytes = (size.file_bytes / BUSY_DIVISOR).clamp(1, BUSY_BYTES);
            if old.overwritten_bytes < busy_bytes {
                return (
                    id,
                    KeyspaceActivity { thorough_below_bytes: busy_bytes, ..Default::default() },
                );
            }
            let tolerated_bytes =
                size.garbage_bytes.min(old.tolerated_bytes + old.overwritten_bytes);
            let has_excess =
                size.garbage_bytes - tolerated_bytes > size.file_bytes / EXCESS_DIVISOR;
            let thorough_below_bytes = if has_excess { u64::MAX } else { 0 };
            (id, KeyspaceActivity { overwritten_bytes: 0, tolerated_bytes, thorough_below_bytes })
        });
        self.keyspaces = reviewed.collect();
    }

    /// Returns the effort for a keyspace while disk space is not short.
    pub(crate) fn effort(&self, keyspace: KeyspaceId) -> Effort {
        match self.keyspaces.get(&keyspace) {
            Some(activity) if activity.overwritten_bytes < activity.thorough_below_bytes => {
                Effort::Thorough
            }
            _ => Effort::Routine,
        }
    }
}
