//! The properties block of a table: its metadata, as a list of tagged fields. Readers skip unknown
//! fields.
//!
//! ```text
//! | tag varint | length varint | value |  ...
//! ```

use crate::base::coding::{put_prefixed, put_varint, take_prefixed, take_varint};
use crate::base::format_version::DATA_FILE_VERSION;
use crate::base::options::{Compression, FilterPolicy, PREFIX_BYTES_MAX};
use crate::format::compression;
use crate::format::table_info::TableInfo;

/// Field tags. These values are stored on disk.
mod tag {
    pub(super) const INFO: u64 = 1;
    pub(super) const CREATION_VERSION: u64 = 2;
    pub(super) const COMPRESSION: u64 = 3;
    pub(super) const FILTER: u64 = 4;
    pub(super) const BLOCK_BYTES: u64 = 5;
    pub(super) const KEYSPACE: u64 = 6;
    pub(super) const LEVEL: u64 = 7;
    pub(super) const LARGEST_BLOCK: u64 = 8;
    pub(super) const BLOCK_COUNT: u64 = 9;
    pub(super) const KEY_COUNT: u64 = 10;
    pub(super) const INDEX_BYTES: u64 = 11;
    pub(super) const FILTER_BYTES: u64 = 12;
    pub(super) const DATA_BYTES: u64 = 13;
    pub(super) const PREFIX_BYTES: u64 = 14;
}

/// The metadata stored in a table file.
#[derive(Clone, Debug, PartialEq)]
pub struct Properties {
    /// The summary that the manifest also stores. `file_bytes` is unknown when the properties are
    /// written, so readers fill it in.
    pub info: TableInfo,
    /// Format version of the release that wrote the table.
    pub creation_version: u32,
    /// Configured compression. Individual blocks may be uncompressed.
    pub compression: Compression,
    /// Configured filter policy.
    pub filter: FilterPolicy,
    /// Configured uncompressed block size.
    pub block_bytes: u32,
    /// Id of the keyspace that the table was written for.
    pub keyspace: u32,
    /// Level that the table was written for.
    pub level: u8,
    /// Uncompressed size of the largest data block. Limits the output of every decompression.
    pub largest_block: u32,
    /// Number of data blocks.
    pub block_count: u64,
    /// Number of distinct user keys.
    pub key_count: u64,
    /// Stored size of the index, including partitions.
    pub index_bytes: u64,
    /// Stored size of the filter.
    pub filter_bytes: u64,
    /// Total uncompressed size of the data blocks.
    pub data_bytes: u64,
    /// Length of the key prefixes that the filter also holds, if any.
    pub prefix_bytes: Option<u16>,
}

/// No block up to this size counts as large.
const LARGE_BLOCK_BYTES_MIN: usize = 128 << 10;

/// Returns true if a block of `bytes` is far above the table's block size, which happens when one
/// key has a large value. Readers limit how many such blocks they hold at once.
#[inline]
pub(crate) fn is_large_block(bytes: usize, block_bytes: u32) -> bool {
    bytes > LARGE_BLOCK_BYTES_MIN && bytes / 2 > block_bytes as usize
}

impl Properties {
    /// Applies [`is_large_block`] to a block of this table.
    #[inline]
    pub(crate) fn is_large_block(&self, bytes: usize) -> bool {
        is_large_block(bytes, self.block_bytes)
    }

    /// Returns true if any block of the table is large when uncompressed.
    #[inline]
    pub(crate) fn has_large_blocks(&self) -> bool {
        self.is_large_block(self.largest_block as usize)
    }

