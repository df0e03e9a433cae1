//! CPU-only benchmarks of the checksum and compression algorithms that the engine uses.

use crate::engine::ErrorMessage;
use crate::flags::Codec;
use crate::generate::value::{ValueBuffer, ValueSpan};
use crate::report::thread_stats::Operation;
use crate::workload::{Context, Worker};
use std::hint::black_box;

const CHECKSUM_BYTES: u64 = 5000 << 20;
const COMPRESS_BYTES: u64 = 1 << 30;
const ZSTD_LEVEL: i32 = 3;

/// Runs `crc32c`, which checksums 5000 MiB.
pub(super) fn checksum(context: &Context<'_>, worker: &mut Worker<'_>) -> Result<(), ErrorMessage> {
    let size = context.settings.flags.block_size as u64;
    let data = vec![b'x'; size as usize];
    let mut limit = context.timed_run_limit(0, CHECKSUM_BYTES.div_ceil(size));
    while !limit.should_stop(1) {
        black_box(crc32c::crc32c(black_box(&data)));
        worker.stats.bytes += size;
        worker.stats.finish_operations(1, Operation::Crc);
    }
    worker.stats.add_message(&format!("({size} per op)"));
    Ok(())
}

/// Runs `compress`, which compresses 1 GiB.
pub(super) fn compress(context: &Context<'_>, worker: &mut Worker<'_>) -> Result<(), ErrorMessage> {
    let mut codec = BlockCodec::new(context)?;
    let size = codec.input.len() as u64;
    let mut output_bytes = 0;
    let mut limit = context.timed_run_limit(0, COMPRESS_BYTES.div_ceil(size));
    while !limit.should_stop(1) {
        output_bytes += codec.compress()? as u64;
        worker.stats.bytes += size;
        worker.stats.finish_operations(1, Operation::Compress);
    }
    let percent = output_bytes as f64 * 100.0 / worker.stats.bytes.max(1) as f64;
    worker.stats.add_message(&format!("(output: {percent:.1}%)"));
    Ok(())
}

/// Runs `uncompress`, which decompresses 1 GiB of output.
pub(super) fn uncompress(
    context: &Context<'_>,
    worker: &mut Worker<'_>,
) -> Result<(), ErrorMessage> {
    let mut codec = BlockCodec::new(context)?;
    let size = codec.input.len() as u64;
    let compressed_bytes = codec.compress()?;
    let mut limit = context.timed_run_limit(0, COMPRESS_BYTES.div_ceil(size));
    while !limit.should_stop(1) {
        codec.decompress(compressed_bytes)?;
        worker.stats.bytes += size;
        worker.stats.finish_operations(1, Operation::Uncompress);
    }
    Ok(())
}

/// Compresses or decompresses one block repeatedly, reusing its buffers.
struct BlockCodec {
    codec: Codec,
    input: Vec<u8>,
    compressed: Vec<u8>,
    decompressed: Vec<u8>,
    zstd_compressor: zstd::bulk::Compressor<'static>,
    zstd_decompressor: zstd::bulk::Decompressor<'static>,
}

fn codec_error(error: std::io::Error) -> ErrorMessage {
    format!("compression codec error: {error}")
}

impl BlockCodec {
    fn new(context: &Context<'_>) -> Result<BlockCodec, ErrorMessage> {
        let length = context.settings.flags.block_size as usize;
        let buffer = ValueBuffer::new(context.settings.flags.compression_ratio, length);
        let input = buffer.slice(ValueSpan { position: 0, length }).to_vec();
        let bound = lz4::block::compress_bound(length).map_err(codec_error)?;
        let bound = bound.max(zstd::zstd_safe::compress_bound(length));
        Ok(BlockCodec {
            codec: context.settings.engine.codec,
            compressed: vec![0; bound],
            decompressed: vec![0; length],
            input,
            zstd_compressor: zstd::bulk::Compressor::new(ZSTD_LEVEL).map_err(codec_error)?,
            zstd_decompressor: zstd::bulk::Decompressor::new().map_err(codec_error)?,
        })
    }

    fn compress(&mut self) -> Result<usize, ErrorMessage> {
        let (input, compressed) = (black_box(&self.input), &mut self.compressed);
        match self.codec {
            Codec::None => {
                compressed[..input.len()].copy_from_slice(input);
                Ok(input.len())
            }
            Codec::Lz4 => {
                lz4::block::compress_to_buffer(input, None, false, compressed).map_err(codec_error)
            }
            Codec::Zstd => self
                .zstd_compressor
                .compress_to_buffer(input, &mut compressed[..])
                .map_err(codec_error),
        }
    }

    fn decompress(&mut self, compressed_bytes: usize) -> Result<(), ErrorMessage> {
        let compressed = black_box(&self.compressed[..compressed_bytes]);
        let decompressed = &mut self.decompressed;
        let length = match self.codec {
            Codec::None => {
                decompressed.copy_from_slice(compressed);
                compressed.len()
            }
            Codec::Lz4 => {
                let length = decompressed.len() as i32;
                lz4::block::decompress_to_buffer(compressed, Some(length), decompressed)
                    .map_err(codec_error)?
            }
            Codec::Zstd => self
                .zstd_decompressor
                .decompress_to_buffer(compressed, &mut decompressed[..])
                .map_err(codec_error)?,
        };
        if length == decompressed.len() {
            Ok(())
        } else {
            Err("the decompressed block has the wrong length".to_owned())
        }
    }
}
