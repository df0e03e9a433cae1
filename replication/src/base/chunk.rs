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
pub(crate) struct Chunk {
    /// Holds the string being built. Reused to avoid allocations.
    draft: Vec<u8>,
    rest: BytesMut,
}

impl Chunk {
    /// Calls `write` with an empty buffer and returns the bytes that it appended.
    pub(crate) fn cut(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Bytes {
        write(&mut self.draft);
        if self.draft.len() > STRING_BYTES_MAX {
            return Bytes::from(std::mem::take(&mut self.draft));
        }
        if self.rest.capacity() < self.draft.len() {
            self.rest.reserve(CHUNK_BYTES);
        }
        self.rest.extend_from_slice(&self.draft);
        self.draft.clear();
        self.rest.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_string_changes_while_others_are_cut() {
        let mut chunk = Chunk::default();
        let mut kept: Vec<(usize, Bytes)> = Vec::new();
        for number in 0..5000 {
            let length = number * 7919 % (2 * STRING_BYTES_MAX);
            let string = chunk.cut(|bytes| bytes.resize(length, number as u8));
            // Drop most strings at once, so that chunks are reused while other strings are live.
            if number % 50 == 0 {
                kept.push((number, string));
            }
        }
        for (number, string) in kept {
            assert_eq!(string.len(), number * 7919 % (2 * STRING_BYTES_MAX));
            assert!(string.iter().all(|byte| *byte == number as u8));
        }
    }
}