    /// Encodes the properties.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut value = Vec::new();
        let stored = TableInfo { file_bytes: self.info.tail_offset, ..self.info.clone() };
        stored.encode(&mut value);
        put_varint(&mut out, tag::INFO);
        put_prefixed(&mut out, &value);
        let (policy, bits) = match self.filter {
            FilterPolicy::None => (0, 0),
            FilterPolicy::Blocked { bits } => (1, bits),
            FilterPolicy::Standard { bits } => (2, bits),
        };
        for (tag, number) in [
            (tag::CREATION_VERSION, u64::from(self.creation_version)),
            (tag::COMPRESSION, self.compression as u64),
            (tag::FILTER, policy | u64::from(bits) << 8),
            (tag::BLOCK_BYTES, u64::from(self.block_bytes)),
            (tag::KEYSPACE, u64::from(self.keyspace)),
            (tag::LEVEL, u64::from(self.level)),
            (tag::LARGEST_BLOCK, u64::from(self.largest_block)),
            (tag::BLOCK_COUNT, self.block_count),
            (tag::KEY_COUNT, self.key_count),
            (tag::INDEX_BYTES, self.index_bytes),
            (tag::FILTER_BYTES, self.filter_bytes),
            (tag::DATA_BYTES, self.data_bytes),
            (tag::PREFIX_BYTES, u64::from(self.prefix_bytes.unwrap_or(0))),
        ] {
            if tag == tag::PREFIX_BYTES && number == 0 {
                continue;
            }
            value.clear();
            put_varint(&mut value, number);
            put_varint(&mut out, tag);
            put_prefixed(&mut out, &value);
        }
        out
    }

    /// Decodes a properties block.
    ///
    /// # Errors
    /// Returns a description of the problem if a field is malformed or a required field is missing.
    pub fn decode(mut input: &[u8]) -> Result<Properties, String> {
        let mut info = None;
        let mut largest_block = None;
        let mut properties = Properties {
            info: TableInfo::default(),
            creation_version: DATA_FILE_VERSION,
            compression: Compression::None,
            filter: FilterPolicy::None,
            block_bytes: 0,
            keyspace: 0,
            level: 0,
            largest_block: 0,
            block_count: 0,
            key_count: 0,
            index_bytes: 0,
            filter_bytes: 0,
            data_bytes: 0,
            prefix_bytes: None,
        };
        while !input.is_empty() {
            let (tag, mut value) = take_varint(&mut input)
                .zip(take_prefixed(&mut input))
                .ok_or("table property extends past the end of its block")?;
            if tag == tag::INFO {
                info = TableInfo::decode(&mut value);
                continue;
            }
            if !(tag::CREATION_VERSION..=tag::PREFIX_BYTES).contains(&tag) {
                continue;
            }
            let invalid = || format!("table property {tag} has an invalid value");
            let number = take_varint(&mut value).ok_or_else(invalid)?;
            let word = u32::try_from(number).map_err(|_| invalid());
            let byte = u8::try_from(number).map_err(|_| invalid());
            match tag {
                tag::CREATION_VERSION => properties.creation_version = word?,
                tag::COMPRESSION => {
                    properties.compression = compression::from_u8(byte?).ok_or_else(invalid)?;
                }
                tag::FILTER => {
                    let bits = (number >> 8) as u8;
                    properties.filter = match number as u8 {
                        1 => FilterPolicy::Blocked { bits },
                        2 => FilterPolicy::Standard { bits },
                        _ => FilterPolicy::None,
                    };
                }
                tag::BLOCK_BYTES => properties.block_bytes = word?,
                tag::KEYSPACE => properties.keyspace = word?,
                tag::LEVEL => properties.level = byte?,
                tag::LARGEST_BLOCK => largest_block = Some(word?),
                tag::BLOCK_COUNT => properties.block_count = number,
                tag::KEY_COUNT => properties.key_count = number,
                tag::INDEX_BYTES => properties.index_bytes = number,
                tag::FILTER_BYTES => properties.filter_bytes = number,
                tag::PREFIX_BYTES => {
                    let length = u16::try_from(number).ok();
                    let is_valid = |length: &u16| (1..=PREFIX_BYTES_MAX).contains(length);
                    properties.prefix_bytes = Some(length.filter(is_valid).ok_or_else(invalid)?);
                }
                _ => properties.data_bytes = number,
            }
        }
        properties.info = info.ok_or("table properties have no valid table info")?;
        properties.largest_block =
            largest_block.ok_or("table properties lack the largest block size")?;
        Ok(properties)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn properties_round_trip_and_unknown_tags_are_skipped() {
        let properties = Properties {
            info: TableInfo {
                table_id: 4,
                file_bytes: 777,
                tail_offset: 777,
                smallest: b"a".to_vec(),
                largest: b"b".to_vec(),
                entry_count: 2,
                ..TableInfo::default()
            },
            creation_version: 1,
            compression: Compression::Zstd,
            filter: FilterPolicy::Blocked { bits: 10 },
            block_bytes: 4096,
            keyspace: 3,
            level: 6,
            largest_block: 5000,
            block_count: 9,
            key_count: 2,
            index_bytes: 100,
            filter_bytes: 64,
            data_bytes: 40_000,
            prefix_bytes: Some(8),
        };
        let mut bytes = properties.encode();
        assert_eq!(Properties::decode(&bytes), Ok(properties.clone()));
        for length in 0..bytes.len() {
            assert_ne!(Properties::decode(&bytes[..length]), Ok(properties.clone()));
        }
        put_varint(&mut bytes, 999);
        put_prefixed(&mut bytes, b"from the future");
        assert_eq!(Properties::decode(&bytes), Ok(properties));
    }
}
