//! Reviews the garbage of the database periodically, and whenever disk space is short.
//!
//! The compaction picker sees only tables and their metadata in the manifest. A review flushes the
//! deletes that are still in the memtables, measures what range deletes have emptied, and shrinks
//! the WAL and the ballast to what the writes need.

use crate::base::error::{Error, Result};
use crate::base::key::SequenceNumber;
use crate::base::options::MEMTABLE_COUNT_MAX;
use crate::base::range_tombstones::RangeTombstones;
use crate::db::state::{Ballast, DbInner, REVIEW_INTERVAL};
use crate::job::reclaim::{Totals, freed_by_deleting};
use crate::job::space::{Assessment, DISK_BLOCK_BYTES};
use crate::mem::memtable::Memtable;
use crate::version::table::Table;
use crate::version::tables::Version;
use std::sync::Arc;
use std::time::Duration;

/// No flush is started to free less than this, unless the disk is full.
const FLUSH_YIELD_BYTES_MIN: u64 = 1 << 20;
/// Even then, a flush must free much more than the disk blocks of the files that it creates.
const FULL_YIELD_BYTES_MIN: u64 = 8 * DISK_BLOCK_BYTES;
/// Under writes, a flush must free the data divided by this, or `FLUSH_YIELD_BYTES_MAX`. An early
/// flush also brings the next compaction of L0 closer.
const FLUSH_YIELD_DIVISOR: u64 = 8;
const FLUSH_YIELD_BYTES_MAX: u64 = 32 << 20;
/// A table whose entries all expire within this time is left to be dropped, which costs nothing.
const EXPIRY_WAIT_MILLIS: u64 = 20_000;

impl DbInner {
    /// Does nothing unless a review is due or space is short. Returns true if it started a flush.
    ///
    /// # Errors
    /// Fails if a table's index cannot be read. That is retried once per review interval.
    pub(crate) fn review_garbage(&self) -> Result<bool> {
        if self.check_modifiable().is_err() {
            return Ok(false);
        }
        let (now, lsn) = (self.environment.clock.now(), self.wal.appended_lsn());
        let generation = self.current.state().active.number();
        let mut state = self.schedule.state.lock();
        let is_idle = self.is_idle(&mut state);
        let activity = &mut state.activity;
        let is_due = now >= activity.reviewed_at + REVIEW_INTERVAL;
        let has_switched = activity.generation != generation;
        let is_quiet = lsn.saturating_sub(activity.wal_lsn) < self.options.write_buffer_bytes() / 8;
        if is_due {
            (activity.reviewed_at, activity.generation, activity.wal_lsn) = (now, generation, lsn);
        }
        let should_retry = is_due && std::mem::take(&mut activity.has_unmeasured_table);
        drop(state);
        if should_retry {
            let read_state = self.current.state_full();
            let tables = read_state.versions.iter().flat_map(|version| version.tables());
            tables.for_each(|(_, table)| table.forget_measurement());
        }

        let space = self.assess_space();
        let is_full = self.health.is_disk_full();
        if !(is_due || is_idle || is_full || space.is_urgent() || space.is_tight()) {
            return Ok(false);
        }
        self.measure_deleted_ranges()?;
        if is_due {
            let versions = self.versions.lock();
            self.update_data_size(&versions);
            let oldest_snapshot = self.snapshots.oldest();
            let sizes = versions
                .keyspaces()
                .entries()
                .map(|(id, keyspace)| (id, keyspace.version.size(oldest_snapshot)));
            self.schedule.state.lock().activity.review(sizes);
        }
        // Spare WAL files and the ballast count against the target too.
        if space.is_tight() || space.pressure() > 0.0 || is_idle || is_due && is_quiet {
            self.free_unused_space(&space);
        } else if is_due {
            self.grow_ballast(&space);
        }
        if space.is_tight()
            && let Some(mut commit) = self.commit.try_lock()
        {
            // Other programs may have taken the space for which writers still have credit.
            commit.space_credit_bytes = 0;
        }
        let yield_bytes_min = match space.usage.data.file_bytes / FLUSH_YIELD_DIVISOR {
            _ if is_full => {
                (space.resume_bytes() / 2).clamp(FULL_YIELD_BYTES_MIN, FLUSH_YIELD_BYTES_MIN / 2)
            }
            _ if is_idle => FLUSH_YIELD_BYTES_MIN,
            // Memtables that fill up within an interval are flushed soon enough.
            bytes if is_due && (is_quiet || !has_switched) => {
                bytes.clamp(FLUSH_YIELD_BYTES_MIN, FLUSH_YIELD_BYTES_MAX)
            }
            _ => return Ok(false),
        };
        let yield_bytes = self.flush_yield();
        // A range delete may be meant to remove the table that cannot be read.
        let did_freeze =
            !matches!(yield_bytes, Ok(bytes) if bytes < yield_bytes_min) && self.try_freeze();
        match yield_bytes {
            Err(error) if did_freeze => Err(error),
            _ => Ok(did_freeze),
        }
    }

