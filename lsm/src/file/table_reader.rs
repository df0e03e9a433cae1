//! Reads a table (SST file). Provides point reads through the block cache, and the building blocks
//! for batched reads and cursors.
//!
//! Opening a table reads its *tail* (filter, index, properties and footer) in one request and keeps
//! it in memory. The filter and index are used in place, without decoding. A point read of a cached
//! block is an index search, a cache lookup and a block search. It does not allocate, and the value
//! it returns is a slice of the cached block. If the memory budget has no room for the tail, its
//! parts go through the block cache instead (see the `metadata` module).
//!
//! Guarantees:
//! 1. Every byte that is used has passed a checksum that covers the table id and the offset.
//! 2. Corruption is reported as [`Error::Corruption`] with the file and offset, and a corrupt block
//!    is never cached. Allocations are bounded by the file size and the table's properties.
//!
//! The [`version`](crate::version) module decides when tables are opened and closed.

pub(in crate::file) mod buffer_pool;
mod corrupt_blocks;
mod large;
mod metadata;
mod tail;
mod verify;

pub use crate::format::index::BlockHandle;
pub use verify::TableCheck;

use crate::base::cache_only::charge_expansion;
use crate::base::error::{Error, IoContext, Result};
use crate::base::hash::prefix_hash;
use crate::base::key::{SequenceNumber, Tag};
use crate::base::options::Compression;
use crate::base::perf::{self, PerfContext};
use crate::base::slice::PinnedSlice;
use crate::base::sync::Mutex;
use crate::file::block_source::BlockSource;
use crate::file::bounds::Bounds;
use crate::file::drop_behind::DropBehind;
use crate::file::table_cursor::{TableCursor, TableCursorOptions};
use crate::format::block::{Block, frame};
use crate::format::compression::{BLOCK_BYTES_MAX, declared_bytes, decompress};
use crate::format::footer::{FOOTER_BYTES, Footer, TABLE_BYTES_MAX};
use crate::format::index::Index;
use crate::format::properties::Properties;
use crate::format::table_info::TableInfo;
use crate::io::{Advice, Completion, Disk, File, OpenMode, Operation, Request, read_at};
use crate::mem::budget::{Charge, MemoryBudget, MemoryCategory};
use crate::mem::cache::BlockCache;
use buffer_pool::{recycle_buffer, take_buffer, with_scratch};
use corrupt_blocks::CorruptBlocks;
pub(crate) use corrupt_blocks::KeyBounds;
pub(crate) use metadata::CachedLocation;
use metadata::{LoadedMetadata, Metadata};
use std::path::Path;
use std::sync::Arc;
use tail::Tail;

/// Number of blocks sampled by [`TableReader::cached_fraction`].
const SAMPLE_BLOCK_COUNT: usize = 64;

/// The intended use of an open table.
#[derive(Debug)]
pub(crate) enum OpenPurpose {
    General,
    /// The table is read sequentially by its compaction. Its filter is not kept in memory, and its
    /// pages are evicted from the page cache once read.
    Compaction(Arc<DropBehind>),
    /// The table is only verified. It never uses the block cache.
    Verification,
}

/// An open table. Safe for concurrent use by any number of threads.
#[derive(Debug)]
pub struct TableReader {
    disk: Arc<dyn Disk>,
    file: Arc<dyn File>,
    purpose: OpenPurpose,
    /// Required alignment of read offsets and lengths.
    read_unit: u64,
    table_id: u64,
    /// The table id that seeds the file's checksums. Differs from `table_id` for an ingested table.
    checksum_context: u64,
    /// For an ingested table, the global sequence number of its entries, which are stored with
    /// sequence number 0.
    global_sequence: Option<SequenceNumber>,
    metadata: Metadata,
    has_stored_partitions: bool,
    data_end: u64,
    properties: Properties,
    cache: Arc<BlockCache>,
    corrupt_blocks: Mutex<CorruptBlocks>,
    charge: Charge,
}

