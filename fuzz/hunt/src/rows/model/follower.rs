//! Tests the change feed by maintaining a copy of the database from the feed alone.
//!
//! The consumer starts with an empty copy and applies each change. Whenever it reaches the end of
//! the feed, the copy is compared with the oracle. The consumer resynchronizes from a full scan if
//! the feed reports that changes are no longer available, or if it has applied commits that a crash
//! may have lost.
//!
//! A feed may also reject a position inside the range of sequence numbers that an earlier crash
//! affected. It cannot know that the consumer read those commits after the crash.

use super::oracle::{Entries, Time};
use super::world::{World, failed};
use crate::drive::Failure;
use std::collections::BTreeMap;
use std::ops::Bound;
use treering_lsm::{Change, ChangeFeed, ChangeSet, Db, Error, Keyspace, ReadOptions};

/// The maximum number of commits consumed in a step that does not drain the feed.
const COMMITS_MAX: u64 = 200;
/// A change log size so large that no change is ever discarded.
const ALL: u64 = 1 << 30;
/// The values that a case chooses from for `Options::change_log_bytes`.
pub(super) const CHANGE_LOGS: [u64; 4] = [0, 64 << 10, ALL, ALL];

/// A change feed consumer and its copy of the database.
#[derive(Debug, Default)]
pub(super) struct Follower {
    /// The copied entries, by keyspace id.
    copy: BTreeMap<u32, Entries>,
    /// The last sequence number applied to the copy.
    last: u64,
    /// The oracle's time when the consumer last read the feed. The copy holds no later commit.
    time: Time,
    feed: Option<ChangeFeed>,
    /// False if the consumer must resynchronize.
    is_good: bool,
    /// The range affected by the last crash or close: the first commit that may have been lost, and
    /// the sequence number at which the reopened database continued.
    loss: Option<(Time, u64)>,
    /// True if the consumer may have stopped inside that range, so the feed may reject its
    /// position.
    may_be_refused: bool,
}

impl Follower {
    /// Returns a consumer for a new, empty database.
    pub(super) fn new() -> Follower {
        Follower { is_good: true, ..Follower::default() }
    }

    fn apply(&mut self, set: &ChangeSet, db: &Db) -> Result<(), Failure> {
        if set.first() <= self.last {
            let (first, last) = (set.first(), set.last());
            return Err(format!("the feed returned sequence numbers {first} to {last} after {}", self.last));
        }
        self.last = set.last();
        for change in set.changes() {
            match change.map_err(failed)? {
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
                    let of = db.keyspace_names().into_iter().map(|name| db.keyspace(&name));
                    let of = of.filter_map(Result::ok).find(|of| of.id() == keyspace);
                    let Some(of) = of else { continue };
                    let bounds = (Bound::Included(smallest), Bound::Included(largest));
                    let copy = self.copy.entry(keyspace.0).or_default();
                    copy.retain(|key, _| &key[..] < smallest || &key[..] > largest);
                    for entry in of.range(bounds, &ReadOptions::default()).map_err(failed)? {
                        let (key, value) = entry.map_err(failed)?;
                        copy.insert(key, value.to_vec());
                    }
                }
                other => return Err(format!("the feed returned an unexpected change: {other:?}")),
            }
        }
        Ok(())
    }
}

impl World {
    /// Consumes the change feed, usually to its end.
    pub(super) fn follow(&mut self) -> Result<(), Failure> {
        let commits = match self.random.one_in(3) {
            true => self.random.below(COMMITS_MAX),
            false => u64::MAX,
        };
        self.follow_for(commits)
    }

    /// Consumes the change feed to its end. Does nothing if the case has no consumer.
    pub(super) fn follow_to_the_end(&mut self) -> Result<(), Failure> {
        self.follow_for(u64::MAX)
    }

    fn follow_for(&mut self, commits: u64) -> Result<(), Failure> {
        let Some(mut follower) = self.follower.take() else { return Ok(()) };
        let result = self.follow_with(&mut follower, commits);
        self.follower = Some(follower);
        result
    }

