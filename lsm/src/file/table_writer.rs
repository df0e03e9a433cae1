//! Writes sorted entries to a table (SST file).
//!
//! ```text
//! data block ... | index partition ... | zeros to 64 | filter | index | properties | footer
//! ```
//!
//! A block ends before it would exceed `block_bytes`, but never between two versions of a user key.
//! Blocks are contiguous, without padding. The *tail* (filter, index, properties and footer) starts
//! at a multiple of 64 bytes, so that the filter stays aligned to cache lines in the reader's
//! buffer.
//!
//! Guarantees:
//! 1. When `finish` returns `Ok`, the contents are durable. The name is not until the caller syncs
//!    the directory. After an error the caller must remove the file.
//! 2. Once the buffers have grown, the writer does not allocate per entry or per block, except for
//!    an 8-byte filter hash per user key and the index separators.
//!
//! The caller decides where one table ends and the next begins, and which versions to drop.

mod huge;
pub(in crate::file) mod output;

pub use output::SpaceMeter;

use crate::base::error::{Error, Result};
use crate::base::format_version::DATA_FILE_VERSION;
use crate::base::hash::{key_hash, prefix_hash};
use crate::base::key::{KeyspaceId, Kind, SequenceNumber, Tag, common_prefix_len};
use crate::base::options::{Compression, FilterPolicy, KeyspaceOptions};
use crate::base::planted::{Bug, planted};
use crate::format::blob::BlobPointer;
use crate::format::block::{Block, BlockBuilder, frame};
use crate::format::compression::{BLOCK_BYTES_MAX, Compressor};
use crate::format::filter::{self, FILTER_ALIGN, Hashes};
use crate::format::footer::{FOOTER_BYTES, Footer, TABLE_BYTES_MAX};
use crate::format::index::{self, BuiltIndex, IndexBuilder, separator};
use crate::format::key_sample::KeySampler;
use crate::format::properties::{Properties, is_large_block};
use crate::format::table_info::{BlobReference, TableInfo};
use crate::io::Disk;
use crate::mem::budget::{Charge, MemoryBudget, MemoryCategory};
use crate::mem::cache::BlockCache;
use crate::mem::large::{self, HUGE_VALUE_BYTES, LargeBlockLease};
use huge::StreamedBlock;
use output::Output;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

/// Blocks of keys above this length may exceed the block size, to keep the index small.
const LONG_KEY_BYTES: usize = 1 << 10;
/// Such a block grows until it is this many times larger than its index separator.
const BLOCK_BYTES_PER_SEPARATOR_BYTE: usize = 4;

/// Parameters of a new table.
#[derive(Clone, Debug)]
pub struct TableSpec {
    /// File number of the table. Seeds every checksum in the file.
    pub table_id: u64,
    /// Target uncompressed size of a data block.
    pub block_bytes: u32,
    /// Compression of data blocks.
    pub compression: Compression,
    /// Filter over the user keys.
    pub filter: FilterPolicy,
    /// If set, the filter also holds the prefix of this length of every user key that is long
    /// enough.
    pub prefix_bytes: Option<u16>,
    /// Keyspace that the table belongs to.
    pub keyspace: KeyspaceId,
    /// Level that the table is written for.
    pub level: u8,
    /// Whether to use direct I/O.
    pub direct: bool,
    /// Every range tombstone up to this sequence number has already been applied to the added
    /// entries.
    pub applied: SequenceNumber,
}

impl TableSpec {
    /// Describes a table of `level` that follows `options`, uses buffered I/O and has no range
    /// tombstones applied.
    pub fn new(table_id: u64, keyspace: KeyspaceId, level: u8, options: &KeyspaceOptions) -> Self {
        let KeyspaceOptions { block_bytes, filter, prefix_bytes, .. } = *options;
        let compression = options.compression[usize::from(level)];
        TableSpec {
            table_id,
            block_bytes,
            compression,
            filter,
            prefix_bytes,
            keyspace,
            level,
            direct: false,
            applied: 0,
        }
    }
}

