//! A pool of block buffers that all threads share. It receives the buffers of blocks whose table
//! was deleted. (This is the "depot" of Bonwick and Adams, Magazines and Vmem, 2001.)
//!
//! glibc's allocator gives each thread an arena, and freed memory returns to the arena that it came
//! from. Readers, flushes and compactions fill the cache in turn, so without this pool each of
//! their arenas would grow to the size of the whole cache.
//!
//! Guarantee: after [`SharedBufferPool::trim`], the pool is within the given limit. The cache sets
//! that limit to the capacity that its blocks leave unused.

use super::{allocation_cost, local_pool};
use crate::base::sync::Mutex;
use crate::format::block::Block;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A stack of free block buffers that any thread can reuse.
#[derive(Debug, Default)]
pub(super) struct SharedBufferPool {
    buffers: Mutex<Vec<Vec<u8>>>,
    /// The total heap size of the buffers. It is modified under the lock, and read without it to
    /// skip an empty pool.
    bytes: AtomicU64,
}

impl SharedBufferPool {
    /// Returns the total heap size of the pooled buffers.
    #[inline]
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Adds the buffer of `block` to the pool, unless the block is large or still referenced.
    pub(super) fn recycle(&self, block: Arc<Block>) {
        let Some(buffer) = local_pool::into_reusable_buffer(block) else { return };
        let mut buffers = self.buffers.lock();
        self.bytes.fetch_add(allocation_cost(buffer.capacity()) as u64, Ordering::Relaxed);
        buffers.push(buffer);
    }

    /// Removes and returns the most recently added buffer.
    #[inline]
    pub(super) fn take(&self) -> Option<Vec<u8>> {
        if self.bytes() == 0 {
            return None;
        }
        let mut buffers = self.buffers.lock();
        let buffer = buffers.pop()?;
        self.bytes.fetch_sub(allocation_cost(buffer.capacity()) as u64, Ordering::Relaxed);
        Some(buffer)
    }

    /// Frees buffers until the pool holds at most `bytes_max`.
    #[inline]
    pub(super) fn trim(&self, bytes_max: u64) {
        while self.bytes() > bytes_max && self.take().is_some() {}
    }
}
