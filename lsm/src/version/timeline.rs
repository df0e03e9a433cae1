//! The timeline of a database: when its sequence numbers were written, and which have expired.
//!
//! A *time mark* states that all entries up to a sequence number had been written by a time on the
//! expiry clock. While any keyspace has a TTL, each commit adds a mark, and marks that are close
//! together are merged. Every manifest edit that records the last sequence number also saves the
//! new marks. Those of later commits are recovered from the WAL.
//!
//! Expired entries are normally deleted in the background (see `db::background::expiry`). That work
//! can be late or impossible, so reads of a keyspace with a TTL also apply a *cutoff*: they ignore
//! the entries whose mark is older than the TTL plus [`GRACE_INTERVALS`].
//!
//! The last mark of an edit is a reading of the expiry clock. If that clock is ahead of the wall
//! clock, another mark follows, with the same sequence number and the earlier wall-clock time.
//!
//! The timeline's lock is the last in the lock order, and is not held while a clock is read.

mod clock;

use crate::base::clock::Clock;
use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::sync::{Mutex, MutexGuard};
use crate::format::edit::{KeyspaceRecord, TimeMark};
use crate::format::log::TIME_MARK_SPAN_MILLIS;
use clock::{ExpiryClock, Period, Reading, STEP_MIN, Sample};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The expiry interval is the TTL divided by this.
const INTERVALS_PER_TTL: u64 = 32;
/// Lower bound of the expiry interval.
const INTERVAL_MIN_MILLIS: u64 = 500;
/// Upper bound of the expiry interval.
const INTERVAL_MAX_MILLIS: u64 = 3_600_000;
/// The intervals that background work gets to delete an expired entry before reads hide it.
const GRACE_INTERVALS: u64 = 3;
/// A reading of a clock that has a lead is saved again after half the lead, or at least this long.
const READING_LIFETIME_MIN: Duration = Duration::from_secs(60);

/// The options of a keyspace that determine when its entries expire.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Retention {
    ttl_millis: u64,
    /// Marks below this sequence number predate the TTL, and expire nothing.
    expires_from: SequenceNumber,
    has_merges: bool,
}

impl Retention {
    /// Returns `None` if the keyspace has no TTL.
    pub(crate) fn of(record: &KeyspaceRecord) -> Option<Retention> {
        Some(Retention {
            ttl_millis: record.options.ttl?.as_millis() as u64,
            expires_from: record.expires_from,
            has_merges: record.options.merge_operator.is_some(),
        })
    }

    fn interval_millis(self) -> u64 {
        (self.ttl_millis / INTERVALS_PER_TTL).clamp(INTERVAL_MIN_MILLIS, INTERVAL_MAX_MILLIS)
    }

    /// Returns the age at which reads hide an entry.
    fn cutoff_age_millis(self) -> u64 {
        self.ttl_millis + GRACE_INTERVALS * self.interval_millis()
    }
}

/// Tells the reads of one keyspace when its cutoff must be computed again.
#[derive(Clone, Debug)]
pub(crate) struct CutoffTimer {
    timeline: Arc<Timeline>,
    retention: Retention,
    period: Period,
}

impl CutoffTimer {
    /// Creates a timer that is already due.
    pub(crate) fn new(timeline: &Arc<Timeline>, retention: Retention) -> CutoffTimer {
        CutoffTimer { timeline: Arc::clone(timeline), retention, period: Period::default() }
    }

    /// Returns true, and advances the expiry clock, if the cutoff may be out of date. Otherwise
    /// takes no lock.
    pub(crate) fn is_due(&self) -> bool {
        let Some(clock) = self.timeline.clock.get() else { return false };
        !self.period.contains(Sample::take(&**clock)) && self.timeline.tick().is_some()
    }

    /// Returns the sequence number below which reads must ignore entries, and the timer for it.
    /// Reads no clock.
    pub(crate) fn restart(&self) -> (SequenceNumber, CutoffTimer) {
        let state = self.timeline.state.lock();
        let (now, age) = (state.latest_millis(), self.retention.cutoff_age_millis());
        let due_millis = match state.held_millis {
            Some(_) => now.saturating_add(INTERVAL_MIN_MILLIS),
            None => {
                let next = state.marks.get(state.count_before(now.saturating_sub(age)));
                next.map_or(now, |mark| mark.millis.min(now)).saturating_add(age + 1)
            }
        };
        let due = Duration::from_millis(due_millis);
        let period = state.clock.as_ref().map(|clock| clock.period_until(due)).unwrap_or_default();
        let hidden = state.hidden_through(self.retention);
        (hidden + u64::from(hidden > 0), CutoffTimer { period, ..self.clone() })
    }
}