    /// Frees the WAL files that hold no live records, and fits the ballast to the unflushed data.
    pub(super) fn free_unused_space(&self, space: &Assessment) {
        // A failure poisons the WAL or marks the disk as full, and the health state reports it.
        if self.wal.has_undrained_release() {
            let _recorded = self.wal.drain().map_err(|error| self.record_failure(error));
        }
        self.wal.free_unused_space();
        self.ballast.resize(match space.is_tight() {
            // The reserve takes over. A ballast that was released stays so until writes resume.
            true => Ballast::size_for(space, 0).min(self.ballast.bytes()),
            false => Ballast::size_for(space, self.unflushed_bytes()),
        });
    }

    /// Extends the ballast to what the memtables of a busy database can hold, if there is room.
    fn grow_ballast(&self, space: &Assessment) {
        let memtable_bytes = space.usage.memtable_bytes.min(space.step_bytes);
        // The tables of many keyspaces can take far more than their memtables.
        let flush_bytes = (MEMTABLE_COUNT_MAX * memtable_bytes).max(2 * self.unflushed_bytes());
        let bytes = Ballast::size_for(space, flush_bytes);
        if 2 * bytes.saturating_sub(self.ballast.bytes()) < space.headroom_bytes() {
            self.ballast.resize(bytes);
        }
    }

    /// Estimates how much of the WAL and of the tables a flush of the active memtables would free.
    fn flush_yield(&self) -> Result<u64> {
        let read_state = self.current.state_full();
        let memtables = read_state.active.memtables().filter(|(_, memtable)| !memtable.is_empty());
        let yields = memtables
            .filter_map(|(id, memtable)| Some(flush_yield(memtable, read_state.version(id)?)));
        Ok(read_state.active.dropped_bytes() + yields.sum::<Result<u64>>()?)
    }

    /// Freezes the active memtables, unless they are empty or a flush is pending.
    fn try_freeze(&self) -> bool {
        // A failure here can be ignored: the next writer gets it from the health state or by
        // retrying the switch.
        let mut commit = self.commit.lock();
        !commit.active.is_empty()
            && self.schedule.frozen_count() == 0
            && self.check_modifiable().is_ok()
            && self.freeze(&mut commit, 0).is_ok()
    }

    /// Records in each table how much of it the range tombstones cover, unless that is known.
    fn measure_deleted_ranges(&self) -> Result<()> {
        let keyspaces: Vec<(Arc<Version>, Expiry)> = {
            let versions = self.versions.lock();
            let with_ranges = versions
                .keyspaces()
                .iter()
                .filter(|state| !state.version.range_tombstones().is_empty());
            let expiring_sequence = |ttl: std::time::Duration| {
                let millis = versions.timeline().now_millis() + EXPIRY_WAIT_MILLIS;
                versions.last_sequence_before(millis.saturating_sub(ttl.as_millis() as u64))
            };
            let expiries = with_ranges.map(|state| {
                let soon_sequence = state.record.options.ttl.map_or(0, expiring_sequence);
                (
                    Arc::clone(&state.version),
                    Expiry { sequence: state.expired_sequence, soon_sequence },
                )
            });
            expiries.collect()
        };
        let (mut has_changed, mut result) = (false, Ok(()));
        for (version, expiry) in keyspaces {
            let tombstones = version.range_tombstones();
            // Expiry adds range tombstones that are older than others, so both numbers identify
            // them.
            let newest = tombstones.newest_visible(SequenceNumber::MAX) + expiry.sequence;
            let tables = version.tables_with_unapplied_tombstones().iter();
            for (_, table) in tables.filter(|(_, table)| table.begin_measuring(newest)) {
                let info = table.info();
                let applied = info.applied.max(info.sequence_min).max(expiry.sequence);
                let deleted_bytes =
                    deleted_bytes(table, tombstones, applied).unwrap_or_else(|error| {
                        result = Err(error);
                        0
                    });
                table.set_deleted_bytes(deleted_bytes.max(expiry.expired_bytes(table)));
                has_changed = true;
            }
        }
        if result.is_err() {
            self.schedule.state.lock().activity.has_unmeasured_table = true;
        }
        if has_changed {
            self.update_data_size(&self.versions.lock());
        }
        result
    }