/// Builds one table file from entries added in sorted order.
#[derive(Debug)]
pub struct TableWriter {
    spec: TableSpec,
    output: Output,
    block: BlockBuilder,
    compressor: Compressor,
    index: IndexBuilder,
    hashes: Hashes,
    sampler: KeySampler,
    /// First user key of the open block.
    block_first_key: Vec<u8>,
    /// User key of the last entry.
    last_key: Vec<u8>,
    last_tag: Tag,
    last_hash: u64,
    /// Moving average of stored size to uncompressed size, in units of 1/256. Estimates the stored
    /// size of the open block.
    compression_ratio: u64,
    /// Offset of the last finished block, whose last key is `pending_last_key`. Its index separator
    /// needs the first key of the next block.
    pending_offset: Option<u32>,
    pending_last_key: Vec<u8>,
    separator_buffer: Vec<u8>,
    info: TableInfo,
    block_count: u64,
    key_count: u64,
    largest_block_bytes: usize,
    data_bytes: u64,
    flat_index_max: usize,
    /// If set, finished blocks are inserted into this cache.
    cache: Option<Arc<BlockCache>>,
    streamed_block: Option<StreamedBlock>,
    /// The open block holds a copy of a huge value (at least `HUGE_VALUE_BYTES`).
    has_huge_buffer: bool,
    /// Memory budget charge for the buffers of a block with a huge value.
    charge: Option<Charge>,
}

impl TableWriter {
    /// Creates the file, which must not exist.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::NoSpace`] from the file system.
    pub fn create(disk: &Arc<dyn Disk>, path: &Path, spec: TableSpec) -> Result<TableWriter> {
        Ok(TableWriter {
            output: Output::create(disk, path, spec.direct)?,
            block: BlockBuilder::new(),
            compressor: Compressor::new(spec.compression),
            index: IndexBuilder::new(),
            hashes: Hashes::default(),
            sampler: KeySampler::new(),
            block_first_key: Vec::new(),
            last_key: Vec::new(),
            last_tag: Tag(0),
            last_hash: 0,
            compression_ratio: 256,
            pending_offset: None,
            pending_last_key: Vec::new(),
            separator_buffer: Vec::new(),
            info: TableInfo {
                table_id: spec.table_id,
                sequence_min: u64::MAX,
                applied: spec.applied,
                ..TableInfo::default()
            },
            block_count: 0,
            key_count: 0,
            largest_block_bytes: 0,
            data_bytes: 0,
            flat_index_max: index::FLAT_BYTES_MAX,
            cache: None,
            streamed_block: None,
            has_huge_buffer: false,
            charge: None,
            spec,
        })
    }

    /// Inserts blocks into `cache` as they are written. Use this for tables that replace hot data;
    /// otherwise every flush and compaction would cost readers one cache miss per block.
    pub fn cache_blocks_in(&mut self, cache: Arc<BlockCache>) {
        self.cache = Some(cache);
    }

    /// Makes writes fail with [`Error::NoSpace`] once `meter` refuses them.
    pub(crate) fn set_meter(&mut self, meter: Option<Arc<dyn SpaceMeter>>) {
        self.output.meter = meter;
    }

    /// Charges the buffers of huge values to `budget`.
    pub(crate) fn charge_to(&mut self, budget: &Arc<MemoryBudget>) {
        self.charge = Some(budget.charge(MemoryCategory::Jobs, 0));
    }

