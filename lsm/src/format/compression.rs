//! Block compression with LZ4 (block format) or Zstandard, reusing buffers and contexts.
//!
//! ```text
//! compressed payload:  | uncompressed length u32 | LZ4 block or zstd frame ... |
//! ```
//!
//! Guarantees:
//! 1. A block is stored compressed only if that saves at least 12.5%, so incompressible data costs
//!    no decompression. The output buffer is limited to that size, which makes the compressor give
//!    up early.
//! 2. Decompression allocates no more than the caller's limit (the table's largest block, from its
//!    properties), and no more than the payload could expand to. It fails unless the output has
//!    exactly the declared length.
//! 3. Once the buffers have grown, nothing is allocated per block. Each writer owns its compression
//!    context, and each thread its decompression context.
//!
//! Only values in blob files are compressed with a [`Dictionary`].

mod dictionary;
#[cfg(feature = "lz4")]
mod lz4_dictionary;

pub use dictionary::{Dictionary, DictionaryCompressor};

use crate::base::coding::take_u32;
pub use crate::base::options::Compression;
use crate::io::AlignedBuffer;
#[cfg(feature = "zstd")]
use {std::cell::RefCell, zstd::zstd_safe::DCtx};

/// Maximum uncompressed block size (1 GiB). It also limits the total size of all versions of one
/// user key.
pub const BLOCK_BYTES_MAX: usize = 1 << 30;

/// Output of at least this size uses a separate memory mapping, whose pages become resident only
/// when used.
const MAPPED_BYTES_MIN: usize = 512 << 10;

/// Number and size of the samples used to estimate the compressibility of a large value.
const SAMPLE_COUNT: usize = 4;
const SAMPLE_BYTES: usize = 128 << 10;

/// After this many incompressible blocks in a row, the blocks that follow a failed attempt are
/// skipped. Data with even a few percent of compressible blocks rarely has such a run.
const INCOMPRESSIBLE_RUN_MIN: u64 = 128;
/// The number of skipped blocks is the run so far divided by this.
const SKIPPED_DIVISOR: u64 = 16;
/// With the next attempt, this gives a prime period, which rarely falls in step with the data.
const SKIPPED_COUNT_MAX: u64 = 60;
/// Larger blocks are always tried, which bounds the space that a skipped block can waste.
const SKIPPED_BYTES_MAX: usize = 16 << 10;

/// Zstandard compression level.
#[cfg(feature = "zstd")]
const ZSTD_LEVEL: i32 = 3;

/// Decodes a block's compression type byte. Returns `None` if the type is unknown.
pub fn from_u8(byte: u8) -> Option<Compression> {
    match byte {
        0 => Some(Compression::None),
        1 => Some(Compression::Lz4),
        2 => Some(Compression::Zstd),
        _ => None,
    }
}

/// Returns the largest compressed payload that is worth storing in place of `raw_bytes`.
pub(crate) fn payload_bytes_max(raw_bytes: usize) -> usize {
    raw_bytes - raw_bytes / 8
}

/// Compresses the blocks of one table, one at a time.
pub struct Compressor {
    kind: Compression,
    #[cfg(feature = "zstd")]
    zstd: Option<zstd::bulk::Compressor<'static>>,
    output: Vec<u8>,
    large_output: Option<AlignedBuffer>,
    /// The number of blocks since the last one that was compressed.
    pub(crate) uncompressed_run: u64,
    /// The number of blocks to skip before the next attempt.
    skip_count: u64,
}

impl Compressor {
    /// Creates a compressor. If a Zstandard context cannot be allocated, blocks are stored
    /// uncompressed, which is always valid.
    pub fn new(kind: Compression) -> Compressor {
        Compressor {
            kind,
            #[cfg(feature = "zstd")]
            zstd: match kind {
                Compression::Zstd => zstd::bulk::Compressor::new(ZSTD_LEVEL).ok(),
                _ => None,
            },
            output: Vec::new(),
            large_output: None,
            uncompressed_run: 0,
            skip_count: 0,
        }
    }

