//! Iteration over the entries of a data block.

use super::{Block, Entry};
use crate::base::key::Tag;

/// A cursor's position within one block. It does not borrow the block, so it can be stored next to
/// the block's `Arc`. Every call must pass the same block that was passed to `set`.
#[derive(Debug, Default)]
pub struct BlockPosition {
    index: u32,
    entry: Entry,
    tag: u64,
    restart_offset: u32,
    /// The assembled key. Used only if the entry shares a prefix with its restart point; otherwise
    /// the key is read from the block.
    key: Vec<u8>,
    /// Number of leading bytes of `key` that equal the restart key at `restart_offset`.
    copied_prefix_bytes: u32,
}

impl BlockPosition {
    /// Moves to entry `index`, which must be less than `block.count()`.
    pub(crate) fn set(&mut self, block: &Block, index: u32) {
        assert!(
            index < block.count,
            "entry {index} is out of range for a block of {} entries",
            block.count
        );
        let restart = block.entry(index >> block.restart_shift << block.restart_shift);
        self.restart_offset = restart.suffix_offset;
        self.copied_prefix_bytes = 0;
        self.load_entry(block, index, block.entry(index));
    }

    /// Moves to the next entry. At the end of the block, returns false and does not move.
    #[inline]
    pub(crate) fn next(&mut self, block: &Block) -> bool {
        let index = self.index + 1;
        if index >= block.count {
            return false;
        }
        // Use the offset column rather than the end of the previous entry, so that the CPU can
        // overlap the loads of several entries.
        let entry = block.entry(index);
        if index & ((1 << block.restart_shift) - 1) == 0 {
            self.restart_offset = entry.suffix_offset;
            self.copied_prefix_bytes = 0;
        }
        self.load_entry(block, index, entry);
        true
    }

    /// Moves to the previous entry. At the start of the block, returns false and does not move.
    #[inline]
    pub(crate) fn prev(&mut self, block: &Block) -> bool {
        if self.index == 0 {
            return false;
        }
        let index = self.index - 1;
        if self.index & ((1 << block.restart_shift) - 1) == 0 {
            self.set(block, index);
        } else {
            self.load_entry(block, index, block.entry(index));
        }
        true
    }

    #[inline]
    fn load_entry(&mut self, block: &Block, index: u32, entry: Entry) {
        self.index = index;
        self.entry = entry;
        self.tag = block.tag(index).0;
        if entry.shared != 0 {
            // Keys are sorted, so `shared` never grows when moving forward within a restart group.
            // Usually only the suffix is copied.
            let copied_prefix_bytes = self.copied_prefix_bytes.min(entry.shared);
            self.key.truncate(copied_prefix_bytes as usize);
            if copied_prefix_bytes < entry.shared {
                self.key.extend_from_slice(block.slice(
                    self.restart_offset + copied_prefix_bytes,
                    entry.shared - copied_prefix_bytes,
                ));
            }
            self.key.extend_from_slice(block.slice(entry.suffix_offset, entry.suffix_length));
            self.copied_prefix_bytes = entry.shared;
        }
    }

    /// Returns the index of the current entry.
    pub(crate) fn index(&self) -> u32 {
        self.index
    }

    /// Returns the user key.
    #[inline]
    pub(crate) fn key<'a>(&'a self, block: &'a Block) -> &'a [u8] {
        if self.entry.shared == 0 {
            block.slice(self.entry.suffix_offset, self.entry.suffix_length)
        } else {
            &self.key
        }
    }

    /// Returns the sequence number and kind.
    #[inline]
    pub(crate) fn tag(&self) -> Tag {
        Tag(self.tag)
    }

    /// Returns the value.
    #[inline]
    pub(crate) fn value<'a>(&self, block: &'a Block) -> &'a [u8] {
        block.slice(self.entry.value_offset, self.entry.value_length)
    }
}

/// A cursor that borrows its block, so that it cannot be used with the wrong one. For tools and
/// tests.
#[derive(Debug)]
pub struct BlockCursor<'a> {
    block: &'a Block,
    position: BlockPosition,
}

impl<'a> BlockCursor<'a> {
    /// Creates a cursor at entry `index`.
    ///
    /// # Panics
    /// If `index` is not less than `block.count()`.
    pub fn new(block: &'a Block, index: u32) -> BlockCursor<'a> {
        let mut position = BlockPosition::default();
        position.set(block, index);
        BlockCursor { block, position }
    }

    /// Moves to the next entry. At the end of the block, returns false and does not move.
    pub fn step_forward(&mut self) -> bool {
        self.position.next(self.block)
    }

    /// Moves to the previous entry. At the start of the block, returns false and does not move.
    pub fn step_back(&mut self) -> bool {
        self.position.prev(self.block)
    }

    /// Returns the index of the current entry.
    pub fn index(&self) -> u32 {
        self.position.index()
    }

    /// Returns the user key, tag and value of the current entry.
    pub fn entry(&self) -> (&[u8], Tag, &[u8]) {
        (self.position.key(self.block), self.position.tag(), self.position.value(self.block))
    }
}
