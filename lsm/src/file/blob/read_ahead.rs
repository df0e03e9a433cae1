//! Read-ahead for a scan whose values are spread over many blob files.
//!
//! Every blob file holds its values in key order, so a scan reads each file sequentially, apart
//! from garbage. The scan keeps one buffer (a *window*) per file. A window is 1/8 as large as the
//! bytes already read from its file, which limits what a scan that stops early wastes. Once it
//! has its full size, the kernel fetches the next window while the scan consumes the current one.

use super::reader::{BlobReader, frame_within, is_large};
use crate::base::error::Result;
use crate::format::blob::BlobPointer;
use crate::format::index::BlockHandle;
use crate::io::AlignedBuffer;
use crate::mem::budget::{Charge, MemoryBudget, MemoryCategory};
use std::collections::HashMap;
use std::sync::Arc;

const WINDOW_BYTES_MAX: usize = 256 << 10;
const WINDOW_DIVISOR: usize = 8;
const WINDOW_COUNT_MAX: usize = 2048;
/// The windows of one scan use at most the memory limit divided by this, up to `TOTAL_BYTES_MAX`.
const BUDGET_DIVISOR: u64 = 32;
const TOTAL_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Default)]
struct Window {
    /// File offset of the buffer.
    offset: u64,
    buffer: Option<AlignedBuffer>,
    consumed_bytes: usize,
    last_frame_offset: u32,
}

impl Window {
    fn contains(&self, frame: BlockHandle) -> bool {
        let length = self.buffer.as_ref().map_or(0, |buffer| buffer.len() as u64);
        self.offset <= frame.offset.into() && frame.end() <= self.offset + length
    }
}

/// The read-ahead buffers of one scan or compaction.
#[derive(Debug)]
pub(crate) struct BlobReadAhead {
    windows: HashMap<u64, Window>,
    total_bytes_max: u64,
    charge: Charge,
}

impl BlobReadAhead {
    pub(crate) fn new(budget: &Arc<MemoryBudget>) -> BlobReadAhead {
        BlobReadAhead {
            windows: HashMap::new(),
            total_bytes_max: (budget.limit() / BUDGET_DIVISOR).min(TOTAL_BYTES_MAX),
            charge: budget.charge(MemoryCategory::Jobs, 0),
        }
    }

    /// Like [`BlobReader::with_frame`], but reads ahead in the direction of the scan.
    pub(crate) fn with_frame<T>(
        &mut self,
        reader: &BlobReader,
        pointer: BlobPointer,
        consume: impl FnOnce(&[u8]) -> Result<T>,
    ) -> Result<T> {
        if self.charge.bytes() > self.total_bytes_max || self.windows.len() > WINDOW_COUNT_MAX {
            // Many windows belong to files that the scan has left behind.
            self.windows.clear();
            self.charge.set(0);
        }
        let share_bytes = self.total_bytes_max as usize * 3 / 4 / (self.windows.len() + 1);
        let (window, frame) = (self.windows.entry(pointer.file).or_default(), pointer.frame);
        let is_reverse = frame.offset < window.last_frame_offset;
        window.last_frame_offset = frame.offset;
        window.consumed_bytes += frame.bytes as usize;
        if !window.contains(frame) {
            let grown_bytes = window.consumed_bytes / WINDOW_DIVISOR;
            let bytes = grown_bytes.min(share_bytes).min(WINDOW_BYTES_MAX) as u32;
            if bytes / 2 < frame.bytes || is_large(pointer) {
                return reader.with_frame(pointer, consume);
            }
            let lead_bytes = if is_reverse { bytes - frame.bytes } else { 0 };
            let range = BlockHandle { offset: frame.offset.saturating_sub(lead_bytes), bytes };
            let (offset, length) = reader.aligned_range(range);
            let old_buffer = window.buffer.take();
            let old_bytes = old_buffer.as_ref().map_or(0, AlignedBuffer::capacity);
            let mut buffer = old_buffer
                .filter(|buffer| (length..2 * length).contains(&buffer.capacity()))
                .unwrap_or_else(|| AlignedBuffer::with_capacity(length));
            self.charge.set(self.charge.bytes() + buffer.capacity() as u64 - old_bytes as u64);
            buffer.set_length(length);
            if reader.read_into(offset, &mut buffer).is_err() {
                // The failure may lie outside this value, so only its own read can report it.
                buffer.set_length(0);
                window.buffer = Some(buffer);
                return reader.with_frame(pointer, consume);
            }
            if grown_bytes > bytes as usize {
                let next_offset = match is_reverse {
                    true => offset.saturating_sub(length as u64),
                    false => offset + length as u64,
                };
                reader.prefetch(next_offset, length as u64);
            }
            (window.offset, window.buffer) = (offset, Some(buffer));
        }
        consume(frame_within(window.buffer.as_deref().unwrap_or_default(), window.offset, frame))
    }
}
