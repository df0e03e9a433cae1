//! A bidirectional cursor over the entries of one table.
//!
//! Within a block, `next` decodes the following entry without a search and without copying the
//! value. The key is assembled in a reusable buffer only if it shares a prefix with its restart
//! point.
//!
//! [`ReadAhead`] selects how blocks are read:
//!
//! - `Off`: one block at a time, through the block cache. Suits seeks that read few entries.
//! - `Auto`: like `Off` until the cursor moves to an adjacent block, in either direction. From then
//!   on a cache miss reads 32 KiB. The size doubles, up to 256 KiB, as the scan goes on.
//!   Read-ahead stops at the block that contains a scan bound.
//! - `Full`: for compaction. Bypasses the block cache and keeps two large requests in flight on the
//!   disk's I/O queue. Each block is decompressed into the previous block's buffer, unless that
//!   block is pinned. The cursor must stay on the thread that first moves it.
//!
//! A seek is split into phases, so that a merging cursor can run each phase on all its sources and
//! overlap their cache misses and reads:
//!
//! 1. [`begin_seek`](TableCursor::begin_seek) finds the block in the index.
//! 2. `lookup_block` takes the block from the cache, or reports that it must be read.
//! 3. [`finish_seek`](TableCursor::finish_seek) finds the entry in the block.

mod read_ahead;
mod release;
pub(in crate::file) mod stream;

use crate::base::cursor::{EntryCursor, SeekTarget};
use crate::base::error::Result;
use crate::base::key::{SequenceNumber, Tag};
use crate::base::slice::PinnedSlice;
use crate::file::bounds::Bounds;
use crate::file::table_reader::TableReader;
use crate::format::block::{Block, BlockPosition};
use crate::format::index::{BlockHandle, Index};
use read_ahead::ReadAheadBuffer;
use release::Released;
use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;
use stream::Stream;

/// The read-ahead policy of a table cursor.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum ReadAhead {
    /// Starts reading ahead when the cursor moves to an adjacent block, with a growing size.
    #[default]
    Auto,
    /// Streams the table in large requests, bypassing the block cache.
    Full {
        /// Request size, a multiple of [`IO_ALIGN`](crate::base::limits::IO_ALIGN). Three chunks
        /// are held in memory, or more if a single block needs them.
        chunk_bytes: u64,
    },
    /// Reads one block at a time.
    Off,
}

/// Options of a [`TableCursor`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct TableCursorOptions {
    /// Whether to insert blocks that were read into the block cache. Ignored by
    /// [`ReadAhead::Full`].
    pub fill_cache: bool,
    /// The read-ahead policy.
    pub read_ahead: ReadAhead,
}

impl Default for TableCursorOptions {
    fn default() -> Self {
        TableCursorOptions { fill_cache: true, read_ahead: ReadAhead::Auto }
    }
}

/// A cursor over the entries of one table.
#[derive(Debug)]
pub struct TableCursor {
    table: Arc<TableReader>,
    options: TableCursorOptions,
    bounds: Option<Arc<Bounds>>,
    /// The prefix filter shows that the table has no key within the bounds.
    is_filtered_out: bool,
    /// Number and contents of the current index partition, to which `block_index` refers. `None`
    /// for a flat index.
    partition: Option<(usize, Arc<Index>)>,
    block_index: usize,
    block: Option<(BlockHandle, Arc<Block>)>,
    position: BlockPosition,
    valid: bool,
    /// The last `begin_seek` found a block, and `finish_seek` has not run yet.
    seek_pending: bool,
    read_ahead_buffer: ReadAheadBuffer,
    stream: Option<Box<Stream>>,
    /// Scratch buffer for the key at which the cursor left a block.
    boundary_key: Vec<u8>,
    /// Offsets of corrupt blocks whose entries are all deleted. Only compactions skip them.
    skipped_blocks: Vec<u64>,
    has_large_blocks: bool,
    /// Set while `block` is a placeholder for a large block that was dropped to save memory. See
    /// the `release` module.
    released: Option<Released>,
    /// Offset of the last released block, and the number of times it was released since the last
    /// seek.
    last_release: (u32, u8),
}