    /// Returns true if any of a few evenly spread samples of `value` is worth compressing.
    pub(crate) fn is_compressible(&mut self, value: &[u8]) -> bool {
        value.chunks(value.len().div_ceil(SAMPLE_COUNT).max(1)).any(|part| {
            let sample = &part[part.len().saturating_sub(SAMPLE_BYTES) / 2..];
            self.compress(&sample[..sample.len().min(SAMPLE_BYTES)]).0 != Compression::None
        })
    }

    /// Frees the output buffer of a large block.
    pub(crate) fn release_large_output(&mut self) {
        self.large_output = None;
    }

    /// Makes [`Compressor::compress`] try the next block, even during a long run.
    pub(crate) fn stop_skipping(&mut self) {
        self.skip_count = 0;
    }

    /// Returns the compression type and payload to store for `raw`. The payload is `raw` itself if
    /// compression saves too little, or is skipped during a long run of incompressible blocks.
    pub fn compress<'a>(&'a mut self, raw: &'a [u8]) -> (Compression, &'a [u8]) {
        let output_bytes_max = payload_bytes_max(raw.len());
        if self.kind == Compression::None || output_bytes_max < 16 || raw.len() > BLOCK_BYTES_MAX {
            return (Compression::None, raw);
        }
        self.uncompressed_run += 1;
        if self.skip_count > 0 && raw.len() <= SKIPPED_BYTES_MAX {
            self.skip_count -= 1;
            return (Compression::None, raw);
        }
        let output: &mut [u8] = if output_bytes_max >= MAPPED_BYTES_MIN {
            self.large_output.take_if(|buffer| buffer.len() < output_bytes_max);
            self.large_output.get_or_insert_with(|| AlignedBuffer::zeroed(output_bytes_max))
        } else {
            if self.output.len() < output_bytes_max {
                self.output.resize(output_bytes_max, 0);
            }
            &mut self.output
        };
        #[allow(unused_variables, reason = "unused in a build without any compression codec")]
        let (length, target) = output[..output_bytes_max].split_at_mut(4);
        length.copy_from_slice(&(raw.len() as u32).to_le_bytes());
        // An error means that the output does not fit in `target`, so the block stays uncompressed.
        let compressed_bytes: Option<usize> = match self.kind {
            // Reusing a context takes fewer instructions, but is slower from 1 KB up: the stale
            // entries of its hash table make branches unpredictable.
            #[cfg(feature = "lz4")]
            Compression::Lz4 => lz4::block::compress_to_buffer(raw, None, false, target).ok(),
            #[cfg(feature = "zstd")]
            Compression::Zstd => {
                self.zstd.as_mut().and_then(|zstd| zstd.compress_to_buffer(raw, target).ok())
            }
            _ => None,
        };
        match compressed_bytes {
            Some(bytes) => {
                (self.uncompressed_run, self.skip_count) = (0, 0);
                (self.kind, &output[..4 + bytes])
            }
            None => {
                if self.uncompressed_run >= INCOMPRESSIBLE_RUN_MIN {
                    self.skip_count =
                        SKIPPED_COUNT_MAX.min(self.uncompressed_run / SKIPPED_DIVISOR);
                }
                (Compression::None, raw)
            }
        }
    }
}

impl std::fmt::Debug for Compressor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Compressor({:?})", self.kind)
    }
}

#[cfg(feature = "zstd")]
thread_local! {
    static ZSTD: RefCell<Option<DCtx<'static>>> = const { RefCell::new(None) };
}

/// Returns the maximum expansion ratio of a codec. One LZ4 length byte can encode 255 bytes, and 4
/// bytes of Zstandard can encode a 128 KiB block.
fn expansion_max(kind: Compression) -> usize {
    match kind {
        Compression::None => 1,
        Compression::Lz4 => 255,
        Compression::Zstd => 32 << 10,
    }
}

