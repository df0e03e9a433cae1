//! Checks whether a value is a slice of the value buffer, using an index of the 8 bytes at every
//! offset.

use crate::generate::value::ValueBuffer;
use std::collections::{HashMap, HashSet};

const PREFIX_BYTES: usize = 8;

/// A substring index over a `ValueBuffer`.
pub(super) struct SliceIndex<'a> {
    text: &'a [u8],
    /// The 8 bytes at each offset, paired with that offset and sorted.
    prefixes: Vec<(u64, u32)>,
    /// All slices shorter than 8 bytes, by length. Each set is built on first use.
    short_slices: HashMap<usize, HashSet<&'a [u8]>>,
}

impl<'a> SliceIndex<'a> {
    /// Builds the index for `buffer`.
    pub(super) fn new(buffer: &'a ValueBuffer) -> SliceIndex<'a> {
        let text = buffer.bytes();
        let prefixes = text.windows(PREFIX_BYTES).enumerate();
        let mut prefixes: Vec<(u64, u32)> =
            prefixes.map(|(position, bytes)| (prefix(bytes), position as u32)).collect();
        prefixes.sort_unstable();
        SliceIndex { text, prefixes, short_slices: HashMap::new() }
    }

    /// Returns true if `value` occurs in the buffer.
    pub(super) fn contains(&mut self, value: &[u8]) -> bool {
        if value.len() < PREFIX_BYTES {
            let all_slices = || self.text.windows(value.len().max(1)).collect();
            return value.is_empty()
                || self.short_slices.entry(value.len()).or_insert_with(all_slices).contains(value);
        }
        let value_prefix = prefix(value);
        let first_index = self.prefixes.partition_point(|(bytes, _)| *bytes < value_prefix);
        self.prefixes[first_index..]
            .iter()
            .take_while(|(bytes, _)| *bytes == value_prefix)
            .any(|(_, position)| self.text[*position as usize..].starts_with(value))
    }
}

fn prefix(bytes: &[u8]) -> u64 {
    let mut prefix = [0; PREFIX_BYTES];
    prefix.copy_from_slice(&bytes[..PREFIX_BYTES]);
    u64::from_be_bytes(prefix)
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
            let mut value = buffer.slice(ValueSpan { position, length }).to_vec();
            assert!(slices.contains(&value));
            if length >= 8 {
                value[length - 1] ^= 0x80;
                assert!(!slices.contains(&value));
            }
        }
        assert!(!slices.contains(b"\0\0\0"));
    }
}