/// Keeps the cutoffs from advancing until it is dropped.
pub(crate) struct CutoffHold<'a>(&'a Timeline);

impl Drop for CutoffHold<'_> {
    fn drop(&mut self) {
        self.0.state.lock().held_millis = None;
    }
}

#[derive(Clone, Copy, Debug)]
struct ExpiringKeyspace {
    retention: Retention,
    /// The entries up to this sequence number are known to be durably deleted.
    deleted_through: SequenceNumber,
}

#[derive(Debug, Default)]
struct State {
    /// Ordered by both time and sequence number.
    marks: Vec<TimeMark>,
    /// `None` until the time is first needed.
    clock: Option<ExpiryClock>,
    /// The last reading in the manifest, and the sequence number that its marks reach.
    saved_reading: Reading,
    saved_sequence: SequenceNumber,
    keyspaces: BTreeMap<KeyspaceId, ExpiringKeyspace>,
    /// The time that the cutoffs use while a [`CutoffHold`] exists.
    held_millis: Option<u64>,
}

impl State {
    fn reading(&self) -> Reading {
        self.clock.as_ref().map_or(self.saved_reading, ExpiryClock::latest)
    }

    fn latest_millis(&self) -> u64 {
        millis(self.reading().time)
    }

    fn last_sequence(&self) -> SequenceNumber {
        self.marks.last().map_or(0, |mark| mark.sequence)
    }

    fn count_before(&self, millis: u64) -> usize {
        self.marks.partition_point(|mark| mark.millis < millis)
    }

    fn last_sequence_before(&self, millis: u64) -> SequenceNumber {
        self.marks[..self.count_before(millis)].last().map_or(0, |mark| mark.sequence)
    }

    /// Returns the time before which a mark is past the cutoff of a keyspace.
    fn cutoff_millis(&self, retention: Retention) -> u64 {
        let now = self.held_millis.unwrap_or(self.latest_millis());
        now.saturating_sub(retention.cutoff_age_millis())
    }

    /// Returns the last sequence number that reads must ignore, or 0.
    fn hidden_through(&self, retention: Retention) -> SequenceNumber {
        let sequence = self.last_sequence_before(self.cutoff_millis(retention));
        if sequence >= retention.expires_from { sequence } else { 0 }
    }

    /// Returns `hidden_through` if some of those entries may not have been deleted yet.
    fn overdue_through(&self, keyspace: &ExpiringKeyspace) -> Option<SequenceNumber> {
        Some(self.hidden_through(keyspace.retention)).filter(|&it| it > keyspace.deleted_through)
    }