impl TableCursor {
    pub(crate) fn new(table: Arc<TableReader>, options: TableCursorOptions) -> TableCursor {
        let is_stream = matches!(options.read_ahead, ReadAhead::Full { .. });
        let skipped_blocks = if is_stream { table.skippable_blocks() } else { Vec::new() };
        TableCursor {
            // A released block stands for an entry, which a skipped block does not have.
            has_large_blocks: table.properties().has_large_blocks() && skipped_blocks.is_empty(),
            skipped_blocks,
            released: None,
            last_release: (0, 0),
            table,
            options,
            bounds: None,
            is_filtered_out: false,
            partition: None,
            block_index: 0,
            block: None,
            position: BlockPosition::default(),
            valid: false,
            seek_pending: false,
            read_ahead_buffer: ReadAheadBuffer::default(),
            stream: None,
            boundary_key: Vec::new(),
        }
    }

    /// Limits read-ahead to `bounds`. If the prefix filter rules out every key within them, seeks
    /// read nothing and leave the cursor invalid.
    pub fn set_bounds(&mut self, bounds: Arc<Bounds>) {
        self.is_filtered_out = !self.table.may_contain_range(&bounds);
        self.bounds = Some(bounds);
    }

    /// Returns true if the prefix filter shows that the table has no key within the bounds.
    pub fn is_filtered_out(&self) -> bool {
        self.is_filtered_out
    }

    /// Returns the table being read.
    pub(crate) fn table(&self) -> &Arc<TableReader> {
        &self.table
    }

    /// Returns the largest sequence number in the table.
    pub fn sequence_max(&self) -> SequenceNumber {
        self.table.properties().info.sequence_max
    }

    /// Returns true if blocks that were read are inserted into the block cache.
    pub(crate) fn fills_cache(&self) -> bool {
        self.options.fill_cache
    }

    /// Prefetches the part of the index that `begin_seek` will read into the CPU cache.
    #[inline]
    pub(crate) fn prefetch_index(&self, target: SeekTarget<'_>) {
        if let SeekTarget::At(key, _) | SeekTarget::Before(key) = target {
            self.table.prefetch_index(key);
        }
    }

    /// Finds the block for `target` without reading it. The cursor is invalid until
    /// [`finish_seek`](Self::finish_seek) is called.
    ///
    /// # Errors
    /// Fails if an index partition cannot be loaded.
    pub fn begin_seek(&mut self, target: SeekTarget<'_>) -> Result<()> {
        (self.valid, self.seek_pending) = (false, false);
        (self.released, self.last_release) = (None, (0, 0));
        if self.is_filtered_out {
            return Ok(());
        }
        self.seek_pending = match target {
            SeekTarget::First => self.find_first_block().map(|()| true)?,
            SeekTarget::Last => self.find_last_block().map(|()| true)?,
            SeekTarget::At(key, _) => self.find_block(key)?,
            SeekTarget::Before(key) => {
                if !self.find_block(key)? {
                    self.find_last_block()?;
                }
                true
            }
        };
        if self.seek_pending {
            self.table.prefetch_cache_slot(self.index().handle(self.block_index));
        }
        Ok(())
    }

    /// Prefetches the target block into the CPU cache, if it is in the block cache. Call after
    /// `begin_seek`.
    #[inline]
    pub(crate) fn prefetch_cached(&self) {
        if self.seek_pending {
            self.table.prefetch_cached(self.index().handle(self.block_index));
        }
    }

    /// Takes the target block from the block cache. Call after `begin_seek`.
    ///
    /// On a miss, returns the block's handle; the caller reads the block and passes it to
    /// [`set_block`](Self::set_block). Returns `None` on a hit, and also when `finish_seek` should
    /// do the read itself, such as for an adjacent block that benefits from read-ahead.
    pub(crate) fn lookup_block(&mut self) -> Option<BlockHandle> {
        if !self.seek_pending || matches!(self.options.read_ahead, ReadAhead::Full { .. }) {
            return None;
        }
        let handle = self.index().handle(self.block_index);
        if let Some((current, _)) = &self.block {
            let is_adjacent = current.end() == u64::from(handle.offset)
                || handle.end() == u64::from(current.offset);
            if *current == handle || (is_adjacent && self.options.read_ahead == ReadAhead::Auto) {
                return None;
            }
        }
        self.read_ahead_buffer.record_move(false);
        self.count_lookup();
        self.block = self.table.cached_block(handle).map(|block| (handle, block));
        // Blocks that may be large are left to `finish_seek`, so that a merge reads one at a time.
        (self.block.is_none() && !self.has_large_blocks).then_some(handle)
    }

