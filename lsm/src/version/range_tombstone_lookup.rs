//! Range tombstone lookups for reads. They combine the range tombstones of the memtables with those
//! of the [`Version`]. The expiry cutoff acts as a range tombstone over all keys that is visible at
//! every snapshot.

use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::mem::memtable::Memtable;
use crate::version::read_state::ReadState;
use crate::version::tables::Version;
use std::sync::Arc;

#[inline]
fn hides_entries(version: &Version) -> bool {
    !version.range_tombstones().is_empty() || version.rules().expiry_cutoff > 0
}

impl ReadState {
    /// Returns the sequence number of the newest range tombstone that covers `key` and is visible
    /// at `snapshot`, or 0 if there is none. Older versions of the key are deleted or expired.
    #[inline]
    pub fn covering_tombstone_sequence(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        snapshot: SequenceNumber,
    ) -> SequenceNumber {
        if self.may_have_range_tombstones(keyspace) {
            let cutoff = self.version(keyspace).map_or(0, |version| version.rules().expiry_cutoff);
            self.written_tombstone_sequence(keyspace, key, snapshot).max(cutoff)
        } else {
            0
        }
    }

    /// Returns false only if no published range tombstone covers any key of `keyspace`.
    #[inline]
    pub fn may_have_range_tombstones(&self, keyspace: KeyspaceId) -> bool {
        self.version(keyspace).is_some_and(|version| hides_entries(version))
            || self.generations().any(|generation| {
                generation.range_tombstone_bytes() > 0
                    && generation
                        .memtable(keyspace)
                        .is_some_and(|it| it.range_tombstone_bytes() > 0)
            })
    }

    /// Returns a key in `lower..upper` that is covered by a range tombstone with a sequence number
    /// greater than `newer_than`, if there is one.
    pub fn find_range_deleted_key(
        &self,
        keyspace: KeyspaceId,
        lower: Option<&[u8]>,
        upper: Option<&[u8]>,
        newer_than: SequenceNumber,
    ) -> Option<Vec<u8>> {
        let memtables = self.generations().filter_map(|generation| generation.memtable(keyspace));
        let in_memtables = memtables
            .filter(|memtable| memtable.range_tombstone_bytes() > 0)
            .find_map(|memtable| memtable.first_covered_key(lower, upper, newer_than));
        let version = self.version(keyspace);
        in_memtables
            .or_else(|| version?.range_tombstones().first_covered_key(lower, upper, newer_than))
    }

    /// Like [`ReadState::covering_tombstone_sequence`], but ignores the expiry cutoff, which is not
    /// a write.
    #[inline(never)]
    pub fn written_tombstone_sequence(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        snapshot: SequenceNumber,
    ) -> SequenceNumber {
        let memtables = self.generations().filter_map(|generation| generation.memtable(keyspace));
        let memtables = memtables.filter(|memtable| memtable.range_tombstone_bytes() > 0);
        // TTL expiry adds range tombstones directly to the version, so one there may be newer than
        // those in the memtables.
        let in_memtables = memtables.map(|memtable| {
            memtable.with_fragment_at(key, snapshot, |fragment| fragment.newest_visible(snapshot))
        });
        let in_version = self
            .version(keyspace)
            .map(|version| version.range_tombstones().fragment_at(key).newest_visible(snapshot));
        in_memtables.chain(in_version).max().unwrap_or(0)
    }
}

/// Range tombstone lookups for a cursor. Caches the last result together with the key range for
/// which it is valid, so a scan does one lookup per fragment.
#[derive(Debug)]
pub struct RangeTombstoneLookup {
    memtables: Vec<Arc<Memtable>>,
    version: Option<Arc<Version>>,
    snapshot: SequenceNumber,
    /// Inclusive start of the cached key range.
    cached_start: Vec<u8>,
    /// Exclusive end of the cached key range, or `None` if unbounded.
    cached_end: Option<Vec<u8>>,
    cached_sequence: SequenceNumber,
    is_cached: bool,
}

impl RangeTombstoneLookup {
    /// Creates a lookup for the range tombstones of `keyspace` that are visible at `snapshot`. As
    /// for every read, the read state must have been loaded before the sequence number.
    pub fn new(
        read_state: &ReadState,
        keyspace: KeyspaceId,
        snapshot: SequenceNumber,
    ) -> RangeTombstoneLookup {
        let memtables =
            read_state.generations().filter_map(|generation| generation.memtable(keyspace));
        let memtables =
            memtables.filter(|memtable| memtable.range_tombstone_bytes() > 0).cloned().collect();
        let version =
            read_state.version(keyspace).filter(|version| hides_entries(version)).cloned();
        RangeTombstoneLookup { memtables, version, snapshot, ..RangeTombstoneLookup::empty() }
    }

    /// Creates a lookup without any range tombstones.
    pub fn empty() -> RangeTombstoneLookup {
        RangeTombstoneLookup {
            memtables: Vec::new(),
            version: None,
            snapshot: 0,
            cached_start: Vec::new(),
            cached_end: None,
            cached_sequence: 0,
            is_cached: false,
        }
    }

    /// Creates a lookup over a version that contains only `ranges`.
    #[cfg(test)]
    pub(super) fn from_tombstones(
        range_tombstones: crate::base::range_tombstones::RangeTombstones,
        snapshot: SequenceNumber,
    ) -> RangeTombstoneLookup {
        let version = Some(Arc::new(Version::default().with_range_tombstones(range_tombstones)));
        RangeTombstoneLookup { version, snapshot, ..RangeTombstoneLookup::empty() }
    }

    /// Returns true if there are no range tombstones.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.memtables.is_empty() && self.version.is_none()
    }

    /// Returns the same result as [`ReadState::covering_tombstone_sequence`], from the cache if
    /// possible.
    #[inline]
    pub fn covering_tombstone_sequence(&mut self, key: &[u8]) -> SequenceNumber {
        if self.is_empty() {
            return 0;
        }
        let is_hit = self.is_cached
            && &self.cached_start[..] <= key
            && self.cached_end.as_ref().is_none_or(|to| key < &to[..]);
        if !is_hit {
            self.refresh(key);
        }
        self.cached_sequence
    }

    /// Returns the key range for which the last result is valid: an inclusive start, and an
    /// exclusive end that is `None` if unbounded.
    #[inline]
    pub fn cached_range(&self) -> (&[u8], Option<&[u8]>) {
        (&self.cached_start, self.cached_end.as_deref())
    }

    #[inline(never)]
    fn refresh(&mut self, key: &[u8]) {
        let snapshot = self.snapshot;
        let RangeTombstoneLookup {
            memtables,
            version,
            cached_start,
            cached_end,
            cached_sequence,
            ..
        } = self;
        cached_start.clear();
        *cached_end = None;
        *cached_sequence = version.as_ref().map_or(0, |version| version.rules().expiry_cutoff);
        let mut narrow = |fragment: crate::base::range_tombstones::Fragment<'_>| {
            if let Some(start) = fragment.start.filter(|&start| start > &cached_start[..]) {
                cached_start.clear();
                cached_start.extend_from_slice(start);
            }
            if let Some(end) = fragment.end
                && cached_end.as_ref().is_none_or(|to| end < &to[..])
            {
                *cached_end = Some(end.to_vec());
            }
            *cached_sequence = fragment.newest_visible(snapshot).max(*cached_sequence);
        };
        memtables.iter().for_each(|memtable| memtable.with_fragment_at(key, snapshot, &mut narrow));
        version.iter().for_each(|version| narrow(version.range_tombstones().fragment_at(key)));
        self.is_cached = true;
    }
}
