//! Generates keys and values. All engines receive the same data, from the same seeds.

use crate::json::Documents;
use serde::{Deserialize, Serialize};
pub(crate) use treering_random::Random;

/// Key size. As in `db_bench`, a key is a big-endian number followed by 8 ASCII zeros.
pub(crate) const KEY_BYTES: usize = 16;

/// The size of the buffer that values are sliced from.
pub(crate) const VALUE_BYTES_MAX: usize = 1 << 20;

/// Returns the key for `number`.
#[inline]
pub(crate) fn key_for(number: u64) -> [u8; KEY_BYTES] {
    let mut key = [b'0'; KEY_BYTES];
    key[..8].copy_from_slice(&number.to_be_bytes());
    key
}

/// Returns a key that sorts next to `key_for(number)` but is never written.
#[inline]
pub(crate) fn missing_key_for(number: u64) -> [u8; KEY_BYTES] {
    let mut key = key_for(number);
    key[KEY_BYTES - 1] = b'.';
    key
}

/// The content and the size in bytes of the values of a data set.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) enum ValueKind {
    /// As in `db_bench`.
    Synthetic(usize),
    Json(usize),
}

impl ValueKind {
    pub(crate) fn bytes(self) -> usize {
        let (ValueKind::Synthetic(bytes) | ValueKind::Json(bytes)) = self;
        bytes
    }
}

impl std::fmt::Display for ValueKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ValueKind::Synthetic(bytes) => write!(f, "Values of {bytes} bytes"),
            ValueKind::Json(bytes) => write!(f, "JSON documents of {bytes} bytes"),
        }
    }
}

/// Generates the values of a data set.
#[derive(Debug)]
pub(crate) enum Values {
    Synthetic(Slices),
    Json(Documents),
}

impl Values {
    pub(crate) fn new(kind: ValueKind) -> Values {
        match kind {
            ValueKind::Synthetic(bytes) => Values::Synthetic(Slices::new(bytes)),
            ValueKind::Json(bytes) => Values::Json(Documents::new(bytes)),
        }
    }

    #[inline]
    pub(crate) fn next(&mut self) -> &[u8] {
        match self {
            Values::Synthetic(slices) => slices.next(),
            Values::Json(documents) => documents.next(),
        }
    }
}

/// Generates values as consecutive slices of a 1 MiB buffer that is about 50% compressible.
#[derive(Debug)]
pub(crate) struct Slices {
    buffer: Vec<u8>,
    offset: usize,
    bytes: usize,
}

impl Slices {
    fn new(bytes: usize) -> Slices {
        let mut random = Random::scrambled(301);
        let mut buffer = Vec::with_capacity(VALUE_BYTES_MAX);
        while buffer.len() < VALUE_BYTES_MAX {
            let half: Vec<u8> = (0..50).map(|_| b' ' + random.below(95) as u8).collect();
            buffer.extend_from_slice(&half);
            buffer.extend_from_slice(&half);
        }
        Slices { buffer, offset: 0, bytes }
    }

    #[inline]
    fn next(&mut self) -> &[u8] {
        if self.offset + self.bytes > self.buffer.len() {
            self.offset = 0;
        }
        self.offset += self.bytes;
        &self.buffer[self.offset - self.bytes..self.offset]
    }
}

/// Reads the first and last byte of every key and value that an engine returns, so that neither the
/// engine nor the compiler can skip the memory access.
#[derive(Debug, Default)]
pub(crate) struct Sink(u64);

impl Sink {
    #[inline]
    pub(crate) fn consume(&mut self, bytes: &[u8]) {
        let ends =
            bytes.first().zip(bytes.last()).map_or(0, |(a, b)| u64::from(*a) + u64::from(*b));
        self.0 = self.0.wrapping_mul(31).wrapping_add(ends + bytes.len() as u64);
    }

    /// Prevents the compiler from optimizing the reads away.
    pub(crate) fn finish(self) {
        std::hint::black_box(self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_seeds_produce_disjoint_sequences() {
        let draw = |seed| {
            let mut random = Random::scrambled(seed);
            (0..1000).map(|_| random.next_u64()).collect::<std::collections::HashSet<_>>()
        };
        assert!((1..20).all(|seed| draw(0).is_disjoint(&draw(seed))));
    }
}
