//! Weak references to blocks that are too large to cache.
//!
//! Concurrent readers of one large value share a single copy for as long as any of them holds it.

use crate::base::sync::Mutex;
use crate::format::block::Block;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

/// Only the most recent blocks are listed, so that a lookup stays short.
const COUNT_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct OversizedBlocks {
    blocks: Mutex<Vec<(u64, Weak<Block>)>>,
    /// Modified under the lock. Cache misses skip the lock while the list is empty.
    has_blocks: AtomicBool,
}

impl OversizedBlocks {
    pub(super) fn insert(&self, key: u64, block: &Arc<Block>) {
        let mut blocks = self.blocks.lock();
        if blocks.len() == COUNT_MAX {
            blocks.remove(0);
        }
        blocks.push((key, Arc::downgrade(block)));
        self.has_blocks.store(true, Ordering::Relaxed);
    }

    /// Returns the block if a reader still holds it.
    #[inline(never)]
    pub(super) fn get(&self, key: u64) -> Option<Arc<Block>> {
        if !self.has_blocks.load(Ordering::Relaxed) {
            return None;
        }
        let mut blocks = self.blocks.lock();
        blocks.retain(|(_, block)| block.strong_count() > 0);
        self.has_blocks.store(!blocks.is_empty(), Ordering::Relaxed);
        blocks
            .iter()
            .find(|(block_key, _)| *block_key == key)
            .and_then(|(_, block)| block.upgrade())
    }
}
