//! Range delete lookups for reads. They combine the range deletes of the memtables with those of
//! the [`Version`].

use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::mem::memtable::Memtable;
use crate::version::shape::Shape;
use crate::version::view::View;
use std::sync::Arc;

impl View {
    /// Returns the sequence number of the newest range delete that covers `key` and is visible at
    /// `snapshot`, or 0 if there is none. Older versions of the key are deleted.
    #[inline]
    pub fn deleted(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        snapshot: SequenceNumber,
    ) -> SequenceNumber {
        if self.may_have_ranges(keyspace) {
            self.deleted_by_ranges(keyspace, key, snapshot)
        } else {
            0
        }
    }

    /// Returns false only if no published range delete covers any key of `keyspace`.
    #[inline]
    pub fn may_have_ranges(&self, keyspace: KeyspaceId) -> bool {
        self.shape(keyspace).is_some_and(|shape| !shape.ranges().is_empty())
            || self.generations().any(|generation| generation.range_bytes() > 0)
    }

    /// Returns a key in `lower..upper` that is covered by a range delete with a sequence number
    /// greater than `after`, if there is one.
    pub fn first_deleted(
        &self,
        keyspace: KeyspaceId,
        lower: Option<&[u8]>,
        upper: Option<&[u8]>,
        than: SequenceNumber,
    ) -> Option<Vec<u8>> {
        let memtables = self.generations().filter_map(|generation| generation.memtable(keyspace));
        let in_memory = memtables
            .filter(|memtable| memtable.range_bytes() > 0)
            .find_map(|memtable| memtable.first_range_newer(lower, upper, than));
        let shape = self.shape(keyspace);
        in_memory.or_else(|| shape?.ranges().first_newer(lower, upper, than))
    }

    #[cold]
    fn deleted_by_ranges(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        snapshot: SequenceNumber,
    ) -> SequenceNumber {
        let memtables = self.generations().filter_map(|generation| generation.memtable(keyspace));
        let memtables = memtables.filter(|memtable| memtable.range_bytes() > 0);
        // TTL expiry adds range deletes directly to the version, so one there may be newer than
        // those in the memtables.
        let in_memory =
            memtables.map(|memtable| memtable.range_at(key, |step| step.newest(snapshot)));
        let in_tables = self.shape(keyspace).map(|shape| shape.ranges().at(key).newest(snapshot));
        in_memory.chain(in_tables).max().unwrap_or(0)
    }
}

/// Range delete lookups for a cursor. Caches the last result together with the key range for which
/// it is valid, so a scan does one lookup per fragment.
#[derive(Debug)]
pub struct Deleted {
    memtables: Vec<Arc<Memtable>>,
    shape: Option<Arc<Shape>>,
    snapshot: SequenceNumber,
    /// Inclusive start of the cached key range.
    from: Vec<u8>,
    /// Exclusive end of the cached key range, or `None` if unbounded.
    to: Option<Vec<u8>>,
    newest: SequenceNumber,
    is_known: bool,
}

impl Deleted {
    /// Creates a lookup for the range deletes of `keyspace` that are visible at `snapshot`. As for
    /// every read, the read state must have been loaded before the sequence number.
    pub fn of(view: &View, keyspace: KeyspaceId, snapshot: SequenceNumber) -> Deleted {
        let memtables = view.generations().filter_map(|generation| generation.memtable(keyspace));
        let memtables = memtables.filter(|memtable| memtable.range_bytes() > 0).cloned().collect();
        let shape = view.shape(keyspace).filter(|shape| !shape.ranges().is_empty()).cloned();
        Deleted { memtables, shape, snapshot, ..Deleted::none() }
    }

    /// Creates a lookup without any range deletes.
    pub fn none() -> Deleted {
        Deleted {
            memtables: Vec::new(),
            shape: None,
            snapshot: 0,
            from: Vec::new(),
            to: None,
            newest: 0,
            is_known: false,
        }
    }

    /// Creates a lookup over a version that contains only `ranges`.
    #[cfg(test)]
    pub(super) fn in_tables(
        ranges: crate::base::range_deletes::RangeDeletes,
        snapshot: SequenceNumber,
    ) -> Deleted {
        let shape = Some(Arc::new(Shape::default().with_ranges(ranges)));
        Deleted { shape, snapshot, ..Deleted::none() }
    }

    /// Returns true if there are no range deletes.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.memtables.is_empty() && self.shape.is_none()
    }

    /// Returns the same result as [`ReadState::covering_sequence`], from the cache if possible.
    #[inline]
    pub fn at(&mut self, key: &[u8]) -> SequenceNumber {
        if self.is_empty() {
            return 0;
        }
        let holds = self.is_known
            && &self.from[..] <= key
            && self.to.as_ref().is_none_or(|to| key < &to[..]);
        if !holds {
            self.look(key);
        }
        self.newest
    }

    /// Returns the key range for which the last result is valid: an inclusive start, and an
    /// exclusive end that is `None` if unbounded.
    #[inline]
    pub fn span(&self) -> (&[u8], Option<&[u8]>) {
        (&self.from, self.to.as_deref())
    }

    #[inline(never)]
    fn look(&mut self, key: &[u8]) {
        let snapshot = self.snapshot;
        let Deleted { memtables, shape, from, to, newest, .. } = self;
        from.clear();
        (*to, *newest) = (None, 0);
        let mut take = |step: crate::base::range_deletes::Step<'_>| {
            if let Some(begin) = step.from.filter(|&begin| begin > &from[..]) {
                from.clear();
                from.extend_from_slice(begin);
            }
            if let Some(end) = step.to
                && to.as_ref().is_none_or(|to| end < &to[..])
            {
                *to = Some(end.to_vec());
            }
            *newest = step.newest(snapshot).max(*newest);
        };
        memtables.iter().for_each(|memtable| memtable.range_at(key, &mut take));
        shape.iter().for_each(|shape| take(shape.ranges().at(key)));
        self.is_known = true;
    }
}