    /// Appends an entry. User keys must ascend, and the tags of one user key must descend.
    ///
    /// # Errors
    /// - [`Error::Io`] or [`Error::NoSpace`] if a write failed, possibly for an earlier entry. The
    ///   table must then be discarded.
    /// - [`Error::InvalidOption`] if the versions of one user key do not fit in a block of 1 GiB.
    /// - [`Error::Corruption`] if the entry is out of order.
    #[inline]
    pub fn add(&mut self, key: &[u8], tag: Tag, value: &[u8]) -> Result<()> {
        let is_new_key = if self.info.entry_count == 0 {
            true
        } else {
            let order = key.cmp(&self.last_key);
            if order.is_lt() || order.is_eq() && tag >= self.last_tag {
                return Err(self.out_of_order(key));
            }
            order.is_gt()
        };
        if is_new_key {
            self.begin_key(key, value.len())?;
            // A merge operand hides no older version.
            if self.sampler.accepts(self.last_hash) && tag.kind() != Kind::Merge {
                let pointer = BlobPointer::decode(value).filter(|_| tag.is_blob_pointer());
                let pointer = pointer.map(|(pointer, _)| pointer);
                self.sampler.add(self.last_hash, key.len() + value.len(), pointer);
            }
        } else if !self.block.fits(key.len(), value.len()) {
            return Err(versions_too_large());
        }
        self.last_tag = tag;
        if value.len() < HUGE_VALUE_BYTES {
            self.block.add(key, self.last_hash, tag, value);
        } else {
            self.add_huge(key, tag, value)?;
        }

        let info = &mut self.info;
        info.entry_count += 1;
        info.tombstone_count += u64::from(tag.kind() == Kind::Delete);
        info.blob_count += u64::from(tag.is_blob_pointer());
        info.sequence_min = info.sequence_min.min(tag.sequence());
        info.sequence_max = info.sequence_max.max(tag.sequence());
        info.raw_key_bytes += key.len() as u64;
        info.raw_value_bytes += value.len() as u64;
        Ok(())
    }

    /// Builds the error for an out-of-order entry. Order within each input block is validated when
    /// it is read, so the cause is an input table whose blocks are out of order.
    #[cold]
    fn out_of_order(&self, key: &[u8]) -> Error {
        let detail = format!(
            "cannot write key b\"{}\" after b\"{}\": an input table is corrupt; run `treering-tool \
             check` to find it",
            key.escape_ascii(),
            self.last_key.escape_ascii()
        );
        Error::corruption(self.output.path(), self.output.offset(), detail)
    }

    /// Starts a new user key. This is the only point at which a block can end.
    #[inline]
    fn begin_key(&mut self, key: &[u8], value_length: usize) -> Result<()> {
        let block_bytes = self.spec.block_bytes as usize;
        if !self.block.is_empty()
            && self.block.bytes_with(key.len(), value_length) > block_bytes
            && (key.len() <= LONG_KEY_BYTES || self.is_worth_a_separator(key, value_length))
        {
            self.finish_block()?;
        }
        if self.block.is_empty() {
            if let Some(offset) = self.pending_offset.take() {
                separator(&self.pending_last_key, key, &mut self.separator_buffer);
                self.index.add(&self.separator_buffer, offset);
            }
            self.block_first_key.clear();
            self.block_first_key.extend_from_slice(key);
            if self.info.entry_count == 0 {
                self.info.smallest = key.to_vec();
            }
        }
        if let Some(length) = self.spec.prefix_bytes {
            self.add_prefix(key, usize::from(length));
        }
        self.last_key.clear();
        self.last_key.extend_from_slice(key);
        self.last_hash = key_hash(key);
        self.key_count += 1;
        if self.spec.filter != FilterPolicy::None {
            self.hashes.push(self.last_hash);
        }
        Ok(())
    }

    /// Returns true if the open block should end before the long key `key`. A separator is as long
    /// as the prefix that its neighbours share, so the index could otherwise outgrow the data.
    #[cold]
    fn is_worth_a_separator(&self, key: &[u8], value_length: usize) -> bool {
        let separator_bytes = common_prefix_len(&self.last_key, key);
        self.block.bytes_with(key.len(), value_length)
            > BLOCK_BYTES_PER_SEPARATOR_BYTE * separator_bytes
    }

    /// Adds the key's prefix to the filter. Keys that share a prefix are consecutive, so comparing
    /// with the previous key removes duplicates.
    fn add_prefix(&mut self, key: &[u8], length: usize) {
        let is_skipped = planted(Bug::FilterOmitsPrefix) && self.info.entry_count == 0;
        if let Some(prefix) = key.get(..length)
            && self.last_key.get(..length) != Some(prefix)
            && !is_skipped
        {
            self.hashes.push(prefix_hash(prefix));
        }
    }

