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
use super::reader::Segment;
use crate::base::exit::CommandError;
use crate::connection::writes::Writes;
use bytes::Bytes;
use foldhash::HashSet;
use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use tokio::sync::OwnedSemaphorePermit;
use treering_client::proto::{Mutation, WriteOptions, WriteRequest};
use treering_client::unstable::token_of;

/// The writes of one call, and the index in the batch of each write's entry.
pub(super) type Call = (Rc<Writes>, Vec<usize>);

/// The progress of one entry.
#[derive(Clone, Copy, Debug)]
struct Progress {
    /// The index of the batch's last entry with the same key, which is written in this one's place.
    last_index: usize,
    /// The number of values that were acknowledged.
    written_count: usize,
    /// Whether the next value may have been written.
    is_uncertain: bool,
}

/// Consecutive entries of the input, or of a sorted segment of it. There is at least one.
#[derive(Debug)]
pub(super) struct Batch {
    id: u64,
    entries: Vec<Entry>,
    progress: Vec<Progress>,
    /// The hashes of the keys. A collision only delays a batch.
    key_hashes: HashSet<u64>,
    /// The id of the last earlier batch with one of these keys.
    pub(super) predecessor: Option<u64>,
    /// The calls of the round that is in flight.
    pub(super) calls: Vec<Call>,
    /// The first line whose write has failed permanently, and its error.
    pub(super) error: Option<(u64, CommandError)>,
    /// `None` if the entries are in input order.
    pub(super) segment: Option<Segment>,
    _memory: Vec<OwnedSemaphorePermit>,
}

impl Batch {
    /// Creates the batch that follows `earlier`, the batches that are not written yet.
    pub(super) fn new(
        entries: Vec<Entry>,
        memory: Vec<OwnedSemaphorePermit>,
        segment: Option<Segment>,
        earlier: &VecDeque<Batch>,
    ) -> Batch {
        let keys = || entries.iter().map(|entry| (&entry.key, &entry.sort));
        let hash = |(key, sort): (&Bytes, &Bytes)| token_of(key) ^ token_of(sort).rotate_left(1);
        let key_hashes: HashSet<u64> = keys().map(hash).collect();
        let mut last_indexes = HashMap::new();
        if key_hashes.len() < entries.len() {
            last_indexes.extend(keys().zip(0..));
        }
        let progress = keys().enumerate().map(|(index, key)| {
            let last_index = last_indexes.get(&key).copied().unwrap_or(index);
            Progress { last_index, written_count: 0, is_uncertain: false }
        });
        let overlaps = |other: &&Batch| !key_hashes.is_disjoint(&other.key_hashes);
        let predecessor = earlier.iter().rfind(overlaps).map(Batch::id);
        let progress = progress.collect();
        Batch {
            id: earlier.back().map_or(0, |last| last.id + 1),
            entries,
            progress,
            key_hashes,
            predecessor,
            calls: Vec::new(),
            error: None,
            segment,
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
        progress.written_count > 0 || progress.is_uncertain
    }

    /// Returns true if an unacknowledged write may have been applied.
    pub(super) fn is_uncertain(&self) -> bool {
        self.progress.iter().any(|progress| progress.is_uncertain)
    }

    /// Returns the entries that have a value to write.
    pub(super) fn pending(&self) -> impl Iterator<Item = usize> {
        (0..self.entries.len())
            .filter(|index| self.progress[*index].last_index == *index && !self.is_written(*index))
    }

    /// Returns true if all entries are written.
    pub(super) fn is_done(&self) -> bool {
        self.pending().next().is_none()
    }

    /// Returns the write of the next value of the entry at `index`.
    pub(super) fn next_write(&self, index: usize, options: WriteOptions) -> WriteRequest {
        let (entry, progress) = (&self.entries[index], self.progress[index]);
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
            options: Some(options),
        }
    }

    /// Records how far the calls of the current round have come.
    pub(super) fn end_round(&mut self) {
        for (writes, indexes) in self.calls.drain(..) {
            for (write, index) in writes.list.borrow().iter().zip(indexes) {
                self.progress[index].written_count += usize::from(write.outcome.is_ok());
                self.progress[index].is_uncertain = write.is_uncertain();
            }
        }
    }

    /// Records a permanent failure of the write of the entry at `index`.
    pub(super) fn fail(&mut self, index: usize, error: CommandError) {
        let line = self.entries[index].first_line;
        if self.error.as_ref().is_none_or(|(first_line, _)| line < *first_line) {
            let message = format!("line {line}: {}", error.message);
            self.error = Some((line, error.exit.with_message(message)));
        }
    }
}