impl TableReader {
    /// Opens the table that the manifest describes as `info`, with a single read of its tail.
    /// `direct` selects direct I/O.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::NewerFormat`], [`Error::Corruption`] if the file is corrupt or does
    /// not match `info`, or [`Error::InvalidOption`] if this build lacks the table's compression
    /// codec.
    pub fn open(
        disk: &Arc<dyn Disk>,
        path: &Path,
        info: &TableInfo,
        direct: bool,
        cache: Arc<BlockCache>,
        budget: &Arc<MemoryBudget>,
    ) -> Result<Arc<TableReader>> {
        TableReader::open_for(OpenPurpose::General, disk, path, info, direct, cache, budget)
    }

    /// Like [`open`](Self::open), for a given purpose. Validation is the same for every purpose.
    pub(crate) fn open_for(
        purpose: OpenPurpose,
        disk: &Arc<dyn Disk>,
        path: &Path,
        info: &TableInfo,
        direct: bool,
        cache: Arc<BlockCache>,
        budget: &Arc<MemoryBudget>,
    ) -> Result<Arc<TableReader>> {
        let (file, size) = open_with_size(disk, path, OpenMode { direct, ..OpenMode::READ })?;
        let tail_fits =
            info.tail_offset.checked_add(FOOTER_BYTES as u64).is_some_and(|end| end <= size);
        if size != info.file_bytes || size > TABLE_BYTES_MAX || !tail_fits {
            let detail = format!(
                "the table has {size} bytes, but the manifest records {} bytes with a tail at \
                 offset {}",
                info.file_bytes, info.tail_offset
            );
            return Err(Error::corruption(path, size, detail));
        }
        let tail = Tail::read(&*file, info.tail_offset, size)?;
        let footer = tail.footer(path)?;
        if footer.table_id != info.checksum_context() || footer.tail_offset != info.tail_offset {
            let detail = format!(
                "found table {} with a tail at offset {}, expected table {} with a tail at offset \
                 {}",
                footer.table_id,
                footer.tail_offset,
                info.checksum_context(),
                info.tail_offset
            );
            return Err(Error::corruption(path, size - FOOTER_BYTES as u64, detail));
        }
        let loaded = LoadedMetadata::parse(&tail, &footer, path)?;
        let mut properties = tail.properties(&footer, path)?;
        if let Some(ingested) = info.ingested {
            properties.info = properties.info.ingested_as(info.table_id, ingested.sequence);
        }

        let metadata = match purpose {
            OpenPurpose::Compaction(_) => Metadata::Pinned(loaded.without_filter()),
            OpenPurpose::Verification => Metadata::Pinned(loaded),
            OpenPurpose::General if budget.can_pin_metadata(loaded.heap_bytes() as u64) => {
                Metadata::Pinned(loaded)
            }
            OpenPurpose::General => Metadata::Paged(footer.clone()),
        };
        let pinned_bytes = match &metadata {
            Metadata::Pinned(pinned) => pinned.heap_bytes(),
            Metadata::Paged(_) => 0,
        };
        let key_bytes = properties.info.smallest.len() + properties.info.largest.len();
        let bytes = size_of::<TableReader>()
            + key_bytes
            + size_of_val(&*properties.info.blob_references)
            + size_of_val(&*properties.info.sample.keys)
            + pinned_bytes;
        Ok(Arc::new(TableReader {
            disk: Arc::clone(disk),
            read_unit: file.read_unit() as u64,
            file,
            purpose,
            table_id: info.table_id,
            checksum_context: info.checksum_context(),
            global_sequence: info.ingested.map(|ingested| ingested.sequence),
            metadata,
            has_stored_partitions: footer.partitioned,
            data_end: footer.data_end,
            properties,
            cache,
            corrupt_blocks: Mutex::new(CorruptBlocks::new()),
            charge: budget.charge(MemoryCategory::TableMetadata, bytes as u64),
        }))
    }

