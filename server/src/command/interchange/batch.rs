//! Consecutive entries of an import, and how far they are written.
//!
//! Several batches are in flight at once, and their writes may be applied in any order. The result
//! is still that of writing the rows in sequence:
//!
//! 1. A batch that shares a key with an earlier one starts only after that one is acknowledged, and
//!    gets later timestamps.
//! 2. If a key occurs several times in a batch, only its last entry is sent.
//! 3. The siblings of an entry are sent in successive rounds.

use super::input::Entry;
use crate::base::wire::v1::{Mutation, WriteOptions, WriteRequest};
use crate::command::exit::CommandError;
use bytes::Bytes;
use std::collections::{HashMap, VecDeque};
use tokio::sync::OwnedSemaphorePermit;
use treering_replication::base::id_map::IdMap;
use treering_replication::bulk::Attempts;
use treering_replication::store::hash_of;
use treering_replication::version::OperationId;

/// The progress of one entry.
#[derive(Clone, Copy, Debug)]
struct Progress {
    /// The index of the batch's last entry with the same key, which is written in this one's place.
    last_index: usize,
    /// The number of values that were acknowledged.
    written_count: usize,
    /// The attempts of the next value's write, if there was one.
    attempts: Option<Attempts>,
}

/// Consecutive entries of the input. There is at least one.
#[derive(Debug)]
pub(super) struct Batch {
    id: u64,
    entries: Vec<Entry>,
    progress: Vec<Progress>,
    /// The hashes of the keys. A collision only delays a batch.
    key_hashes: IdMap<()>,
    /// The id of the last earlier batch with one of these keys.
    pub(super) predecessor: Option<u64>,
    /// The number of calls in flight with writes of this batch.
    pub(super) call_count: usize,
    /// The first line whose write has failed permanently, and its error.
    pub(super) error: Option<(u64, CommandError)>,
    _memory: Vec<OwnedSemaphorePermit>,
}

impl Batch {
    /// Creates the batch that follows `earlier`, the batches that are not written yet.
    pub(super) fn new(
        entries: Vec<Entry>,
        memory: Vec<OwnedSemaphorePermit>,
        earlier: &VecDeque<Batch>,
    ) -> Batch {
        let keys = || entries.iter().map(|entry| (&entry.key, &entry.sort));
        let hash =
            |(key, sort): (&Bytes, &Bytes)| (hash_of(key) ^ hash_of(sort).rotate_left(1), ());
        let key_hashes: IdMap<()> = keys().map(hash).collect();
        let mut last_indexes = HashMap::new();
        if key_hashes.len() < entries.len() {
            last_indexes.extend(keys().zip(0..));
        }
        let progress = keys().enumerate().map(|(index, key)| {
            let last_index = last_indexes.get(&key).copied().unwrap_or(index);
            Progress { last_index, written_count: 0, attempts: None }
        });
        let overlaps =
            |other: &&Batch| key_hashes.keys().any(|it| other.key_hashes.contains_key(it));
        let predecessor = earlier.iter().rfind(overlaps).map(Batch::id);
        let progress = progress.collect();
        Batch {
            id: earlier.back().map_or(0, |last| last.id + 1),
            entries,
            progress,
            key_hashes,
            predecessor,
            call_count: 0,
            error: None,
            _memory: memory,
        }
    }

    /// Returns a number that is higher than those of the earlier batches that are not written yet.
    pub(super) fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Returns true if the entry at `index`, or a later one that replaces it, is fully written.
    pub(super) fn is_written(&self, index: usize) -> bool {
        let index = self.progress[index].last_index;
        self.progress[index].written_count == self.entries[index].values.len()
    }

    /// Returns true if any value of the entry at `index` was or may have been written.
    pub(super) fn is_touched(&self, index: usize) -> bool {
        let progress = self.progress[self.progress[index].last_index];
        progress.written_count > 0 || progress.attempts.is_some_and(|it| it.is_uncertain())
    }

    /// Returns true if an unacknowledged write may have been applied.
    pub(super) fn is_uncertain(&self) -> bool {
        self.progress.iter().filter_map(|progress| progress.attempts).any(|it| it.is_uncertain())
    }

    /// Returns the entries that have a value to write.
    pub(super) fn pending(&self) -> impl Iterator<Item = usize> {
        (0..self.entries.len())
            .filter(|index| self.progress[*index].last_index == *index && !self.is_written(*index))
    }

    /// Starts an attempt to write the next value of the entry at `index`. A first attempt takes its
    /// operation ID from `last_operation`.
    pub(super) fn begin_write(
        &mut self,
        index: usize,
        options: WriteOptions,
        last_operation: &mut u64,
        now_ms: u64,
    ) -> WriteRequest {
        let (entry, progress) = (&self.entries[index], &mut self.progress[index]);
        let attempts = progress.attempts.get_or_insert_with(|| {
            *last_operation += 1;
            Attempts::new(OperationId(*last_operation))
        });
        let attempt = attempts.begin(now_ms);
        let (operation, age_ms) = (attempt.operation.0, attempt.age_ms.unwrap_or(0));
        let value = &entry.values[progress.written_count];
        let mutation = Mutation {
            sort: entry.sort.clone(),
            value: Some(value.bytes.clone()),
            // An empty causal context replaces nothing, so the value becomes a sibling.
            context: (entry.is_continued || progress.written_count > 0).then(Bytes::new),
            ttl_ms: value.ttl_ms,
        };
        WriteRequest {
            keyspace: String::new(),
            key: entry.key.clone(),
            mutations: vec![mutation],
            expires_ms: Vec::from_iter((value.expires_ms > 0).then_some(value.expires_ms)),
            options: Some(WriteOptions { operation, age_ms, ..options }),
        }
    }

    pub(super) fn on_written(&mut self, index: usize) {
        let progress = &mut self.progress[index];
        (progress.written_count, progress.attempts) = (progress.written_count + 1, None);
    }

    /// Records that the latest attempt for the entry at `index` had no effect.
    pub(super) fn on_rejected(&mut self, index: usize) {
        self.progress[index].attempts.iter_mut().for_each(Attempts::on_rejected);
    }

    /// Records a permanent failure of the write of the entry at `index`.
    pub(super) fn fail(&mut self, index: usize, error: CommandError) {
        let line = self.entries[index].first_line;
        if self.error.as_ref().is_none_or(|(first_line, _)| line < *first_line) {
            self.error = Some((line, error));
        }
    }
}
