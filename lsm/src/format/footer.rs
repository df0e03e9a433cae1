//! The footer, the last 64 bytes of a table. It identifies the table and locates the filter, index
//! and properties, which together with the footer form the table's *tail*.
//!
//! ```text
//! data block | ... | index partition ... |  tail: filter | index | properties | footer
//!
//! footer:
//!   0  | magic u64              |  "TRTABLE" and a newline
//!   8  | format version u32     |
//!  12  | index levels u32       |  1 flat, 2 with partitions
//!  16  | table id u64           |
//!  24  | filter offset u32      | length u32      |  length 0: no filter
//!  32  | index offset u32       | length u32      |
//!  40  | properties offset u32  | length u32      |
//!  48  | data end u32           |  end of the data blocks, where partitions begin
//!  52  | tail offset u32        |
//!  56  | zeros 4                |
//!  60  | crc u32                |  CRC-32C of table id, footer offset, bytes 0 to 60
//! ```
//!
//! Offsets are `u32`, because tables are split far below [`TABLE_BYTES_MAX`]. Lengths include the
//! frame trailer. The footer's size and the positions of the magic number, version and CRC are
//! fixed across all format versions, so that a reader can distinguish a newer table from a corrupt
//! one.

use crate::base::checksum::context_checksum;
use crate::base::format_version::DATA_FILE_VERSION;
use crate::base::limits::FORMAT_VERSION;
use std::ops::Range;

/// Size of the footer.
pub const FOOTER_BYTES: usize = 64;
/// Maximum table size. Offsets within a table are `u32`.
pub const TABLE_BYTES_MAX: u64 = 3 << 30;
const MAGIC: u64 = u64::from_le_bytes(*b"TRTABLE\n");

const _: () = assert!(TABLE_BYTES_MAX <= u32::MAX as u64);

/// A decoded table footer.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Footer {
    /// File number of the table. Seeds every checksum in the file.
    pub table_id: u64,
    /// Whether the index is partitioned.
    pub partitioned: bool,
    /// File range of the filter. Empty if there is no filter.
    pub filter: Range<u64>,
    /// File range of the index, or of the top-level index if it is partitioned.
    pub index: Range<u64>,
    /// File range of the properties.
    pub properties: Range<u64>,
    /// End offset of the data blocks, which start at offset 0.
    pub data_end: u64,
    /// Start offset of the tail.
    pub tail_offset: u64,
}

/// An error from decoding a footer.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum FooterError {
    /// The bytes are not a valid footer. Holds a description.
    Corrupt(String),
    /// The table has this format version, which is newer than this release supports.
    NewerFormat(u32),
}

impl Footer {
    /// Encodes the footer, which will be written at `offset`.
    pub fn encode(&self, offset: u64) -> [u8; FOOTER_BYTES] {
        let mut out = [0; FOOTER_BYTES];
        out[..8].copy_from_slice(&MAGIC.to_le_bytes());
        out[16..24].copy_from_slice(&self.table_id.to_le_bytes());
        let mut word = |field_offset: usize, value: u64| {
            debug_assert!(value <= TABLE_BYTES_MAX);
            out[field_offset..field_offset + 4].copy_from_slice(&(value as u32).to_le_bytes());
        };
        word(8, u64::from(DATA_FILE_VERSION));
        word(12, 1 + u64::from(self.partitioned));
        for (field_offset, part) in [(24, &self.filter), (32, &self.index), (40, &self.properties)]
        {
            word(field_offset, part.start);
            word(field_offset + 4, part.end - part.start);
        }
        word(48, self.data_end);
        word(52, self.tail_offset);
        let crc = context_checksum(self.table_id, offset, &out[..60]);
        out[60..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Returns true if `bytes` starts with the table magic number. Validates nothing else.
    pub fn has_magic(bytes: &[u8; FOOTER_BYTES]) -> bool {
        bytes.starts_with(&MAGIC.to_le_bytes())
    }

    /// Decodes the footer that was read from `offset`, which is [`FOOTER_BYTES`] before the end of
    /// the file.
    ///
    /// # Errors
    /// [`FooterError`] if the footer is corrupt or has a newer format version.
    pub fn decode(bytes: &[u8], offset: u64) -> Result<Footer, FooterError> {
        let corrupt = |detail: String| Err(FooterError::Corrupt(detail));
        let Some(bytes) = bytes.first_chunk::<FOOTER_BYTES>() else {
            return corrupt(format!("{} bytes are too few for a table footer", bytes.len()));
        };
        let word = |field_offset: usize| {
            u64::from(u32::from_le_bytes([
                bytes[field_offset],
                bytes[field_offset + 1],
                bytes[field_offset + 2],
                bytes[field_offset + 3],
            ]))
        };
        if word(0) | word(4) << 32 != MAGIC {
            return corrupt("no table footer at the end of the file".into());
        }
        let table_id = word(16) | word(20) << 32;
        let crc = u64::from(context_checksum(table_id, offset, &bytes[..60]));
        if crc != word(60) {
            return corrupt(format!(
                "footer checksum mismatch: computed {crc:08x}, stored {:08x}",
                word(60)
            ));
        }
        let version = word(8) as u32;
        if version > FORMAT_VERSION {
            return Err(FooterError::NewerFormat(version));
        }
        let part =
            |field_offset: usize| word(field_offset)..word(field_offset) + word(field_offset + 4);
        let footer = Footer {
            table_id,
            partitioned: word(12) == 2,
            filter: part(24),
            index: part(32),
            properties: part(40),
            data_end: word(48),
            tail_offset: word(52),
        };
        let is_within_tail = [&footer.filter, &footer.index, &footer.properties]
            .iter()
            .all(|part| footer.tail_offset <= part.start && part.end <= offset);
        if !matches!(word(12), 1 | 2) || !is_within_tail || footer.data_end > footer.tail_offset {
            return corrupt(format!("footer describes an invalid table layout: {footer:?}"));
        }
        Ok(footer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn footer() -> Footer {
        Footer {
            table_id: 9,
            partitioned: false,
            filter: 4096..5000,
            index: 5000..6000,
            properties: 6000..6100,
            data_end: 4000,
            tail_offset: 4096,
        }
    }

    #[test]
    fn footer_round_trips_and_bit_flips_are_detected() {
        let bytes = footer().encode(6100);
        assert_eq!(Footer::decode(&bytes, 6100), Ok(footer()));
        assert!(Footer::decode(&bytes, 6101).is_err());
        for bit in 0..FOOTER_BYTES * 8 {
            let mut corrupt = bytes;
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(Footer::decode(&corrupt, 6100), Err(FooterError::Corrupt(_))));
        }
        for length in 0..FOOTER_BYTES {
            assert!(Footer::decode(&bytes[..length], 6100).is_err());
        }
    }

    #[test]
    fn newer_format_is_not_reported_as_corruption() {
        let mut bytes = footer().encode(6100);
        bytes[8..12].copy_from_slice(&7u32.to_le_bytes());
        let crc = context_checksum(9, 6100, &bytes[..60]);
        bytes[60..].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(Footer::decode(&bytes, 6100), Err(FooterError::NewerFormat(7)));
    }
}
