//! The dictionaries of a blob file, and the frames that are compressed with one.
//!
//! A dictionary is not stored separately. It consists of the values in a *run* of earlier records
//! of the same file, which are ordinary values without a dictionary. It therefore takes no space,
//! and a deleted value in it counts as garbage like any other.
//!
//! ```text
//! payload:     | run offset u32 | run length u16 | LZ4 block or zstd frame ... |
//! dictionary:  | 0 | value | value ... |
//! ```

use super::{HEADER_BYTES, LENGTH_BYTES};
use crate::base::coding::take_u32;
use crate::base::options::Compression;
use crate::format::block::frame;
use crate::format::compression::{self, decompress};
use crate::format::index::BlockHandle;

/// Maximum size of a dictionary and of its run. LZ4 cannot refer to more.
pub const DICTIONARY_BYTES_MAX: usize = u16::MAX as usize;

/// The start of every dictionary. Zstandard would mistake a first value that starts with its magic
/// number for a trained dictionary.
pub const DICTIONARY_PREFIX: [u8; 1] = [0];

/// The frame types of LZ4 and Zstandard with a dictionary.
const LZ4_WITH_DICTIONARY: u8 = 3;
const ZSTD_WITH_DICTIONARY: u8 = 4;

/// The contents of a frame in a blob file.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum StoredValue<'a> {
    /// The compression type and payload of a value that is stored like a table block.
    Alone(Compression, &'a [u8]),
    /// A value that needs a dictionary.
    WithDictionary {
        /// The codec, which is not `None`.
        kind: Compression,
        /// The records that form the dictionary.
        run: BlockHandle,
        /// The LZ4 block or Zstandard frame.
        compressed: &'a [u8],
    },
}

impl StoredValue<'_> {
    /// Verifies the frame at `offset` of blob file `number`.
    ///
    /// # Errors
    /// Returns a description of the problem if the checksum, the type or the run is invalid.
    #[inline(always)]
    pub fn open(number: u64, offset: u64, stored: &[u8]) -> Result<StoredValue<'_>, String> {
        let (frame_type, payload) = frame::open_padded(number, offset, stored)?;
        let kind = match frame_type {
            LZ4_WITH_DICTIONARY => Compression::Lz4,
            ZSTD_WITH_DICTIONARY => Compression::Zstd,
            _ => return Ok(StoredValue::Alone(frame::compression_of(frame_type)?, payload)),
        };
        if let [a, b, c, d, e, f, ref compressed @ ..] = *payload {
            let (start, bytes) = (u32::from_le_bytes([a, b, c, d]), u16::from_le_bytes([e, f]));
            let run = BlockHandle { offset: start, bytes: bytes.into() };
            if start as usize >= HEADER_BYTES
                && bytes > 0
                && run.end() + LENGTH_BYTES as u64 <= offset
            {
                return Ok(StoredValue::WithDictionary { kind, run, compressed });
            }
        }
        Err("the value has an invalid dictionary location".into())
    }
}

/// Returns the type of a frame that `kind` has compressed with a dictionary.
pub fn frame_type_with_dictionary(kind: Compression) -> u8 {
    match kind {
        Compression::None => unreachable!("a dictionary needs a codec"),
        Compression::Lz4 => LZ4_WITH_DICTIONARY,
        Compression::Zstd => ZSTD_WITH_DICTIONARY,
    }
}

/// Appends the start of a payload that uses the dictionary of `run`.
pub fn encode_run(run: BlockHandle, out: &mut Vec<u8>) {
    let bytes = u16::try_from(run.bytes).expect("a run is limited to DICTIONARY_BYTES_MAX");
    out.extend_from_slice(&run.offset.to_le_bytes());
    out.extend_from_slice(&bytes.to_le_bytes());
}

/// Returns the dictionary that the `records` of a run at `offset` of blob file `number` form.
///
/// # Errors
/// Returns a description of the problem, with the offset of the corrupt record.
pub fn decode_dictionary(number: u64, offset: u64, records: &[u8]) -> Result<Vec<u8>, String> {
    let (mut dictionary, mut buffer, mut rest) = (DICTIONARY_PREFIX.to_vec(), Vec::new(), records);
    while !rest.is_empty() {
        let frame_offset = offset + (records.len() - rest.len() + LENGTH_BYTES) as u64;
        let mut append_value = || -> Result<(), String> {
            let split = take_u32(&mut rest).and_then(|bytes| rest.split_at_checked(bytes as usize));
            let stored;
            (stored, rest) = split.ok_or("the frame length is invalid")?;
            let (frame_type, mut value) = frame::open_padded(number, frame_offset, stored)?;
            let kind = frame::compression_of(frame_type)?;
            if dictionary.len() + compression::declared_bytes(kind, value) > DICTIONARY_BYTES_MAX {
                return Err(format!("the dictionary exceeds {DICTIONARY_BYTES_MAX} bytes"));
            }
            if kind != Compression::None {
                decompress(kind, value, DICTIONARY_BYTES_MAX, &mut buffer)?;
                value = &buffer;
            }
            dictionary.extend_from_slice(value);
            Ok(())
        };
        append_value().map_err(|detail| {
            format!("the value's dictionary is corrupt at offset {frame_offset}: {detail}")
        })?;
    }
    dictionary.shrink_to_fit();
    Ok(dictionary)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame_at(offset: usize, frame_type: u8, payload: &[u8]) -> Vec<u8> {
        [payload, &frame::padded_trailer(7, offset as u64, (payload, &[]), frame_type)].concat()
    }

    #[test]
    fn a_run_must_lie_between_the_header_and_the_record() {
        let is_valid = |offset, bytes| {
            let mut payload = Vec::new();
            encode_run(BlockHandle { offset, bytes }, &mut payload);
            StoredValue::open(7, 100_004, &frame_at(100_004, LZ4_WITH_DICTIONARY, &payload)).is_ok()
        };
        assert!(is_valid(16, 65_535) && is_valid(99_000, 1000));
        for (offset, bytes) in [(15, 100), (16, 0), (99_000, 1001), (u32::MAX, 100)] {
            assert!(!is_valid(offset, bytes), "{offset}, {bytes}");
        }
    }

    #[test]
    fn a_dictionary_consists_of_whole_intact_records_without_a_dictionary() {
        let run_of = |frames: &[(u8, &[u8])]| {
            frames.iter().fold(Vec::new(), |run, (frame_type, payload)| {
                let frame = frame_at(16 + run.len() + LENGTH_BYTES, *frame_type, payload);
                [run, (frame.len() as u32).to_le_bytes().to_vec(), frame].concat()
            })
        };
        let run = run_of(&[(0, b"oak"), (0, b"ash")]);
        assert_eq!(decode_dictionary(7, 16, &run).unwrap(), b"\0oakash");
        assert!(decode_dictionary(7, 16, &run[..run.len() - 1]).is_err());
        for bit in 0..run.len() * 8 {
            let mut corrupt = run.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(decode_dictionary(7, 16, &corrupt).is_err(), "bit {bit}");
        }
        assert!(
            decode_dictionary(7, 16, &run_of(&[(LZ4_WITH_DICTIONARY, b"\x10\0\0\0\x10\0")]))
                .is_err()
        );
        assert!(decode_dictionary(7, 16, &run_of(&[(0, &[0; DICTIONARY_BYTES_MAX])])).is_err());
    }
}