    #[inline]
    fn count_lookup(&self) {
        if !self.options.fill_cache {
            self.table.cache().count_bulk_lookup();
        }
    }

    /// Supplies the block that `lookup_block` did not find in the cache.
    pub(crate) fn set_block(&mut self, handle: BlockHandle, block: Arc<Block>) {
        self.block = Some((handle, block));
    }

    /// Prefetches the part of the block that `finish_seek` will read into the CPU cache. Call after
    /// `lookup_block`.
    #[inline]
    pub(crate) fn prefetch_block(&self) {
        if let Some((_, block)) = &self.block {
            block.prefetch_columns();
        }
    }

    /// Completes the seek that `begin_seek` started. `target` must be the same.
    ///
    /// # Errors
    /// [`Error::Io`](crate::base::error::Error::Io) or
    /// [`Error::Corruption`](crate::base::error::Error::Corruption) from reading a block.
    pub fn finish_seek(&mut self, target: SeekTarget<'_>) -> Result<()> {
        if !std::mem::take(&mut self.seek_pending) {
            self.drop_large_block();
            return Ok(());
        }
        match target {
            SeekTarget::First => self.position_at_first(),
            SeekTarget::Last => self.position_at_last(),
            SeekTarget::At(key, tag) => self.position_at(key, tag),
            SeekTarget::Before(key) => self.position_before(key),
        }
    }

    fn index(&self) -> &Index {
        match &self.partition {
            Some((_, partition)) => partition,
            None => self.table.top_index(),
        }
    }

    fn open_partition(&mut self, number: usize) -> Result<()> {
        if !matches!(self.partition, Some((open_number, _)) if open_number == number) {
            // A stream uses each partition once, and its table is about to be deleted.
            let fill_cache = !matches!(self.options.read_ahead, ReadAhead::Full { .. });
            self.partition = Some((number, self.table.partition(number, fill_cache)?));
        }
        Ok(())
    }

    /// Selects the block that may contain `key`, without reading it. Returns false if `key` is past
    /// the last block.
    fn find_block(&mut self, key: &[u8]) -> Result<bool> {
        let position = self.table.with_top_index(|index| index.search(key))?;
        let Some(mut position) = position else { return Ok(false) };
        if self.table.is_partitioned() {
            self.open_partition(position)?;
            match self.index().search(key) {
                Some(partition_position) => position = partition_position,
                None => return Ok(false),
            }
        }
        self.block_index = position;
        Ok(true)
    }

    fn find_first_block(&mut self) -> Result<()> {
        if self.table.is_partitioned() {
            self.open_partition(0)?;
        }
        self.block_index = 0;
        Ok(())
    }

    fn find_last_block(&mut self) -> Result<()> {
        if self.table.is_partitioned() {
            self.open_partition(self.table.with_top_index(Index::count)? - 1)?;
        }
        self.block_index = self.index().count() - 1;
        Ok(())
    }

    /// Selects the next block, without reading it. Returns false at the end of the table.
    fn find_next_block(&mut self) -> Result<bool> {
        if self.block_index + 1 < self.index().count() {
            self.block_index += 1;
            return Ok(true);
        }
        match self.partition {
            Some((number, _)) if number + 1 < self.table.with_top_index(Index::count)? => {
                self.open_partition(number + 1)?;
                self.block_index = 0;
                Ok(true)
            }
            _ => Ok(false),
        }
    }

    /// Selects the previous block, without reading it. Returns false at the start of the table.
    fn find_previous_block(&mut self) -> Result<bool> {
        if self.block_index > 0 {
            self.block_index -= 1;
            return Ok(true);
        }
        match self.partition {
            Some((number, _)) if number > 0 => {
                self.open_partition(number - 1)?;
                self.block_index = self.index().count() - 1;
                Ok(true)
            }
            _ => Ok(false),
        }
    }

