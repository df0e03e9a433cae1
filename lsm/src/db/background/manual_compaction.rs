//! Manual compactions, and waiting for automatic compactions to finish.

use crate::base::error::{Error, Result};
use crate::base::format_version::FormatVersion;
use crate::base::key::KeyspaceId;
use crate::base::sync::atomic::Ordering;
use crate::db::background::threads::RETRY_DELAY;
use crate::db::observability::CompactionReason;
use crate::db::state::{DbInner, ExclusiveCompactionGuard, ScheduleState};
use crate::job::pick::{ManualScope, ManualStep, Picker};
use std::collections::BTreeSet;

impl DbInner {
    /// Waits until no compaction is pending or running, including those that normally run only when
    /// the database is idle.
    pub(crate) fn wait_for_compactions(&self) -> Result<()> {
        self.check_process()?;
        if self.health.is_read_only() {
            return Ok(());
        }
        let _wait_guard = self.schedule.begin_waiting();
        if self.is_manual() {
            while self.step()? {}
            return Ok(());
        }
        loop {
            let has_pending_jobs = self.has_pending_jobs();
            self.check_modifiable()?;
            let mut state = self.schedule.state.lock();
            if state.closing {
                return Err(Error::Closed);
            }
            if !has_pending_jobs {
                // Any earlier failure is resolved: another compaction did the work, or the keyspace
                // was dropped.
                state.compaction_error = None;
                drop(state);
                let _file_operation = self.begin_file_operation()?;
                self.delete_obsolete_tables();
                self.free_unused_space(&self.assess_space());
                self.try_resume();
                self.events.dispatch_pending();
                return Ok(());
            }
            let flush_error = state.flush_error.as_ref().filter(|error| error.is_retry_safe());
            if let Some(error) = state.compaction_error.as_ref().or(flush_error) {
                return Err(error.clone());
            }
            if state.running_compactions == 0 {
                // A compaction can become necessary without any event that wakes a thread, for
                // example when a snapshot is released or time passes.
                state.wake_count += 1;
                self.schedule.work_available.notify_all();
            }
            self.schedule.job_finished.wait_for(&mut state, RETRY_DELAY);
        }
    }

    /// See [`Keyspace::reclaim_deleted_ranges`](crate::Keyspace::reclaim_deleted_ranges).
    pub(crate) fn reclaim_deleted_ranges(&self, keyspace: KeyspaceId) -> Result<()> {
        self.check_process()?;
        self.check_modifiable()?;
        let mut versions = self.versions.lock();
        if versions.live_keyspace(keyspace).is_none() {
            drop(versions);
            return Err(self.keyspace_dropped_error(keyspace));
        }
        versions.request_reclaim(keyspace, self.current.visible_sequence());
        drop(versions);
        self.schedule.wake();
        Ok(())
    }

    /// Compacts a key range into the last level, on the calling thread. `None` means all keys.
    pub(crate) fn compact_range(
        &self,
        keyspace: KeyspaceId,
        range: Option<(&[u8], &[u8])>,
    ) -> Result<()> {
        self.flush_all()?;
        let exclusive_guard = self.begin_exclusive()?;
        let result = self.compact_exclusively(keyspace, range);
        self.delete_obsolete_tables();
        if self.health.is_disk_full() {
            self.free_unused_space(&self.assess_space());
            self.try_resume();
        }
        drop(exclusive_guard);
        self.events.dispatch_pending();
        result
    }

