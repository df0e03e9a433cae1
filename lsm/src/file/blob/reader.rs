//! Reads values from a blob file, through the block cache.
//!
//! Guarantees:
//! 1. Every value has passed a checksum that covers the file number and the offset, and has the
//!    length that its pointer records.
//! 2. Corruption is reported as [`Error::Corruption`] with the file and offset, and the reader
//!    remembers the value's key.
//!
//! A value may need a [dictionary](crate::format::blob::dictionary). Like a filter or an index, a
//! dictionary is read on the thread that first needs it, and is always added to the block cache. If
//! it is corrupt, it is rebuilt from the file's parity. Failing that, its values are corrupt too.

use super::corrupt_values::CorruptValues;
use super::parity::rebuild_dictionary;
use crate::base::cache_only::{charge_expansion, check_may_read, scan_cached};
use crate::base::error::{Error, IoContext, Result};
use crate::base::options::Compression;
use crate::base::perf::{self, PerfContext};
use crate::base::slice::PinnedSlice;
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, Ordering};
use crate::file::block_source::BlockSource;
use crate::file::page_cache_probe::probe;
use crate::file::table_reader::buffer_pool::{recycle_buffer, take_buffer, with_scratch};
use crate::format::blob::BlobPointer;
use crate::format::blob::dictionary::{StoredValue, decode_dictionary};
use crate::format::block::Block;
use crate::format::compression::{decompress, decompress_with_dictionary};
use crate::format::footer::TABLE_BYTES_MAX;
use crate::format::index::BlockHandle;
use crate::format::properties::is_large_block;
use crate::io::{
    Advice, AlignedBuffer, Completion, Disk, File, OpenMode, Operation, Request, prefetch, read_at,
};
use crate::mem::budget::MemoryCategory;
use crate::mem::cache::BlockCache;
use crate::mem::large::LargeBlockLease;
use std::path::Path;
use std::sync::Arc;

/// Prefetches of values that are closer than this are joined, which fetches no additional page.
const GAP_BYTES_MAX: u64 = 4 << 10;

/// An open blob file. Safe for concurrent use by any number of threads.
#[derive(Debug)]
pub struct BlobReader {
    number: u64,
    file: Arc<dyn File>,
    /// Required alignment of read offsets and lengths.
    read_unit: u64,
    cache: Arc<BlockCache>,
    is_corrupt: AtomicBool,
    corrupt_values: Mutex<CorruptValues>,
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
        let file = disk.open(path, mode).context("open", path)?;
        // The kernel takes a read next to a cached value for a scan, and fetches many times its
        // size.
        file.advise(0, TABLE_BYTES_MAX, Advice::Random);
        Ok(BlobReader {
            number,
            read_unit: file.read_unit() as u64,
            file,
            cache,
            is_corrupt: AtomicBool::new(false),
            corrupt_values: Mutex::new(CorruptValues::default()),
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
        self.cache.get_blob(self.number, pointer.frame.offset)
    }

    /// Like [`cached`](Self::cached), but does not make flushes add their values to the cache.
    pub(crate) fn cached_in_bulk(&self, pointer: BlobPointer) -> Option<Arc<Block>> {
        self.cache.count_bulk_lookup();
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
        let bytes_read = read_at(&*self.file, pointer.frame.offset.into(), &mut stored)?;
        match self.open_frame(key, pointer, &stored[..bytes_read])? {
            StoredValue::Alone(Compression::None, value)
                if value.len() == pointer.value_bytes as usize => {}
            other => return self.decompress(key, pointer, other),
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
        let _charge;
        if is_large(pointer) {
            _charge = self.cache.budget().charge(MemoryCategory::Jobs, length as u64);
        }
        with_scratch(length, |buffer| {
            self.read_into(offset, buffer)?;
            consume(frame_within(buffer, offset, pointer.frame))
        })
    }

    /// Fills `buffer` from `offset`, and shortens it if the file ends first.
    pub(super) fn read_into(&self, offset: u64, buffer: &mut AlignedBuffer) -> Result<()> {
        let bytes_read = read_at(&*self.file, offset, buffer)?;
        buffer.set_length(bytes_read);
        Ok(())
    }

    /// Starts to read a range into the page cache, unless the file bypasses it.
    pub(super) fn prefetch(&self, offset: u64, length: u64) {
        if !self.file.direct() {
            prefetch(&*self.file, offset..offset + length);
        }
    }

    /// Starts to read the values of `pointers`, which are in file order, into the page cache.
    /// Neighbours share a request, and values in the block cache are left out.
    pub(crate) fn prefetch_values(&self, pointers: &[BlobPointer]) {
        let is_needed = |frame: &BlockHandle| !self.cache.contains(self.number, frame.offset);
        let mut frames = pointers.iter().map(|it| it.frame).filter(is_needed).peekable();
        while let Some(first) = frames.next() {
            let (start, mut end) = (u64::from(first.offset), first.end());
            while let Some(next) = frames.next_if(|it| u64::from(it.offset) < end + GAP_BYTES_MAX) {
                end = next.end();
            }
            self.prefetch(start, end - start);
        }
    }

    /// Returns the offset and length of the aligned read that covers `range`.
    pub(super) fn aligned_range(&self, range: BlockHandle) -> (u64, usize) {
        // Buffered reads need no divisions.
        if self.read_unit == 1 {
            return (range.offset.into(), range.bytes as usize);
        }
        let start = u64::from(range.offset) / self.read_unit * self.read_unit;
        (start, (range.end().next_multiple_of(self.read_unit) - start) as usize)
    }

    /// Verifies a frame, and returns its contents.
    #[inline(always)]
    pub(crate) fn open_frame<'a>(
        &self,
        key: &[u8],
        pointer: BlobPointer,
        stored: &'a [u8],
    ) -> Result<StoredValue<'a>> {
        let BlockHandle { offset, bytes } = pointer.frame;
        if stored.len() < bytes as usize {
            let detail = format!("the file is truncated within a value of {bytes} bytes");
            return Err(self.corruption(key, pointer, detail));
        }
        StoredValue::open(self.number, offset.into(), stored)
            .map_err(|detail| self.corruption(key, pointer, detail))
    }

