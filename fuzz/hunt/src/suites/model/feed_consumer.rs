//! Tests the change feed by maintaining a copy of the database from the feed alone.
//!
//! The consumer starts with an empty copy and applies each change. Whenever it reaches the end of
//! the feed, the copy is compared with the oracle. The consumer resynchronizes from a full scan if
//! the feed reports that changes are no longer available, or if it has applied commits that a crash
//! may have lost.
//!
//! A feed may also reject a position inside the range of sequence numbers that an earlier crash
//! affected. It cannot know that the consumer read those commits after the crash.

use super::harness::{Harness, unexpected_error};
use super::oracle::{Entries, Time};
use crate::runner::TestFailure;
use std::collections::BTreeMap;
use std::ops::Bound;
use treering_lsm::{Change, ChangeFeed, ChangeSet, Db, Error, Keyspace, ReadOptions};

/// The maximum number of commits consumed in a step that does not drain the feed.
const COMMITS_MAX: u64 = 200;
/// A change log size so large that no change is ever discarded.
const UNLIMITED_LOG_BYTES: u64 = 1 << 30;
/// The values that a case chooses from for `Options::change_log_bytes`.
pub(super) const CHANGE_LOG_SIZES: [u64; 4] =
    [0, 64 << 10, UNLIMITED_LOG_BYTES, UNLIMITED_LOG_BYTES];

/// A change feed consumer and its copy of the database.
#[derive(Debug, Default)]
pub(super) struct FeedConsumer {
    /// The copied entries, by keyspace id.
    copy: BTreeMap<u32, Entries>,
    /// The last sequence number applied to the copy.
    last_sequence: u64,
    /// The oracle's time when the consumer last read the feed. The copy holds no later commit.
    time: Time,
    feed: Option<ChangeFeed>,
    /// False if the consumer must resynchronize.
    is_valid: bool,
    /// The range affected by the last crash or close: the first commit that may have been lost, and
    /// the sequence number at which the reopened database continued.
    lost_range: Option<(Time, u64)>,
    /// True if the consumer may have stopped inside that range, so the feed may reject its
    /// position.
    may_be_rejected: bool,
}

impl FeedConsumer {
    /// Returns a consumer for a new, empty database.
    pub(super) fn new() -> FeedConsumer {
        FeedConsumer { is_valid: true, ..FeedConsumer::default() }
    }

    fn apply(&mut self, change_set: &ChangeSet, db: &Db) -> Result<(), TestFailure> {
        if change_set.first() <= self.last_sequence {
            let (first, last) = (change_set.first(), change_set.last());
            return Err(format!(
                "the feed returned sequence numbers {first} to {last} after {}",
                self.last_sequence
            ));
        }
        self.last_sequence = change_set.last();
        for change in change_set.changes() {
            match change.map_err(unexpected_error)? {
                Change::Put { keyspace, key, value } => {
                    let copy = self.copy.entry(keyspace.0).or_default();
                    copy.insert(key.to_vec(), value.to_vec());
                }
                Change::Delete { keyspace, key } => {
                    self.copy.entry(keyspace.0).or_default().remove(key);
                }
                Change::Merge { keyspace, key, operand } => {
                    let copy = self.copy.entry(keyspace.0).or_default();
                    copy.entry(key.to_vec()).or_default().extend_from_slice(operand);
                }
                Change::DeleteRange { keyspace, start, end } => {
                    let is_inside = |key: &[u8]| start <= key && end.is_none_or(|end| key < end);
                    self.copy.entry(keyspace.0).or_default().retain(|key, _| !is_inside(key));
                }
                Change::Ingest { keyspace, smallest, largest } => {
                    let target = db.keyspace_names().into_iter().map(|name| db.keyspace(&name));
                    let target =
                        target.filter_map(Result::ok).find(|target| target.id() == keyspace);
                    let Some(target) = target else { continue };
                    let bounds = (Bound::Included(smallest), Bound::Included(largest));
                    let copy = self.copy.entry(keyspace.0).or_default();
                    copy.retain(|key, _| &key[..] < smallest || &key[..] > largest);
                    for entry in
                        target.range(bounds, &ReadOptions::default()).map_err(unexpected_error)?
                    {
                        let (key, value) = entry.map_err(unexpected_error)?;
                        copy.insert(key, value.to_vec());
                    }
                }
                other => return Err(format!("the feed returned an unexpected change: {other:?}")),
            }
        }
        Ok(())
    }
}

impl Harness {
    /// Consumes the change feed, usually to its end.
    pub(super) fn consume_feed(&mut self) -> Result<(), TestFailure> {
        let commits_max = match self.random.one_in(3) {
            true => self.random.below(COMMITS_MAX),
            false => u64::MAX,
        };
        self.consume_commits(commits_max)
    }

    /// Consumes the change feed to its end. Does nothing if the case has no consumer.
    pub(super) fn drain_feed(&mut self) -> Result<(), TestFailure> {
        self.consume_commits(u64::MAX)
    }

    fn consume_commits(&mut self, commits_max: u64) -> Result<(), TestFailure> {
        let Some(mut consumer) = self.feed_consumer.take() else { return Ok(()) };
        let result = self.advance_consumer(&mut consumer, commits_max);
        self.feed_consumer = Some(consumer);
        result
    }