    /// Returns true if the file's footer has the table magic number. The table may still be
    /// corrupt.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn is_table(disk: &Arc<dyn Disk>, path: &Path) -> Result<bool> {
        let (file, size) = open_with_size(disk, path, OpenMode::READ)?;
        let Some(footer_offset) = size.checked_sub(FOOTER_BYTES as u64) else { return Ok(false) };
        let mut footer = [0; FOOTER_BYTES];
        read_at(&*file, footer_offset, &mut footer)?;
        Ok(Footer::has_magic(&footer))
    }

    /// Reads a table's [`TableInfo`] from its properties. Used by repair and ingestion, which have
    /// no manifest entry for the file.
    ///
    /// # Errors
    /// Same as [`open`](Self::open).
    pub fn info_from_file(disk: &Arc<dyn Disk>, path: &Path) -> Result<TableInfo> {
        let (file, size) = open_with_size(disk, path, OpenMode::READ)?;
        let Some(footer_offset) = size.checked_sub(FOOTER_BYTES as u64) else {
            let detail = format!("file of {size} bytes is too short for a table footer");
            return Err(Error::corruption(path, 0, detail));
        };
        let footer = Tail::read(&*file, footer_offset, size)?.footer(path)?;
        let tail = Tail::read(&*file, footer.properties.start, size)?;
        let info = tail.properties(&footer, path)?.info;
        if info.table_id != footer.table_id || info.tail_offset != footer.tail_offset {
            let detail = "properties and footer belong to different tables";
            return Err(Error::corruption(path, footer.properties.start, detail));
        }
        Ok(info)
    }

    /// Prefetches the part of the index that a search for `key` will read into the CPU cache.
    #[inline]
    pub(crate) fn prefetch_index(&self, key: &[u8]) {
        if let Metadata::Pinned(pinned) = &self.metadata {
            pinned.top_index.prefetch(key);
        }
    }

    /// Prefetches the filter's cache line that [`may_contain`](Self::may_contain) will read.
    #[inline]
    pub fn prefetch_filter(&self, hash: u64) {
        if let Metadata::Pinned(pinned) = &self.metadata {
            pinned.filter.prefetch(hash);
        }
    }

    /// Queries the filter. Returns false only if the table has no key with this hash.
    #[inline]
    pub fn may_contain(&self, hash: u64) -> bool {
        match &self.metadata {
            Metadata::Pinned(pinned) => pinned.filter.may_contain(hash),
            Metadata::Paged(footer) => self.paged_filter_may_contain(footer, hash),
        }
    }

    /// Queries the filter for the prefix shared by all keys within `bounds`. Returns false only if
    /// the table has no such key.
    pub fn may_contain_range(&self, bounds: &Bounds) -> bool {
        let Some(length) = self.properties.prefix_bytes else { return true };
        let Some(prefix) = bounds.prefix(usize::from(length)) else { return true };
        let may_contain = self.may_contain(prefix_hash(prefix));
        if !may_contain {
            perf::count(|counts| counts.prefix_negatives += 1);
        }
        may_contain
    }

    /// Returns the newest version of `key` whose sequence number is at most `sequence`. `hash` is
    /// the hash of `key`. Does not query the filter.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::Corruption`].
    pub fn get(
        &self,
        key: &[u8],
        hash: u64,
        sequence: u64,
        fill_cache: bool,
    ) -> Result<Option<(Tag, PinnedSlice)>> {
        let Some(handle) = self.locate(key)? else { return Ok(None) };
        let block = self.block(handle, fill_cache)?;
        let Some((tag, value)) = block.find(key, hash, sequence) else { return Ok(None) };
        let value: *const [u8] = value;
        // SAFETY: the value is in the block's buffer, which is neither moved nor modified while the
        // `Arc` is alive. The `Arc` moves into the slice, and the pointer has no other use.
        Ok(Some((tag, unsafe { PinnedSlice::new(block, &*value) })))
    }

    /// Returns the handle of the only block that can contain `key`, or `None` if `key` is greater
    /// than every key in the table.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::Corruption`] from loading an index partition.
    #[inline]
    pub fn locate(&self, key: &[u8]) -> Result<Option<BlockHandle>> {
        if self.is_partitioned() {
            return self.locate_in_partition(key);
        }
        let index = self.top_index();
        Ok(index.search(key).map(|position| index.handle(position)))
    }

    /// Returns the block if it is in the block cache.
    #[inline]
    pub fn cached_block(&self, handle: BlockHandle) -> Option<Arc<Block>> {
        self.cache.get(self.table_id, handle.offset)
    }

    pub(super) fn cache(&self) -> &BlockCache {
        &self.cache
    }

    /// Prefetches the block's slot of the block cache into the CPU cache.
    #[inline]
    pub fn prefetch_cache_slot(&self, handle: BlockHandle) {
        self.cache.prefetch(self.table_id, handle.offset);
    }

    /// Prefetches the start of a cached block into the CPU cache. Call after
    /// [`prefetch_cache_slot`](Self::prefetch_cache_slot).
    #[inline]
    pub fn prefetch_cached(&self, handle: BlockHandle) {
        self.cache.prefetch_value(self.table_id, handle.offset);
    }

    /// Returns the newest version of `key` in `block` whose sequence number is at most `sequence`.
    /// `hash` is the hash of `key`.
    ///
    /// # Errors
    /// Currently never fails, because blocks are validated when they are read.
    #[inline]
    pub fn find(
        block: &Arc<Block>,
        key: &[u8],
        hash: u64,
        sequence: u64,
    ) -> Result<Option<(Tag, PinnedSlice)>> {
        let Some((tag, value)) = block.find(key, hash, sequence) else { return Ok(None) };
        // SAFETY: the value is in the block's buffer, which is neither moved nor modified while the
        // `Arc` is alive.
        Ok(Some((tag, unsafe { PinnedSlice::new(Arc::clone(block) as Arc<_>, value) })))
    }

    /// Returns a cursor over all entries.
    pub fn cursor(self: &Arc<Self>, options: TableCursorOptions) -> TableCursor {
        TableCursor::new(Arc::clone(self), options)
    }

    /// Returns the memory held by the open table, excluding its cached blocks.
    pub fn metadata_bytes(&self) -> u64 {
        self.charge.bytes()
    }

    /// Returns the table's properties.
    pub fn properties(&self) -> &Properties {
        &self.properties
    }

    /// Reads the whole table, bypassing the block cache, and verifies its checksums, key order,
    /// index, filter, fingerprints and counts.
    ///
    /// # Errors
    /// [`Error::Corruption`] for the first problem found, or [`Error::Io`].
    pub fn verify(&self) -> Result<TableCheck> {
        verify::verify(self)
    }

    /// Returns a block from the cache, or from the file on a miss.
    #[inline]
    pub(crate) fn block(&self, handle: BlockHandle, fill_cache: bool) -> Result<Arc<Block>> {
        if fill_cache {
            return self.cache.get_or_load(self.table_id, handle.offset, || {
                self.load_block(handle).map(Arc::new)
            });
        }
        match self.cached_block(handle) {
            Some(block) => Ok(block),
            None => self.load_block(handle).map(Arc::new),
        }
    }

    /// Reads a block from the file without a cache lookup, for callers that have already done one.
    pub(crate) fn fetch_block(&self, handle: BlockHandle, fill_cache: bool) -> Result<Arc<Block>> {
        let block = Arc::new(self.load_block(handle)?);
        if fill_cache {
            self.insert_into_cache(handle, &block);
        }
        Ok(block)
    }

    /// Inserts a block that the caller has read into the block cache.
    pub(crate) fn insert_into_cache(&self, handle: BlockHandle, block: &Arc<Block>) {
        self.cache.insert(self.table_id, handle.offset, Arc::clone(block));
    }

    /// Reads a block from the file and updates the perf counters.
    #[cold]
    fn load_block(&self, handle: BlockHandle) -> Result<Block> {
        let is_compressed = self.properties.compression != Compression::None;
        let add_counts = |counts: &mut PerfContext, time| {
            counts.blocks_read += 1;
            counts.bytes_read += u64::from(handle.bytes);
            counts.decompressions += u64::from(is_compressed);
            counts.read_time += time;
        };
        perf::timed(add_counts, || self.read_block(handle))
    }

    fn read_block(&self, handle: BlockHandle) -> Result<Block> {
        if self.properties.is_large_block(handle.bytes as usize) {
            return self.read_large(handle);
        }
        if self.properties.compression != Compression::None || self.file.direct() {
            return self
                .with_stored_block(handle, |stored| self.decode_block(handle, stored, Vec::new()));
        }
        // Uncompressed table: parse the block in the buffer that it is read into.
        let mut bytes = self.cache.take_buffer(handle.bytes as usize);
        bytes.resize(handle.bytes as usize, 0);
        let bytes_read = read_at(&*self.file, u64::from(handle.offset), &mut bytes)?;
        if bytes_read < bytes.len() {
            return Err(self.truncation_error(handle));
        }
        let (kind, payload) = self.open_frame(handle, &bytes)?;
        if kind != Compression::None {
            return self.decode_block(handle, &bytes, Vec::new());
        }
        let length = payload.len();
        bytes.truncate(length);
        self.parse_block(bytes).map_err(|detail| self.corruption(handle, detail))
    }

    fn parse_block(&self, bytes: Vec<u8>) -> std::result::Result<Block, String> {
        let block = Block::parse(bytes)?;
        match self.global_sequence {
            None => Ok(block),
            Some(sequence) => block.with_global_sequence(sequence),
        }
    }

    /// Verifies, decompresses and parses a stored block. Reuses `buffer` if it has any capacity.
    pub(crate) fn decode_block(
        &self,
        handle: BlockHandle,
        stored: &[u8],
        mut buffer: Vec<u8>,
    ) -> Result<Block> {
        if self.properties.is_large_block(frame::declared_bytes(stored)) {
            return self.decode_large(handle, stored);
        }
        let decoded = frame::open(self.checksum_context, u64::from(handle.offset), stored)
            .and_then(|(kind, payload)| {
                if buffer.capacity() == 0 {
                    buffer = self.cache.take_buffer(declared_bytes(kind, payload));
                }
                if kind == Compression::None {
                    buffer.clear();
                    buffer.extend_from_slice(payload);
                } else {
                    let bytes_max = self.properties.largest_block as usize;
                    decompress(kind, payload, bytes_max.min(BLOCK_BYTES_MAX), &mut buffer)?;
                }
                self.parse_block(buffer)
            });
        let block = decoded.map_err(|detail| self.corruption(handle, detail))?;
        charge_expansion(self.file.path(), stored.len(), block.byte_length())?;
        Ok(block)
    }

    /// Reads a stored block into the per-thread buffer and passes it to `consume`.
    fn with_stored_block<T>(
        &self,
        handle: BlockHandle,
        consume: impl FnOnce(&[u8]) -> Result<T>,
    ) -> Result<T> {
        let (offset, length) = self.aligned_range(handle);
        with_scratch(length, |buffer| {
            let block_start = self.offset_in_read(handle);
            let end = block_start + handle.bytes as usize;
            let bytes_read = read_at(&*self.file, offset, buffer)?;
            let stored = buffer[..bytes_read].get(block_start..end);
            consume(stored.ok_or_else(|| self.truncation_error(handle))?)
        })
    }

    /// Estimates the fraction of the table's blocks that are cached, from 0 to 1. Compaction uses
    /// this to predict whether its output will be read.
    pub fn cached_fraction(&self) -> f64 {
        self.with_cached_top_index(|top_index| self.sample_cached_fraction(top_index))
            .unwrap_or(0.0)
    }

    fn sample_cached_fraction(&self, top_index: &Index) -> f64 {
        let is_cached = |handle: BlockHandle| self.cache.contains(self.table_id, handle.offset);
        let (mut sampled_count, mut cached_count) = (0u32, 0u32);
        let step = (top_index.count() / SAMPLE_BLOCK_COUNT).max(1);
        for i in (0..top_index.count()).step_by(step) {
            let handle = top_index.handle(i);
            let is_hit = match self.is_partitioned() {
                false => is_cached(handle),
                // If a partition is not cached, assume that its blocks are not being read either.
                true => self
                    .cache
                    .peek_partition(self.table_id, handle.offset)
                    .is_some_and(|partition| is_cached(partition.handle(partition.count() / 2))),
            };
            sampled_count += 1;
            cached_count += u32::from(is_hit);
        }
        f64::from(cached_count) / f64::from(sampled_count.max(1))
    }

    /// Evicts all of this table's blocks and index partitions from the cache. Called before the
    /// file is deleted.
    pub fn evict_blocks(&self) {
        self.with_cached_top_index(|top_index| {
            for handle in (0..top_index.count()).map(|i| top_index.handle(i)) {
                if self.is_partitioned()
                    && let Some(partition) = self.cache.peek_partition(self.table_id, handle.offset)
                {
                    let handles = (0..partition.count()).map(|block| partition.handle(block));
                    handles.for_each(|block| self.cache.remove(self.table_id, block.offset));
                }
                self.cache.remove(self.table_id, handle.offset);
            }
        });
        self.evict_paged_metadata();
    }

    /// Returns the file offset at which the data blocks end.
    pub(crate) fn data_end(&self) -> u64 {
        self.data_end
    }

    pub(crate) fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    pub(crate) fn file(&self) -> &Arc<dyn File> {
        &self.file
    }

    /// Applies drop-behind after a compaction has read everything before `offset`.
    #[inline]
    pub(in crate::file) fn drop_pages_before(&self, offset: u64) {
        if let OpenPurpose::Compaction(drop_behind) = &self.purpose
            && !self.file.direct()
            && let Some(range) = drop_behind.advance(offset)
        {
            self.file.advise(range.start, range.end - range.start, Advice::DontNeed);
        }
    }

    pub(crate) fn read_unit(&self) -> u64 {
        self.read_unit
    }

    /// Returns the offset and length of the aligned read that covers a block.
    fn aligned_range(&self, handle: BlockHandle) -> (u64, usize) {
        let unit = self.read_unit;
        let start = u64::from(handle.offset) / unit * unit;
        (start, (handle.end().next_multiple_of(unit) - start) as usize)
    }

    /// Returns the offset of the block within its aligned read.
    fn offset_in_read(&self, handle: BlockHandle) -> usize {
        (u64::from(handle.offset) % self.read_unit) as usize
    }

    pub(crate) fn io_error(&self, operation: &'static str, error: std::io::Error) -> Error {
        Error::io(operation, self.file.path(), error)
    }

    #[cold]
    pub(crate) fn corruption(&self, handle: BlockHandle, detail: String) -> Error {
        self.record_corruption(u64::from(handle.offset));
        Error::corruption(self.file.path(), u64::from(handle.offset), detail)
    }

    #[cold]
    pub(crate) fn truncation_error(&self, handle: BlockHandle) -> Error {
        let detail = format!("the file is truncated within a block of {} bytes", handle.bytes);
        self.corruption(handle, detail)
    }
}

