//! Admits writes according to the disk space that they need.
//!
//! Writers spend a *credit* of bytes under the commit lock, and measure the space only when it runs
//! out. Without headroom, a writer waits while background work frees space. If none can be freed,
//! the database rejects the writes that add data, and only deletes and marked batches continue, on
//! their shares of the reserve. [`job::space`](crate::job::space) defines these terms. Before
//! that, a write may [wait for the target](super::target_wait).

use crate::base::error::{Error, Result};
use crate::base::key::Kind;
use crate::base::options::MEMTABLE_COUNT_MAX;
use crate::base::planted::{Bug, planted};
use crate::base::sync::MutexGuard;
use crate::base::sync::atomic::Ordering;
use crate::db::state::{CommitState, DbInner, Reservation, SpaceAccounts};
use crate::db::write::record::{Record, WriteClass};
use crate::db::write::target_wait::{JOB_WAIT, TargetPermit};
use crate::format::batch::{BatchReader, Operation};
use crate::job::new_tables::{KEY_COPIES, TABLE_OVERHEAD_BYTES_MAX, TableCounts};
use crate::job::space::Assessment;
use crate::version::garbage::DataSize;
use std::time::Duration;

/// The bounds of a credit. The upper one limits what is written before the database notices that
/// other programs have filled the disk.
const CREDIT_BYTES_MIN: u64 = 64 << 10;
const CREDIT_BYTES_MAX: u64 = 8 << 20;
/// The size of the smallest operation: a delete of a 1-byte key.
const OPERATION_BYTES_MIN: u64 = 4;
/// A byte is stored in the WAL, in a table, and possibly in a change file at the same time.
const COPIES: u64 = 3;
/// The copies for which a write needs headroom under the target, which excludes change files.
const TARGET_COPIES: u64 = COPIES - 1;
/// A writer that has waited for space retries this often before it gives up. Readers may be about
/// to release obsolete files, and file systems report freed space with a delay.
const RETRY_COUNT: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// A delete that pauses begins no further wait after this long.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// The number of flushes that a write may start while it waits, unless it is a small delete.
const FLUSH_COUNT_MAX: u32 = 3;

/// The most space that a marked batch of range deletes may take from the share of the deletes.
const MARKED_RANGE_DELETE_BYTES_MAX: u64 = 32 << 10;

fn acts_as_range_delete(class: WriteClass, bytes: u64) -> bool {
    class == WriteClass::RangeDelete
        || class == WriteClass::MarkedRangeDelete && bytes <= MARKED_RANGE_DELETE_BYTES_MAX
}

/// Counts a delete as waiting for space until it is dropped.
struct WaitingDelete<'a>(&'a SpaceAccounts);

impl<'a> WaitingDelete<'a> {
    fn new(accounts: &'a SpaceAccounts) -> WaitingDelete<'a> {
        accounts.waiting_deletes.fetch_add(1, Ordering::Relaxed);
        WaitingDelete(accounts)
    }
}

impl Drop for WaitingDelete<'_> {
    fn drop(&mut self) {
        self.0.waiting_deletes.fetch_sub(1, Ordering::Relaxed);
    }
}

impl DbInner {
    /// Returns an error if the database does not accept writes of `class`.
    #[inline(always)]
    pub(crate) fn check_accepts(&self, class: WriteClass) -> Result<()> {
        if self.health.is_healthy() { Ok(()) } else { self.check_impaired(class) }
    }

    #[cold]
    fn check_impaired(&self, class: WriteClass) -> Result<()> {
        match class {
            WriteClass::Ordinary => self.check_writable(),
            WriteClass::Marked | WriteClass::MarkedRangeDelete => self.check_modifiable(),
            WriteClass::Delete | WriteClass::RangeDelete => {
                self.space.has_new_garbage.store(true, Ordering::Relaxed);
                self.check_loggable()
            }
        }
    }

    /// Like `check_accepts`, for the start of a write that may block. On a full database, the first
    /// write after a delete waits for the space that it frees. Must be called without any lock.
    #[inline(always)]
    pub(super) fn await_acceptance(&self, class: WriteClass) -> Result<()> {
        if self.health.is_healthy() { Ok(()) } else { self.await_impaired(class) }
    }