    /// Loads the selected block, unless it is already loaded.
    fn load_block(&mut self) -> Result<()> {
        let handle = self.index().handle(self.block_index);
        if matches!(&self.block, Some((current, _)) if *current == handle) {
            return Ok(());
        }
        let previous = self.block.take();
        let block = match self.options.read_ahead {
            _ if self.table.properties().is_large_block(handle.bytes as usize) => {
                drop(previous);
                self.load_large(handle)?
            }
            ReadAhead::Off => {
                drop(previous);
                self.count_lookup();
                self.table.block(handle, self.options.fill_cache)?
            }
            ReadAhead::Auto => {
                self.count_lookup();
                self.load_with_read_ahead(handle, previous.map(|(handle, _)| handle))?
            }
            ReadAhead::Full { chunk_bytes } => {
                self.load_from_stream(handle, previous, chunk_bytes)?
            }
        };
        self.block = Some((handle, block));
        Ok(())
    }

    fn load_with_read_ahead(
        &mut self,
        handle: BlockHandle,
        previous: Option<BlockHandle>,
    ) -> Result<Arc<Block>> {
        let forward = previous.is_some_and(|previous| previous.end() == u64::from(handle.offset));
        let backward = previous.is_some_and(|previous| handle.end() == u64::from(previous.offset));
        self.read_ahead_buffer.record_move(forward || backward);
        let table = &self.table;
        if !self.read_ahead_buffer.is_active() {
            return table.block(handle, self.options.fill_cache);
        }
        if forward && self.block_index + 2 < self.index().count() {
            table.prefetch_cached(self.index().handle(self.block_index + 1));
            table.prefetch_cache_slot(self.index().handle(self.block_index + 2));
        }
        if let Some(block) = table.cached_block(handle) {
            return Ok(block);
        }
        if !self.read_ahead_buffer.contains(handle) {
            let limits = self.read_ahead_range();
            self.read_ahead_buffer.fill(table, handle, backward, limits)?;
        }
        let stored = self.read_ahead_buffer.stored_block(table, handle)?;
        let block = Arc::new(table.decode_block(handle, stored, Vec::new())?);
        if self.options.fill_cache {
            table.insert_into_cache(handle, &block);
        }
        Ok(block)
    }

    /// Returns the file range that read-ahead may cover: the blocks of the current index or
    /// partition that are within the bounds.
    fn read_ahead_range(&self) -> Range<u64> {
        let index = self.index();
        let index_range = u64::from(index.handle(0).offset)..index.blocks_end();
        let Some(bounds) = &self.bounds else { return index_range };
        // With a partitioned index, a bound is resolved only within the current partition.
        let block_of = |bound: &Option<Vec<u8>>| {
            bound.as_ref().and_then(|key| index.search(key)).map(|position| index.handle(position))
        };
        let start =
            block_of(&bounds.lower).map_or(index_range.start, |block| u64::from(block.offset));
        let end = block_of(&bounds.upper).map_or(index_range.end, BlockHandle::end);
        start..end
    }

