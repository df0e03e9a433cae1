//! Key ranges for predicting transaction conflicts. A span describes the keys that a write modifies
//! or that a transaction depends on.

use crate::workload::{Change, ChangeKind};

/// The keys of one keyspace from `start` up to but not including `end`. An empty `end` means
/// unbounded.
#[derive(Clone, Debug)]
pub(super) struct Span {
    pub(super) keyspace: usize,
    start: Vec<u8>,
    end: Vec<u8>,
}

impl Span {
    /// Returns the span of a single key.
    pub(super) fn of_key(keyspace: usize, key: &[u8]) -> Span {
        Span { keyspace, start: key.to_vec(), end: [key, &[0]].concat() }
    }

    pub(super) fn of_range(keyspace: usize, start: &[u8], end: &[u8]) -> Span {
        // Keys cannot be empty, so `[0]` is the smallest key.
        Span { keyspace, start: start.max(&[0]).to_vec(), end: end.to_vec() }
    }

    /// Returns the span that `change` modifies.
    pub(super) fn of_change(change: &Change) -> Span {
        let keyspace_index = usize::from(change.keyspace);
        match &change.kind {
            ChangeKind::DeleteRangeTo(end) => Span::of_range(keyspace_index, &change.key, end),
            ChangeKind::Put(_) | ChangeKind::Merge(_) | ChangeKind::Delete => {
                Span::of_key(keyspace_index, &change.key)
            }
        }
    }

    /// Returns true if some key belongs to both spans.
    pub(super) fn overlaps(&self, other: &Span) -> bool {
        let start = (&self.start).max(&other.start);
        let is_before = |end: &[u8]| end.is_empty() || &start[..] < end;
        self.keyspace == other.keyspace && is_before(&self.end) && is_before(&other.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_overlap_only_if_they_share_a_key() {
        let overlaps = |a: (&str, &str), b: (&str, &str)| {
            let span = |(start, end): (&str, &str)| Span::of_range(0, start.as_ref(), end.as_ref());
            assert_eq!(span(a).overlaps(&span(b)), span(b).overlaps(&span(a)));
            span(a).overlaps(&span(b))
        };
        assert!(overlaps(("a", "c"), ("b", "")) && overlaps(("", ""), ("", "b")));
        assert!(!overlaps(("a", "b"), ("b", "c")) && !overlaps(("", "b"), ("b", "")));
        assert!(!overlaps(("", "\0"), ("", "")), "the empty key is not a valid key");
        let key = Span::of_key(0, b"b");
        assert!(key.overlaps(&Span::of_change(&Change::delete_range(0, "a", "b\0"))));
        assert!(!key.overlaps(&Span::of_change(&Change::delete_range(0, "a", "b"))));
        assert!(!key.overlaps(&Span::of_change(&Change::delete(1, "b"))));
    }
}