    /// Adds a mark. It replaces the last one if that delays no entry by more than an interval.
    fn add(&mut self, mut mark: TimeMark, interval_millis: u64) {
        if mark.sequence <= self.last_sequence() {
            return;
        }
        mark.millis = mark.millis.max(self.marks.last().map_or(0, |last| last.millis));
        match &mut self.marks[..] {
            [.., previous, last] if mark.millis - previous.millis <= interval_millis => {
                *last = mark
            }
            _ => self.marks.push(mark),
        }
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The time marks and the expiry clock of a database.
#[derive(Debug, Default)]
pub(crate) struct Timeline {
    clock: OnceLock<Arc<dyn Clock>>,
    /// The shortest expiry interval of any keyspace, or 0 if none has a TTL.
    interval_millis: AtomicU64,
    state: Mutex<State>,
}

impl Timeline {
    /// Sets the source of time. Without one, nothing expires and no mark is added.
    pub(crate) fn set_clock(&self, clock: &Arc<dyn Clock>) {
        self.clock.get_or_init(|| Arc::clone(clock));
    }

    /// Replaces the list of keyspaces.
    pub(crate) fn set_keyspaces<'a>(&self, records: impl Iterator<Item = &'a KeyspaceRecord>) {
        let mut state = self.state.lock();
        let keyspaces = records.filter_map(|record| {
            let retention = Retention::of(record)?;
            let deleted_through =
                state.keyspaces.get(&record.id).map_or(0, |it| it.deleted_through);
            Some((record.id, ExpiringKeyspace { retention, deleted_through }))
        });
        state.keyspaces = keyspaces.collect();
        let shortest = state.keyspaces.values().map(|it| it.retention.interval_millis()).min();
        self.interval_millis.store(shortest.unwrap_or(0), Ordering::Relaxed);
    }

    /// Returns how often expiry runs, or `None` if no keyspace has a TTL.
    #[inline]
    pub(crate) fn interval(&self) -> Option<Duration> {
        Some(self.interval_millis()).filter(|&millis| millis > 0).map(Duration::from_millis)
    }

    #[inline]
    fn interval_millis(&self) -> u64 {
        self.interval_millis.load(Ordering::Relaxed)
    }

    /// Advances the expiry clock. Returns `None` if there is no source of time.
    fn tick(&self) -> Option<(MutexGuard<'_, State>, Sample)> {
        let source = self.clock.get()?;
        let mut is_retry = false;
        loop {
            let now = Sample::take(&**source);
            let mut state = self.state.lock();
            if state.clock.as_mut().is_some_and(|clock| clock.advance(now)) {
                return Some((state, now));
            }
            drop(state);
            // A thread that was paused between reading the two clocks has seen no step.
            if !is_retry && source.now().saturating_sub(now.monotonic) > STEP_MIN {
                is_retry = true;
                continue;
            }
            let mut state = self.state.lock();
            let saved = state.saved_reading;
            let clock = state.clock.get_or_insert_with(|| ExpiryClock::resume(saved, now));
            if !clock.advance(now) {
                clock.step(now);
            }
            return Some((state, now));
        }
    }

    fn ticked(&self) -> MutexGuard<'_, State> {
        self.tick().map_or_else(|| self.state.lock(), |(state, _)| state)
    }

    /// Returns the expiry clock's time, in milliseconds since the Unix epoch.
    pub(crate) fn now_millis(&self) -> u64 {
        self.ticked().latest_millis()
    }

    /// Returns the time for a commit, or `None` if no keyspace has a TTL.
    #[inline]
    pub(crate) fn commit_millis(&self) -> Option<u64> {
        self.interval().map(|_| self.now_millis())
    }

    /// Records that the entries up to `sequence` had been written by `millis`.
    pub(crate) fn add_mark(&self, millis: u64, sequence: SequenceNumber) {
        self.state.lock().add(TimeMark { millis, sequence }, self.interval_millis());
    }

    /// Counts the entries up to `sequence` that have no mark as written now.
    pub(crate) fn add_mark_now(&self, sequence: SequenceNumber) {
        if let Some(millis) = self.commit_millis() {
            self.add_mark(millis, sequence);
        }
    }

    /// Records that the entries up to `sequence` followed a time mark of `millis` in the WAL.
    pub(crate) fn add_wal_mark(&self, millis: u64, sequence: SequenceNumber) {
        let Some((mut state, now)) = self.interval().and_then(|_| self.tick()) else { return };
        state.clock.iter_mut().for_each(|clock| clock.raise(Duration::from_millis(millis), now));
        let millis = millis.saturating_add(TIME_MARK_SPAN_MILLIS).min(state.latest_millis());
        state.add(TimeMark { millis, sequence }, self.interval_millis());
    }

    /// Adds the marks of an edit that is in the manifest.
    pub(crate) fn load(&self, marks: &[TimeMark]) {
        let (clock, wall) = match marks {
            [] => return,
            [.., clock, wall] if wall.sequence == clock.sequence && wall.millis < clock.millis => {
                (clock, wall)
            }
            [.., last] => (last, last),
        };
        let mut state = self.state.lock();
        marks.iter().for_each(|&mark| state.add(mark, self.interval_millis()));
        state.saved_sequence = clock.sequence;
        state.saved_reading = Reading {
            time: Duration::from_millis(clock.millis),
            lead: Duration::from_millis(clock.millis - wall.millis),
        };
    }

