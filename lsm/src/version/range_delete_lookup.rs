//! Range tombstone lookups for reads. They combine the range tombstones of the memtables with those
//! of the [`Version`].

use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::mem::memtable::Memtable;
use crate::version::read_state::ReadState;
use crate::version::tables::Version;
use std::sync::Arc;

impl ReadState {
    /// Returns the sequence number of the newest range tombstone that covers `key` and is visible
    /// at `snapshot`, or 0 if there is none. Older versions of the key are deleted.
    #[inline]
    pub fn covering_sequence(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        snapshot: SequenceNumber,
    ) -> SequenceNumber {
        if self.may_have_ranges(keyspace) {
            self.covering_sequence_slow(keyspace, key, snapshot)
        } else {
            0
        }
    }

    /// Returns false only if no published range tombstone covers any key of `keyspace`.
    #[inline]
    pub fn may_have_ranges(&self, keyspace: KeyspaceId) -> bool {
        self.version(keyspace).is_some_and(|version| !version.ranges().is_empty())
            || self.generations().any(|generation| generation.range_bytes() > 0)
    }

    /// Returns a key in `lower..upper` that is covered by a range tombstone with a sequence number
    /// greater than `newer_than`, if there is one.
    pub fn find_range_deleted_key(
        &self,
        keyspace: KeyspaceId,
        lower: Option<&[u8]>,
        upper: Option<&[u8]>,
        after: SequenceNumber,
    ) -> Option<Vec<u8>> {
        let memtables = self.generations().filter_map(|generation| generation.memtable(keyspace));
        let in_memory = memtables
            .filter(|memtable| memtable.range_bytes() > 0)
            .find_map(|memtable| memtable.first_range_newer(lower, upper, after));
        let version = self.version(keyspace);
        in_memory.or_else(|| version?.ranges().first_newer(lower, upper, after))
    }

    #[cold]
    fn covering_sequence_slow(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        snapshot: SequenceNumber,
    ) -> SequenceNumber {
        let memtables = self.generations().filter_map(|generation| generation.memtable(keyspace));
        let memtables = memtables.filter(|memtable| memtable.range_bytes() > 0);
        // TTL expiry adds range tombstones directly to the version, so one there may be newer than
        // those in the memtables.
        let in_memory =
            memtables.map(|memtable| memtable.range_at(key, |fragment| fragment.newest(snapshot)));
        let in_version = self
            .version(keyspace)
            .map(|version| version.ranges().fragment_at(key).newest(snapshot));
        in_memory.chain(in_version).max().unwrap_or(0)
    }
}

/// Range tombstone lookups for a cursor. Caches the last result together with the key range for
/// which it is valid, so a scan does one lookup per fragment.
#[derive(Debug)]
pub struct RangeDeleteLookup {
    memtables: Vec<Arc<Memtable>>,
    version: Option<Arc<Version>>,
    snapshot: SequenceNumber,
    /// Inclusive start of the cached key range.
    from: Vec<u8>,
    /// Exclusive end of the cached key range, or `None` if unbounded.
    to: Option<Vec<u8>>,
    newest: SequenceNumber,
    is_cached: bool,
}

impl RangeDeleteLookup {
    /// Creates a lookup for the range tombstones of `keyspace` that are visible at `snapshot`. As
    /// for every read, the read state must have been loaded before the sequence number.
    pub fn new(
        state: &ReadState,
        keyspace: KeyspaceId,
        snapshot: SequenceNumber,
    ) -> RangeDeleteLookup {
        let memtables = state.generations().filter_map(|generation| generation.memtable(keyspace));
        let memtables = memtables.filter(|memtable| memtable.range_bytes() > 0).cloned().collect();
        let version =
            state.version(keyspace).filter(|version| !version.ranges().is_empty()).cloned();
        RangeDeleteLookup { memtables, version, snapshot, ..RangeDeleteLookup::empty() }
    }

    /// Creates a lookup without any range tombstones.
    pub fn empty() -> RangeDeleteLookup {
        RangeDeleteLookup {
            memtables: Vec::new(),
            version: None,
            snapshot: 0,
            from: Vec::new(),
            to: None,
            newest: 0,
            is_cached: false,
        }
    }

    /// Creates a lookup over a version that contains only `ranges`.
    #[cfg(test)]
    pub(super) fn from_ranges(
        ranges: crate::base::range_deletes::RangeDeletes,
        snapshot: SequenceNumber,
    ) -> RangeDeleteLookup {
        let version = Some(Arc::new(Version::default().with_ranges(ranges)));
        RangeDeleteLookup { version, snapshot, ..RangeDeleteLookup::empty() }
    }

    /// Returns true if there are no range tombstones.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.memtables.is_empty() && self.version.is_none()
    }

    /// Returns the same result as [`ReadState::covering_tombstone_sequence`], from the cache if
    /// possible.
    #[inline]
    pub fn covering_sequence(&mut self, key: &[u8]) -> SequenceNumber {
        if self.is_empty() {
            return 0;
        }
        let is_hit = self.is_cached
            && &self.from[..] <= key
            && self.to.as_ref().is_none_or(|to| key < &to[..]);
        if !is_hit {
            self.refresh(key);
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
    fn refresh(&mut self, key: &[u8]) {
        let snapshot = self.snapshot;
        let RangeDeleteLookup { memtables, version, from, to, newest, .. } = self;
        from.clear();
        (*to, *newest) = (None, 0);
        let mut narrow = |fragment: crate::base::range_deletes::Fragment<'_>| {
            if let Some(begin) = fragment.from.filter(|&begin| begin > &from[..]) {
                from.clear();
                from.extend_from_slice(begin);
            }
            if let Some(end) = fragment.to
                && to.as_ref().is_none_or(|to| end < &to[..])
            {
                *to = Some(end.to_vec());
            }
            *newest = fragment.newest(snapshot).max(*newest);
        };
        memtables.iter().for_each(|memtable| memtable.range_at(key, &mut narrow));
        version.iter().for_each(|version| narrow(version.ranges().fragment_at(key)));
        self.is_cached = true;
    }
}