    fn advance_consumer(
        &mut self,
        consumer: &mut FeedConsumer,
        commits_max: u64,
    ) -> Result<(), TestFailure> {
        if !consumer.is_valid {
            return self.resynchronize(consumer);
        }
        if consumer.feed.is_none() {
            consumer.feed = match self.db().changes(consumer.last_sequence) {
                Err(Error::ChangesGone { .. }) => return self.handle_changes_gone(consumer),
                other => Some(other.map_err(unexpected_error)?),
            };
            consumer.may_be_rejected = false;
        }
        for _ in 0..commits_max {
            let Some(feed) = &mut consumer.feed else { return Ok(()) };
            let change_set = match feed.next() {
                Err(Error::ChangesGone { .. }) => return self.handle_changes_gone(consumer),
                other => other.map_err(unexpected_error)?,
            };
            let Some(change_set) = change_set else {
                consumer.time = self.oracle.now();
                self.coverage.record("followed_to_the_end", 1);
                return self.check_consumer(consumer);
            };
            // Until the feed is drained, the copy may hold any commit up to the current one.
            consumer.time = self.oracle.now();
            consumer.apply(&change_set, self.db())?;
            self.operation_count += 1;
        }
        Ok(())
    }

    fn check_consumer(&self, consumer: &FeedConsumer) -> Result<(), TestFailure> {
        let empty = Entries::new();
        // The feed reports neither expiry nor the effects of compaction filters. The oracle accepts
        // expired entries in the copy, and keyspaces with a filter are skipped.
        let unfiltered =
            |(keyspace_index, _): &(usize, &Keyspace)| self.filters[*keyspace_index].is_none();
        for (keyspace_index, keyspace) in self.keyspaces.iter().enumerate().filter(unfiltered) {
            let copy = consumer.copy.get(&keyspace.id().0).unwrap_or(&empty);
            let result = self.oracle.check(keyspace_index, copy, self.oracle.now());
            result.map_err(|failure| {
                format!("change feed copy at sequence number {}: {failure}", consumer.last_sequence)
            })?;
        }
        Ok(())
    }

    /// Handles `Error::ChangesGone` by resynchronizing. The error is only valid if the change log
    /// is small or a crash affected the consumer's position.
    fn handle_changes_gone(&mut self, consumer: &mut FeedConsumer) -> Result<(), TestFailure> {
        if self.change_log_bytes() >= UNLIMITED_LOG_BYTES && !consumer.may_be_rejected {
            return Err(format!(
                "the feed unexpectedly lost the changes after sequence number {}",
                consumer.last_sequence
            ));
        }
        self.coverage.record("changes_gone", 1);
        self.resynchronize(consumer)
    }

    fn resynchronize(&mut self, consumer: &mut FeedConsumer) -> Result<(), TestFailure> {
        *consumer = FeedConsumer::new();
        consumer.last_sequence = self.db().snapshot().sequence();
        consumer.time = self.oracle.now();
        let ids = self.keyspaces.iter().map(|keyspace| keyspace.id().0);
        consumer.copy = ids.zip(self.contents()?).collect();
        self.check_consumer(consumer)
    }

    /// Forces the consumer to resynchronize. This is needed when a TTL changes, because the oracle
    /// then drops the expired entries that the copy still holds.
    pub(super) fn invalidate_consumer(&mut self) {
        self.feed_consumer.iter_mut().for_each(|consumer| consumer.is_valid = false);
    }

    /// Records the sequence number at which the database continues after it is reopened.
    pub(super) fn update_consumer_after_open(&mut self) {
        let sequence = self.db().snapshot().sequence();
        let lost_range =
            self.feed_consumer.as_mut().and_then(|consumer| consumer.lost_range.as_mut());
        lost_range
            .into_iter()
            .for_each(|(_, resume_sequence)| *resume_sequence = sequence.min(*resume_sequence));
    }

    /// Updates the consumer after a close or a crash. Commits with `Durability::None` that it has
    /// applied may be lost, and their sequence numbers may be reused.
    pub(super) fn update_consumer_after_shutdown(&mut self) {
        let first_unlogged = self.oracle.first_unlogged();
        // For a missing key, the oracle cannot know whether the value expired or an unlogged delete
        // survived. The copy distinguishes the two, so it may disagree with the oracle.
        let is_ambiguous = first_unlogged.is_some() && self.oracle.ttl_model.has_any_ttl();
        if let Some(consumer) = &mut self.feed_consumer {
            let is_inside = |(first_unlogged, resume_sequence): (Time, u64)| {
                first_unlogged <= consumer.time && consumer.last_sequence < resume_sequence
            };
            consumer.may_be_rejected |= consumer.lost_range.is_some_and(is_inside);
            consumer.lost_range = first_unlogged
                .map(|first_unlogged| (first_unlogged, u64::MAX))
                .or(consumer.lost_range);
            consumer.feed = None;
            consumer.is_valid &= !is_ambiguous
                && first_unlogged.is_none_or(|first_unlogged| consumer.time < first_unlogged);
        }
    }
}
