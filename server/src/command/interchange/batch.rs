//! Writes the entries of an import, one batch at a time.
//!
//! The writes of a batch are pipelined and may be applied in any order. The result is still that of
//! writing the rows in sequence:
//!
//! 1. A batch starts only after the previous one is acknowledged, and gets later timestamps.
//! 2. If a key occurs several times in a batch, only its last entry is sent.
//! 3. The siblings of an entry are sent in successive rounds.

use super::input::Entry;
use super::session::{Failure, Session, receive};
use crate::base::wire::v1::pipe_request::Operation;
use crate::base::wire::v1::pipe_response::Outcome;
use crate::base::wire::v1::{self, ErrorReason, PipeRequest, WriteOptions, WriteRequest};
use crate::command::exit::{Exit, Result};
use crate::node::identity::random_id;
use bytes::Bytes;
use std::collections::HashMap;
use std::time::Duration;
use tonic::Code;

/// The progress of one entry.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    /// The index of the batch's last entry with the same key, which is written in this one's place.
    last_index: usize,
    /// The number of values that were acknowledged.
    written_count: usize,
    /// The operation ID of the next value's write, or 0 before its first attempt.
    operation: u64,
    /// When the first attempt that may have been applied was sent.
    uncertain_since: Option<Duration>,
}

/// Consecutive entries of the input, and how far they are written.
#[derive(Debug, Default)]
pub(super) struct Batch {
    entries: Vec<Entry>,
    progress: Vec<Progress>,
}

impl Batch {
    pub(super) fn new(entries: Vec<Entry>) -> Batch {
        let keys = || entries.iter().map(|entry| (&entry.key, &entry.sort));
        let last_indexes: HashMap<_, _> = keys().zip(0..).collect();
        let progress =
            keys().map(|key| Progress { last_index: last_indexes[&key], ..Progress::default() });
        Batch { progress: progress.collect(), entries }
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
        progress.written_count > 0 || progress.uncertain_since.is_some()
    }

    /// Returns true if an unacknowledged write may have been applied.
    pub(super) fn is_uncertain(&self) -> bool {
        self.progress.iter().any(|progress| progress.uncertain_since.is_some())
    }

    fn pending(&self) -> impl Iterator<Item = usize> {
        (0..self.entries.len())
            .filter(|index| self.progress[*index].last_index == *index && !self.is_written(*index))
    }
}

/// Sends batches to a keyspace.
pub(super) struct Writer {
    session: Session,
    last_operation: u64,
    /// The largest timestamp of the acknowledged writes.
    last_time: u64,
}

impl Writer {
    pub(super) fn new(session: Session) -> Result<Writer> {
        // Counting up from below 2^63 never reaches 0, which would disable deduplication.
        Ok(Writer { session, last_operation: random_id()? >> 1, last_time: 0 })
    }

    /// Writes all entries, with retries. After an error or cancellation, `batch` records which
    /// entries were written.
    pub(super) async fn write(&mut self, batch: &mut Batch) -> Result<()> {
        while batch.pending().next().is_some() {
            if let Err(failure) = self.send_round(batch).await {
                self.session.recover(failure).await?;
            }
        }
        Ok(())
    }