    /// Verifies and decompresses a frame.
    pub(crate) fn decode(&self, key: &[u8], pointer: BlobPointer, stored: &[u8]) -> Result<Block> {
        self.decompress(key, pointer, self.open_frame(key, pointer, stored)?)
    }

    /// Decompresses the contents of a frame.
    #[inline(always)]
    pub(crate) fn decompress(
        &self,
        key: &[u8],
        pointer: BlobPointer,
        stored: StoredValue<'_>,
    ) -> Result<Block> {
        let (kind, payload, run) = match stored {
            StoredValue::Alone(kind, payload) => (kind, payload, None),
            StoredValue::WithDictionary { kind, run, compressed } => (kind, compressed, Some(run)),
        };
        if !kind.is_built_in() {
            kind.check_built_in(&self.file.path().display().to_string())?;
        }
        let length = pointer.value_bytes as usize;
        let lease = if is_large(pointer) { Some(self.lease(pointer)?) } else { None };
        let mut value = self.cache.take_buffer(length);
        if kind == Compression::None {
            payload.clone_into(&mut value);
        } else {
            let result = match run {
                None => decompress(kind, payload, length, &mut value),
                Some(run) => {
                    // No value has the cache key of a run, which starts at a frame length.
                    let load = || self.load_dictionary(key, pointer, run);
                    let dictionary = self.cache.get_or_load_bytes(self.number, run.offset, load)?;
                    decompress_with_dictionary(kind, payload, &dictionary, length, &mut value)
                }
            };
            result.map_err(|detail| self.corruption(key, pointer, detail))?;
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

    /// Reads the dictionary in `run` on behalf of a value.
    #[cold]
    fn load_dictionary(
        &self,
        key: &[u8],
        pointer: BlobPointer,
        run: BlockHandle,
    ) -> Result<Arc<Vec<u8>>> {
        perf::count(|counts| {
            counts.blocks_read += 1;
            counts.bytes_read += u64::from(run.bytes);
        });
        let (offset, length) = self.aligned_range(run);
        // The value's frame may occupy the thread's scratch buffer.
        let mut buffer = take_buffer(length);
        let result = self.read_into(offset, &mut buffer).map(|()| {
            let records = frame_within(&buffer, offset, run);
            match records.len() == run.bytes as usize {
                true => decode_dictionary(self.number, run.offset.into(), records),
                false => Err("the file is truncated within the value's dictionary".to_owned()),
            }
        });
        recycle_buffer(buffer);
        if let Ok(Err(_)) | Err(Error::Io { .. }) = result {
            check_may_read(self.file.path())?;
            if let Some(dictionary) = rebuild_dictionary(&*self.file, self.number, run) {
                // A failed read may be transient.
                if result.is_ok() {
                    self.mark_corrupt();
                }
                return Ok(Arc::new(dictionary));
            }
        }
        result?.map(Arc::new).map_err(|detail| self.corruption(key, pointer, detail))
    }

    #[cold]
    fn corruption(&self, key: &[u8], pointer: BlobPointer, detail: String) -> Error {
        self.mark_corrupt();
        self.corrupt_values.lock().insert(pointer.frame.offset, key);
        Error::corruption(self.file.path(), pointer.frame.offset.into(), detail)
    }

    pub(crate) fn mark_corrupt(&self) {
        self.is_corrupt.store(true, Ordering::Relaxed);
    }

    /// Returns true if any part of the file was found to be corrupt.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.is_corrupt.load(Ordering::Relaxed)
    }

    /// Returns the values that were found to be corrupt.
    pub(crate) fn corrupt_values(&self) -> CorruptValues {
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

    /// Also gives up if the value's dictionary is in neither cache.
    fn read_from_page_cache(
        &self,
        handle: BlockHandle,
        bytes_max: usize,
        fill_cache: bool,
    ) -> Result<Option<Arc<Block>>> {
        let BlobRead { reader, key, pointer } = self;
        if handle.bytes.max(pointer.value_bytes) as usize > bytes_max || reader.file.direct() {
            return Ok(None);
        }
        let read = || reader.with_frame(*pointer, |stored| reader.decode(key, *pointer, stored));
        let mut result = Ok(None);
        probe(|| {
            result = scan_cached(read);
            !matches!(result, Ok(None))
        });
        let block = result?.map(Arc::new);
        Ok(block.inspect(|block| reader.fill_cache_if(fill_cache, *pointer, block)))
    }
}