    fn finish_block(&mut self) -> Result<()> {
        let (offset, bytes) = match self.streamed_block.take() {
            None => self.finish_buffered()?,
            Some(block) => self.finish_streamed(block)?,
        };
        self.largest_block_bytes = self.largest_block_bytes.max(bytes);
        self.data_bytes += bytes as u64;
        self.block_count += 1;
        self.block.reset();
        if self.has_huge_buffer {
            self.free_huge_buffers();
        }
        self.pending_offset = Some(offset as u32);
        self.pending_last_key.clear();
        self.pending_last_key.extend_from_slice(&self.last_key);
        Ok(())
    }

    /// Compresses and writes the open block. Returns its offset and uncompressed size.
    fn finish_buffered(&mut self) -> Result<(u64, usize)> {
        let raw = self.block.finish(&self.block_first_key, &self.last_key);
        let (kind, payload) = self.compressor.compress(raw);
        let offset = self.output.offset();
        self.compression_ratio =
            (payload.len() as u64 * 256 / raw.len() as u64 + self.compression_ratio * 7) / 8;
        append_frame(&mut self.output, self.spec.table_id, kind, payload)?;
        if let Some(cache) = &self.cache
            && cache.budget().is_cacheable(raw.len())
        {
            let mut buffer = cache.take_buffer(raw.len());
            raw.clone_into(&mut buffer);
            // A block that was just built always parses. If it did not, a later read would report
            // the error.
            if let Ok(mut block) = Block::parse(buffer) {
                if is_large_block(raw.len(), self.spec.block_bytes) {
                    block = block.with_reclaim(LargeBlockLease::new(
                        cache.budget().charge(MemoryCategory::Jobs, 0),
                    ));
                }
                cache.insert(self.spec.table_id, offset as u32, Arc::new(block));
            }
        }
        Ok((offset, raw.len()))
    }

    /// Estimates the file size so far, including the open block but not the index and filter.
    #[inline]
    pub fn file_bytes(&self) -> u64 {
        self.output.offset() + (self.block.bytes() as u64 * self.compression_ratio) / 256
    }

    /// Returns true if the file has reached about `bytes`. If the estimate has, this ends the open
    /// block to confirm it, so it must not be called between two versions of a user key.
    #[inline]
    pub(crate) fn has_reached(&mut self, bytes: u64) -> Result<bool> {
        if self.file_bytes() < bytes {
            return Ok(false);
        }
        if !self.block.is_empty() {
            self.finish_block()?;
        }
        Ok(self.output.offset() >= bytes / 2)
    }

    /// Returns the memory held by the write buffers, filter hashes, index and open block, for the
    /// memory budget.
    pub fn memory_bytes(&self) -> u64 {
        let bytes = Output::memory_bytes()
            + self.hashes.len() * 8
            + self.index.byte_length()
            + 2 * self.block.bytes();
        bytes as u64
    }

    /// Records the blob files that the added pointers refer to, in the order of their numbers.
    pub fn set_blob_references(&mut self, references: Vec<BlobReference>) {
        self.info.blob_bytes = references.iter().map(|reference| reference.bytes).sum();
        self.info.blob_references = references;
    }

    /// Records the size of the added entries that only snapshots can see.
    pub fn set_snapshot_bytes(&mut self, bytes: u64) {
        self.info.snapshot_bytes = bytes;
    }

    /// Returns the memory that building the filter and index will take. It grows with the number of
    /// keys and blocks, however well they compress.
    #[inline]
    pub(crate) fn metadata_bytes(&self) -> u64 {
        // `finish` holds the separators up to 3 times: as added, in partitions and as their keys.
        (self.hashes.len() * 8 + 3 * self.index.byte_length()) as u64
    }

