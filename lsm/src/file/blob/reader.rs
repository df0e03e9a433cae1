//! Reads values from a blob file, through the block cache.
//!
//! Guarantees:
//! 1. Every value has passed a checksum that covers the file number and the offset, and has the
//!    length that its pointer records.
//! 2. Corruption is reported as [`Error::Corruption`] with the file and offset, and the reader
//!    remembers the value's key.

use crate::base::cache_only::{charge_expansion, check_may_read};
use crate::base::error::{Error, Result};
use crate::base::options::Compression;
use crate::base::perf::{self, PerfContext};
use crate::base::slice::PinnedSlice;
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, Ordering};
use crate::file::block_source::BlockSource;
use crate::file::table_reader::buffer_pool::{recycle_buffer, take_buffer, with_scratch};
use crate::format::blob::BlobPointer;
use crate::format::block::{Block, frame};
use crate::format::compression::decompress;
use crate::format::index::BlockHandle;
use crate::format::properties::is_large_block;
use crate::io::{AlignedBuffer, Completion, Disk, File, OpenMode, Operation, Request, read_full};
use crate::mem::budget::MemoryCategory;
use crate::mem::cache::BlockCache;
use crate::mem::large::LargeBlockLease;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// The number of corrupt values that a reader remembers. Further ones are found later.
const CORRUPT_VALUES_MAX: usize = 1024;

/// An open blob file. Safe for concurrent use by any number of threads.
#[derive(Debug)]
pub struct BlobReader {
    number: u64,
    file: Arc<dyn File>,
    /// Required alignment of read offsets and lengths.
    read_unit: u64,
    cache: Arc<BlockCache>,
    is_corrupt: AtomicBool,
    /// The key of each corrupt value, by the offset of its frame.
    corrupt_values: Mutex<BTreeMap<u32, Vec<u8>>>,
}

