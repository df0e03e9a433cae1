//! Consecutive entries of an import, and how far they are written.
//!
//! Several batches are in flight at once, and their writes may be applied in any order. The result
//! is still that of writing the rows in sequence:
//!
//! 1. A batch that shares a key with an earlier one starts only after that one is acknowledged, and
//!    gets later timestamps.
//! 2. If a key occurs several times in a batch, only its last entry is sent.

use super::input::{Entry, Value};
use super::reader::Segment;
use crate::base::exit::{CommandError, Result};
use crate::connection::writer::{Failure, Job, Row, Writer};
use foldhash::HashSet;
use std::cell::{Cell, OnceCell};
use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use tokio::sync::OwnedSemaphorePermit;
use treering_client::unstable::token_of;

/// Consecutive entries of the input, or of a sorted segment of it. There is at least one.
#[derive(Debug)]
pub(super) struct Batch {
    /// It is higher than those of the earlier batches that are not written yet.
    pub(super) id: u64,
    pub(super) entries: Vec<Entry>,
    /// For each entry, the index of the last one with its key, which is written in its place.
    last_indexes: Vec<usize>,
    pub(super) job: Job,
    /// The hashes of the keys. A collision only delays a batch.
    key_hashes: HashSet<u64>,
    /// The id of the last earlier batch with one of these keys.
    pub(super) predecessor: Option<u64>,
    pub(super) is_started: Cell<bool>,
    /// Whether all entries are written, or else the error of the first line that has failed. It
    /// stays empty if the job is stopped.
    pub(super) result: OnceCell<Result<()>>,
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
        earlier: &VecDeque<Rc<Batch>>,
    ) -> Batch {
        let job = entries.iter().map(|it| (token_of(&it.key), it.values.len(), it.is_continued));
        let mut job = Job::new(None, job);
        let hashes = job.entries.iter().zip(&entries);
        let hashes =
            hashes.map(|(it, entry)| it.get().token ^ token_of(&entry.sort).rotate_left(1));
        let (key_hashes, mut last_indexes) =
            (HashSet::from_iter(hashes), Vec::from_iter(0..entries.len()));
        if key_hashes.len() < entries.len() {
            let mut last_of_key = HashMap::new();
            for (index, Entry { key, sort, .. }) in entries.iter().enumerate().rev() {
                last_indexes[index] = *last_of_key.entry((key, sort)).or_insert(index);
                if last_indexes[index] != index {
                    job.entries[index].get_mut().unwritten_count = 0;
                }
            }
        }
        let predecessor = earlier.iter().rfind(|it| !key_hashes.is_disjoint(&it.key_hashes));
        Batch {
            id: earlier.back().map_or(0, |last| last.id + 1),
            entries,
            last_indexes,
            job,
            key_hashes,
            predecessor: predecessor.map(|batch| batch.id),
            is_started: Cell::new(false),
            result: OnceCell::new(),
            segment,
            _memory: memory,
        }
    }

    /// Returns true if the entry at `index`, or a later one that replaces it, is fully written.
    pub(super) fn is_written(&self, index: usize) -> bool {
        self.job.entries[self.last_indexes[index]].get().unwritten_count == 0
    }

    /// Returns true if any value of the entry at `index` was or may have been written.
    pub(super) fn is_touched(&self, index: usize) -> bool {
        let index = self.last_indexes[index];
        let progress = self.job.entries[index].get();
        progress.unwritten_count < self.entries[index].values.len() || progress.is_uncertain
    }

    /// Returns true if an unacknowledged write may have been applied.
    pub(super) fn is_uncertain(&self) -> bool {
        self.job.entries.iter().any(|progress| progress.get().is_uncertain)
    }

    /// Writes the entries, and sets the result.
    pub(super) async fn write(&self, writer: &Writer<'_>) {
        let row = |index: usize, unwritten_count: usize| {
            let Entry { key, sort, values, .. } = &self.entries[index];
            let Value { ref bytes, ttl_ms, expires_ms } = values[values.len() - unwritten_count];
            Row { key: key.clone(), sort: sort.clone(), value: bytes.clone(), ttl_ms, expires_ms }
        };
        let failures = writer.write(&self.job, &row).await.into_iter();
        let first = failures.min_by_key(|failure| self.entries[failure.index].first_line);
        if !self.job.is_stopped.get() {
            let is_raft = writer.routes.latest().is_raft;
            self.result.get_or_init(|| first.map_or(Ok(()), |it| Err(self.explain(it, is_raft))));
        }
    }

    fn explain(&self, failure: Failure, is_raft: bool) -> CommandError {
        let (mut error, entry) = (failure.error, &self.entries[failure.index]);
        if (entry.is_continued || entry.values.len() > 1) && failure.is_invalid && is_raft {
            error.message = "the entry has siblings, which a raft keyspace cannot store; keep \
                             only one of its rows"
                .to_owned();
        }
        error.after(format!("line {}", entry.first_line))
    }
}
