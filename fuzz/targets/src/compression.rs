//! Fuzzes block decompression and the block frame (a payload with its checksummed trailer).
//!
//! ```text
//! input:  mode u8 │ table id u8 │ largest block u32 │ bytes
//!         mode 0: the bytes are a frame        mode 1: an LZ4 payload
//!         mode 2: a Zstandard payload          mode 3: raw data to round-trip through both codecs
//! ```
//!
//! Modes 1 to 3 also use the first `table id` of the bytes as a dictionary for the rest.
//!
//! Invariant: decompression either fails with a message or produces exactly the declared number of
//! bytes. The output never exceeds the caller's limit, or what a payload of that length can encode.
//! Compressed data round-trips. Memory use is the output buffer.

use crate::Target;
use crate::input::Input;
use treering_lsm::Compression;
use treering_lsm::format::blob::dictionary::DICTIONARY_PREFIX;
use treering_lsm::format::block::frame;
use treering_lsm::format::compression::{
    Compressor, Dictionary, DictionaryCompressor, decompress, decompress_with_dictionary,
};

pub(crate) const TARGET: Target = Target {
    name: "compression",
    invariant: "a payload is rejected or expands to its declared length, and compressed data \
        round-trips",
    run,
    seeds,
};

/// Upper bound on the output limit. The engine passes the size of the table's largest block.
const OUTPUT_BYTES_MAX: usize = 1 << 30;

fn run(data: &[u8]) {
    let mut input = Input::new(data);
    let (mode, table_id) = (input.u8() % 4, u64::from(input.u8()));
    let limit = (input.u32() as usize).min(OUTPUT_BYTES_MAX);
    let bytes = input.rest();
    match mode {
        0 => {
            if let Ok((kind, payload)) = frame::open(table_id, 64, bytes) {
                let trailer = frame::trailer(table_id, 64, payload, kind);
                assert_eq!([payload, &trailer].concat(), bytes);
                check_decompress(kind, payload, limit);
            }
        }
        1 => check_decompress(Compression::Lz4, bytes, limit),
        2 => check_decompress(Compression::Zstd, bytes, limit),
        _ => [Compression::Lz4, Compression::Zstd]
            .into_iter()
            .for_each(|kind| check_round_trip(kind, bytes)),
    }
    let (start, rest) = bytes.split_at(bytes.len().min(table_id as usize));
    let dictionary = [&DICTIONARY_PREFIX, start].concat();
    match mode {
        0 => {}
        1 => check_decompress_with(Compression::Lz4, &dictionary, rest, limit),
        2 => check_decompress_with(Compression::Zstd, &dictionary, rest, limit),
        _ => [Compression::Lz4, Compression::Zstd]
            .into_iter()
            .for_each(|kind| check_round_trip_with(kind, &dictionary, rest)),
    }
}

fn check_decompress_with(kind: Compression, dictionary: &[u8], payload: &[u8], length: usize) {
    let mut out = Vec::new();
    match decompress_with_dictionary(kind, payload, dictionary, length, &mut out) {
        Ok(()) => assert_eq!(out.len(), length),
        Err(detail) => assert!(!detail.is_empty()),
    }
}

fn compress_with(kind: Compression, dictionary: &[u8], raw: &[u8]) -> Vec<u8> {
    let dictionary = Dictionary::new(kind, dictionary.to_vec()).expect("the codec is built in");
    let mut payload = Vec::new();
    let result = DictionaryCompressor::default().compress(&dictionary, raw, &mut payload);
    result.expect("only an allocation can fail");
    payload
}

fn check_round_trip_with(kind: Compression, dictionary: &[u8], raw: &[u8]) {
    let (payload, mut out) = (compress_with(kind, dictionary, raw), Vec::new());
    decompress_with_dictionary(kind, &payload, dictionary, raw.len(), &mut out)
        .expect("compressed data decompresses");
    assert_eq!(out, raw);
}

fn check_decompress(kind: Compression, payload: &[u8], limit: usize) {
    let mut out = Vec::new();
    match decompress(kind, payload, limit, &mut out) {
        Ok(()) => {
            let length = payload.first_chunk().map(|bytes| u32::from_le_bytes(*bytes) as usize);
            assert_eq!(Some(out.len()), length);
            assert!(out.len() <= limit);
        }
        Err(detail) => assert!(!detail.is_empty()),
    }
}

fn check_round_trip(kind: Compression, raw: &[u8]) {
    let mut compressor = Compressor::new(kind);
    let (used_kind, payload) = compressor.compress(raw);
    if used_kind == Compression::None {
        return assert_eq!(payload, raw);
    }
    assert!(payload.len() <= raw.len() - raw.len() / 8);
    let mut out = Vec::new();
    decompress(used_kind, payload, raw.len(), &mut out).expect("compressed data decompresses");
    assert_eq!(out, raw);
    assert!(decompress(used_kind, payload, raw.len() - 1, &mut out).is_err());
}

fn seeds() -> Vec<Vec<u8>> {
    let text: Vec<u8> = (0..2000u32).map(|i| (i / 16) as u8).collect();
    let mut seeds = Vec::new();
    for (mode, kind) in [(1, Compression::Lz4), (2, Compression::Zstd)] {
        for length in [100, 2000] {
            let mut compressor = Compressor::new(kind);
            let (used_kind, payload) = compressor.compress(&text[..length]);
            let trailer = frame::trailer(7, 64, payload, used_kind);
            let header = |mode: u8| [&[mode, 7][..], &4096u32.to_le_bytes()].concat();
            seeds.push([&header(mode), payload].concat());
            seeds.push([&header(0), payload, &trailer].concat());
            seeds.push([&header(3), &text[..length]].concat());
        }
    }
    for (mode, kind) in [(1, Compression::Lz4), (2, Compression::Zstd)] {
        let payload = compress_with(kind, &[&DICTIONARY_PREFIX, &text[..200]].concat(), &text);
        let length = (text.len() as u32).to_le_bytes();
        seeds.push([&[mode, 200], &length[..], &text[..200], &payload].concat());
    }
    seeds
}
