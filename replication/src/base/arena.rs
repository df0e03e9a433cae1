//! An arena for short-lived byte strings.
//!
//! A write creates about a dozen byte strings that live for microseconds: messages, records and
//! Merkle leaf keys. A separate `Bytes` would cost 2 allocations, one for the data and one for the
//! reference count. The arena splits them off a shared chunk instead, and reuses the chunk once all
//! of its strings are dropped.
//!
//! A single live string keeps its whole chunk allocated, so long-lived data must be copied, as the
//! stores do.

use bytes::{Bytes, BytesMut};

/// Size of each shared allocation.
const CHUNK_BYTES: usize = 16 << 10;
/// Longer strings get their own allocation.
const STRING_BYTES_MAX: usize = CHUNK_BYTES / 8;

/// Allocates short byte strings from shared chunks.
#[derive(Debug, Default)]
pub(crate) struct BytesArena {
    /// Holds the string being built. Reused to avoid allocations.
    scratch: Vec<u8>,
    chunk: BytesMut,
}

impl BytesArena {
    /// Calls `write` with an empty buffer and returns the bytes that it appended.
    #[inline]
    pub(crate) fn alloc(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Bytes {
        write(&mut self.scratch);
        self.take_scratch()
    }

    /// Lends an empty buffer to `work`, for a small temporary result.
    pub(crate) fn with_buffer<T>(&mut self, work: impl FnOnce(&mut Vec<u8>) -> T) -> T {
        let result = work(&mut self.scratch);
        self.scratch.clear();
        result
    }

    /// Creates an arena whose first chunk has `bytes`.
    #[cfg(feature = "lsm")]
    pub(crate) fn with_capacity(bytes: usize) -> BytesArena {
        BytesArena { scratch: Vec::new(), chunk: BytesMut::with_capacity(bytes) }
    }

    /// Returns a copy of `string`.
    pub(crate) fn copy(&mut self, string: &[u8]) -> Bytes {
        match string.len() > STRING_BYTES_MAX {
            true => Bytes::copy_from_slice(string),
            false => append(&mut self.chunk, string),
        }
    }

    fn take_scratch(&mut self) -> Bytes {
        if self.scratch.len() > STRING_BYTES_MAX {
            return Bytes::from(std::mem::take(&mut self.scratch));
        }
        let string = append(&mut self.chunk, &self.scratch);
        self.scratch.clear();
        string
    }
}

#[inline(always)]
fn append(chunk: &mut BytesMut, string: &[u8]) -> Bytes {
    if chunk.capacity() < string.len() {
        chunk.reserve(CHUNK_BYTES);
    }
    chunk.extend_from_slice(string);
    chunk.split().freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_allocations_do_not_change_live_strings() {
        let mut arena = BytesArena::default();
        let mut live_strings: Vec<(usize, Bytes)> = Vec::new();
        for number in 0..5000 {
            let length = number * 7919 % (2 * STRING_BYTES_MAX);
            let string = arena.alloc(|bytes| bytes.resize(length, number as u8));
            // Drop most strings at once, so that chunks are reused while other strings are live.
            if number % 50 == 0 {
                live_strings.push((number, string));
            }
        }
        for (number, string) in live_strings {
            assert_eq!(string.len(), number * 7919 % (2 * STRING_BYTES_MAX));
            assert!(string.iter().all(|byte| *byte == number as u8));
        }
    }
}
