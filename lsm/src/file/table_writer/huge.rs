//! Writes blocks that contain a huge value, one of at least `HUGE_VALUE_BYTES`.
//!
//! Compression needs the whole block in memory, in addition to the source value and the compressed
//! output. So a value whose samples do not compress is written straight from its source to the
//! file, and its block is stored uncompressed. A block that is buffered for compression is charged
//! to the memory budget and freed once it is written.

use super::TableWriter;
use super::output::Output;
use crate::base::checksum::{context_seed, extend};
use crate::base::error::Result;
use crate::base::key::Tag;
use crate::base::options::Compression;
use crate::format::block::frame;
use crate::format::footer::TABLE_BYTES_MAX;
use crate::mem::large;

/// Further huge versions of a key are streamed once its block has buffered this much.
const BUFFERED_BYTES_MAX: usize = 8 << 20;

/// Room for a block's key, columns and footer, in addition to the value.
const SLACK_BYTES: usize = 128 << 10;

/// State of an open block whose first bytes are already in the file.
#[derive(Debug)]
pub(super) struct StreamedBlock {
    offset: u64,
    crc: u32,
    /// Bytes of the block builder's buffer that were written.
    written_bytes: usize,
}

impl StreamedBlock {
    /// Writes the part of the block builder's buffer that is new, followed by `value`.
    fn write(&mut self, output: &mut Output, buffer: &[u8], value: &[u8]) -> Result<()> {
        for bytes in [&buffer[self.written_bytes..], value] {
            let end = output.offset() + (bytes.len() + frame::TRAILER_BYTES) as u64;
            assert!(end < TABLE_BYTES_MAX, "a table must be smaller than {TABLE_BYTES_MAX} bytes");
            self.crc = extend(self.crc, bytes);
            output.append(bytes)?;
        }
        self.written_bytes = buffer.len();
        Ok(())
    }
}

impl TableWriter {
    /// Adds an entry with a huge value to the open block.
    #[cold]
    pub(super) fn add_huge(&mut self, key: &[u8], tag: Tag, value: &[u8]) -> Result<()> {
        let is_buffered = self.streamed_block.is_none()
            && self.block.bytes() < BUFFERED_BYTES_MAX
            && self.compressor.is_compressible(value);
        if is_buffered {
            if let Some(charge) = &mut self.charge {
                // The block, and at most as much again for its compressed form.
                charge.set(2 * (self.block.bytes() + value.len()) as u64);
            }
            self.block.reserve_exact(value.len() + SLACK_BYTES);
            self.block.add(key, self.last_hash, tag, value);
            self.has_huge_buffer = true;
            return Ok(());
        }
        let offset = self.output.offset();
        let crc = context_seed(self.spec.table_id, offset);
        let streamed =
            self.streamed_block.get_or_insert(StreamedBlock { offset, crc, written_bytes: 0 });
        let buffer = self.block.add_without_value(key, self.last_hash, tag, value.len());
        streamed.write(&mut self.output, buffer, value)
    }

    /// Writes the rest of a streamed block. Returns the block's offset and uncompressed size.
    #[cold]
    pub(super) fn finish_streamed(&mut self, mut block: StreamedBlock) -> Result<(u64, usize)> {
        let buffer = self.block.finish(&self.block_first_key, &self.last_key);
        block.write(&mut self.output, buffer, &[])?;
        let bytes = (self.output.offset() - block.offset) as usize;
        self.output.append(&frame::trailer_from(block.crc, Compression::None))?;
        Ok((block.offset, bytes))
    }

    /// Frees the buffers of a block that was written.
    #[cold]
    pub(super) fn free_huge_buffers(&mut self) {
        large::free(self.block.take_buffer());
        self.compressor.release_large_output();
        self.charge.iter_mut().for_each(|charge| charge.set(0));
        self.has_huge_buffer = false;
    }
}