impl BlobReader {
    /// Opens blob file `number` without reading from it. `direct` selects direct I/O.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn open(
        disk: &Arc<dyn Disk>,
        path: &Path,
        number: u64,
        direct: bool,
        cache: Arc<BlockCache>,
    ) -> Result<BlobReader> {
        let mode = OpenMode { direct, ..OpenMode::READ };
        let file = disk.open(path, mode).map_err(|error| Error::io("open", path, error))?;
        Ok(BlobReader {
            number,
            read_unit: file.read_unit() as u64,
            file,
            cache,
            is_corrupt: AtomicBool::new(false),
            corrupt_values: Mutex::new(BTreeMap::new()),
        })
    }

    /// Returns the value of `key` that `pointer` locates, from the cache or from the file.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::Corruption`].
    #[inline]
    pub fn get(&self, key: &[u8], pointer: BlobPointer, fill_cache: bool) -> Result<PinnedSlice> {
        self.block(key, pointer, fill_cache).map(pin_value)
    }

    #[inline]
    fn block(&self, key: &[u8], pointer: BlobPointer, fill_cache: bool) -> Result<Arc<Block>> {
        let load = || self.load(key, pointer).map(Arc::new);
        if fill_cache && is_large(pointer) {
            // Concurrent readers of a large value wait for one copy.
            return self.cache.get_or_load(self.number, pointer.frame.offset, load);
        }
        match self.cached(pointer) {
            Some(block) => Ok(block),
            None => load().inspect(|block| self.fill_cache_if(fill_cache, pointer, block)),
        }
    }

    /// Returns the value if it is in the block cache.
    #[inline]
    pub(crate) fn cached(&self, pointer: BlobPointer) -> Option<Arc<Block>> {
        self.cache.get(self.number, pointer.frame.offset)
    }

    pub(crate) fn fill_cache_if(&self, fill_cache: bool, pointer: BlobPointer, block: &Arc<Block>) {
        if fill_cache && is_large(pointer) {
            self.cache.insert(self.number, pointer.frame.offset, Arc::clone(block));
        } else if fill_cache {
            self.cache.offer(self.number, pointer.frame.offset, block);
        }
    }

    /// Reads and decodes a value, bypassing the cache.
    pub(crate) fn load(&self, key: &[u8], pointer: BlobPointer) -> Result<Block> {
        let add_counts = |counts: &mut PerfContext, time| {
            counts.blocks_read += 1;
            counts.bytes_read += u64::from(pointer.frame.bytes);
            counts.decompressions += u64::from(pointer.frame.bytes < pointer.value_bytes);
            counts.read_time += time;
        };
        perf::timed(add_counts, || {
            let is_uncompressed = pointer.frame.bytes > pointer.value_bytes;
            if is_large(pointer) && is_uncompressed && self.read_unit == 1 {
                return self.load_in_place(key, pointer);
            }
            self.with_frame(pointer, |stored| self.decode(key, pointer, stored))
        })
    }

    /// Reads a large uncompressed value into the buffer that is returned, which saves a copy.
    #[cold]
    fn load_in_place(&self, key: &[u8], pointer: BlobPointer) -> Result<Block> {
        let lease = self.lease(pointer)?;
        let mut stored = vec![0; pointer.frame.bytes as usize];
        let bytes_read = read_full(&*self.file, pointer.frame.offset.into(), &mut stored)
            .map_err(|error| Error::io("read", self.file.path(), error))?;
        let (kind, payload) = self.open_frame(key, pointer, &stored[..bytes_read])?;
        if kind != Compression::None || payload.len() != pointer.value_bytes as usize {
            return self.decode(key, pointer, &stored);
        }
        stored.truncate(pointer.value_bytes as usize);
        Ok(Block::from_value(stored).with_reclaim(lease))
    }

    /// Charges a large value to the memory budget, unless the cache can account for it. Fails in a
    /// cache-only scan, for which loading the value takes too long.
    fn lease(&self, pointer: BlobPointer) -> Result<LargeBlockLease> {
        check_may_read(self.file.path())?;
        let (length, budget) = (pointer.value_bytes as usize, self.cache.budget());
        let bytes = if budget.is_cacheable(length) { 0 } else { length as u64 };
        Ok(LargeBlockLease::new(budget.charge(MemoryCategory::Jobs, bytes)))
    }

    /// Reads a value's frame and passes it to `consume`. The frame is short if the file is.
    pub(crate) fn with_frame<T>(
        &self,
        pointer: BlobPointer,
        consume: impl FnOnce(&[u8]) -> Result<T>,
    ) -> Result<T> {
        let (offset, length) = self.aligned_range(pointer.frame);
        let _charge = is_large(pointer)
            .then(|| self.cache.budget().charge(MemoryCategory::Jobs, length as u64));
        with_scratch(length, |buffer| {
            self.read_into(offset, buffer)?;
            consume(frame_within(buffer, offset, pointer.frame))
        })
    }

    /// Fills `buffer` from `offset`, and shortens it if the file ends first.
    pub(super) fn read_into(&self, offset: u64, buffer: &mut AlignedBuffer) -> Result<()> {
        let bytes_read = read_full(&*self.file, offset, buffer)
            .map_err(|error| Error::io("read", self.file.path(), error))?;
        buffer.set_length(bytes_read);
        Ok(())
    }

    /// Returns the offset and length of the aligned read that covers `range`.
    pub(super) fn aligned_range(&self, range: BlockHandle) -> (u64, usize) {
        let start = u64::from(range.offset) / self.read_unit * self.read_unit;
        (start, (range.end().next_multiple_of(self.read_unit) - start) as usize)
    }

    /// Verifies a frame, and returns its compression type and payload.
    pub(crate) fn open_frame<'a>(
        &self,
        key: &[u8],
        pointer: BlobPointer,
        stored: &'a [u8],
    ) -> Result<(Compression, &'a [u8])> {
        let BlockHandle { offset, bytes } = pointer.frame;
        if stored.len() < bytes as usize {
            let detail = format!("the file is truncated within a value of {bytes} bytes");
            return Err(self.corruption(key, pointer, detail));
        }
        frame::open(self.number, offset.into(), stored)
            .map_err(|detail| self.corruption(key, pointer, detail))
    }

    /// Verifies and decompresses a frame.
    pub(crate) fn decode(&self, key: &[u8], pointer: BlobPointer, stored: &[u8]) -> Result<Block> {
        let (kind, payload) = self.open_frame(key, pointer, stored)?;
        if !kind.is_built_in() {
            kind.check_built_in(&self.file.path().display().to_string())?;
        }
        let length = pointer.value_bytes as usize;
        let lease = is_large(pointer).then(|| self.lease(pointer)).transpose()?;
        let mut value = self.cache.take_buffer(length);
        if kind == Compression::None {
            payload.clone_into(&mut value);
        } else {
            decompress(kind, payload, length, &mut value)
                .map_err(|detail| self.corruption(key, pointer, detail))?;
            charge_expansion(self.file.path(), payload.len(), length)?;
        }
        if value.len() != length {
            let detail = format!("the value has {} bytes, expected {length}", value.len());
            return Err(self.corruption(key, pointer, detail));
        }
        let block = Block::from_value(value);
        Ok(match lease {
            Some(lease) => block.with_reclaim(lease),
            None => block,
        })
    }

    #[cold]
    fn corruption(&self, key: &[u8], pointer: BlobPointer, detail: String) -> Error {
        self.mark_corrupt();
        let mut values = self.corrupt_values.lock();
        if values.len() < CORRUPT_VALUES_MAX {
            values.insert(pointer.frame.offset, key.to_vec());
        }
        Error::corruption(self.file.path(), pointer.frame.offset.into(), detail)
    }

    pub(crate) fn mark_corrupt(&self) {
        self.is_corrupt.store(true, Ordering::Relaxed);
    }

    /// Returns true if any part of the file was found to be corrupt.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.is_corrupt.load(Ordering::Relaxed)
    }

    /// Returns the frame offset and the key of each value that was found to be corrupt.
    pub(crate) fn corrupt_values(&self) -> BTreeMap<u32, Vec<u8>> {
        self.corrupt_values.lock().clone()
    }
}

