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
use crate::db::lookup::{CandidateTables, MergeContext, Resolution, search_memtables};
use crate::db::state::DbInner;
use crate::version::blob_scan::ValueMode;

/// The location of the newest visible version of a key, which may be a tombstone. Returned by
/// [`Keyspace::locate`](crate::Keyspace::locate).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum KeyLocation {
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

impl DbInner {
    pub(crate) fn get(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        snapshot: Option<SequenceNumber>,
        fill_cache: bool,
        mode: ValueMode,
    ) -> Result<Option<PinnedSlice>> {
        self.health.check_open()?;
        let (read_state, sequence) = self.current.read(keyspace, snapshot);
        let hash = key_hash(key);
        let Some(version) = read_state.version(keyspace) else {
            return Err(self.keyspace_dropped_error(keyspace));
        };
        let mut merge_context = MergeContext::new(
            sequence,
            read_state.covering_tombstone_sequence(keyspace, key, sequence),
        );
        if let Some(base) = search_memtables(&read_state, keyspace, key, hash, &mut merge_context)?
        {
            return merge_context.finish(version.merge_operator(), key, base);
        }
        let mut candidates =
            CandidateTables::new(version, key, merge_context.covering_tombstone_sequence());
        loop {
            let readers = candidates.next_group(hash)?;
            for reader in readers.iter() {
                perf::count(|counts| counts.tables_considered += 1);
                if !reader.may_contain(hash) {
                    perf::count(|counts| counts.filter_negatives += 1);
                    continue;
                }
                if let Some(base) = merge_context
                    .search_source(|sequence_max| reader.get(key, hash, sequence_max, fill_cache))?
                {
                    return match merge_context.resolve(version, key, base, mode)? {
                        Resolution::Done(value) => Ok(value),
                        Resolution::NeedsBlob(reader, pointer) => {
                            let base = reader.get(key, pointer, fill_cache)?;
                            merge_context.finish(version.merge_operator(), key, Some(base))
                        }
                    };
                }
                perf::count(|counts| counts.filter_false_positives += 1);
            }
            if candidates.is_exhausted() {
                return merge_context.finish(version.merge_operator(), key, None);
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
    ) -> Result<Option<KeyLocation>> {
        self.health.check_open()?;
        let (read_state, sequence) = self.current.read(keyspace, snapshot);
        let Some(version) = read_state.version(keyspace) else {
            return Err(self.keyspace_dropped_error(keyspace));
        };
        let covering_tombstone_sequence =
            read_state.covering_tombstone_sequence(keyspace, key, sequence);
        for (index, generation) in read_state.generations().enumerate() {
            let newest =
                generation.memtable(keyspace).and_then(|memtable| memtable.get(key, sequence));
            if newest.is_some_and(|(tag, _)| tag.sequence() >= covering_tombstone_sequence) {
                return Ok(Some(if index == 0 {
                    KeyLocation::Memtable
                } else {
                    KeyLocation::Frozen
                }));
            }
        }
        let hash = key_hash(key);
        let mut candidates = CandidateTables::new(version, key, covering_tombstone_sequence);
        // The `false` below is `fill_cache`: a diagnostic should not fill the block cache.
        while let Some(reader) = candidates.next()? {
            if reader.may_contain(hash)
                && let Some((tag, _)) = reader.get(key, hash, sequence, false)?
                && tag.sequence() >= covering_tombstone_sequence
            {
                // For L1 and deeper, `candidates` has already advanced to the next level.
                return Ok(Some(KeyLocation::Level(candidates.level.saturating_sub(1))));
            }
        }
        Ok(None)
    }
}