    /// Sends the next value of each pending entry on one stream, and waits for all responses.
    async fn send_round(&mut self, batch: &mut Batch) -> std::result::Result<(), Failure> {
        let mut client = self.session.client().await.map_err(Failure::Permanent)?;
        let now = self.session.clock.elapsed();
        // Maps each unanswered request to whether an earlier attempt may have been applied.
        let mut unanswered = HashMap::new();
        let mut requests = Vec::new();
        for index in batch.pending().collect::<Vec<_>>() {
            let progress = &mut batch.progress[index];
            let operation = Some(self.next_write(&batch.entries[index], progress, now));
            requests.push(PipeRequest { id: index as u64, operation });
            unanswered.insert(index, progress.uncertain_since.is_some());
            progress.uncertain_since.get_or_insert(now);
        }
        let requests = self.session.request(tokio_stream::iter(requests));
        let mut responses = match receive(client.pipe(requests)).await {
            Ok(responses) => responses.into_inner(),
            Err(Failure::Permanent(error)) => {
                // The node refused the stream, so it executed none of its requests.
                for (index, _) in unanswered.into_iter().filter(|(_, is_retry)| !is_retry) {
                    batch.progress[index].uncertain_since = None;
                }
                return Err(Failure::Permanent(error));
            }
            Err(failure) => return Err(failure),
        };
        let mut errors = Vec::new();
        while !unanswered.is_empty() {
            let response = receive(responses.message()).await?.ok_or_else(|| {
                Failure::Unavailable(Exit::Unreachable.with_message("the node closed the stream"))
            })?;
            let index = response.id as usize;
            let Some(is_retry) = unanswered.remove(&index) else { continue };
            let progress = &mut batch.progress[index];
            match response.outcome {
                Some(Outcome::Written(receipt)) => {
                    progress.written_count += 1;
                    (progress.operation, progress.uncertain_since) = (0, None);
                    self.last_time = self.last_time.max(receipt.time);
                    self.session.record_progress();
                }
                Some(Outcome::Error(error)) => {
                    use ErrorReason::{Forgotten, UnknownOutcome, Unspecified};
                    if !is_retry
                        && !matches!(error.reason(), UnknownOutcome | Forgotten | Unspecified)
                    {
                        progress.uncertain_since = None;
                    }
                    errors.push((batch.entries[index].first_line, error));
                }
                _ => {
                    let message = "the node sent a response that does not match the request";
                    return Err(Failure::Permanent(Exit::Failed.with_message(message)));
                }
            }
        }
        // Report the most serious error, and among those the first in the input.
        let first = errors.into_iter().min_by_key(|(line, error)| {
            (error.retry_after_ms > 0, error.reason() == ErrorReason::Overloaded, *line)
        });
        first.map_or(Ok(()), |(line, error)| Err(to_failure(line, &error)))
    }

    /// Returns the write of the first value of `entry` that is not acknowledged.
    fn next_write(&mut self, entry: &Entry, progress: &mut Progress, now: Duration) -> Operation {
        if progress.operation == 0 {
            self.last_operation += 1;
            progress.operation = self.last_operation;
        }
        let value = &entry.values[progress.written_count];
        // An empty causal context replaces nothing, so the value becomes a sibling.
        let context = (entry.is_continued || progress.written_count > 0).then(Bytes::new);
        let mutation = v1::Mutation {
            sort: entry.sort.clone(),
            value: Some(value.bytes.clone()),
            context,
            ttl_ms: value.ttl_ms,
        };
        let options = WriteOptions {
            level: self.session.level.level.into(),
            replicas: self.session.level.replicas,
            operation: progress.operation,
            age_ms: progress
                .uncertain_since
                .map_or(0, |start| (now - start).as_millis() as u32 + 1),
            after: self.last_time,
            strict: true,
            ..WriteOptions::default()
        };
        Operation::Write(WriteRequest {
            keyspace: self.session.keyspace.clone(),
            key: entry.key.clone(),
            mutations: vec![mutation],
            expires_ms: vec![value.expires_ms],
            options: Some(options),
        })
    }
}

fn to_failure(line: u64, error: &v1::Error) -> Failure {
    let message = format!("line {line}: {}", error.message);
    match (error.reason(), Code::from(error.code)) {
        (_, Code::Unauthenticated | Code::PermissionDenied) => {
            Failure::Permanent(Exit::Denied.with_message(message))
        }
        _ if error.retry_after_ms == 0 => Failure::Permanent(Exit::Failed.with_message(message)),
        (ErrorReason::Overloaded, _) => {
            Failure::Overloaded(Exit::Unavailable.with_message(message))
        }
        _ => Failure::Unavailable(Exit::Unavailable.with_message(message)),
    }
}
