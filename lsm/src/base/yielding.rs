//! Makes futures that never have to wait yield to their executor from time to time. A task that
//! awaits only ready futures would otherwise keep all other tasks of its thread from running.

use std::cell::Cell;

/// A future yields after this much work, which takes about 0.1 ms. Work is measured in the bytes
/// that are loaded or copied, and each entry adds [`ENTRY_WORK_BYTES`].
const YIELD_WORK_BYTES: isize = 256 << 10;
const ENTRY_WORK_BYTES: usize = 1 << 10;

thread_local! {
    /// The work that gets and writes have done on this thread since one of them yielded.
    static WORK_BYTES: Cell<isize> = const { Cell::new(0) };
}

/// Counts an operation that has completed on the calling thread. Returns true if its future must
/// yield once before it returns the result.
#[inline]
pub(crate) fn must_yield(entry_count: usize, bytes: usize) -> bool {
    add_work(entry_count, bytes);
    let is_due = WORK_BYTES.get() >= YIELD_WORK_BYTES;
    if is_due {
        WORK_BYTES.set(0);
    }
    is_due
}

/// Records work that is done before the next call of [`must_yield`].
#[inline]
pub(crate) fn add_work(entry_count: usize, bytes: usize) {
    WORK_BYTES.set(WORK_BYTES.get() + (entry_count * ENTRY_WORK_BYTES + bytes) as isize);
}

/// Runs `operation` so that the gets and writes which it starts do not yield. The caller must bound
/// its work.
#[inline]
pub fn without_yields<T>(operation: impl FnOnce() -> T) -> T {
    struct Restore(isize);
    impl Drop for Restore {
        fn drop(&mut self) {
            WORK_BYTES.set(self.0);
        }
    }
    let _restore = Restore(WORK_BYTES.replace(isize::MIN));
    operation()
}
