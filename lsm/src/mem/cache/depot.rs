//! The memory of blocks whose table has died, kept for the next blocks of any thread (the depot of Bonwick and Adams, Magazines and Vmem, 2001).
//!
//! glibc's allocator gives each thread an arena, and what is freed goes back to the arena that it came from. Readers, flushes and compactions
//! fill the cache by turns, so each of their arenas would grow to the size of the whole cache.
//!
//! Promise: after [`Depot::trim`] it holds no more than it was told; the cache tells it what its blocks leave of its capacity.

use super::{allocated, spares};
use crate::base::sync::Mutex;
use crate::format::block::Block;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// See the head of the file.
#[derive(Debug, Default)]
pub(super) struct Depot {
    memory: Mutex<Vec<Vec<u8>>>,
    /// Changed under the lock, so that an empty depot is passed without it.
    bytes: AtomicU64,
}

impl Depot {
    /// Heap bytes of what it holds.
    #[inline]
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Keeps the memory of a block, unless somebody still reads it.
    pub(super) fn keep(&self, block: Arc<Block>) {
        let Some(memory) = spares::memory_of(block) else { return };
        let mut kept = self.memory.lock();
        self.bytes.fetch_add(allocated(memory.capacity()) as u64, Ordering::Relaxed);
        kept.push(memory);
    }

    /// The memory that came last.
    #[inline]
    pub(super) fn take(&self) -> Option<Vec<u8>> {
        if self.bytes() == 0 {
            return None;
        }
        let mut kept = self.memory.lock();
        let memory = kept.pop()?;
        self.bytes.fetch_sub(allocated(memory.capacity()) as u64, Ordering::Relaxed);
        Some(memory)
    }

    /// Frees what is more than `bytes_max`.
    #[inline]
    pub(super) fn trim(&self, bytes_max: u64) {
        while self.bytes() > bytes_max && self.take().is_some() {}
    }
}