/// Returns the uncompressed size that a payload declares. The value is not validated.
pub fn declared_bytes(kind: Compression, mut payload: &[u8]) -> usize {
    match kind {
        Compression::None => payload.len(),
        _ => take_u32(&mut payload).unwrap_or(0) as usize,
    }
}

/// Decompresses `payload` into `out`, replacing its contents. The output is limited to `bytes_max`
/// bytes. `kind` must not be `None`.
///
/// # Errors
/// Returns a description of the problem if the payload is malformed or too large.
pub fn decompress(
    kind: Compression,
    mut payload: &[u8],
    bytes_max: usize,
    out: &mut Vec<u8>,
) -> Result<(), String> {
    let length = take_u32(&mut payload)
        .ok_or("compressed block is too short for its length field")? as usize;
    if length > bytes_max.min(BLOCK_BYTES_MAX) {
        return Err(format!(
            "uncompressed block size {length} exceeds the table's maximum of {bytes_max}"
        ));
    }
    decompress_with_dictionary(kind, payload, &[], length, out)
}

/// Decompresses `payload`, an LZ4 block or Zstandard frame of `length` uncompressed bytes, into
/// `out`, replacing its contents. `dictionary` may be empty. `kind` must not be `None`.
///
/// # Errors
/// Returns a description of the problem if the payload is malformed or has another length.
#[cfg_attr(not(any(feature = "lz4", feature = "zstd")), allow(unused_variables))]
#[inline(always)]
pub fn decompress_with_dictionary(
    kind: Compression,
    payload: &[u8],
    dictionary: &[u8],
    length: usize,
    out: &mut Vec<u8>,
) -> Result<(), String> {
    if length > payload.len().saturating_mul(expansion_max(kind)) {
        return Err(format!(
            "uncompressed block size {length} is impossible for a payload of {} bytes",
            payload.len()
        ));
    }
    // Old contents need no clearing: success means that every byte was overwritten.
    out.resize(length, 0);
    let decompressed_bytes: usize = match kind {
        Compression::None => Err("cannot decompress an uncompressed block".into()),
        #[cfg(feature = "lz4")]
        Compression::Lz4 => lz4_dictionary::decompress(payload, dictionary, out)
            .ok_or_else(|| "invalid LZ4 block".into()),
        #[cfg(feature = "zstd")]
        Compression::Zstd => crate::base::thread_cache::with_cache(&ZSTD, |context| {
            if context.is_none() {
                *context = DCtx::try_create();
            }
            let zstd = context.as_mut().ok_or("failed to allocate a zstd context")?;
            zstd.decompress_using_dict(&mut out[..], payload, dictionary).map_err(|code| {
                format!("invalid zstd frame: {}", zstd::zstd_safe::get_error_name(code))
            })
        }),
        #[cfg(not(all(feature = "lz4", feature = "zstd")))]
        _ => Err(format!("this build does not support {kind:?} compression")),
    }?;
    if decompressed_bytes == length {
        Ok(())
    } else {
        Err(format!("block decompressed to {decompressed_bytes} bytes, expected {length}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_random::Random;

    /// Returns the codecs in this build.
    fn codecs() -> impl Iterator<Item = Compression> {
        [Compression::Lz4, Compression::Zstd].into_iter().filter(|kind| kind.is_built_in())
    }

    #[test]
    fn compression_is_skipped_only_in_a_long_incompressible_run() {
        let mut random = Random::new(1);
        let noise: Vec<u8> = (0..=SKIPPED_BYTES_MAX).map(|_| random.below(256) as u8).collect();
        for kind in codecs() {
            let mut compressor = Compressor::new(kind);
            let mut uncompressed_count = |block: &[u8], count: u64| {
                (0..count).filter(|_| compressor.compress(block).0 != kind).count() as u64
            };
            for (run, block_bytes, skipped_count) in [
                (INCOMPRESSIBLE_RUN_MIN - 1, 4096, 0),
                (INCOMPRESSIBLE_RUN_MIN, 4096, 8),
                (700, 4096, 43),
                (2000, 4096, SKIPPED_COUNT_MAX),
                (700, SKIPPED_BYTES_MAX + 1, 0),
            ] {
                assert_eq!(uncompressed_count(&noise[..4096], run - 1), run - 1);
                // A large block is always tried.
                assert_eq!(uncompressed_count(&noise, 1), 1);
                assert_eq!(uncompressed_count(&vec![0; block_bytes], 100), skipped_count);
            }
        }
    }

    #[test]
    fn round_trips_and_leaves_incompressible_data_uncompressed() {
        let mut random = Random::new(1);
        let noise: Vec<u8> = (0..4096).map(|_| random.next_u64() as u8).collect();
        let text: Vec<u8> = (0..4096u32).map(|i| (i / 16) as u8).collect();
        for kind in codecs() {
            let mut compressor = Compressor::new(kind);
            assert_eq!(compressor.compress(&noise), (Compression::None, &noise[..]));
            let mut out = Vec::new();
            for length in [0, 1, 15, 64, 1000, 4096] {
                let raw = &text[..length];
                let (used_kind, payload) = compressor.compress(raw);
                if used_kind == Compression::None {
                    assert_eq!(payload, raw);
                    continue;
                }
                assert!(payload.len() <= length - length / 8);
                let payload = payload.to_vec();
                decompress(kind, &payload, length, &mut out).expect("intact");
                assert_eq!(out, raw);
                assert!(decompress(kind, &payload, length - 1, &mut out).is_err());
                for cut_length in 0..payload.len() {
                    assert!(decompress(kind, &payload[..cut_length], length, &mut out).is_err());
                }
            }
            assert_eq!(compressor.compress(&text).0, kind);
        }
        assert_eq!(
            Compressor::new(Compression::None).compress(&text),
            (Compression::None, &text[..])
        );
    }

    #[test]
    fn a_dictionary_shrinks_similar_data_and_is_needed_to_restore_it() {
        let mut random = Random::new(1);
        let noise: Vec<u8> = (0..9000).map(|_| random.next_u64() as u8).collect();
        let (mut compressor, mut out) = (DictionaryCompressor::default(), Vec::new());
        for kind in codecs() {
            let dictionary = Dictionary::new(kind, noise.clone()).expect("built in");
            // LZ4 has a separate path for inputs above 4 KiB.
            for raw in [&noise[100..1100], &noise[1000..], &noise[..200]] {
                let mut payload = b"start".to_vec();
                compressor.compress(&dictionary, raw, &mut payload).expect("allocated");
                let payload = payload.strip_prefix(b"start").expect("appended");
                assert!(payload.len() < raw.len() / 5, "{kind:?}: {} bytes", payload.len());
                let mut restore = |dictionary, length| {
                    decompress_with_dictionary(kind, payload, dictionary, length, &mut out)
                        .is_ok_and(|()| out == raw)
                };
                assert!(restore(&noise, raw.len()));
                assert!(!restore(&noise, raw.len() - 1) && !restore(&noise[..9], raw.len()));
            }
        }
    }

    /// A length can be wrong even under a valid checksum.
    #[test]
    fn impossible_uncompressed_length_is_rejected() {
        for kind in codecs() {
            let payload = [&(1u32 << 30).to_le_bytes()[..], &[0; 40]].concat();
            let mut out = Vec::new();
            assert!(decompress(kind, &payload, BLOCK_BYTES_MAX, &mut out).is_err());
            assert_eq!(out.capacity(), 0, "{kind:?}");
            // Maximally compressible data must still round-trip.
            let raw = vec![7; 4 << 20];
            let (used_kind, payload) = {
                let mut compressor = Compressor::new(kind);
                let (used_kind, payload) = compressor.compress(&raw);
                (used_kind, payload.to_vec())
            };
            decompress(used_kind, &payload, raw.len(), &mut out).expect("intact");
            assert!(out == raw, "{kind:?}");
        }
    }
}
