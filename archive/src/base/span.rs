//! Ranges of [positions](super::entry::position).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A range of stored keys. The default covers all.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Span {
    /// The inclusive lower bound.
    pub start: Bytes,
    /// The exclusive upper bound, or `None` if there is none.
    pub end: Option<Bytes>,
}

fn token_in(key: &[u8]) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|index| key.get(index).copied().unwrap_or(0)))
}

/// Takes a value for each tablet, and returns one for each of at least `count` tablets. Both halves
/// of a split get the value of the whole.
pub(crate) fn widen<T: Copy>(values: &[T], count: usize) -> Vec<T> {
    let count = count.max(values.len());
    (0..count).filter_map(|index| values.get(index * values.len() / count).copied()).collect()
}

/// Like [`widen`], but returns exactly `count` values, or none. A tablet gets the lowest value of
/// its parts, which exist if the recovery of the cluster has lost a split.
pub(crate) fn fit_lowest(values: &[u64], count: usize) -> Vec<u64> {
    let values = widen(values, count);
    values.chunks((values.len() / count).max(1)).flat_map(|it| it.iter().min()).copied().collect()
}

impl Span {
    /// Creates a span from its bounds.
    pub fn new(start: Bytes, end: Option<Bytes>) -> Span {
        Span { start, end }
    }

    pub(crate) fn tokens(first: u64, last: u64) -> Span {
        let bound = |token: u64| Bytes::copy_from_slice(&token.to_be_bytes());
        Span { start: bound(first), end: last.checked_add(1).map(bound) }
    }

    pub(crate) fn tablet(index: u32, count: u32) -> Span {
        let start = |index: u32| (u128::from(index) << 64) / u128::from(count);
        Span::tokens(start(index) as u64, (start(index + 1) - 1) as u64)
    }

    /// Returns the smallest token of a key in the span.
    pub fn first_token(&self) -> u64 {
        token_in(&self.start)
    }

    /// Returns the largest token of a key in the span.
    pub fn last_token(&self) -> u64 {
        let last = |end: &Bytes| token_in(end).saturating_sub((end.len() <= 8).into());
        self.end.as_ref().map_or(u64::MAX, last)
    }

    pub(crate) fn ends_after(&self, key: &[u8]) -> bool {
        self.end.as_ref().is_none_or(|end| key < &end[..])
    }

    /// Returns the common keys, if there are any.
    pub(crate) fn intersect(&self, other: &Span) -> Option<Span> {
        let end = self.end.iter().chain(&other.end).min().cloned();
        let common = Span { start: Ord::max(&self.start, &other.start).clone(), end };
        common.ends_after(&common.start).then_some(common)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_fit_a_higher_or_a_lower_count() {
        assert_eq!(fit_lowest(&[3, 5], 4), [3, 3, 5, 5]);
        assert_eq!(fit_lowest(&[3, 2, 5, 7], 2), [2, 5]);
        assert_eq!(fit_lowest(&[], 2), [0; 0]);
    }
}
