//! Key ranges for predicting transaction conflicts. A span describes the keys that a write modifies
//! or that a transaction depends on.

use crate::world::{Change, What};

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
    pub(super) fn key(keyspace: usize, key: &[u8]) -> Span {
        Span { keyspace, start: key.to_vec(), end: [key, &[0]].concat() }
    }

    pub(super) fn range(keyspace: usize, start: &[u8], end: &[u8]) -> Span {
        // Keys cannot be empty, so `[0]` is the smallest key.
        Span { keyspace, start: start.max(&[0]).to_vec(), end: end.to_vec() }
    }

    /// Returns the span that `change` modifies.
    pub(super) fn of(change: &Change) -> Span {
        let at = usize::from(change.keyspace);
        match &change.what {
            What::DeleteTo(end) => Span::range(at, &change.key, end),
            What::Put(_) | What::Merge(_) | What::Delete => Span::key(at, &change.key),
        }
    }

    /// Returns true if some key belongs to both spans.
    pub(super) fn meets(&self, other: &Span) -> bool {
        let start = (&self.start).max(&other.start);
        let is_before = |end: &[u8]| end.is_empty() || &start[..] < end;
        self.keyspace == other.keyspace && is_before(&self.end) && is_before(&other.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_that_share_no_key_do_not_meet() {
        let meets = |a: (&str, &str), b: (&str, &str)| {
            let span = |(start, end): (&str, &str)| Span::range(0, start.as_ref(), end.as_ref());
            assert_eq!(span(a).meets(&span(b)), span(b).meets(&span(a)));
            span(a).meets(&span(b))
        };
        assert!(meets(("a", "c"), ("b", "")) && meets(("", ""), ("", "b")));
        assert!(!meets(("a", "b"), ("b", "c")) && !meets(("", "b"), ("b", "")));
        assert!(!meets(("", "\0"), ("", "")), "the empty key is not a valid key");
        let key = Span::key(0, b"b");
        assert!(key.meets(&Span::of(&Change::delete_range(0, "a", "b\0"))));
        assert!(!key.meets(&Span::of(&Change::delete_range(0, "a", "b"))));
        assert!(!key.meets(&Span::of(&Change::delete(1, "b"))));
    }
}
