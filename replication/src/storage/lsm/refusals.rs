//! Fails writes on the reserve at once if a similar one has just failed.
//!
//! The engine can wait for 200 ms before it rejects a write, in case space is about to be freed.
//! Raft groups repeat their writes, so those waits would block a shard until its node seemed down.

use super::families::change_bytes;
use crate::storage::{Change, StoreError, StoreResult};
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering::Relaxed};

/// The number of writes that one rejection decides.
const SKIP_COUNT: u32 = 16;

/// The last refusal. A race between shards costs at most one needless attempt or skip.
#[derive(Debug, Default)]
pub(super) struct Refusals {
    bytes: AtomicUsize,
    skips_left: AtomicU32,
}

impl Refusals {
    /// Calls `write`, unless a write of at most that size has just been refused and the disk
    /// `is_full`.
    pub(super) fn attempt(
        &self,
        changes: &[Change],
        is_full: impl FnOnce() -> bool,
        write: impl FnOnce() -> StoreResult,
    ) -> StoreResult {
        let skip = |left: u32| {
            let left = left.checked_sub(1)?;
            (added_bytes(changes)? >= self.bytes.load(Relaxed)).then_some(left)
        };
        if self.skips_left.fetch_update(Relaxed, Relaxed, skip).is_ok() && is_full() {
            return Err(StoreError::NoSpace);
        }
        let result = write();
        if result == Err(StoreError::NoSpace)
            && let Some(bytes) = added_bytes(changes)
        {
            self.bytes.store(bytes, Relaxed);
            self.skips_left.store(SKIP_COUNT, Relaxed);
        }
        result
    }
}

/// Returns the size of a write, or `None` if it mostly deletes. Such writes have more room.
fn added_bytes(changes: &[Change]) -> Option<usize> {
    let count = |matches: fn(&&Change) -> bool| changes.iter().filter(matches).count();
    let put_count = count(|it| matches!(it, Change::Put(..) | Change::Add(..)));
    let adds_data = put_count >= count(|it| matches!(it, Change::DeleteSpan(..))).max(1);
    adds_data.then(|| changes.iter().filter_map(change_bytes).sum())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::ColumnFamily::System;
    use crate::storage::Span;

    #[test]
    fn refusal_decides_a_limited_number_of_similar_writes() {
        let refusals = Refusals::default();
        let reaches_engine = |changes: &[Change], is_full| {
            let mut is_called = false;
            let write = || {
                is_called = true;
                Err(StoreError::NoSpace)
            };
            assert_eq!(refusals.attempt(changes, || is_full, write), Err(StoreError::NoSpace));
            is_called
        };
        let put = |bytes| Change::Put(System, "oak".into(), vec![1; bytes].into());
        let calls = (0..=2 * (SKIP_COUNT + 1)).filter(|_| reaches_engine(&[put(100)], true));
        assert_eq!(calls.count(), 3);
        let span = || Change::DeleteSpan(System, Span::prefix(b"o"));
        assert!(!reaches_engine(&[put(200), span()], true));
        assert!(reaches_engine(&[put(200), span(), span()], true));
        assert!(reaches_engine(&[Change::Delete(System, vec![1; 200].into())], true));
        assert!(reaches_engine(&[put(200)], false) && reaches_engine(&[put(10)], true));
    }
}
