//! Checks whether a value is a slice of the value buffer, using an index of the 8 bytes at every
//! offset.

use crate::generate::value::ValueBuffer;
use std::collections::{HashMap, HashSet};

const HEAD_BYTES: usize = 8;

/// A substring index over a `ValueBuffer`.
pub(super) struct SliceIndex<'a> {
    text: &'a [u8],
    /// The 8 bytes at each offset, paired with that offset and sorted.
    heads: Vec<(u64, u32)>,
    /// All slices shorter than 8 bytes, by length. Each set is built on first use.
    short: HashMap<usize, HashSet<&'a [u8]>>,
}

impl<'a> SliceIndex<'a> {
    /// Builds the index for `buffer`.
    pub(super) fn new(buffer: &'a ValueBuffer) -> SliceIndex<'a> {
        let text = buffer.bytes();
        let heads = text.windows(HEAD_BYTES).enumerate();
        let mut heads: Vec<(u64, u32)> =
            heads.map(|(position, bytes)| (head(bytes), position as u32)).collect();
        heads.sort_unstable();
        SliceIndex { text, heads, short: HashMap::new() }
    }

    /// Returns true if `value` occurs in the buffer.
    pub(super) fn contains(&mut self, value: &[u8]) -> bool {
        if value.len() < HEAD_BYTES {
            let all = || self.text.windows(value.len().max(1)).collect();
            return value.is_empty()
                || self.short.entry(value.len()).or_insert_with(all).contains(value);
        }
        let value_head = head(value);
        let first = self.heads.partition_point(|(bytes, _)| *bytes < value_head);
        self.heads[first..]
            .iter()
            .take_while(|(bytes, _)| *bytes == value_head)
            .any(|(_, position)| self.text[*position as usize..].starts_with(value))
    }
}

fn head(bytes: &[u8]) -> u64 {
    let mut head = [0; HEAD_BYTES];
    head.copy_from_slice(&bytes[..HEAD_BYTES]);
    u64::from_be_bytes(head)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generate::value::ValueSpan;

    #[test]
    fn value_with_one_changed_byte_is_not_found() {
        let buffer = ValueBuffer::new(0.5, 100);
        let mut slices = SliceIndex::new(&buffer);
        for (position, length) in [(0, 100), (777, 3), (1_048_500, 100), (1234, 100_000), (5, 0)] {
            let mut value = buffer.at(ValueSpan { position, length }).to_vec();
            assert!(slices.contains(&value));
            if length >= 8 {
                value[length - 1] ^= 0x80;
                assert!(!slices.contains(&value));
            }
        }
        assert!(!slices.contains(b"\0\0\0"));
    }
}