    /// Returns the marks for an edit that records `last_sequence`: all of them for a snapshot of
    /// the manifest, and otherwise the unsaved ones. They may reach beyond `last_sequence`.
    pub(crate) fn marks_to_save(
        &self,
        last_sequence: SequenceNumber,
        is_snapshot: bool,
    ) -> Vec<TimeMark> {
        let state = self.ticked();
        let saved_sequence = if is_snapshot { 0 } else { state.saved_sequence };
        let start = state.marks.partition_point(|mark| mark.sequence <= saved_sequence);
        let mut marks = state.marks[start..].to_vec();
        let sequence = state.last_sequence().max(self.clock.get().map_or(0, |_| last_sequence));
        let Reading { time, lead } = state.reading();
        let clock_millis = millis(time).max(state.marks.last().map_or(0, |last| last.millis));
        marks.push(TimeMark { millis: clock_millis, sequence });
        if millis(lead) > 0 {
            marks.push(TimeMark { millis: clock_millis - millis(lead), sequence });
        }
        marks
    }

    /// Returns true if the manifest lacks a mark for `last_sequence`, or if the next open could not
    /// derive the current time from the manifest's reading.
    pub(crate) fn needs_save(&self, last_sequence: SequenceNumber) -> bool {
        let state = self.ticked();
        let (saved, now) = (state.saved_reading, state.reading());
        let lifetime = (now.lead / 2).max(READING_LIFETIME_MIN);
        state.saved_sequence < last_sequence
            || now.lead.abs_diff(saved.lead) > STEP_MIN
            || now.lead > STEP_MIN && now.time > saved.time + lifetime
    }

    /// Adopts the saved reading if the expiry clock disagrees with it. A secondary thereby follows
    /// its primary, which may not have seen the same steps of the wall clock.
    pub(crate) fn follow_saved_reading(&self) {
        let Some((mut state, now)) = self.tick() else { return };
        let resumed = ExpiryClock::resume(state.saved_reading, now);
        if resumed.latest().time.abs_diff(state.reading().time) > STEP_MIN {
            state.clock = Some(resumed);
        }
    }

    /// Returns the last sequence number that has a mark.
    pub(crate) fn last_sequence(&self) -> SequenceNumber {
        self.state.lock().last_sequence()
    }

    /// Returns the largest sequence number known to have been written before `millis`, or 0. A mark
    /// from the same millisecond is not used, because its writes may be more recent.
    pub(crate) fn last_sequence_before(&self, millis: u64) -> SequenceNumber {
        self.state.lock().last_sequence_before(millis)
    }

    /// Discards the marks that are past every cutoff, except the newest of them.
    pub(crate) fn discard_old_marks(&self) {
        let mut state = self.state.lock();
        let oldest = state.keyspaces.values().map(|it| state.cutoff_millis(it.retention)).min();
        let count = state.count_before(oldest.unwrap_or(0));
        state.marks.drain(..count.saturating_sub(1));
    }

    /// Discards all marks.
    pub(crate) fn clear_marks(&self) {
        self.state.lock().marks.clear();
    }

    /// Records that the entries of a keyspace up to `sequence` are durably deleted.
    pub(crate) fn record_deleted(&self, id: KeyspaceId, sequence: SequenceNumber) {
        if let Some(keyspace) = self.state.lock().keyspaces.get_mut(&id) {
            keyspace.deleted_through = keyspace.deleted_through.max(sequence);
        }
    }

    /// Stops the cutoffs at the current time. At most one hold may exist.
    pub(crate) fn hold_cutoffs(&self) -> CutoffHold<'_> {
        let mut state = self.ticked();
        state.held_millis = Some(state.latest_millis());
        CutoffHold(self)
    }

    /// Returns true if reads may be hiding entries of the keyspace that are not deleted yet.
    pub(crate) fn is_overdue(&self, id: KeyspaceId) -> bool {
        let state = self.ticked();
        state.keyspaces.get(&id).is_some_and(|keyspace| state.overdue_through(keyspace).is_some())
    }

    /// Returns the sequence numbers across which no job may combine merge operands, because the
    /// older ones are hidden but not deleted yet, and would reappear in the result.
    pub(crate) fn merge_barriers(&self) -> Vec<SequenceNumber> {
        let Some(state) = self.interval().map(|_| self.ticked()) else { return Vec::new() };
        let keyspaces = state.keyspaces.values().filter(|keyspace| keyspace.retention.has_merges);
        keyspaces.filter_map(|keyspace| state.overdue_through(keyspace)).collect()
    }
}
