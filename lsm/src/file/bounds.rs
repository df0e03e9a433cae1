//! The key bounds of a scan, used to skip tables and to limit read-ahead.
//!
//! If all keys within the bounds share a prefix, a table with a prefix filter of that length can
//! rule out the whole scan without reading a block.

/// The half-open key range `lower..upper` of a scan. Cursors limit read-ahead to the blocks that
/// overlap it.
#[derive(Clone, Debug, Default)]
pub struct Bounds {
    /// Inclusive lower bound, or `None` if unbounded.
    pub lower: Option<Vec<u8>>,
    /// Exclusive upper bound, or `None` if unbounded.
    pub upper: Option<Vec<u8>>,
}

impl Bounds {
    /// Returns the `length`-byte prefix shared by every key within the bounds, or `None` if such
    /// keys can be shorter or differ in those bytes.
    pub fn prefix(&self, length: usize) -> Option<&[u8]> {
        // Every key is at least `lower`, which has the prefix. So every key has the prefix if
        // `upper` is at most the prefix's successor.
        let prefix = self.lower.as_ref()?.get(..length)?;
        let upper = self.upper.as_deref();
        let Some(last_index) = prefix.iter().rposition(|&byte| byte != 0xff) else {
            return Some(prefix);
        };
        let successor = prefix[..last_index].iter().copied().chain([prefix[last_index] + 1]);
        upper.is_some_and(|upper| upper.iter().copied().le(successor)).then_some(prefix)
    }

    /// Returns true if every key from `smallest` upwards is past the upper bound.
    pub fn ends_before(&self, smallest: &[u8]) -> bool {
        self.upper.as_deref().is_some_and(|upper| smallest >= upper)
    }

    /// Returns true if every key up to `largest` is below the lower bound.
    pub fn begins_after(&self, largest: &[u8]) -> bool {
        self.lower.as_deref().is_some_and(|lower| largest < lower)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefix(lower: &[u8], upper: Option<&[u8]>, length: usize) -> Option<Vec<u8>> {
        let bounds = Bounds { lower: Some(lower.to_vec()), upper: upper.map(<[u8]>::to_vec) };
        bounds.prefix(length).map(<[u8]>::to_vec)
    }

    #[test]
    fn prefix_is_returned_only_if_shared_by_all_keys_in_range() {
        // A wrong prefix would skip a table that holds keys of the scan.
        let ab = Some(b"ab".to_vec());
        assert_eq!(prefix(b"ab", Some(b"ac"), 2), ab);
        assert_eq!(prefix(b"abc", Some(b"abd"), 2), ab);
        assert_eq!(prefix(b"abc", Some(b"ac"), 2), ab);
        assert_eq!(prefix(b"ab", Some(b"ac\0"), 2), None, "the range includes the key ac");
        assert_eq!(prefix(b"ab", Some(b"ad"), 2), None);
        assert_eq!(prefix(b"ab", None, 2), None);
        assert_eq!(prefix(b"a", Some(b"b"), 2), None, "the range includes the key a");
        assert_eq!(prefix(b"a\xff", Some(b"b"), 2), Some(b"a\xff".to_vec()));
        assert_eq!(prefix(b"a\xff", Some(b"b\0"), 2), None, "the range includes the key b");
        assert_eq!(prefix(b"\xff\xff\x01", None, 2), Some(b"\xff\xff".to_vec()));
        assert_eq!(prefix(b"\xff\xfe", None, 2), None);
        assert_eq!(Bounds::default().prefix(1), None);
    }

    #[test]
    fn every_key_in_range_starts_with_the_prefix() {
        // Exhaustive over all keys of up to 3 bytes from a 3-byte alphabet.
        let alphabet = [0u8, 1, 0xff];
        let mut keys: Vec<Vec<u8>> = vec![Vec::new()];
        for length in 0..3 {
            let longer_keys = keys.iter().filter(|key| key.len() == length);
            let longer_keys =
                longer_keys.flat_map(|key| alphabet.map(|byte| [&key[..], &[byte]].concat()));
            let longer_keys: Vec<_> = longer_keys.collect();
            keys.extend(longer_keys);
        }
        let upper_bounds = keys.iter().cloned().map(Some).chain([None]);
        for (lower, upper) in
            keys.iter().flat_map(|lower| upper_bounds.clone().map(move |end| (lower, end)))
        {
            let bounds = Bounds { lower: Some(lower.clone()), upper };
            let Some(prefix) = bounds.prefix(2) else { continue };
            let keys_in_range = keys.iter().filter(|key| {
                *key >= lower && bounds.upper.as_ref().is_none_or(|upper| *key < upper)
            });
            keys_in_range.for_each(|key| assert!(key.starts_with(prefix), "{bounds:?} {key:?}"));
        }
    }
}
