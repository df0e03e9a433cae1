//! Blocking point reads of one key.
//!
//! A read loads the read state (one atomic load, with no lock or shared counter) and then the
//! visible sequence number. It searches the memtables from newest to oldest, then the tables that
//! may contain the key. The filters of the candidate tables are prefetched before the first one is
//! probed.

use crate::base::error::Result;
use crate::base::hash::key_hash;
use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::perf;
use crate::base::slice::PinnedSlice;
use crate::db::lookup::{Candidates, Gather, look_in_memory};
use crate::db::state::Engine;

/// The location of the newest visible version of a key, which may be a tombstone. Returned by
/// [`Keyspace::locate`](crate::Keyspace::locate).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Place {
    /// The active memtable.
    Memtable,
    /// An immutable memtable that is waiting to be flushed.
    Frozen,
    /// A table in the given level, from 0 to 6.
    Level(usize),
}

/// The result of a read that uses only the memtables and the block cache.
#[derive(Clone, Debug)]
pub enum Cached {
    /// The key has this value.
    Value(PinnedSlice),
    /// The key does not exist.
    Nothing,
    /// The result cannot be determined without reading a block from disk.
    Unknown,
}

impl Engine {
    pub(crate) fn get(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        snapshot: Option<SequenceNumber>,
        fill_cache: bool,
    ) -> Result<Option<PinnedSlice>> {
        self.health.check_open()?;
        let (view, sequence) = self.current.read(snapshot);
        let hash = key_hash(key);
        let Some(shape) = view.shape(keyspace) else { return Err(self.dropped(keyspace)) };
        let mut gather = Gather::new(sequence, view.deleted(keyspace, key, sequence));
        if let Some(base) = look_in_memory(&view, keyspace, key, hash, &mut gather)? {
            return gather.end(shape.operator(), key, base);
        }
        let mut candidates = Candidates::new(shape, key, gather.deleted());
        loop {
            let readers = candidates.next_group(hash)?;
            for reader in readers.iter() {
                perf::count(|counts| counts.tables_considered += 1);
                if !reader.may_contain(hash) {
                    perf::count(|counts| counts.filter_negatives += 1);
                    continue;
                }
                if let Some(base) = gather.take(|bound| reader.get(key, hash, bound, fill_cache))? {
                    return gather.end(shape.operator(), key, base);
                }
                perf::count(|counts| counts.filter_false_positives += 1);
            }
            if candidates.done() {
                return gather.end(shape.operator(), key, None);
            }
        }
    }

    /// Returns the location of the newest visible version of `key`, or `None` if there is no such
    /// version or a range tombstone covers it.
    pub(crate) fn locate(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        snapshot: Option<SequenceNumber>,
    ) -> Result<Option<Place>> {
        self.health.check_open()?;
        let (view, sequence) = self.current.read(snapshot);
        let Some(shape) = view.shape(keyspace) else { return Err(self.dropped(keyspace)) };
        let deleted = view.deleted(keyspace, key, sequence);
        for (age, generation) in view.generations().enumerate() {
            let found = generation.memtable(keyspace).and_then(|m| m.get(key, sequence));
            if found.is_some_and(|(tag, _)| tag.sequence() >= deleted) {
                return Ok(Some(if age == 0 { Place::Memtable } else { Place::Frozen }));
            }
        }
        let hash = key_hash(key);
        let mut candidates = Candidates::new(shape, key, deleted);
        while let Some(reader) = candidates.next()? {
            if reader.may_contain(hash)
                && let Some((tag, _)) = reader.get(key, hash, sequence, false)?
                && tag.sequence() >= deleted
            {
                // For L1 and deeper, `candidates` has already advanced to the next level.
                return Ok(Some(Place::Level(candidates.level.saturating_sub(1))));
            }
        }
        Ok(None)
    }
}
