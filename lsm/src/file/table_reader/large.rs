//! Reads large blocks with as few copies as possible.
//!
//! An uncompressed block is parsed in the buffer that it was read into. A block that is too large
//! to cache is charged to the memory budget until it is dropped, so that the cache shrinks to make
//! room for it.

use super::{BlockHandle, TableReader};
use crate::base::cache_only::check_may_read;
use crate::base::error::Result;
use crate::base::options::Compression;
use crate::format::block::{Block, frame};
use crate::format::compression::{declared_bytes, decompress};
use crate::io::{AlignedBuffer, read_at};
use crate::mem::budget::{Charge, MemoryCategory};
use crate::mem::large::{LargeBlockLease, free};

/// Direct reads pass through an aligned buffer of this size, a multiple of any read unit.
const DIRECT_READ_BYTES: usize = 512 << 10;

impl TableReader {
    /// Reads a block whose stored size is large.
    #[cold]
    pub(super) fn read_large(&self, handle: BlockHandle) -> Result<Block> {
        check_may_read(self.file.path())?;
        let charge = self.charge_block(handle.bytes as usize);
        let mut stored = self.read_stored_block(handle)?;
        let (kind, payload) = self.open_frame(handle, &stored)?;
        if kind == Compression::None {
            stored.truncate(payload.len());
            return self.parse_large(handle, stored, charge);
        }
        let block = self.copy_out(handle, kind, payload);
        free(stored);
        block
    }

    /// Decodes a block that has been read and whose uncompressed size is large.
    #[cold]
    pub(super) fn decode_large(&self, handle: BlockHandle, stored: &[u8]) -> Result<Block> {
        check_may_read(self.file.path())?;
        let (kind, payload) = self.open_frame(handle, stored)?;
        self.copy_out(handle, kind, payload)
    }

    fn read_stored_block(&self, handle: BlockHandle) -> Result<Vec<u8>> {
        let read = |offset, buffer: &mut [u8]| read_at(&*self.file, offset, buffer);
        let length = handle.bytes as usize;
        let mut stored;
        if self.read_unit() == 1 {
            stored = vec![0; length];
            let bytes_read = read(u64::from(handle.offset), &mut stored)?;
            stored.truncate(bytes_read);
        } else {
            stored = Vec::with_capacity(length);
            let (start, span_bytes) = self.aligned_range(handle);
            let mut buffer = AlignedBuffer::zeroed(DIRECT_READ_BYTES.min(span_bytes));
            for span_offset in (0..span_bytes).step_by(DIRECT_READ_BYTES) {
                let read_length = DIRECT_READ_BYTES.min(span_bytes - span_offset);
                let bytes_read = read(start + span_offset as u64, &mut buffer[..read_length])?;
                let block_start =
                    if span_offset == 0 { self.offset_in_read(handle).min(bytes_read) } else { 0 };
                stored.extend_from_slice(
                    &buffer[block_start..bytes_read.min(block_start + length - stored.len())],
                );
                if bytes_read < read_length {
                    break;
                }
            }
        }
        if stored.len() < length { Err(self.truncation_error(handle)) } else { Ok(stored) }
    }

    #[inline]
    pub(super) fn open_frame<'a>(
        &self,
        handle: BlockHandle,
        stored: &'a [u8],
    ) -> Result<(Compression, &'a [u8])> {
        frame::open(self.checksum_context, u64::from(handle.offset), stored)
            .map_err(|detail| self.corruption(handle, detail))
    }

    /// Decompresses or copies a verified payload into a block of its own.
    fn copy_out(&self, handle: BlockHandle, kind: Compression, payload: &[u8]) -> Result<Block> {
        let bytes_max = self.properties.largest_block as usize;
        let charge = self.charge_block(declared_bytes(kind, payload).min(bytes_max));
        let mut bytes = Vec::new();
        match kind {
            Compression::None => bytes.extend_from_slice(payload),
            _ => decompress(kind, payload, bytes_max, &mut bytes)
                .map_err(|detail| self.corruption(handle, detail))?,
        }
        self.parse_large(handle, bytes, charge)
    }

    fn parse_large(
        &self,
        handle: BlockHandle,
        bytes: Vec<u8>,
        mut charge: Charge,
    ) -> Result<Block> {
        let block = self.parse_block(bytes).map_err(|detail| self.corruption(handle, detail))?;
        if self.cache.budget().is_cacheable(block.byte_length()) {
            // The charge was estimated from the stored size, which can be slightly larger.
            charge.set(0);
        }
        Ok(block.with_reclaim(LargeBlockLease::new(charge)))
    }

    /// Charges a block that is about to be allocated, unless the cache can account for it.
    fn charge_block(&self, bytes: usize) -> Charge {
        let budget = self.cache.budget();
        budget
            .charge(MemoryCategory::Jobs, if budget.is_cacheable(bytes) { 0 } else { bytes as u64 })
    }
}