    /// Runs the background work that may free space, or awaits it for up to `time`, for a writer
    /// that has none. Returns false if there is no such work, or if it fails.
    pub(crate) fn wait_for_space(&self, space: &Assessment, time: Duration) -> Result<bool> {
        let file_operation = self.begin_file_operation()?;
        self.measure_deleted_ranges()?;
        self.free_unused_space(space);
        let has_deleted = self.make_room_for_flush()? | self.delete_obsolete_tables();
        drop(file_operation);
        if has_deleted {
            return Ok(true);
        }
        if self.is_manual() {
            // The caller reports the lack of space, and the statistics have the job's error.
            return Ok(self.step().unwrap_or(false));
        }
        self.wait_for_jobs(time)
    }

    /// Like `wait_for_space`, for a writer that is above the target. Deletes files only if the
    /// shared threads may all be busy with other databases, because that can take hundreds of
    /// milliseconds.
    pub(crate) fn wait_for_collection(&self, space: &Assessment, time: Duration) -> Result<bool> {
        let is_unattended = self.resources.shared_pool().is_some()
            && self.schedule.state.lock().running_compactions == 0;
        if is_unattended { self.wait_for_space(space, time) } else { self.wait_for_jobs(time) }
    }

    /// Awaits a flush or compaction for up to `time`. Returns false if there is none, or if they
    /// fail, and [`Error::Closed`] if the database is closing.
    fn wait_for_jobs(&self, time: Duration) -> Result<bool> {
        if !self.has_pending_jobs() {
            return Ok(false);
        }
        let mut state = self.schedule.state.lock();
        if state.closing {
            return Err(Error::Closed);
        }
        // No automatic compaction can clear its error while a manual one runs.
        let is_failing = state.flush_error.is_some()
            || state.compaction_error.is_some() && state.manual_compactions == 0;
        if !is_failing && state.running_compactions + state.manual_compactions == 0 {
            state.wake_count += 1;
            self.schedule.work_available.notify_all();
        }
        let _bypass = self.jobs.cpu_throttle.bypass();
        self.schedule.job_finished.wait_for(&mut state, time);
        Ok(!is_failing)
    }
}

/// The progress of TTL expiry in a keyspace.
#[derive(Clone, Copy)]
struct Expiry {
    /// The entries below this sequence number have expired.
    sequence: SequenceNumber,
    /// The entries up to this sequence number expire within `EXPIRY_WAIT_MILLIS`.
    soon_sequence: SequenceNumber,
}

impl Expiry {
    /// Estimates the size of a table's expired data blocks from its range of sequence numbers.
    /// Returns 0 if the rest expires soon too.
    fn expired_bytes(self, table: &Table) -> u64 {
        let info = table.info();
        if info.sequence_max <= self.soon_sequence {
            return 0;
        }
        let expired_count = self.sequence.saturating_sub(info.sequence_min);
        let share = expired_count as f64 / (info.sequence_max - info.sequence_min + 1) as f64;
        (share.min(1.0) * info.tail_offset as f64) as u64
    }
}

/// Estimates how much of the WAL and of the tables of `version` a flush of `memtable` would free.
fn flush_yield(memtable: &Memtable, version: &Version) -> Result<u64> {
    let older = Totals::of(version.tables().map(|(_, table)| table.info()));
    let entries = memtable.len();
    // Writers may add entries between the two reads.
    let tombstones = memtable.tombstone_count().min(entries);
    let hidden_in_memtable = memtable.data_bytes() / (entries - tombstones).max(1) * tombstones;
    let mut bytes = older.hidden_by(entries, tombstones);
    if memtable.range_tombstone_bytes() == 0 {
        return Ok(bytes + hidden_in_memtable.min(memtable.data_bytes()));
    }
    let ranges = memtable.range_tombstones(&[]);
    for (_, table) in version.tables() {
        bytes += freed_by_deleting(table.info(), deleted_bytes(table, &ranges, 0)?);
    }
    Ok(bytes + memtable.data_bytes())
}

/// Like [`Version::deleted_bytes`], but a corrupt table counts as intact data. Its reads report it.
fn deleted_bytes(
    table: &Table,
    tombstones: &RangeTombstones,
    after_sequence: SequenceNumber,
) -> Result<u64> {
    match Version::deleted_bytes(table, tombstones, after_sequence) {
        Err(Error::Corruption { .. }) => Ok(0),
        result => result,
    }
}
