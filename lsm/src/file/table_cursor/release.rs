//! Lets a table cursor keep its position without holding a large block.
//!
//! A merge needs only the key and tag of each source, and the value of one. A released cursor
//! therefore points at a placeholder block with one empty entry, so `key` and `tag` need no extra
//! branch. The real block is read again when the source wins the merge.
//!
//! A seek to either end of a table reads nothing at first, because the table's properties give the
//! key. A table that holds a single large value is thus read once, and only if it is reached.

use super::{ReadAhead, ReadAheadBuffer, TableCursor};
use crate::base::cursor::{EntryCursor, SeekTarget};
use crate::base::error::Result;
use crate::base::key::{Kind, SEQUENCE_MAX, Tag};
use crate::format::block::{Block, BlockBuilder};
use crate::format::index::BlockHandle;
use std::sync::Arc;

/// A block that has been released this many times stays loaded: its entries interleave with other
/// sources, and each of them would cost another read.
const RELEASES_MAX: u8 = 3;

/// Handle of a placeholder block. It is neither equal nor adjacent to the handle of a real block.
const PLACEHOLDER: BlockHandle = BlockHandle { offset: u32::MAX, bytes: 0 };

/// The entry of the selected block that a placeholder represents.
#[derive(Clone, Copy, Debug)]
pub(super) enum Released {
    At(u32),
    Last,
}

impl TableCursor {
    /// Replaces [`finish_seek`](Self::finish_seek) if the target is at either end of a table with
    /// large blocks. Returns true if it did; the cursor is then valid and released.
    #[inline]
    pub(crate) fn finish_seek_released(&mut self, target: SeekTarget<'_>) -> bool {
        self.has_large_blocks && self.seek_pending && self.seek_to_table_edge(target)
    }

    #[cold]
    fn seek_to_table_edge(&mut self, target: SeekTarget<'_>) -> bool {
        let handle = self.index().handle(self.block_index);
        let table = Arc::clone(&self.table);
        let info = &table.properties().info;
        let is_loaded = matches!(&self.block, Some((current, _)) if *current == handle);
        if is_loaded || info.sequence_max >= SEQUENCE_MAX {
            return false;
        }
        let first = (&info.smallest, Tag::new(info.sequence_max + 1, Kind::Put), Released::At(0));
        let last = (&info.largest, Tag::new(0, Kind::Delete), Released::Last);
        let (key, tag, entry) = match target {
            SeekTarget::First => first,
            SeekTarget::At(key, _) if key < &info.smallest[..] => first,
            SeekTarget::At(key, tag)
                if key == info.smallest && tag >= Tag::seek(info.sequence_max) =>
            {
                first
            }
            SeekTarget::Last => last,
            SeekTarget::Before(key) if key > &info.largest[..] => last,
            SeekTarget::At(..) | SeekTarget::Before(_) => return false,
        };
        self.seek_pending = !self.set_placeholder(key, tag, entry);
        !self.seek_pending
    }

    /// Replaces the current block with a placeholder. Returns false, and changes nothing, if
    /// corrupt properties have supplied an invalid key.
    fn set_placeholder(&mut self, key: &[u8], tag: Tag, entry: Released) -> bool {
        let mut builder = BlockBuilder::new();
        builder.add(key, 0, tag, &[]);
        let Ok(block) = Block::parse(builder.finish(key, key).to_vec()) else { return false };
        self.position.set(&block, 0);
        self.block = Some((PLACEHOLDER, Arc::new(block)));
        (self.released, self.valid) = (Some(entry), true);
        true
    }

    /// See [`EntryCursor::releasable_bytes`].
    #[cold]
    pub(super) fn large_block_bytes(&self) -> usize {
        let Some((handle, block)) = &self.block else { return 0 };
        let is_large = self.table.properties().is_large_block(block.byte_length());
        let is_releasable = self.valid && self.release_count(*handle) < RELEASES_MAX;
        if is_large && is_releasable { block.byte_length() } else { 0 }
    }

    /// Drops the block of a cursor that has run off the table, if it is large.
    #[inline]
    pub(super) fn drop_large_block(&mut self) {
        if self.has_large_blocks {
            let properties = self.table.properties();
            self.block.take_if(|(_, block)| properties.is_large_block(block.byte_length()));
        }
    }

    fn release_count(&self, handle: BlockHandle) -> u8 {
        if self.last_release.0 == handle.offset { self.last_release.1 } else { 0 }
    }

    /// See [`EntryCursor::release_value`].
    pub(super) fn release_block(&mut self) {
        if self.releasable_bytes() == 0 {
            return;
        }
        let handle = self.index().handle(self.block_index);
        self.last_release = (handle.offset, self.release_count(handle) + 1);
        self.read_ahead_buffer = ReadAheadBuffer::default();
        let key = self.key().to_vec();
        self.set_placeholder(&key, self.tag(), Released::At(self.position.index()));
    }

    /// See [`EntryCursor::load_value`].
    pub(super) fn load_released(&mut self) -> Result<()> {
        let Some(entry) = self.released.take() else { return Ok(()) };
        let key = self.key().to_vec();
        (self.valid, self.block) = (false, None);
        self.load_block()?;
        let Some((handle, block)) = &self.block else { return Ok(()) };
        let last = block.count() as u32 - 1;
        let index = match entry {
            Released::At(index) => index.min(last),
            Released::Last => last,
        };
        self.position.set(block, index);
        if self.position.key(block) != key {
            let detail = "the keys of this block do not match the key range of the table";
            return Err(self.table.corruption(*handle, detail.to_owned()));
        }
        self.valid = true;
        Ok(())
    }

    /// Reads a block whose stored size is large. It bypasses the read-ahead buffers, which would
    /// hold a second copy and keep its size.
    #[cold]
    pub(super) fn load_large(&mut self, handle: BlockHandle) -> Result<Arc<Block>> {
        if matches!(self.options.read_ahead, ReadAhead::Full { .. }) {
            self.table.drop_pages_before(u64::from(handle.offset));
            return self.table.fetch_block(handle, false);
        }
        self.read_ahead_buffer.record_move(false);
        self.table.block(handle, self.options.fill_cache)
    }
}