/// Returns the part of `frame` that is in `bytes`, which were read from `offset`.
pub(super) fn frame_within(bytes: &[u8], offset: u64, frame: BlockHandle) -> &[u8] {
    let rest = bytes.get((u64::from(frame.offset) - offset) as usize..).unwrap_or_default();
    &rest[..rest.len().min(frame.bytes as usize)]
}

/// Returns true if the value needs the memory controls of a large block.
#[inline]
pub(super) fn is_large(pointer: BlobPointer) -> bool {
    is_large_block(pointer.value_bytes as usize, 0)
}

/// Returns the value in a block that a [`BlobReader`] has produced.
#[inline]
pub(crate) fn pin_value(block: Arc<Block>) -> PinnedSlice {
    let value: *const [u8] = block.as_value();
    // SAFETY: the value is the block's buffer, which is neither moved nor modified while the `Arc`
    // is alive. The `Arc` moves into the slice, and the pointer has no other use.
    unsafe { PinnedSlice::new(block, &*value) }
}

/// The read of one value by a batched or asynchronous get.
#[derive(Debug)]
pub(crate) struct BlobRead {
    pub(crate) reader: Arc<BlobReader>,
    pub(crate) key: Box<[u8]>,
    pub(crate) pointer: BlobPointer,
}

impl BlockSource for BlobRead {
    fn read_request(&self, handle: BlockHandle, token: u64) -> Request {
        let (offset, length) = self.reader.aligned_range(handle);
        let file = Arc::clone(&self.reader.file);
        Request { token, file, operation: Operation::Read, offset, buffer: take_buffer(length) }
    }

    fn complete_read(
        &self,
        handle: BlockHandle,
        completion: Completion,
        fill_cache: bool,
    ) -> Result<Arc<Block>> {
        let (reader, Completion { result, buffer, .. }) = (&self.reader, completion);
        let bytes_read = result.map_err(|error| Error::io("read", reader.file.path(), error))?;
        let (offset, _) = reader.aligned_range(handle);
        let stored = frame_within(&buffer[..bytes_read.min(buffer.len())], offset, handle);
        let block = Arc::new(reader.decode(&self.key, self.pointer, stored)?);
        recycle_buffer(buffer);
        reader.fill_cache_if(fill_cache, self.pointer, &block);
        Ok(block)
    }

    fn block(&self, _: BlockHandle, fill_cache: bool) -> Result<Arc<Block>> {
        self.reader.block(&self.key, self.pointer, fill_cache)
    }

    fn is_large(&self, bytes: usize) -> bool {
        is_large(self.pointer) || is_large_block(bytes, 0)
    }

    fn declared_bytes(&self, _: BlockHandle, _: &Completion) -> usize {
        self.pointer.value_bytes as usize
    }
}
