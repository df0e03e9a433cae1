//! Time to live (TTL): deletes entries that are older than their keyspace's TTL, in bulk and by
//! sequence number.
//!
//! The timeline (`version::timeline`) records when each sequence number was written, in *time
//! marks*. Once a mark is older than a keyspace's TTL, every entry up to its sequence number has
//! expired. Expiry then adds a range tombstone over all keys to the manifest, as a flush would. The
//! ordinary range tombstone code hides the entries, drops whole tables and eventually discards the
//! tombstone. Entries therefore carry no timestamp, and TTL costs one small manifest record per
//! expiry interval (1/32 of the shortest TTL, between 500 ms and 1 hour).
//!
//! Guarantees:
//! 1. No entry expires early, even after a crash, unless the wall clock is set ahead. Sequence
//!    numbers up to a mark are never reused, because the mark's manifest record also records them
//!    as used. If the wall clock briefly jumps ahead, only entries written before the jump expire
//!    early: the database then uses its own clock, which never goes backwards and advances at least
//!    as fast as the monotonic clock.
//! 2. No read that starts more than 4 intervals after an entry's TTL has ended returns that entry.
//!    Merging time marks can take one interval. The other 3 are for noticing that the mark has
//!    expired, flushing the entry's memtable, and writing the range tombstone. After them, reads
//!    hide the entry by themselves, so the guarantee also holds where this module cannot run. A
//!    downtime that looks like the correction of a clock that was set back counts only in part.
//! 3. Expired entries never reappear. An expiry tombstone covers only entries that are already in
//!    tables, and is kept while any table holds an older entry. If it also covered memtable
//!    entries, they would reappear when the tombstone is discarded with the last table it covers.
//!
//! In a keyspace with a TTL, entries keep their sequence numbers even in the last level. Merge
//! operands that have been combined take the sequence number of the newest operand.
//!
//! Entries that exist when a keyspace first gets a TTL (see `admin::keyspace_options`) count as
//! written at that time. So do entries that have no mark when the database is opened, which only a
//! repair or a crash of release 0.2.0 or earlier leaves behind.
//!
//! `planted(..)` enables a deliberate bug for mutation testing. It is false in normal builds.

use crate::base::error::Result;
use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::options::MEMTABLE_COUNT_MAX;
use crate::base::planted::{Bug, planted};
use crate::base::range_tombstones::RangeTombstone;
use crate::base::sync::MutexGuard;
use crate::db::state::DbInner;
use crate::format::edit::VersionEdit;
use crate::format::table_info::TableInfo;
use crate::version::read_state::ReadState;
use crate::version::set::VersionSet;
use crate::version::timeline::CutoffHold;
use std::time::Duration;

/// The work for one run of expiry.
struct ExpiryPlan {
    edit: VersionEdit,
    /// The highest sequence number that has expired in any keyspace.
    expired_sequence: SequenceNumber,
    /// The sequence number up to which each keyspace is deleted once the edit is installed.
    deleted_through: Vec<(KeyspaceId, SequenceNumber)>,
}

impl DbInner {
    /// Returns how often expiry runs, or `None` if no keyspace has a TTL.
    pub(crate) fn expiry_interval(&self) -> Option<Duration> {
        self.expiry.timeline.interval()
    }

    /// Saves the time marks and expires old entries. Returns true if it added a range tombstone or
    /// froze a memtable. Does nothing if the interval has not elapsed or another thread is running
    /// expiry.
    pub(crate) fn expire(&self) -> Result<bool> {
        let Some(mut last_run) = self.expiry.last_run.try_lock() else { return Ok(false) };
        if self.check_modifiable().is_err() {
            return Ok(false);
        }
        let Some(interval) = self.expiry_interval() else { return Ok(false) };
        let now = self.environment.clock.now();
        if last_run.is_some_and(|last_run| now < last_run + interval) {
            return Ok(false);
        }
        *last_run = Some(now);
        self.run_expiry()
    }

    fn run_expiry(&self) -> Result<bool> {
        // This takes the commit lock, so it must be called before `versions` is locked.
        let flushed_sequence = self.flushed_sequence();
        let plan = self.plan_expiry(&self.versions.lock(), flushed_sequence);
        let adds_tombstones = !plan.edit.range_deletes.is_empty();
        let did_freeze = self.freeze_expired(plan.expired_sequence)?;
        if adds_tombstones || plan.edit.last_sequence.is_some() {
            self.install_expiry(plan.edit)?;
        }
        for (id, sequence) in plan.deleted_through {
            self.expiry.timeline.record_deleted(id, sequence);
        }
        self.expiry.timeline.discard_old_marks();
        Ok(did_freeze || adds_tombstones)
    }

    /// Installs an expiry edit. If a range tombstone has a sequence number above the last commit's,
    /// consumes that number, so that all readers see the tombstone and no commit is assigned the
    /// same number.
    fn install_expiry(&self, edit: VersionEdit) -> Result<()> {
        let tombstone_sequence = edit.range_deletes.iter().map(|(_, range)| range.sequence).max();
        let commit = self.commit.lock();
        let Some(sequence) = tombstone_sequence
            .filter(|&tombstone_sequence| tombstone_sequence > commit.last_sequence)
        else {
            drop(commit);
            return self.install(&edit, ReadState::with_versions);
        };
        // The tombstone only reaches this sequence number if all earlier entries are in tables.
        self.install_with_sequence(sequence, commit, self.versions.lock(), edit)
    }