    fn follow_with(&mut self, follower: &mut Follower, commits: u64) -> Result<(), Failure> {
        if !follower.is_good {
            return self.begin_again(follower);
        }
        if follower.feed.is_none() {
            follower.feed = match self.db().changes(follower.last) {
                Err(Error::ChangesGone { .. }) => return self.gone(follower),
                other => Some(other.map_err(failed)?),
            };
            follower.may_be_refused = false;
        }
        for _ in 0..commits {
            let Some(feed) = &mut follower.feed else { return Ok(()) };
            let set = match feed.next() {
                Err(Error::ChangesGone { .. }) => return self.gone(follower),
                other => other.map_err(failed)?,
            };
            let Some(set) = set else {
                follower.time = self.oracle.now();
                self.coverage.note("followed_to_the_end", 1);
                return self.compare(follower);
            };
            // Until the feed is drained, the copy may hold any commit up to the current one.
            follower.time = self.oracle.now();
            follower.apply(&set, self.db())?;
            self.operations += 1;
        }
        Ok(())
    }

    fn compare(&self, follower: &Follower) -> Result<(), Failure> {
        let nothing = Entries::new();
        // The feed reports neither expiry nor the effects of compaction filters. The oracle accepts
        // expired entries in the copy, and keyspaces with a filter are skipped.
        let unfiltered = |(at, _): &(usize, &Keyspace)| self.filters[*at].is_none();
        for (at, keyspace) in self.keyspaces.iter().enumerate().filter(unfiltered) {
            let copy = follower.copy.get(&keyspace.id().0).unwrap_or(&nothing);
            let checked = self.oracle.check(at, copy, self.oracle.now());
            checked.map_err(|failure| format!("change feed copy at sequence number {}: {failure}", follower.last))?;
        }
        Ok(())
    }

    /// Handles `Error::ChangesGone` by resynchronizing. The error is only valid if the change log
    /// is small or a crash affected the consumer's position.
    fn gone(&mut self, follower: &mut Follower) -> Result<(), Failure> {
        if self.change_log_bytes() >= ALL && !follower.may_be_refused {
            return Err(format!("the feed unexpectedly lost the changes after sequence number {}", follower.last));
        }
        self.coverage.note("changes_gone", 1);
        self.begin_again(follower)
    }

    fn begin_again(&mut self, follower: &mut Follower) -> Result<(), Failure> {
        *follower = Follower::new();
        follower.last = self.db().snapshot().sequence();
        follower.time = self.oracle.now();
        let ids = self.keyspaces.iter().map(|keyspace| keyspace.id().0);
        follower.copy = ids.zip(self.contents()?).collect();
        self.compare(follower)
    }

    /// Forces the consumer to resynchronize. This is needed when a TTL changes, because the oracle
    /// then drops the expired entries that the copy still holds.
    pub(super) fn follower_is_lost(&mut self) {
        self.follower.iter_mut().for_each(|follower| follower.is_good = false);
    }

    /// Records the sequence number at which the database continues after it is reopened.
    pub(super) fn follower_after_opening(&mut self) {
        let sequence = self.db().snapshot().sequence();
        let loss = self.follower.as_mut().and_then(|follower| follower.loss.as_mut());
        loss.into_iter().for_each(|(_, next)| *next = sequence.min(*next));
    }

    /// Updates the consumer after a close or a crash. Commits with `Durability::None` that it has
    /// applied may be lost, and their sequence numbers may be reused.
    pub(super) fn follower_after_end(&mut self) {
        let first = self.oracle.first_unlogged();
        // For a missing key, the oracle cannot know whether the value expired or an unlogged delete
        // survived. The copy distinguishes the two, so it may disagree with the oracle.
        let is_unsure = first.is_some() && self.oracle.lifetimes.end_anywhere();
        if let Some(follower) = &mut self.follower {
            let is_inside =
                |(first, next): (Time, u64)| first <= follower.time && follower.last < next;
            follower.may_be_refused |= follower.loss.is_some_and(is_inside);
            follower.loss = first.map(|first| (first, u64::MAX)).or(follower.loss);
            follower.feed = None;
            follower.is_good &= !is_unsure && first.is_none_or(|first| follower.time < first);
        }
    }
}
