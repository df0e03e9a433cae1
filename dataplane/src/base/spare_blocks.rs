//! Large blocks that the binary's allocator keeps for reuse, within a share of the memory setting.
//!
//! Otherwise each would be mapped, faulted in and unmapped, which takes a fifth of the CPU time of
//! a restore.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Larger blocks are never kept.
const BLOCK_BYTES_MAX: usize = 16 << 20;
const BLOCK_COUNT_MAX: usize = 64;

/// The address and the size of a block.
pub type Block = (usize, usize);

/// A list of free blocks, oldest first. It never allocates.
#[derive(Debug)]
pub struct SpareBlocks {
    blocks: [Block; BLOCK_COUNT_MAX],
    count: usize,
    bytes: usize,
    bytes_max: usize,
}

/// The limit is that of a client command, until a node sets its own.
static SPARE_BLOCKS: Mutex<SpareBlocks> = Mutex::new(SpareBlocks::new(32 << 20));

/// Returns the size of the block for a request of `bytes`. Few sizes make reuse likely.
pub fn block_bytes(bytes: usize) -> usize {
    match bytes {
        4..=BLOCK_BYTES_MAX => bytes.next_multiple_of(1 << (bytes.ilog2() - 2)),
        _ => bytes,
    }
}

impl SpareBlocks {
    const fn new(bytes_max: usize) -> SpareBlocks {
        SpareBlocks { blocks: [(0, 0); BLOCK_COUNT_MAX], count: 0, bytes: 0, bytes_max }
    }

    /// Locks the list of the process. Nothing may be allocated meanwhile.
    pub fn lock() -> MutexGuard<'static, SpareBlocks> {
        SPARE_BLOCKS.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn set_limit(&mut self, bytes: usize) {
        self.bytes_max = bytes;
    }

    /// Removes the newest block of exactly `bytes`, and returns its address.
    pub fn take(&mut self, bytes: usize) -> Option<usize> {
        let index = self.blocks[..self.count].iter().rposition(|block| block.1 == bytes)?;
        Some(self.remove(index).0)
    }

    /// Adds `block`, or else returns a block to free. If that is another, call this again.
    pub fn try_add(&mut self, block: Block) -> Result<(), Block> {
        if block.1 > BLOCK_BYTES_MAX.min(self.bytes_max) {
            return Err(block);
        }
        if self.count == BLOCK_COUNT_MAX || self.bytes + block.1 > self.bytes_max {
            return Err(self.remove(0));
        }
        self.blocks[self.count] = block;
        (self.count, self.bytes) = (self.count + 1, self.bytes + block.1);
        Ok(())
    }

    fn remove(&mut self, index: usize) -> Block {
        let block = self.blocks[index];
        self.blocks.copy_within(index + 1..self.count, index);
        (self.count, self.bytes) = (self.count - 1, self.bytes - block.1);
        block
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_blocks_make_room_and_the_newest_is_reused() {
        let mut spare = SpareBlocks::new(100);
        [(1, 30), (2, 30), (3, 30)].into_iter().for_each(|block| spare.try_add(block).unwrap());
        assert_eq!(spare.try_add((4, 101)), Err((4, 101)));
        assert_eq!([(); 2].map(|()| spare.try_add((5, 40))), [Err((1, 30)), Ok(())]);
        assert_eq!(
            [30, 30, 30, 40].map(|bytes| spare.take(bytes)),
            [Some(3), Some(2), None, Some(5)]
        );
        let results: Vec<_> =
            (0..=BLOCK_COUNT_MAX).map(|index| spare.try_add((index, 1))).collect();
        assert_eq!(results[BLOCK_COUNT_MAX - 1..], [Ok(()), Err((0, 1))]);
    }

    #[test]
    fn blocks_waste_less_than_a_quarter() {
        for bytes in (512 << 10..20 << 20).step_by(99_991) {
            assert!((bytes..bytes + bytes / 4).contains(&block_bytes(bytes)), "{bytes}");
        }
    }
}