    /// Suspends expiry until the returned guard is dropped. Must be called before taking any other
    /// lock.
    pub(crate) fn pause_expiry(&self) -> MutexGuard<'_, Option<Duration>> {
        self.expiry.last_run.lock()
    }

    /// Durably deletes the entries of a keyspace that reads hide, and hides no more until the
    /// result is dropped. A longer TTL then cannot bring any entry back. Expiry must be paused.
    pub(crate) fn finish_overdue_expiry(&self, id: KeyspaceId) -> Result<CutoffHold<'_>> {
        let hold = self.expiry.timeline.hold_cutoffs();
        if self.expiry.timeline.is_overdue(id) {
            self.flush_all()?;
            self.run_expiry()?;
        }
        Ok(hold)
    }

    /// Returns the sequence number up to which all entries have been flushed to tables.
    fn flushed_sequence(&self) -> SequenceNumber {
        let commit = self.commit.lock();
        let active_base_sequence = if commit.active.is_empty() {
            commit.last_sequence
        } else {
            commit.active_base_sequence
        };
        let state = self.schedule.state.lock();
        state.frozen.front().map_or(active_base_sequence, |frozen| frozen.base_sequence)
    }

    /// Freezes the active generation (the memtables that receive writes) if it holds expired
    /// entries, because an expiry tombstone may only cover entries in tables. Returns true if it
    /// froze the generation.
    fn freeze_expired(&self, expired_sequence: SequenceNumber) -> Result<bool> {
        let mut commit = self.commit.lock();
        let holds_expired =
            !commit.active.is_empty() && commit.active_base_sequence < expired_sequence;
        let can_freeze = (self.schedule.frozen_count() as u64) < MEMTABLE_COUNT_MAX - 1;
        if holds_expired && can_freeze {
            self.freeze(&mut commit, 0)?;
        }
        Ok(holds_expired && can_freeze)
    }

    /// Computes the range tombstones to write now. Entries above `flushed_sequence` may still be in
    /// memtables, so the tombstones do not cover them.
    fn plan_expiry(&self, versions: &VersionSet, flushed_sequence: SequenceNumber) -> ExpiryPlan {
        // The version set adds the time marks to an edit that records the last sequence number.
        let last_sequence = Some(self.current.visible_sequence())
            .filter(|&sequence| self.expiry.timeline.needs_save(sequence));
        let mut edit = VersionEdit { last_sequence, ..VersionEdit::default() };
        let now_millis = versions.timeline().now_millis();
        let (mut expired_sequence, mut deleted_through) = (0, Vec::new());
        for keyspace in versions.keyspaces().iter() {
            let Some(ttl) = keyspace.record.options.ttl else { continue };
            let cutoff_millis = now_millis.saturating_sub(ttl.as_millis() as u64);
            let ignore_ttl = planted(Bug::TtlExpiresEarly);
            let sequence =
                versions.last_sequence_before(if ignore_ttl { now_millis } else { cutoff_millis });
            expired_sequence = expired_sequence.max(sequence);
            let sequence = sequence.min(flushed_sequence);
            deleted_through.push((keyspace.record.id, sequence));
            let (version, tombstones) = (&keyspace.version, keyspace.version.range_tombstones());
            let is_covered = |info: &TableInfo| {
                let covering_sequence =
                    || tombstones.fully_covered_since(&info.smallest, &info.largest, sequence);
                !tombstones.is_empty() && covering_sequence().is_some()
            };
            // Do not rely on `TableInfo::applied`, the sequence number up to which range tombstones
            // have been applied to a table. It does not account for a tombstone that is added now
            // with an older sequence number.
            let mut tables = version.levels().iter().flat_map(|level| level.tables());
            let is_needed = tables
                .any(|table| table.info().sequence_min <= sequence && !is_covered(table.info()));
            if sequence > 0 && is_needed {
                // A range tombstone hides only entries below its own sequence number. Add 1 to
                // include the entry at the mark. The range covers all keys: `[0]` is the smallest
                // key, and an empty end is unbounded.
                let tombstone_sequence = sequence + 1;
                let range = RangeTombstone {
                    start: vec![0],
                    end: Vec::new(),
                    sequence: tombstone_sequence,
                };
                edit.range_deletes.push((keyspace.record.id, range));
            }
        }
        // Entries whose sequence numbers were zeroed before the keyspace had a TTL count as written
        // when the TTL was set, so marks from before that time must not expire anything.
        edit.range_deletes.retain(|(id, range)| {
            let expires_from =
                versions.live_keyspace(*id).map_or(0, |keyspace| keyspace.record.expires_from);
            range.sequence > expires_from
        });
        edit.expiry_sequences =
            edit.range_deletes.iter().map(|(id, range)| (*id, range.sequence)).collect();
        ExpiryPlan { edit, expired_sequence, deleted_through }
    }
}
