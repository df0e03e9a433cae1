//! Blocks that a thread has evicted, kept for their memory: the next blocks that it reads go there.
//!
//! What is evicted was not touched for long. An allocator that takes it back looks at its neighbours, which are as cold, and hands it out again
//! to be written line by line. Here the next spare is on its way into the CPU's cache while this one is filled.
//!
//! A thread keeps at most [`COUNT_MAX`] of at most [`BYTES_MAX`], beside the memory limit.

use crate::base::prefetch::prefetch_all;
use crate::format::block::Block;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;

/// As many as a multi_get has in flight.
const COUNT_MAX: usize = 64;
const BYTES_MAX: usize = 8 << 10;
/// Blocks of a table differ by a few bytes; with their memory in such steps one fits that of another.
const STEP_BYTES: usize = 64;

thread_local! {
    static SPARES: RefCell<VecDeque<Vec<u8>>> = const { RefCell::new(VecDeque::new()) };
}

/// The memory of a block that is not large, and that nobody reads any more.
pub(super) fn memory_of(block: Arc<Block>) -> Option<Vec<u8>> {
    Arc::into_inner(block).map(Block::into_bytes).filter(|memory| memory.capacity() <= BYTES_MAX)
}

/// Keeps the memory of a block, unless somebody still reads it.
pub(super) fn keep(block: Arc<Block>) {
    let Some(memory) = memory_of(block) else { return };
    // A thread that is ending reads no more.
    let _ending = SPARES.try_with(|spares| {
        let mut spares = spares.borrow_mut();
        if spares.len() < COUNT_MAX {
            spares.push_back(memory);
        }
    });
}

/// Asks the CPU for the memory of so many blocks that come next.
pub(super) fn prefetch(count: usize) {
    let _ending = SPARES
        .try_with(|spares| spares.borrow().iter().take(count).for_each(|it| prefetch_all(it)));
}

/// Memory for a block of so many bytes, and at most a sixteenth more than that needs. What is in it means nothing. None for a large one.
/// `elsewhere` is asked where the thread has no spare.
pub(super) fn take(length: usize, elsewhere: impl FnOnce() -> Option<Vec<u8>>) -> Vec<u8> {
    if length > BYTES_MAX {
        return Vec::new();
    }
    let capacity = length.next_multiple_of(STEP_BYTES);
    let spare = SPARES.try_with(|spares| {
        let mut spares = spares.borrow_mut();
        // One is left to arrive.
        prefetch_all(spares.get(1)?);
        spares.pop_front()
    });
    let fits = |spare: &Vec<u8>| (length..=capacity + capacity / 16).contains(&spare.capacity());
    let spare = spare.ok().flatten().or_else(elsewhere);
    spare.filter(fits).unwrap_or_else(|| Vec::with_capacity(capacity))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_block_does_not_get_the_memory_of_a_large_one() {
        // Guards: a cache that weighs blocks by their memory holds ever fewer of them.
        let take = |length| take(length, || None);
        SPARES.set([(); 4].map(|()| vec![7; 4096]).into());
        assert_eq!(take(4000)[..], [7; 4096]);
        assert_eq!(take(1000).capacity(), 1024);
        assert!(take(4097).capacity() >= 4097);
        assert_eq!(take(usize::MAX).capacity(), 0, "the length may be that of a damaged block");
    }
}