    #[cold]
    fn await_impaired(&self, class: WriteClass) -> Result<()> {
        let has_new_garbage = self.space.has_new_garbage.load(Ordering::Relaxed);
        if class == WriteClass::Ordinary && has_new_garbage && self.health.is_recovery_deferred() {
            self.try_resume();
        }
        if class == WriteClass::Ordinary
            && self.check_modifiable().is_ok()
            && self.space.has_new_garbage.swap(false, Ordering::Relaxed)
        {
            let _stall = self.begin_stall();
            let mut has_flushed = false;
            while self.health.is_disk_full() && !self.try_resume() {
                // Other threads can provide a reason for a flush forever.
                let has_frozen = !has_flushed && self.review_garbage()?;
                has_flushed |= has_frozen;
                let space = self.assess_space();
                let is_hopeless = self.schedule.frozen_count() == 0 && !self.can_free(&space, 0);
                if !self.wait_for_space(&space, JOB_WAIT)? || is_hopeless {
                    self.try_resume();
                    break;
                }
            }
        }
        self.check_impaired(class)
    }

    /// Renews the credit, so that it covers `record`, which has `bytes`. May release the commit
    /// lock to wait.
    #[cold]
    pub(super) fn renew_credit<'a>(
        &'a self,
        commit: MutexGuard<'a, CommitState>,
        record @ Record { class, .. }: Record<'_>,
        bytes: u64,
    ) -> Result<MutexGuard<'a, CommitState>> {
        let (mut commit, TargetPermit { mut space, allowance_bytes }) =
            self.await_target(commit, bytes, TARGET_COPIES * bytes, class == WriteClass::Ordinary)?;
        loop {
            let needed_bytes =
                COPIES * bytes + self.new_table_bytes(&commit, &space, record, bytes);
            if !space.capacity.is_below(needed_bytes) {
                break;
            }
            drop(commit);
            space = self.admit(needed_bytes, class)?;
            let is_delete = class == WriteClass::MarkedRangeDelete
                && !self.fits_marked_share(&space, needed_bytes);
            if is_delete {
                self.space.has_new_garbage.store(true, Ordering::Relaxed);
            } else if class.is_marked() {
                self.record_marked_write(COPIES * bytes);
            }
            commit = self.commit.lock();
            if class != WriteClass::Ordinary {
                break;
            }
            // Writers that were admitted together may have taken the headroom. The loop repeats
            // only if another write has proceeded.
            space = self.assess_space();
        }
        let flush_bytes = space.flush_bytes().unwrap_or(u64::MAX);
        // The earlier flushes may be waiting for the space that this range delete frees.
        let may_unblock_flush =
            acts_as_range_delete(class, COPIES * bytes) && self.health.is_disk_full();
        if commit.active.used_bytes() as u64 >= flush_bytes && !may_unblock_flush {
            let _reservation = self.reserve_while_stalled(bytes);
            commit = self.freeze_when_possible(commit, flush_bytes)?;
            space = self.assess_space();
        }
        // The credit is shared, so a write that uses the reserve must leave none.
        let credit_bytes = (space.headroom_bytes() / 16)
            .clamp(CREDIT_BYTES_MIN, CREDIT_BYTES_MAX)
            .min(space.capacity.headroom_bytes.max(0) as u64 / (2 * COPIES))
            .min(flush_bytes.saturating_sub(commit.active.used_bytes() as u64));
        // Even the smallest writes must not add more tables than half of the headroom can hold.
        let table_count =
            space.capacity.headroom_bytes.max(0) as u64 / 2 / TABLE_OVERHEAD_BYTES_MAX;
        let TableCounts { written, possible } = space.usage.active_tables;
        let table_credit_bytes = if possible - written > table_count {
            table_count * OPERATION_BYTES_MIN
        } else {
            u64::MAX
        };
        let limit_bytes = allowance_bytes.unwrap_or(u64::MAX).min(table_credit_bytes);
        commit.space_credit_bytes = credit_bytes.min(limit_bytes).max(bytes);
        Ok(commit)
    }

    /// Returns the space for the tables that `record` adds to the next flush, apart from its
    /// entries. Returns 0 if the headroom is so large that this cannot matter.
    fn new_table_bytes(
        &self,
        commit: &CommitState,
        space: &Assessment,
        Record { parts, count, cost, class }: Record<'_>,
        bytes: u64,
    ) -> u64 {
        let bytes_max = u64::from(count) * TABLE_OVERHEAD_BYTES_MAX + (COPIES + KEY_COPIES) * bytes;
        // The reserve covers the table of one delete. The next write counts it.
        if !space.capacity.is_below(bytes_max) || class == WriteClass::Delete && count == 1 {
            return 0;
        }
        let (encoded, read_state) = (parts.concat(), self.current.state());
        let is_first = !commit.active.has_room(cost)
            || space.flush_bytes().is_some_and(|it| commit.active.used_bytes() as u64 >= it);
        let may_add_table = |operation: &Operation<'_>| {
            let version = read_state.version(operation.keyspace);
            let memtable = commit.active.memtable(operation.keyspace);
            operation.kind != Kind::DeleteRange
                && (is_first
                    || memtable
                        .is_some_and(|it| it.longest_key_bytes() < operation.key.len() as u64)
                    || version.is_some_and(|it| !it.guard_keys().keys().is_empty()))
        };
        let operations = BatchReader::new(&encoded, count).flatten().filter(may_add_table);
        self.table_overhead_bytes(operations.map(|it| (it.keyspace, it.key, it.value)))
    }

    /// Reserves the space of an admitted write of `bytes` while it waits for a flush, so that other
    /// writers do not count on the same headroom.
    pub(super) fn reserve_while_stalled(&self, bytes: u64) -> Reservation<'_> {
        self.space.reserve_for_write(COPIES * bytes)
    }

    /// Admits files of `file_bytes` that bypass the memtables, and reserves the `bytes` of headroom
    /// that they need.
    pub(crate) fn admit_files(
        &self,
        file_bytes: u64,
        bytes: u64,
        class: WriteClass,
    ) -> Result<Reservation<'_>> {
        self.check_modifiable()?;
        let is_ordinary = class == WriteClass::Ordinary;
        let (mut commit, TargetPermit { mut space, .. }) =
            self.await_target(self.commit.lock(), file_bytes, file_bytes, is_ordinary)?;
        self.check_accepts(class)?;
        // The lock keeps concurrent callers from counting on the same space.
        while !self.has_space(&space, bytes, class) {
            drop(commit);
            self.admit(bytes, class)?;
            commit = self.commit.lock();
            space = self.assess_space();
        }
        if class.is_marked() {
            self.record_marked_write(bytes);
        }
        Ok(self.space.reserve_for_write(bytes))
    }

    /// Admits ingested tables of the given sizes, of which `linked_bytes` are hard links and take
    /// only from the quota. The tables can be of any size, so the reserve must also be able to grow
    /// by the largest one.
    pub(crate) fn admit_ingest(
        &self,
        sizes: impl Iterator<Item = u64> + Clone,
        linked_bytes: u64,
    ) -> Result<Reservation<'_>> {
        let (space, largest_bytes) = (self.assess_space(), sizes.clone().max().unwrap_or(0));
        let free_bytes = linked_bytes.min(space.quota_excess_bytes(self.options.disk_quota));
        let total_bytes = sizes.sum::<u64>();
        let bytes =
            total_bytes - free_bytes + space.reserve_growth(total_bytes, free_bytes, largest_bytes);
        self.admit_files(total_bytes, bytes, WriteClass::Ordinary)
    }

    fn has_space(&self, space: &Assessment, bytes: u64, class: WriteClass) -> bool {
        !space.capacity.is_below(bytes)
            || match class {
                WriteClass::Ordinary => false,
                WriteClass::Marked => self.fits_marked_share(space, bytes),
                WriteClass::MarkedRangeDelete => {
                    self.fits_marked_share(space, bytes)
                        || acts_as_range_delete(class, bytes)
                            && self.fits_delete_share(space, bytes)
                }
                // `planted` is always false except in mutation-testing builds.
                _ if planted(Bug::FullDiskRejectsDeletes) => false,
                WriteClass::Delete | WriteClass::RangeDelete => {
                    self.fits_delete_share(space, bytes)
                }
            }
    }

    /// Waits until a write of `class` may take `bytes`. Must be called without any lock.
    fn admit(&self, bytes: u64, class: WriteClass) -> Result<Assessment> {
        let (mut stall, mut waiting_delete, mut retries) = (None, None, 0);
        let mut space = self.assess_space();
        let (mut slack_bytes, mut flush_count) = (0, 0);
        loop {
            self.check_accepts(class)?;
            if self.has_space(&space, bytes + std::mem::take(&mut slack_bytes), class) {
                let pauses = class == WriteClass::Delete
                    && stall.is_none()
                    && self.charge_delete(&space, bytes);
                return Ok(if pauses { self.pause_delete(space, bytes) } else { space });
            }
            let needs_headroom = bytes > class.share_bytes(space.capacity.reserve_bytes);
            if matches!(class, WriteClass::Delete | WriteClass::RangeDelete) && !needs_headroom {
                waiting_delete.get_or_insert_with(|| WaitingDelete::new(&self.space));
            }
            stall.get_or_insert_with(|| self.begin_stall());
            let has_progressed = self.wait_for_space(&space, JOB_WAIT)?;
            space = self.assess_space();
            // Compactions that free nothing can go on for a long time.
            let is_hopeless = needs_headroom && !self.can_free(&space, bytes);
            // A flush may reveal garbage, but other writers can provide a reason for one forever.
            let has_flushed = (!has_progressed || is_hopeless)
                && (flush_count < FLUSH_COUNT_MAX || waiting_delete.is_some())
                && self.flush_to_free_space(&space)?;
            flush_count += u32::from(has_flushed);
            if has_progressed && !is_hopeless || has_flushed {
                retries = RETRY_COUNT;
                // Otherwise the next delete would wait too, and each would be flushed to its own
                // files.
                let share_bytes = class.share_bytes(space.capacity.reserve_bytes);
                slack_bytes = waiting_delete.as_ref().map_or(0, |_| share_bytes / 2);
            } else if !self.has_space(&space, bytes, class) {
                if waiting_delete.is_some() && self.renew_delete_share(&space) {
                    continue;
                }
                if acts_as_range_delete(class, bytes) && self.take_overdraft(bytes) {
                    return Ok(space);
                }
                if retries == 0 {
                    return Err(self.reject(&space));
                }
                retries -= 1;
                self.environment.clock.sleep(RETRY_DELAY);
            }
        }
    }

    /// Gives background work a limited time to restore the reserve, before an admitted delete of
    /// `bytes` takes more of it.
    fn pause_delete(&self, mut space: Assessment, bytes: u64) -> Assessment {
        let (_stall, _waiting) = (self.begin_stall(), WaitingDelete::new(&self.space));
        let deadline = self.environment.clock.now() + PAUSE_MAX;
        while space.is_reserve_short(bytes) && self.environment.clock.now() < deadline {
            // The delete does not depend on this work, and the statistics have a job's error.
            if !self.wait_for_space(&space, JOB_WAIT).unwrap_or(false) {
                break;
            }
            space = self.assess_space();
        }
        space
    }

    /// Returns true if background work can be expected to raise the headroom to `bytes`.
    fn can_free(&self, space: &Assessment, bytes: u64) -> bool {
        let obsolete_bytes = self.table_context.obsolete_bytes.load(Ordering::Relaxed);
        let spare_bytes = self.wal.segment_file_bytes() + self.ballast.bytes();
        let missing_bytes = bytes.saturating_add_signed(-space.capacity.headroom_bytes);
        let DataSize { garbage_bytes, padding_bytes, .. } = space.usage.data;
        // Merges of small tables free a part of the padding.
        garbage_bytes + padding_bytes + space.usage.pending_bytes + obsolete_bytes + spare_bytes
            >= missing_bytes
    }

    /// Freezes the active memtables if their flush frees a part of the WAL or applies deletes.
    fn flush_to_free_space(&self, space: &Assessment) -> Result<bool> {
        let mut commit = self.commit.lock();
        self.check_modifiable()?;
        let active = &commit.active;
        let is_worthwhile =
            active.has_deletes() || active.used_bytes() as u64 >= space.resume_bytes() / 4;
        if active.is_empty() || !is_worthwhile || self.schedule.frozen_count() > 0 {
            return Ok(false);
        }
        self.freeze(&mut commit, 0).map(|()| true)
    }

    /// Freezes the active memtables if they hold at least `bytes`, after waiting for a flush if too
    /// many are frozen.
    fn freeze_when_possible<'a>(
        &'a self,
        mut commit: MutexGuard<'a, CommitState>,
        bytes: u64,
    ) -> Result<MutexGuard<'a, CommitState>> {
        let mut stall = None;
        while commit.active.used_bytes() as u64 >= bytes && !commit.active.is_empty() {
            self.check_modifiable()?;
            if (self.schedule.frozen_count() as u64) < MEMTABLE_COUNT_MAX - 1 {
                self.freeze(&mut commit, 0)?;
            } else {
                stall.get_or_insert_with(|| self.begin_stall());
                commit = self.wait_for_flush(commit)?;
            }
        }
        Ok(commit)
    }

    /// Returns the error for a write that has no space. Unless smaller writes would fit, also makes
    /// the following ones fail at once.
    fn reject(&self, space: &Assessment) -> Error {
        if space.capacity.is_below(space.resume_bytes()) {
            self.reject_writes(&self.directory);
        }
        Error::NoSpace { path: self.directory.clone() }
    }
}
