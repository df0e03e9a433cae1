//! Generates values as consecutive slices of a shared buffer with a given compression ratio.
//!
//! The buffer consists of 100-byte pieces. The first `compression_ratio` of each piece is random
//! printable text, and the remainder repeats that text. The text comes from the Park-Miller
//! generator with seed 301, so it is the same in every run. Producing a value only advances an
//! offset, which wraps at the end of the buffer.

use crate::generate::mersenne::Mersenne64;
use std::sync::Arc;

const PIECE_BYTES: usize = 100;
const BUFFER_BYTES_MIN: usize = 1 << 20;

/// The Park-Miller "minimal standard" generator, which multiplies by 16807 modulo 2^31 - 1.
struct ParkMiller(u32);

impl ParkMiller {
    fn next(&mut self) -> u32 {
        self.0 = (u64::from(self.0) * 16807 % 0x7fff_ffff) as u32;
        self.0
    }
}

/// The distribution of value sizes in bytes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum ValueSize {
    /// A constant size.
    Fixed(usize),
    /// Uniform between the minimum and the maximum, inclusive.
    Uniform(usize, usize),
    /// Normal around the midpoint. 99.7% of samples fall within the bounds, and the rest are
    /// clamped.
    Normal(usize, usize),
}

impl ValueSize {
    /// Returns the largest possible size.
    pub(crate) fn max(self) -> usize {
        match self {
            ValueSize::Fixed(size) => size,
            ValueSize::Uniform(_, max) | ValueSize::Normal(_, max) => max,
        }
    }
}

/// The shared buffer from which values are sliced.
pub(crate) struct ValueBuffer(Vec<u8>);

impl ValueBuffer {
    /// Creates a buffer for values of up to `value_bytes_max` bytes.
    pub(crate) fn new(compression_ratio: f64, value_bytes_max: usize) -> Arc<ValueBuffer> {
        let mut random = ParkMiller(301);
        let raw_bytes = ((PIECE_BYTES as f64 * compression_ratio) as usize).max(1);
        let mut text = Vec::with_capacity(BUFFER_BYTES_MIN.max(value_bytes_max) + raw_bytes);
        while text.len() < BUFFER_BYTES_MIN.max(value_bytes_max) {
            let raw: Vec<u8> = (0..raw_bytes).map(|_| b' ' + (random.next() % 95) as u8).collect();
            text.extend(raw.iter().cycle().take(PIECE_BYTES));
        }
        Arc::new(ValueBuffer(text))
    }

    /// Returns the bytes of the value at `span`.
    #[inline]
    pub(crate) fn slice(&self, span: ValueSpan) -> &[u8] {
        &self.0[span.position..span.position + span.length]
    }

    /// Returns the entire buffer.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }
}

/// The offset and length of a value in the `ValueBuffer`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct ValueSpan {
    pub(crate) position: usize,
    pub(crate) length: usize,
}

/// The value sequence of one thread in one benchmark.
pub(crate) struct ValueStream {
    buffer: Arc<ValueBuffer>,
    size: ValueSize,
    position: usize,
    /// Generates value sizes. RocksDB seeds this from the system's random device. Here it depends
    /// only on the seed, so runs can be replayed.
    random: Mersenne64,
}

impl ValueStream {
    /// Creates a stream that starts at the beginning of the buffer.
    pub(crate) fn new(buffer: Arc<ValueBuffer>, size: ValueSize, seed: u64) -> ValueStream {
        ValueStream { buffer, size, position: 0, random: Mersenne64::new(!seed) }
    }

    /// Returns the next value, with a size from the stream's distribution.
    #[inline]
    pub(crate) fn next(&mut self) -> ValueSpan {
        let length = match self.size {
            ValueSize::Fixed(size) => size,
            ValueSize::Uniform(min, max) => {
                min + (self.random.next() % (max - min + 1) as u64) as usize
            }
            ValueSize::Normal(min, max) => self.random_normal_size(min, max),
        };
        self.next_with_length(length)
    }

    /// Returns the next value with the given `length`, which must not exceed the buffer size.
    #[inline]
    pub(crate) fn next_with_length(&mut self, length: usize) -> ValueSpan {
        if self.position + length > self.buffer.0.len() {
            self.position = 0;
        }
        let position = self.position;
        self.position += length;
        ValueSpan { position, length }
    }

    /// Returns the bytes of the value at `span`.
    #[inline]
    pub(crate) fn slice(&self, span: ValueSpan) -> &[u8] {
        self.buffer.slice(span)
    }

    fn random_normal_size(&mut self, min: usize, max: usize) -> usize {
        let to_unit_interval = |word: u64| ((word >> 11) as f64 + 0.5) / (1u64 << 53) as f64;
        let radius = (-2.0 * to_unit_interval(self.random.next()).ln()).sqrt();
        let angle = std::f64::consts::TAU * to_unit_interval(self.random.next());
        let mean = (min + max) as f64 / 2.0;
        let deviation = (max - min) as f64 / 6.0;
        ((mean + deviation * radius * angle.cos()) as usize).clamp(min, max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_consecutive_and_wrap_around() {
        let buffer = ValueBuffer::new(0.5, 100);
        assert_eq!(buffer.bytes().len(), 1_048_600);
        let mut values = ValueStream::new(Arc::clone(&buffer), ValueSize::Fixed(100), 1);
        let spans: Vec<ValueSpan> = (0..10_487).map(|_| values.next()).collect();
        assert_eq!(spans[1].position, 100);
        assert_eq!(spans[10_485].position, 1_048_500);
        assert_eq!(spans[10_486].position, 0);
        let first = values.slice(spans[0]);
        assert_eq!(first[..50], first[50..], "the second half of a piece must repeat the first");
    }

    #[test]
    fn random_sizes_are_bounded_and_reproducible() {
        let buffer = ValueBuffer::new(0.5, 500);
        for size in [ValueSize::Uniform(10, 500), ValueSize::Normal(10, 500)] {
            let lengths = |seed| {
                let mut values = ValueStream::new(Arc::clone(&buffer), size, seed);
                (0..5000).map(|_| values.next().length).collect::<Vec<_>>()
            };
            let sampled_lengths = lengths(7);
            assert!(sampled_lengths.iter().all(|length| (10..=500).contains(length)));
            let mean = sampled_lengths.iter().sum::<usize>() as f64 / 5000.0;
            assert!((230.0..280.0).contains(&mean), "{mean}");
            assert_eq!(sampled_lengths, lengths(7));
            assert_ne!(sampled_lengths, lengths(8));
        }
    }
}
