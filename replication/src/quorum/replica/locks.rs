//! Per-key locks for replica jobs.
//!
//! A job queues for all its locks at once, and each queue is in arrival order, so jobs cannot
//! deadlock. A lock is identified by the hash of its key; a collision only causes needless waiting.

use crate::base::id_table::IdTable;
use bytes::Bytes;
use smallvec::SmallVec;
use std::collections::VecDeque;
use xxhash_rust::xxh3::xxh3_64;

/// The locks of one job, without duplicates.
pub(super) type LockSet = SmallVec<[u64; 1]>;

#[inline]
pub(super) fn lock_of(key: &[u8]) -> u64 {
    xxh3_64(key)
}

#[inline(always)]
pub(super) fn locks_of<'a>(mut keys: impl ExactSizeIterator<Item = &'a Bytes>) -> LockSet {
    if keys.len() == 1
        && let Some(key) = keys.next()
    {
        return LockSet::from_buf([lock_of(key)]);
    }
    let mut locks: LockSet = keys.map(|key| lock_of(key)).collect();
    locks.sort_unstable();
    locks.dedup();
    locks
}

/// The locks that are held, each with the jobs that wait for it.
#[derive(Debug, Default)]
pub(super) struct LockTable {
    waiters: IdTable<VecDeque<u64>>,
}

impl LockTable {
    /// Takes the free locks and queues `job` for the others. Returns the number of the latter.
    #[inline(always)]
    pub(super) fn acquire(&mut self, job: u64, locks: &[u64]) -> usize {
        let mut missing_count = 0;
        for lock in locks {
            let mut is_free = false;
            let waiters = self.waiters.get_or_insert_with(*lock, || {
                is_free = true;
                VecDeque::new()
            });
            if !is_free {
                missing_count += 1;
                waiters.push_back(job);
            }
        }
        missing_count
    }

    /// Releases a lock and returns the job that now holds it, if any.
    #[inline(always)]
    pub(super) fn release(&mut self, lock: u64) -> Option<u64> {
        let mut next = None;
        self.waiters.update(lock, |waiters| {
            next = waiters.pop_front();
            next.is_some()
        });
        next
    }
}
