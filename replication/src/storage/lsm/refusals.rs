//! Fails writes on the reserve at once if a similar one has just failed.
//!
//! The engine can wait for 200 ms before it rejects a write, in case space is about to be freed.
//! Raft groups repeat their writes, so those waits would block a shard until its node seemed down.

use super::families::change_bytes;
use crate::storage::{Change, StoreError, StoreResult};
use std::sync::Mutex;

/// The number of writes that one rejection decides.
const SKIP_COUNT: u32 = 16;

#[derive(Clone, Copy, Debug, Default)]
struct Refusal {
    bytes: usize,
    skips_left: u32,
}

/// The last refusal of a write without a range delete, and of one with it, which has more room.
#[derive(Debug, Default)]
pub(super) struct Refusals(Mutex<[Refusal; 2]>);

impl Refusals {
    /// Calls `write`, unless a write of up to twice that size has just been refused.
    pub(super) fn attempt(
        &self,
        changes: &[Change],
        write: impl FnOnce() -> StoreResult,
    ) -> StoreResult {
        let bytes: usize = changes.iter().filter_map(change_bytes).sum();
        let kind = usize::from(changes.iter().any(|it| matches!(it, Change::DeleteSpan(..))));
        let lock = || self.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        {
            let last = &mut lock()[kind];
            if last.skips_left > 0 && 2 * bytes >= last.bytes {
                last.skips_left -= 1;
                return Err(StoreError::NoSpace);
            }
        }
        let result = write();
        if result == Err(StoreError::NoSpace) {
            lock()[kind] = Refusal { bytes, skips_left: SKIP_COUNT };
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::ColumnFamily::System;
    use crate::storage::Span;

    #[test]
    fn refusal_decides_a_limited_number_of_similar_writes() {
        let refusals = Refusals::default();
        let reaches_engine = |changes: &[Change]| {
            let mut is_called = false;
            let result = refusals.attempt(changes, || {
                is_called = true;
                Err(StoreError::NoSpace)
            });
            assert_eq!(result, Err(StoreError::NoSpace));
            is_called
        };
        let put = |bytes| Change::Put(System, "oak".into(), vec![1; bytes].into());
        let calls = (0..2 * (SKIP_COUNT + 1)).filter(|_| reaches_engine(&[put(1000)]));
        assert_eq!(calls.count(), 2);
        assert!(reaches_engine(&[put(1000)]) && !reaches_engine(&[put(600)]));
        assert!(reaches_engine(&[put(1000), Change::DeleteSpan(System, Span::prefix(b"o"))]));
        assert!(reaches_engine(&[put(10)]));
    }
}
