//! Read-ahead for user scans: one synchronous read that covers several blocks.

use crate::base::error::Result;
use crate::file::table_reader::TableReader;
use crate::format::index::BlockHandle;
use crate::io::{AlignedBuffer, read_at};
use std::ops::Range;

/// Number of consecutive moves to an adjacent block after which read-ahead starts.
const SEQUENTIAL_MOVES_MIN: u32 = 1;
const READ_AHEAD_BYTES_MIN: u64 = 32 << 10;
const READ_AHEAD_BYTES_MAX: u64 = 256 << 10;

/// The bytes that were read ahead, and the state that sizes the next read.
#[derive(Debug, Default)]
pub(super) struct ReadAheadBuffer {
    buffer: Option<AlignedBuffer>,
    /// File offset of the start of `buffer`.
    start: u64,
    /// Number of consecutive moves to an adjacent block.
    sequential_moves: u32,
    /// Target size of the last read, which the next one may double. 0 after a reset.
    read_ahead_bytes: u64,
}

impl ReadAheadBuffer {
    /// Records a move to another block. A non-adjacent move resets read-ahead.
    #[inline]
    pub(super) fn record_move(&mut self, is_adjacent: bool) {
        if is_adjacent {
            self.sequential_moves = self.sequential_moves.saturating_add(1);
        } else {
            self.sequential_moves = 0;
            self.read_ahead_bytes = 0;
        }
    }

    pub(super) fn is_active(&self) -> bool {
        self.sequential_moves >= SEQUENTIAL_MOVES_MIN
    }

    /// Returns true if the whole block is in the buffer.
    pub(super) fn contains(&self, handle: BlockHandle) -> bool {
        self.offset_of(handle).is_some()
    }

    /// Returns the stored bytes of a block that is in the buffer.
    pub(super) fn stored_block(&self, table: &TableReader, handle: BlockHandle) -> Result<&[u8]> {
        match (&self.buffer, self.offset_of(handle)) {
            (Some(buffer), Some(offset)) => Ok(&buffer[offset..offset + handle.bytes as usize]),
            _ => Err(table.truncation_error(handle)),
        }
    }

    /// Returns the block's offset in the buffer, if the whole block is there.
    fn offset_of(&self, handle: BlockHandle) -> Option<usize> {
        let buffer = self.buffer.as_ref()?;
        let offset = u64::from(handle.offset).checked_sub(self.start)?;
        (handle.end() <= self.start + buffer.len() as u64).then_some(offset as usize)
    }

    /// Returns true if the block overlaps or is adjacent to the buffer, meaning that the scan has
    /// consumed the buffer.
    fn adjoins(&self, handle: BlockHandle) -> bool {
        let end = self.start + self.buffer.as_ref().map_or(0, |buffer| buffer.len() as u64);
        u64::from(handle.offset) <= end && handle.end() >= self.start
    }

    /// Reads the block and the bytes after it (or before it, if `backward`). Read-ahead stops at
    /// `limits`, and the resulting range is then rounded outward to the file's read alignment.
    pub(super) fn fill(
        &mut self,
        table: &TableReader,
        handle: BlockHandle,
        backward: bool,
        limits: Range<u64>,
    ) -> Result<()> {
        // If the scan got here through cached blocks, a longer read would mostly be wasted, so
        // restart at the minimum size.
        let previous_bytes = if self.adjoins(handle) { self.read_ahead_bytes } else { 0 };
        // The kernel reads ahead of a buffered forward scan, so large reads only save system calls.
        // They grow slowly there, because a scan that ends has copied the rest in vain.
        let scanned_bytes = u64::from(self.sequential_moves) * u64::from(handle.bytes);
        let grows = backward || table.file().direct() || scanned_bytes >= 8 * previous_bytes;
        self.read_ahead_bytes =
            (previous_bytes << u32::from(grows)).clamp(READ_AHEAD_BYTES_MIN, READ_AHEAD_BYTES_MAX);
        let (mut start, mut end) = (u64::from(handle.offset), handle.end());
        if backward {
            start = start.min(end.saturating_sub(self.read_ahead_bytes).max(limits.start));
        } else {
            end = end.max((start + self.read_ahead_bytes).min(limits.end));
        }
        let alignment = table.read_unit();
        (start, end) = (start / alignment * alignment, end.next_multiple_of(alignment));
        let length = (end - start) as usize;
        let mut buffer = match self.buffer.take() {
            Some(buffer) if buffer.capacity() >= length => buffer,
            _ if length as u64 > 2 * READ_AHEAD_BYTES_MAX => AlignedBuffer::zeroed(length),
            _ => AlignedBuffer::zeroed_on_heap(length),
        };
        buffer.set_length(length);
        let bytes_read = read_at(&**table.file(), start, &mut buffer)?;
        buffer.set_length(bytes_read);
        self.buffer = Some(buffer);
        self.start = start;
        Ok(())
    }
}
