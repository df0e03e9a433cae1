//! The in-memory view of a group's log, which raft-rs reads synchronously.
//!
//! It knows the term of every retained entry, and holds the entries that are not applied yet.
//! Older entries are read from the store when a lagging follower needs them.

use crate::base::coding::{put_varint, take_u8, take_varint};
use bytes::Bytes;
use raft_rs::eraftpb::{self, ConfState, EntryType, HardState, Snapshot};
use raft_rs::{Error, GetEntriesContext, RaftState, Storage, StorageError};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// Identifies a log entry.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) struct Position {
    pub(crate) term: u64,
    pub(crate) index: u64,
}

/// A log entry. The first entry of each leader has no data.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) position: Position,
    /// The data is a configuration, not a batch.
    pub(crate) is_config: bool,
    pub(crate) data: Bytes,
}

impl Entry {
    /// Appends the stored encoding: `term varint | is_config u8 | data`.
    pub(crate) fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.reserve(11 + self.data.len());
        put_varint(bytes, self.position.term);
        bytes.push(self.is_config.into());
        bytes.extend_from_slice(&self.data);
    }

    pub(crate) fn decode(index: u64, bytes: &Bytes) -> Option<Entry> {
        let mut rest = &bytes[..];
        let (term, kind) = (take_varint(&mut rest)?, take_u8(&mut rest).filter(|it| *it <= 1)?);
        let data = bytes.slice(bytes.len() - rest.len()..);
        Some(Entry { position: Position { term, index }, is_config: kind == 1, data })
    }

    /// Takes the data of `entry`.
    pub(super) fn from_raft(entry: &mut eraftpb::Entry) -> Entry {
        let position = Position { term: entry.term, index: entry.index };
        let is_config = entry.entry_type != EntryType::EntryNormal;
        Entry { position, is_config, data: std::mem::take(&mut entry.data) }
    }

    #[inline]
    #[expect(clippy::field_reassign_with_default, reason = "it avoids dropping the defaults")]
    pub(super) fn into_raft(self) -> eraftpb::Entry {
        let mut entry = eraftpb::Entry::default();
        entry.entry_type = match self.is_config {
            true => EntryType::EntryConfChangeV2,
            false => EntryType::EntryNormal,
        };
        (entry.term, entry.index, entry.data) =
            (self.position.term, self.position.index, self.data);
        entry
    }
}

/// The durable Raft state of a replica, apart from its entries.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct StoredLog {
    pub(super) term: u64,
    pub(super) vote: u64,
    /// A lower bound of the commit index.
    pub(super) commit: u64,
    /// The last entry that was truncated.
    pub(super) base: Position,
    /// The first entry of each term after that of `base`.
    pub(super) term_starts: Vec<Position>,
}

#[derive(Debug, Default)]
pub(super) struct Log {
    pub(super) stored: StoredLog,
    pub(super) initial_config: ConfState,
    pub(super) last_index: u64,
    /// The last entries of the log.
    pub(super) cache: VecDeque<Entry>,
    /// Older entries, for the duration of one append to a follower.
    pub(super) fetched: Vec<Entry>,
}

impl Log {
    pub(super) fn first_cached(&self) -> u64 {
        self.last_index + 1 - self.cache.len() as u64
    }

    /// Returns an entry that is in memory.
    pub(super) fn cached(&self, index: u64) -> &Entry {
        &self.cache[(index - self.first_cached()) as usize]
    }

    #[inline]
    pub(super) fn term_of(&self, index: u64) -> Option<u64> {
        let StoredLog { base, term_starts, .. } = &self.stored;
        let start = term_starts.iter().rev().find(|start| start.index <= index).unwrap_or(base);
        (base.index..=self.last_index).contains(&index).then_some(start.term)
    }

