//! Tracks the keys whose latest write is visible in the store but still waits for its sync.
//!
//! Reads above level `ONE` must not return such a value, because a power failure could undo it.

use super::locks::lock_of;
use crate::base::id_table::IdTable;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// The keys of a keyspace share this many counters. A collision only sends a direct read to the
/// slow path.
const BUCKET_COUNT: usize = 4096;

/// Counts of unsynced writes for reader threads: the total, followed by one per bucket of keys.
#[derive(Clone)]
pub(super) struct SharedCounts(Arc<[AtomicU32]>);

impl fmt::Debug for SharedCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SharedCounts")
    }
}

impl Default for SharedCounts {
    fn default() -> SharedCounts {
        SharedCounts::new(BUCKET_COUNT)
    }
}

impl SharedCounts {
    /// Creates the counts for one of `engine_count` engines that divide a keyspace.
    pub(super) fn new(engine_count: usize) -> SharedCounts {
        let bucket_count = (BUCKET_COUNT / engine_count).next_power_of_two();
        SharedCounts((0..=bucket_count).map(|_| AtomicU32::new(0)).collect())
    }

    fn bucket(&self, lock: u64) -> &AtomicU32 {
        &self.0[1 + (lock as usize & (self.0.len() - 2))]
    }

    #[inline]
    fn add(&self, lock: u64) {
        self.bucket(lock).fetch_add(1, Ordering::Release);
        self.0[0].fetch_add(1, Ordering::Release);
    }

    #[inline]
    fn remove(&self, lock: u64) {
        self.bucket(lock).fetch_sub(1, Ordering::Release);
        self.0[0].fetch_sub(1, Ordering::Release);
    }

    /// Returns false only if `key` has no unsynced write. Skips hashing while the total is 0.
    #[inline]
    pub(super) fn may_contain(&self, key: &[u8]) -> bool {
        let is_nonzero = |count: &AtomicU32| count.load(Ordering::Acquire) != 0;
        is_nonzero(&self.0[0]) && is_nonzero(self.bucket(lock_of(key)))
    }
}

/// The number of unsynced writes per key lock.
#[derive(Debug, Default)]
pub(super) struct UnsyncedKeys {
    counts: IdTable<u32>,
    pub(super) shared: SharedCounts,
    /// Locks whose sync failed, as pairs of the newest job id at that time and the lock. A
    /// successful sync by any later job covers them.
    failed: Vec<(u64, u64)>,
}

impl UnsyncedKeys {
    /// Counts a write. Must be called before the store receives it.
    #[inline(always)]
    pub(super) fn add(&mut self, locks: &[u64]) {
        for lock in locks {
            *self.counts.get_or_insert_with(*lock, || 0) += 1;
            self.shared.add(*lock);
        }
    }

    /// Stops counting a write that was synced, or that the store never applied.
    #[inline(always)]
    pub(super) fn remove(&mut self, locks: &[u64]) {
        for lock in locks {
            self.counts.update(*lock, |count| {
                self.shared.remove(*lock);
                *count -= 1;
                *count > 0
            });
        }
    }

    /// Keeps a write counted until a job newer than `newest_job_id` has synced.
    pub(super) fn on_sync_failed(&mut self, locks: &[u64], newest_job_id: u64) {
        self.failed.extend(locks.iter().map(|lock| (newest_job_id, *lock)));
    }

    /// Stops counting the writes whose failed sync is covered by the sync of `job`.
    #[inline]
    pub(super) fn on_synced(&mut self, job: u64) {
        if !self.failed.is_empty() {
            let covered = self.failed.extract_if(.., |(newest_job_id, _)| *newest_job_id < job);
            let locks: Vec<u64> = covered.map(|(_, lock)| lock).collect();
            self.remove(&locks);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        !self.counts.is_empty() && self.counts.contains_key(&lock_of(key))
    }
}