    fn load_from_stream(
        &mut self,
        handle: BlockHandle,
        previous: Option<(BlockHandle, Arc<Block>)>,
        chunk_bytes: u64,
    ) -> Result<Arc<Block>> {
        let spare_buffer =
            previous.and_then(|(_, block)| Arc::into_inner(block)).map(Block::into_bytes);
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => self.stream.insert(Box::new(Stream::open(&self.table, chunk_bytes)?)),
        };
        let stored = stream.read(&self.table, handle)?;
        Ok(Arc::new(self.table.decode_block(handle, stored, spare_buffer.unwrap_or_default())?))
    }

    /// Positions the cursor at the first entry of the selected block, or of the next one that is
    /// not skipped.
    fn position_at_first(&mut self) -> Result<()> {
        while self.skipped_blocks.contains(&self.index().handle(self.block_index).offset.into()) {
            if !self.find_next_block()? {
                return Ok(());
            }
        }
        self.load_block()?;
        if let Some((_, block)) = &self.block {
            self.position.set(block, 0);
            self.valid = true;
        }
        Ok(())
    }

    /// Positions the cursor at the last entry of the selected block.
    fn position_at_last(&mut self) -> Result<()> {
        self.load_block()?;
        if let Some((_, block)) = &self.block {
            self.position.set(block, block.count() as u32 - 1);
            self.valid = true;
        }
        Ok(())
    }

    /// Positions the cursor at the first entry at or after (`key`, `tag`). That entry is in the
    /// selected block or is the first of the next one.
    fn position_at(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        self.load_block()?;
        let Some((_, block)) = &self.block else { return Ok(()) };
        let index = block.lower_bound_version(key, tag);
        if index as usize == block.count() {
            // The block has only newer versions of `key`, or `key` falls between the block's last
            // key and its separator.
            return self.enter_adjacent_block(Ordering::Greater, key);
        }
        self.position.set(block, index);
        self.valid = true;
        Ok(())
    }

    /// Positions the cursor at the last entry before `key`. That entry is in the selected block or
    /// is the last of the previous one.
    fn position_before(&mut self, key: &[u8]) -> Result<()> {
        self.load_block()?;
        let Some((_, block)) = &self.block else { return Ok(()) };
        match block.lower_bound(key) {
            0 => self.enter_adjacent_block(Ordering::Less, key),
            index => {
                self.position.set(block, index - 1);
                self.valid = true;
                Ok(())
            }
        }
    }

    /// Steps from the last entry of a block to the next block (`Greater`), or from the first entry
    /// to the previous block (`Less`).
    #[cold]
    fn leave_block(&mut self, direction: Ordering) -> Result<()> {
        debug_assert!(self.released.is_none(), "a released cursor cannot step");
        let mut boundary_key = std::mem::take(&mut self.boundary_key);
        self.key().clone_into(&mut boundary_key);
        let result = self.enter_adjacent_block(direction, &boundary_key);
        self.boundary_key = boundary_key;
        result
    }

    /// Positions the cursor at the nearest entry of the adjacent block, and checks that this entry
    /// is on the `direction` side of `key`. Checksums do not guarantee the order of blocks, and
    /// without the check a caller that seeks from its current key could loop forever.
    #[cold]
    fn enter_adjacent_block(&mut self, direction: Ordering, key: &[u8]) -> Result<()> {
        self.valid = false;
        match direction {
            Ordering::Greater if self.find_next_block()? => self.position_at_first()?,
            Ordering::Less if self.find_previous_block()? => self.position_at_last()?,
            _ => {
                self.drop_large_block();
                return Ok(());
            }
        }
        if !self.valid || self.key().cmp(key) == direction {
            return Ok(());
        }
        self.valid = false;
        let detail = "the keys of this block are out of order with those of the adjacent block";
        Err(self.table.corruption(self.index().handle(self.block_index), detail.to_owned()))
    }

    #[inline]
    fn current_block(&self) -> &Arc<Block> {
        debug_assert!(self.valid, "the cursor is not positioned at an entry");
        &self.block.as_ref().expect("a valid cursor has a block").1
    }
}

impl EntryCursor for TableCursor {
    #[inline]
    fn valid(&self) -> bool {
        self.valid
    }

    #[inline]
    fn key(&self) -> &[u8] {
        self.position.key(self.current_block())
    }

    #[inline]
    fn tag(&self) -> Tag {
        self.position.tag()
    }

    #[inline]
    fn value(&self) -> &[u8] {
        debug_assert!(self.released.is_none(), "the value is not loaded");
        self.position.value(self.current_block())
    }

    fn pin_value(&self) -> PinnedSlice {
        let block = self.current_block();
        // SAFETY: the value is in the block's buffer, which is neither moved nor modified while the
        // `Arc` is alive.
        unsafe { PinnedSlice::new(Arc::clone(block) as Arc<_>, self.position.value(block)) }
    }

    fn seek_to(&mut self, target: SeekTarget<'_>) -> Result<()> {
        self.begin_seek(target)?;
        self.finish_seek(target)
    }

    #[inline]
    fn next(&mut self) -> Result<()> {
        if let Some((_, block)) = &self.block
            && self.position.next(block)
        {
            return Ok(());
        }
        self.leave_block(Ordering::Greater)
    }

    #[inline]
    fn prev(&mut self) -> Result<()> {
        if let Some((_, block)) = &self.block
            && self.position.prev(block)
        {
            return Ok(());
        }
        self.leave_block(Ordering::Less)
    }

    #[inline]
    fn releasable_bytes(&self) -> usize {
        if self.has_large_blocks { self.large_block_bytes() } else { 0 }
    }

    fn release_value(&mut self) {
        self.release_block();
    }

    #[inline]
    fn is_released(&self) -> bool {
        self.released.is_some()
    }

    fn load_value(&mut self) -> Result<()> {
        self.load_released()
    }
}

#[cfg(test)]
mod tests;
