//! Key ranges in the public API.
//!
//! With the standard `RangeBounds<K>`, the compiler cannot infer `K` for `..`, so callers would
//! need a type annotation. [`KeyRange`] avoids that with a separate implementation for each range
//! syntax.

use crate::base::error::{Error, Result};
use std::ops::{
    Bound, Range, RangeBounds, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive,
};

/// A range of keys: `..`, `"a".."b"`, `from..`, `..=to` or a pair of [`Bound`]s. The keys can be of
/// any type that implements `AsRef<[u8]>`, such as `&[u8]`, `Vec<u8>`, `&str` or a byte array.
///
/// Both bounds must have the same type. Byte string literals of different lengths have different
/// types, so write `&b"a"[..]..&b"bcd"[..]` or `"a".."bcd"` instead.
///
/// ```
/// # let directory = tempfile::tempdir()?;
/// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
/// let ages = db.default_keyspace();
/// for name in ["ash", "elm", "oak", "yew"] {
///     ages.put(name.as_bytes(), b"old")?;
/// }
/// let count = |range: treering_lsm::Result<treering_lsm::Range>| range.map(Iterator::count);
/// let all = &Default::default();
/// assert_eq!(count(ages.range(.., all))?, 4);
/// assert_eq!(count(ages.range("b".."oak", all))?, 1);
/// assert_eq!(count(ages.range(b"elm"..=b"oak", all))?, 2);
/// let from: Vec<u8> = b"f".to_vec();
/// assert_eq!(count(ages.range(from.., all))?, 2);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a range of keys",
    label = "not a range of keys",
    note = "use a range such as `..`, `from..to`, `from..` or `..=to` with keys of a type such as \
         `&[u8]`, `Vec<u8>` or `&str`; convert unsigned integers to sortable keys with \
         `to_be_bytes()`"
)]
pub trait KeyRange {
    /// Returns the start and end bounds.
    fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>);
}

impl KeyRange for RangeFull {
    fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        (Bound::Unbounded, Bound::Unbounded)
    }
}

macro_rules! key_range {
    ($($range:ty),*) => {$(
        impl<K: AsRef<[u8]>> KeyRange for $range {
            fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
                let (start, end): (Bound<&K>, Bound<&K>) = (self.start_bound(), self.end_bound());
                (start.map(AsRef::as_ref), end.map(AsRef::as_ref))
            }
        }
    )*};
}

key_range!(
    Range<K>,
    RangeFrom<K>,
    RangeInclusive<K>,
    RangeTo<K>,
    RangeToInclusive<K>,
    (Bound<K>, Bound<K>)
);

/// Converts `range` to an inclusive lower bound and an exclusive upper bound. `None` is unbounded.
pub(crate) fn half_open_bounds(range: &impl KeyRange) -> (Option<Vec<u8>>, Option<Vec<u8>>) {
    let successor = |key: &[u8]| [key, &[0]].concat();
    let (start, end) = range.bounds();
    let lower = match start {
        Bound::Included(key) => Some(key.to_vec()),
        Bound::Excluded(key) => Some(successor(key)),
        Bound::Unbounded => None,
    };
    let upper = match end {
        Bound::Included(key) => Some(successor(key)),
        Bound::Excluded(key) => Some(key.to_vec()),
        Bound::Unbounded => None,
    };
    (lower, upper)
}

/// Converts `range` to the bounds of a range delete: an inclusive start and an exclusive end, where
/// an empty end is unbounded. Returns `None` for an empty range and an error for an inverted one.
pub(crate) fn range_delete_bounds(range: &impl KeyRange) -> Result<Option<(Vec<u8>, Vec<u8>)>> {
    let (lower, upper) = half_open_bounds(range);
    // `[0]` is the smallest valid key.
    let start = lower.filter(|start| !start.is_empty()).unwrap_or_else(|| vec![0]);
    match upper {
        None => Ok(Some((start, Vec::new()))),
        Some(end) if start < end => Ok(Some((start, end))),
        Some(end) => {
            let is_empty = match range.bounds() {
                (
                    Bound::Included(from) | Bound::Excluded(from),
                    Bound::Included(to) | Bound::Excluded(to),
                ) => from <= to,
                _ => true,
            };
            if is_empty {
                return Ok(None);
            }
            let detail = format!(
                "the range ends at {:?}, before it begins at {:?}; put the smaller key first",
                end.escape_ascii().to_string(),
                start.escape_ascii().to_string()
            );
            Err(Error::invalid_option("range", detail))
        }
    }
}

/// Returns the smallest key greater than every key that starts with `prefix`, or `None` if there is
/// no such key.
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last_index = prefix.iter().rposition(|&byte| byte != 0xff)?;
    let mut end = prefix[..=last_index].to_vec();
    end[last_index] += 1;
    Some(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to_bounds(range: impl KeyRange) -> (Option<Vec<u8>>, Option<Vec<u8>>) {
        half_open_bounds(&range)
    }

    #[test]
    fn all_range_syntaxes_convert_to_correct_bounds() {
        // Every range syntax must include or exclude exactly the right boundary keys.
        let (a, b) = (Some(b"a".to_vec()), Some(b"b".to_vec()));
        let after_b = Some(b"b\0".to_vec());
        assert_eq!(to_bounds(..), (None, None));
        for half_open in [
            to_bounds("a".."b"),
            to_bounds("a".to_owned().."b".to_owned()),
            to_bounds(b"a"..b"b"),
            to_bounds(*b"a"..*b"b"),
            to_bounds(&b"a"[..]..&b"b"[..]),
            to_bounds(b"a".to_vec()..b"b".to_vec()),
            to_bounds(&b"a".to_vec()..&b"b".to_vec()),
            to_bounds((Bound::Included("a"), Bound::Excluded("b"))),
        ] {
            assert_eq!(half_open, (a.clone(), b.clone()));
        }
        assert_eq!(to_bounds("a"..="b"), (a.clone(), after_b.clone()));
        assert_eq!(to_bounds("a"..), (a, None));
        assert_eq!(to_bounds(.."b"), (None, b));
        assert_eq!(to_bounds(..=b"b"), (None, after_b.clone()));
        assert_eq!(to_bounds((Bound::Excluded("b"), Bound::Unbounded)), (after_b, None));
    }

    #[test]
    fn prefix_end_handles_trailing_0xff_bytes() {
        assert_eq!(prefix_end(b"ab"), Some(b"ac".to_vec()));
        assert_eq!(prefix_end(b"a\xff\xff"), Some(b"b".to_vec()));
        assert_eq!(prefix_end(b"\xff"), None);
        assert_eq!(prefix_end(b""), None);
    }
}