impl BlockSource for TableReader {
    fn read_request(&self, handle: BlockHandle, token: u64) -> Request {
        let (offset, length) = self.aligned_range(handle);
        Request {
            token,
            file: Arc::clone(&self.file),
            operation: Operation::Read,
            offset,
            buffer: take_buffer(length),
        }
    }

    fn complete_read(
        &self,
        handle: BlockHandle,
        completion: Completion,
        fill_cache: bool,
    ) -> Result<Arc<Block>> {
        let Completion { result, buffer, .. } = completion;
        let bytes_read = result.map_err(|error| self.io_error("read", error))?;
        let block_start = self.offset_in_read(handle);
        let stored = buffer[..bytes_read.min(buffer.len())]
            .get(block_start..block_start + handle.bytes as usize)
            .ok_or_else(|| self.truncation_error(handle))?;
        let block = Arc::new(self.decode_block(handle, stored, Vec::new())?);
        recycle_buffer(buffer);
        if fill_cache {
            self.insert_into_cache(handle, &block);
        }
        Ok(block)
    }

    fn block(&self, handle: BlockHandle, fill_cache: bool) -> Result<Arc<Block>> {
        TableReader::block(self, handle, fill_cache)
    }

    fn is_large(&self, bytes: usize) -> bool {
        self.properties().is_large_block(bytes)
    }

    fn declared_bytes(&self, handle: BlockHandle, completion: &Completion) -> usize {
        let start = self.offset_in_read(handle);
        let end = start + handle.bytes as usize;
        let is_fully_read = completion.result.as_ref().is_ok_and(|&read_bytes| read_bytes >= end);
        let stored = completion.buffer.get(start..end).filter(|_| is_fully_read);
        stored.map_or(0, frame::declared_bytes).min(self.properties().largest_block as usize)
    }
}

fn open_with_size(
    disk: &Arc<dyn Disk>,
    path: &Path,
    mode: OpenMode,
) -> Result<(Arc<dyn File>, u64)> {
    let file = disk.open(path, mode).context("open", path)?;
    let size = file.size().context("stat", path)?;
    Ok((file, size))
}

#[cfg(test)]
pub(crate) mod tests;
