//! Manual compactions, and waiting for automatic compactions to finish.

use crate::base::error::{Error, Result};
use crate::base::key::KeyspaceId;
use crate::base::sync::atomic::Ordering;
use crate::db::background::threads::RETRY_DELAY;
use crate::db::observability::CompactionReason;
use crate::db::state::{DbInner, ExclusiveCompactionGuard, ScheduleState};
use crate::job::pick::{self, CompactionPlan};
use crate::version::keyspace::KeyspaceState;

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
            let is_compaction_due = {
                let versions = self.versions.lock();
                let context_for = self.pick_context(&versions, &mut self.schedule.state.lock());
                versions.keyspaces().iter().any(|keyspace| {
                    pick::needs_compaction(
                        &keyspace.version,
                        &keyspace.record.options,
                        context_for(keyspace),
                    )
                })
            };
            self.check_writable()?;
            let mut state = self.schedule.state.lock();
            if state.closing {
                return Err(Error::Closed);
            }
            if !is_compaction_due && state.running_compactions == 0 && state.frozen.is_empty() {
                // Any earlier failure is resolved: another compaction did the work, or the keyspace
                // was dropped.
                state.compaction_error = None;
                drop(state);
                let _file_operation = self.begin_file_operation()?;
                self.delete_obsolete_tables();
                self.free_unused_wal();
                self.events.dispatch_pending();
                return Ok(());
            }
            if let Some(error) = &state.compaction_error {
                return Err(error.clone());
            }
            if is_compaction_due && state.running_compactions == 0 {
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
        self.check_writable()?;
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
        let closing = state.closing;
        drop(state);
        let exclusive_guard = ExclusiveCompactionGuard { schedule: &self.schedule };
        if closing { Err(Error::Closed) } else { self.check_writable().map(|()| exclusive_guard) }
    }

    fn compact_exclusively(
        &self,
        keyspace: KeyspaceId,
        range: Option<(&[u8], &[u8])>,
    ) -> Result<()> {
        let bytes_max = self.merge_bytes_max(self.versions.lock().keyspaces().len());
        let sequence = self.current.visible_sequence();
        while self.run_exclusive_plan(keyspace, |KeyspaceState { version, record, .. }| {
            if let Some((smallest, largest)) = range
                && !version.level(0).tables().iter().any(|table| table.overlaps(smallest, largest))
            {
                return None;
            }
            pick::pick_level0_surplus(keyspace, version, &record.options, bytes_max, sequence)
        })? {
            self.delete_obsolete_tables();
        }
        self.run_exclusive_plan(keyspace, |KeyspaceState { version, record, .. }| {
            pick::pick_manual_compaction(keyspace, version, &record.options, range, bytes_max)
        })?;
        // A blob file spans many key ranges, so compacting one of them would not release it.
        if range.is_some() {
            return Ok(());
        }
        let number_limit = self.jobs.next_file_number.load(Ordering::Relaxed);
        let mut files: Option<Vec<u64>> = None;
        while self.run_exclusive_plan(keyspace, |KeyspaceState { version, record, .. }| {
            let files = files.get_or_insert_with(|| {
                let is_disabled = record.options.blob_min_bytes.is_none();
                let usages = version.blob_files().files().iter();
                let chosen = usages.filter(|usage| is_disabled || usage.garbage_bytes() > 0);
                chosen.map(|usage| usage.file.number().0).collect()
            });
            pick::pick_manual_relocation(keyspace, version, &record.options, files, number_limit)
        })? {
            self.delete_obsolete_tables();
        }
        Ok(())
    }

    /// Runs the plan that `pick` returns. Returns false if there is none.
    fn run_exclusive_plan(
        &self,
        keyspace: KeyspaceId,
        pick: impl FnOnce(&KeyspaceState) -> Option<CompactionPlan>,
    ) -> Result<bool> {
        let plan = {
            let versions = self.versions.lock();
            let Some(keyspace_state) = versions.live_keyspace(keyspace) else {
                drop(versions);
                return Err(self.keyspace_dropped_error(keyspace));
            };
            let Some(plan) = pick(keyspace_state) else { return Ok(false) };
            // Reserve under the `versions` lock, because code that adds tables checks the
            // reservations under that lock.
            assert!(
                plan.reserve(),
                "inputs of an exclusive compaction are reserved by another compaction"
            );
            plan
        };
        self.run_plan(&plan, CompactionReason::Manual)
            .inspect_err(|error| self.record_job_error(error))?;
        Ok(true)
    }
}
