//! A keyspace of either engine, and its entries.

use super::quorum::Quorum;
use super::raft::Raft;
use crate::Definition;
use crate::base::entry::Entry;
use crate::base::random_id;
use crate::base::span::Span;
use crate::restore::Point;
use std::ops::Bound;
use treering_client::proto::Value;
use treering_client::unstable::tablet_of;

/// The most records that one read returns.
pub(super) const PAGE_COUNT: usize = 6;

/// Returns the deletion of an entry. Every third number up to 120 is in one large partition.
pub(crate) fn deletion(number: u64) -> Entry {
    let (key, sort) = match number < 120 && number.is_multiple_of(3) {
        true => ("large".to_owned(), number.to_string()),
        false => (format!("key{number}"), String::new()),
    };
    Entry { key: key.into(), sort: sort.into(), ..Entry::default() }
}

/// Returns an entry with a new, incompressible value.
pub(crate) fn put(number: u64, bytes: usize) -> Entry {
    let value = (0..bytes / 8).flat_map(|_| random_id().to_le_bytes()).collect();
    Entry { values: vec![Value { value, ..Value::default() }], ..deletion(number) }
}

pub(super) fn bounds(span: &Span) -> (Bound<Vec<u8>>, Bound<Vec<u8>>) {
    let end = span.end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(end.to_vec()));
    (Bound::Included(span.start.to_vec()), end)
}

/// Only the part for its engine has data.
#[derive(Clone)]
pub(crate) struct Keyspace {
    pub(super) definition: Definition,
    first_tablets: u32,
    pub(crate) raft: Raft,
    pub(crate) quorum: Quorum,
}

impl Keyspace {
    pub(super) fn new(definition: Definition) -> Keyspace {
        let (first_tablets, quorum) = (definition.tablets, Quorum::default());
        Keyspace { definition, first_tablets, raft: Raft::new(first_tablets), quorum }
    }

    /// Doubles the tablets. Raft groups and Merkle leaves follow later.
    pub(super) fn split(&mut self) {
        self.definition.tablets *= 2;
        self.quorum.extra_leaf_bits += 1;
        self.quorum.pending_leaf_bits.iter_mut().for_each(|bits| *bits += 1);
    }

    /// Applies the splits so far to the Raft groups, and to the leaves of one replica.
    pub(crate) fn follow_splits(&mut self, replica: usize) {
        self.raft.split(self.definition.tablets);
        self.quorum.pending_leaf_bits[replica] = 0;
    }

    /// Returns whether a span is no longer in one tablet. Panics if it never was.
    pub(super) fn has_split(&self, span: &Span) -> bool {
        let crosses = |count: u32| {
            tablet_of(span.first_token(), count as usize)
                != tablet_of(span.last_token(), count as usize)
        };
        assert!(!crosses(self.first_tablets), "a read crosses tablets");
        crosses(self.definition.tablets)
    }

    pub(super) fn write(&mut self, entries: Vec<Entry>, now_ms: u64) {
        match self.definition.is_raft() {
            true => self.raft.write(entries, now_ms),
            false => entries.into_iter().for_each(|entry| self.quorum.write(entry, now_ms)),
        }
    }

    /// Panics unless `restored` is a correct result for `point`.
    pub(super) fn check(&self, point: &Point, restored: Vec<Entry>) {
        let tablets = point.definition.tablets;
        assert!((self.first_tablets..=self.definition.tablets).contains(&tablets));
        assert_eq!(point.definition, Definition { tablets, ..self.definition.clone() });
        if self.definition.is_raft() {
            return assert_eq!(restored, self.raft.at(point.at_ms), "at {}", point.at_ms);
        }
        let period = point.scanned.unwrap();
        assert!(period.last_ms <= point.at_ms);
        self.quorum.check(period, restored);
    }
}
