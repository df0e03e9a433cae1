//! A per-thread pool of buffers from evicted blocks, reused for the next blocks that the thread
//! reads.
//!
//! Evicted memory is cold. Freeing it makes the allocator inspect its equally cold neighbours, and
//! refilling it then misses the CPU cache on every line. This pool instead prefetches the next
//! buffer while the current one is being filled.
//!
//! Each thread keeps at most [`COUNT_MAX`] buffers of at most [`BYTES_MAX`] each. They do not count
//! towards the memory limit.

use crate::base::prefetch::prefetch_all;
use crate::format::block::Block;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;

/// The maximum number of buffers per thread, equal to the reads that a `multi_get` has in flight.
const COUNT_MAX: usize = 64;
const BYTES_MAX: usize = 8 << 10;
/// Capacities are rounded up to a multiple of this. The blocks of a table differ in size by a few
/// bytes, and rounding makes their buffers interchangeable.
const CAPACITY_STEP_BYTES: usize = 64;

thread_local! {
    static LOCAL_POOL: RefCell<VecDeque<Vec<u8>>> = const { RefCell::new(VecDeque::new()) };
}

/// Returns the buffer of `block` if this is the last reference and the buffer is small enough to
/// pool.
pub(super) fn into_reusable_buffer(block: Arc<Block>) -> Option<Vec<u8>> {
    Arc::into_inner(block).map(Block::into_bytes).filter(|buffer| buffer.capacity() <= BYTES_MAX)
}

/// Adds the buffer of `block` to this thread's pool, unless the block is large or still referenced.
pub(super) fn recycle(block: Arc<Block>) {
    let Some(buffer) = into_reusable_buffer(block) else { return };
    // An exiting thread has no pool and needs no more buffers.
    let _thread_exiting = LOCAL_POOL.try_with(|pool| {
        let mut pool = pool.borrow_mut();
        if pool.len() < COUNT_MAX {
            pool.push_back(buffer);
        }
    });
}

/// Prefetches the next `count` buffers.
pub(super) fn prefetch(count: usize) {
    let _thread_exiting = LOCAL_POOL
        .try_with(|pool| pool.borrow().iter().take(count).for_each(|buffer| prefetch_all(buffer)));
}

/// Returns a buffer for a block of `length` bytes, at most 1/16 larger than the rounded length. Its
/// contents are unspecified. For a large block, returns an empty `Vec`. Calls `fallback` if this
/// thread has no buffer available.
pub(super) fn take(length: usize, fallback: impl FnOnce() -> Option<Vec<u8>>) -> Vec<u8> {
    if length > BYTES_MAX {
        return Vec::new();
    }
    let capacity = length.next_multiple_of(CAPACITY_STEP_BYTES);
    let buffer = LOCAL_POOL.try_with(|pool| {
        let mut pool = pool.borrow_mut();
        // Always leave one buffer in the pool, so that its prefetch has time to complete.
        prefetch_all(pool.get(1)?);
        pool.pop_front()
    });
    let fits = |buffer: &Vec<u8>| (length..=capacity + capacity / 16).contains(&buffer.capacity());
    let buffer = buffer.ok().flatten().or_else(fallback);
    buffer.filter(fits).unwrap_or_else(|| Vec::with_capacity(capacity))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_block_does_not_reuse_a_large_buffer() {
        // The cache weighs blocks by capacity, so reusing larger buffers would reduce the number of
        // blocks that it can hold.
        let take = |length| take(length, || None);
        LOCAL_POOL.set([(); 4].map(|()| vec![7; 4096]).into());
        assert_eq!(take(4000)[..], [7; 4096]);
        assert_eq!(take(1000).capacity(), 1024);
        assert!(take(4097).capacity() >= 4097);
        assert_eq!(
            take(usize::MAX).capacity(),
            0,
            "a corrupt block length must not cause a huge allocation"
        );
    }
}