    /// Appends `entry` in place of any entries from its index on. Returns whether that changed
    /// `stored`.
    pub(super) fn append(&mut self, entry: Entry) -> bool {
        let position = entry.position;
        self.cache.truncate((position.index - self.first_cached()) as usize);
        self.cache.push_back(entry);
        self.last_index = position.index;
        let StoredLog { base, term_starts, .. } = &mut self.stored;
        let mut is_changed = false;
        while term_starts.pop_if(|start| start.index >= position.index).is_some() {
            is_changed = true;
        }
        if term_starts.last().unwrap_or(base).term != position.term {
            term_starts.push(position);
            is_changed = true;
        }
        is_changed
    }

    /// Makes the log start after `base`. Returns false unless `entries` lead from there to its
    /// current start.
    pub(super) fn prepend(&mut self, base: Position, entries: &[Entry]) -> bool {
        let (mut previous, mut term_starts) = (base, Vec::new());
        for &Entry { position, .. } in entries {
            if Some(position.index) != previous.index.checked_add(1) || position < previous {
                return false;
            }
            term_starts.extend((position.term != previous.term).then_some(position));
            previous = position;
        }
        let is_adjacent = !entries.is_empty() && previous == self.stored.base;
        if is_adjacent {
            self.stored.term_starts.splice(..0, term_starts);
            self.stored.base = base;
        }
        is_adjacent
    }

    /// Drops the entries up to `index` from memory.
    pub(super) fn evict(&mut self, index: u64) {
        while self.cache.front().is_some_and(|entry| entry.position.index <= index) {
            self.cache.pop_front();
        }
    }

    /// Makes the log start after `base`. It keeps the later entries only if it contains `base`.
    pub(super) fn truncate(&mut self, base: Position) {
        if self.term_of(base.index) == Some(base.term) {
            self.evict(base.index);
            self.stored.term_starts.retain(|start| start.index > base.index);
        } else {
            self.cache.clear();
            self.stored.term_starts.clear();
            self.last_index = base.index;
        }
        self.stored.base = base;
    }
}

impl Storage for Log {
    fn initial_state(&self) -> raft_rs::Result<RaftState> {
        let StoredLog { term, vote, commit, .. } = self.stored;
        let hard_state = HardState { term, vote, commit, ..HardState::default() };
        Ok(RaftState::new(hard_state, self.initial_config.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft_rs::Result<Vec<eraftpb::Entry>> {
        let (bytes_max, mut bytes) = (max_size.into().unwrap_or(u64::MAX), 0);
        let is_wanted = |entry: &&Entry| {
            let has_room = bytes <= bytes_max;
            bytes += entry.data.len() as u64;
            has_room && entry.position.index < high
        };
        if let Some(offset) = low.checked_sub(self.first_cached()) {
            let entries = self.cache.iter().skip(offset as usize);
            Ok(entries.take_while(is_wanted).cloned().map(Entry::into_raft).collect())
        } else if self.fetched.first().is_some_and(|entry| entry.position.index == low) {
            Ok(self.fetched.iter().take_while(is_wanted).cloned().map(Entry::into_raft).collect())
        } else {
            Err(Error::Store(StorageError::LogTemporarilyUnavailable))
        }
    }

    #[inline]
    fn term(&self, index: u64) -> raft_rs::Result<u64> {
        match self.term_of(index) {
            Some(term) => Ok(term),
            None if index < self.stored.base.index => Err(Error::Store(StorageError::Compacted)),
            None => Err(Error::Store(StorageError::Unavailable)),
        }
    }

    #[inline]
    fn first_index(&self) -> raft_rs::Result<u64> {
        Ok(self.stored.base.index + 1)
    }

    #[inline]
    fn last_index(&self) -> raft_rs::Result<u64> {
        Ok(self.last_index)
    }

    /// Returns only the position at which the log starts. Followers pull the data themselves.
    fn snapshot(&self, _: u64, _: u64) -> raft_rs::Result<Snapshot> {
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (self.stored.base.index, self.stored.base.term);
        Ok(snapshot)
    }
}