    fn begin_exclusive(&self) -> Result<ExclusiveCompactionGuard<'_>> {
        let mut state = self.schedule.state.lock();
        // Stop waiting on close or poisoning: the jobs of a poisoned database may never finish.
        let should_abort = |state: &ScheduleState| state.closing || self.health.is_poisoned();
        // Wait for any other manual compaction, then for the running automatic compactions.
        while state.manual_compactions > 0 && !should_abort(&state) {
            self.schedule.job_finished.wait(&mut state);
        }
        state.manual_compactions += 1;
        while state.running_compactions > 0 && !should_abort(&state) {
            self.schedule.job_finished.wait(&mut state);
        }
        // The space target still holds. A background thread updates the flag after this compaction.
        self.space.is_compacting.fetch_or(!self.is_manual(), Ordering::Relaxed);
        let closing = state.closing;
        drop(state);
        let exclusive_guard = ExclusiveCompactionGuard { schedule: &self.schedule };
        if closing { Err(Error::Closed) } else { self.check_modifiable().map(|()| exclusive_guard) }
    }

    fn compact_exclusively(
        &self,
        keyspace: KeyspaceId,
        range: Option<(&[u8], &[u8])>,
    ) -> Result<()> {
        let scope = ManualScope {
            range,
            sequence: self.current.visible_sequence(),
            file_number: self.jobs.next_file_number.load(Ordering::Relaxed),
        };
        self.run_steps(keyspace, |picker| picker.manual_step(scope))?;
        // A blob file spans many key ranges, so compacting one of them would not release it.
        if range.is_some() {
            return Ok(());
        }
        let files = self.with_picker(keyspace, |picker| picker.manual_blob_files())?;
        self.relocate(keyspace, files, || true)?;
        // These rewrites free nothing, so they are left for later if space is short.
        let has_room = || !self.assess_space().is_tight();
        match self.relocate(keyspace, self.blob_files_without_parity(keyspace), has_room) {
            Err(Error::NoSpace { .. }) => Ok(()),
            result => result,
        }
    }

    /// Moves the values of the blob `files` to new ones, a batch at a time while `may_continue`.
    fn relocate(
        &self,
        keyspace: KeyspaceId,
        mut files: BTreeSet<u64>,
        may_continue: impl Fn() -> bool,
    ) -> Result<()> {
        while !files.is_empty() && may_continue() {
            let batch = self.with_picker(keyspace, |picker| picker.relocation_batch(&files))?;
            if batch.is_empty() {
                break;
            }
            let number_limit = self.jobs.next_file_number.load(Ordering::Relaxed);
            self.run_steps(keyspace, |picker| picker.relocation_step(&batch, number_limit))?;
            files.retain(|number| batch.binary_search(number).is_err());
        }
        Ok(())
    }

    /// Returns the blob files from before a raise of the format version, if a rewrite can give them
    /// parity.
    fn blob_files_without_parity(&self, keyspace: KeyspaceId) -> BTreeSet<u64> {
        let has_parity = *self.jobs.format_version.lock() >= FormatVersion::V4;
        let version = self.current.state().version(keyspace).filter(|_| has_parity).cloned();
        let files = version.iter().flat_map(|it| it.blob_files().files()).map(|usage| &usage.file);
        files.filter(|it| it.is_older_than(FormatVersion::V4)).map(|it| it.number().0).collect()
    }

    /// Calls `pick` under the `versions` lock.
    fn with_picker<T>(
        &self,
        keyspace: KeyspaceId,
        pick: impl FnOnce(&Picker<'_>) -> T,
    ) -> Result<T> {
        let versions = self.versions.lock();
        let Some(keyspace_state) = versions.live_keyspace(keyspace) else {
            drop(versions);
            return Err(self.keyspace_dropped_error(keyspace));
        };
        let mut state = self.schedule.state.lock();
        let picker = self.conditions(&versions, &mut state).picker(keyspace_state, &state);
        drop(state);
        Ok(pick(&picker))
    }

    /// Runs the steps that `next_step` returns, until it is done.
    fn run_steps(
        &self,
        keyspace: KeyspaceId,
        next_step: impl Fn(&Picker<'_>) -> ManualStep,
    ) -> Result<()> {
        loop {
            self.delete_obsolete_tables();
            let step = self.with_picker(keyspace, |picker| {
                let (plan, is_last) = match next_step(picker) {
                    ManualStep::Next(plan) => (plan, false),
                    ManualStep::Last(plan) => (plan, true),
                    ManualStep::Done => return Ok(None),
                    ManualStep::NoSpace => {
                        return Err(Error::NoSpace { path: self.directory.clone() });
                    }
                };
                // Reserve under the `versions` lock, because code that adds tables checks the
                // reservations under that lock.
                assert!(
                    plan.reserve(),
                    "inputs of an exclusive compaction are reserved by another compaction"
                );
                let reservation =
                    self.space.reserve_for_compaction(&plan, picker.output_bytes(&plan));
                Ok(Some((reservation, plan, is_last)))
            })??;
            let Some((reservation, plan, is_last)) = step else { return Ok(()) };
            let result = self.run_plan(&plan, CompactionReason::Manual, &reservation);
            if result.inspect_err(|error| self.record_job_error(error))? && is_last {
                return Ok(());
            }
        }
    }
}
