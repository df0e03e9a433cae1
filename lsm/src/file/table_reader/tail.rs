//! Reads the tail of a table (filter, index, properties and footer) into one buffer.

use crate::base::error::{Error, Result};
use crate::base::options::Compression;
use crate::format::block::frame;
use crate::format::footer::{FOOTER_BYTES, Footer, FooterError};
use crate::format::properties::Properties;
use crate::io::{AlignedBuffer, File, read_at};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

/// The contents of a table file from some offset to its end.
pub(super) struct Tail {
    pub(super) bytes: Arc<AlignedBuffer>,
    /// File offset of `bytes[0]`.
    buffer_offset: u64,
    file_bytes: u64,
}

impl Tail {
    pub(super) fn read(file: &dyn File, start: u64, file_bytes: u64) -> Result<Tail> {
        let align = file.read_unit() as u64;
        let buffer_offset = start / align * align;
        let length = (file_bytes - buffer_offset) as usize;
        let mut bytes = AlignedBuffer::zeroed(length.next_multiple_of(align as usize));
        let bytes_read = read_at(file, buffer_offset, &mut bytes)?;
        if bytes_read < length {
            let end = buffer_offset + bytes_read as u64;
            let detail = format!("the file ends at offset {end}, expected {file_bytes}");
            return Err(Error::corruption(file.path(), end, detail));
        }
        bytes.set_length(length);
        Ok(Tail { bytes: Arc::new(bytes), buffer_offset, file_bytes })
    }

    pub(super) fn footer(&self, path: &Path) -> Result<Footer> {
        let offset = self.file_bytes - FOOTER_BYTES as u64;
        let bytes = &self.bytes[(offset - self.buffer_offset) as usize..];
        Footer::decode(bytes, offset).map_err(|error| match error {
            FooterError::Corrupt(detail) => Error::corruption(path, offset, detail),
            FooterError::NewerFormat(version) => Error::newer_format(path, version),
        })
    }

    /// Verifies the frame of the filter, index or properties block, and returns the range of its
    /// payload in `bytes`.
    pub(super) fn metadata_block(
        &self,
        footer: &Footer,
        block_range: &Range<u64>,
        path: &Path,
    ) -> Result<Range<usize>> {
        let corrupt = |detail: String| Error::corruption(path, block_range.start, detail);
        let start = block_range.start.checked_sub(self.buffer_offset).map(|start| start as usize);
        let range =
            start.map(|start| start..start + (block_range.end - block_range.start) as usize);
        let stored = range.clone().and_then(|range| self.bytes.get(range));
        let (Some(range), Some(stored)) = (range, stored) else {
            return Err(corrupt("a metadata block is outside the table's tail".into()));
        };
        match frame::open(footer.table_id, block_range.start, stored).map_err(corrupt)? {
            (Compression::None, payload) => Ok(range.start..range.start + payload.len()),
            (kind, _) => {
                Err(corrupt(format!("a metadata block is unexpectedly compressed with {kind:?}")))
            }
        }
    }

    /// Decodes the properties block, and checks that this build supports the table's compression.
    pub(super) fn properties(&self, footer: &Footer, path: &Path) -> Result<Properties> {
        let range = self.metadata_block(footer, &footer.properties, path)?;
        let mut properties = Properties::decode(&self.bytes[range])
            .map_err(|detail| Error::corruption(path, footer.properties.start, detail))?;
        properties.compression.check_built_in(&path.display().to_string())?;
        properties.info.file_bytes = self.file_bytes;
        Ok(properties)
    }
}