    /// Writes the tail and syncs the file.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::NoSpace`], after which the caller must remove the file.
    /// [`Error::InvalidOption`] if no entry was added, because the format cannot represent an empty
    /// table.
    pub fn finish(mut self) -> Result<TableInfo> {
        if self.info.entry_count == 0 {
            return Err(Error::invalid_option("table", "a table must have at least one entry"));
        }
        if !self.block.is_empty() {
            self.finish_block()?;
        }
        if let Some(offset) = self.pending_offset.take() {
            self.index.add(&self.pending_last_key, offset);
        }
        let data_end = self.output.offset();
        let table_id = self.spec.table_id;
        let mut index_bytes = 0;
        let built = self.index.finish(data_end as u32, self.flat_index_max);
        large::free(self.index.into_buffer());
        let (partitioned, top_index) = match built {
            BuiltIndex::Flat(bytes) => (false, bytes),
            BuiltIndex::Partitioned(partitions) => {
                let mut top_index = IndexBuilder::new();
                for (last_separator, bytes) in partitions {
                    top_index.add(&last_separator, self.output.offset() as u32);
                    let range =
                        append_frame(&mut self.output, table_id, Compression::None, &bytes)?;
                    index_bytes += range.end - range.start;
                }
                let built = top_index.finish(self.output.offset() as u32, usize::MAX);
                large::free(top_index.into_buffer());
                match built {
                    BuiltIndex::Flat(bytes) => (true, bytes),
                    // Unreachable: no index is larger than `usize::MAX`.
                    BuiltIndex::Partitioned(_) => return Err(versions_too_large()),
                }
            }
        };
        self.output.pad(FILTER_ALIGN)?;
        let tail_offset = self.output.offset();
        let uncompressed = Compression::None;
        let filter = match filter::build(self.spec.filter, &self.hashes) {
            Some(bytes) => append_frame(&mut self.output, table_id, uncompressed, &bytes)?,
            None => tail_offset..tail_offset,
        };
        let index = append_frame(&mut self.output, table_id, uncompressed, &top_index)?;
        large::free(top_index);
        self.info.tail_offset = tail_offset;
        let raw_bytes = self.info.raw_key_bytes + self.info.raw_value_bytes;
        self.info.sample = self.sampler.finish(raw_bytes, index.end, self.info.blob_bytes);
        self.info.largest = std::mem::take(&mut self.last_key);
        let properties = Properties {
            info: self.info.clone(),
            creation_version: DATA_FILE_VERSION,
            compression: self.spec.compression,
            filter: self.spec.filter,
            block_bytes: self.spec.block_bytes,
            keyspace: self.spec.keyspace.0,
            level: self.spec.level,
            largest_block: self.largest_block_bytes as u32,
            block_count: self.block_count,
            key_count: self.key_count,
            index_bytes: index_bytes + index.end - index.start,
            filter_bytes: filter.end - filter.start,
            data_bytes: self.data_bytes,
            prefix_bytes: self.spec.prefix_bytes,
        };
        let properties =
            append_frame(&mut self.output, table_id, uncompressed, &properties.encode())?;
        let offset = self.output.offset();
        let footer =
            Footer { table_id, partitioned, filter, index, properties, data_end, tail_offset };
        self.output.append(&footer.encode(offset))?;
        let mut info = self.info;
        info.file_bytes = offset + FOOTER_BYTES as u64;
        assert!(
            info.file_bytes < TABLE_BYTES_MAX,
            "a table must be smaller than {TABLE_BYTES_MAX} bytes"
        );
        self.output.finish()?;
        Ok(info)
    }

    /// Partitions the index if it exceeds `bytes`, and limits partitions to that size. Lets tests
    /// partition the index of a small table.
    pub fn set_flat_index_max(&mut self, bytes: usize) {
        self.flat_index_max = bytes;
    }
}

/// Appends a payload and its trailer. Returns the file range that they occupy.
fn append_frame(
    output: &mut Output,
    table_id: u64,
    kind: Compression,
    payload: &[u8],
) -> Result<Range<u64>> {
    let start = output.offset();
    let end = start + (payload.len() + frame::TRAILER_BYTES) as u64;
    assert!(end < TABLE_BYTES_MAX, "a table must be smaller than {TABLE_BYTES_MAX} bytes");
    output.append(payload)?;
    output.append(&frame::trailer(table_id, start, payload, kind))?;
    Ok(start..end)
}

#[cold]
fn versions_too_large() -> Error {
    let detail = format!(
        "the versions of one key exceed {BLOCK_BYTES_MAX} bytes; release snapshots so that old \
         versions can be dropped"
    );
    Error::invalid_option("snapshots", detail)
}
