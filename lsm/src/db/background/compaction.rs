//! Runs a compaction and installs its result.
//!
//! `planted(..)` enables a deliberate bug for mutation testing. It is false in normal builds.

use crate::base::error::{Error, Result};
use crate::base::planted::{Bug, planted};
use crate::base::sync::MutexGuard;
use crate::base::sync::atomic::Ordering;
use crate::db::background::picking::IDLE_AFTER;
use crate::db::observability::{CompactionReason, TimedOperation, span};
use crate::db::state::{CompactionSpace, DbInner};
use crate::file::name;
use crate::format::edit::VersionEdit;
use crate::format::table_info::TableInfo;
use crate::job::compact::{CompactionResult, compact};
use crate::job::counters::JobStats;
use crate::job::output::remove_files;
use crate::job::pick::{CompactionAction, CompactionPlan};
use crate::job::progress::record_rewrite;
use crate::version::read_state::ReadState;
use std::sync::Arc;
use std::time::Duration;

/// Maximum delay before optional compactions are retried after a failure.
const IDLE_RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);

impl DbInner {
    /// Runs TTL expiry, deletes obsolete tables, and runs the most urgent compaction. Returns false
    /// if there was nothing to do.
    pub(crate) fn compaction_step(&self) -> Result<bool> {
        if self.health.is_closed() {
            return Ok(false);
        }
        let did_expire = self.expire()?;
        let deleted_tables = self.make_room_for_flush()? | self.delete_obsolete_tables();
        let did_freeze = self.review_garbage()?;
        let Some((plan, reservation)) = self.next_plan() else {
            self.events.dispatch_pending();
            return Ok(self.flush_ahead()? || deleted_tables || did_expire || did_freeze);
        };
        let keyspace = plan.keyspace;
        let result = self.run_plan(&plan, compaction_reason(&plan), &reservation).map(drop);
        // Release the inputs and delete them before the job counts as finished.
        drop((plan, reservation));
        self.delete_obsolete_tables();
        if let Err(error) = &result {
            self.record_job_error(error);
        }
        {
            let mut state = self.schedule.state.lock();
            state.running_compactions -= 1;
            state.wake_count += 1;
            state.compaction_error = result.as_ref().err().cloned();
            if result.is_err() && state.manual_compactions == 0 {
                self.space.is_compacting.store(false, Ordering::Relaxed);
            }
            // Back off exponentially, so that a database does not keep retrying an optional
            // compaction. The delay does not apply while a caller waits for compactions. The tuple
            // is (delay, time at which the delay ends).
            state.idle_backoff = match result {
                Ok(()) => (Duration::ZERO, Duration::ZERO),
                Err(_) => {
                    let delay = (state.idle_backoff.0 * 2).clamp(IDLE_AFTER, IDLE_RETRY_DELAY_MAX);
                    (delay, self.environment.clock.now() + delay)
                }
            };
            // A shutdown affects all keyspaces, so it does not count against this one. A full disk
            // does, because the compactions of another keyspace may still fit.
            let is_keyspace_error = |error: &Error| !matches!(error, Error::Closed);
            state
                .retry_backoff
                .record_outcome(keyspace, result.as_ref().is_err_and(is_keyspace_error));
        }
        self.schedule.job_finished.notify_all();
        self.schedule.work_available.notify_all();
        self.events.dispatch_pending();
        result.map(|()| true)
    }

    /// Runs a plan whose inputs are reserved, then releases them. Returns false if the output has
    /// outgrown `space`. Nothing has changed then, except that the picker knows of the growth.
    pub(crate) fn run_plan(
        &self,
        plan: &CompactionPlan,
        reason: CompactionReason,
        space: &Arc<CompactionSpace>,
    ) -> Result<bool> {
        let start = self.environment.clock.now();
        let _span = span!(
            "compaction",
            keyspace = plan.keyspace.0,
            output_level = plan.output_level,
            inputs = plan.inputs.len()
        );
        self.notify_compaction_begun(plan, reason);
        let result = self.execute_plan(plan, reason, space);
        let overflow_bytes = space.overflow_bytes().inspect(|bytes| plan.record_overflow(*bytes));
        plan.release();
        if result.is_err() {
            // The input tables count towards the compaction backlog again.
            self.update_write_throttle(&self.versions.lock());
        }
        let elapsed = self.environment.clock.now() - start;
        self.record_duration(TimedOperation::Compaction, elapsed);
        self.notify_compaction_ended(plan, reason, &result, elapsed);
        if overflow_bytes.is_some() { Ok(false) } else { result.map(|_| true) }
    }

    /// Merges the inputs of a plan. If a compaction filter changed any entry, also returns a guard
    /// that blocks new snapshots. The caller must hold it until the outputs are installed.
    fn merge_inputs(
        &self,
        plan: &CompactionPlan,
        reason: CompactionReason,
        space: &Arc<CompactionSpace>,
    ) -> Result<(CompactionResult, Option<MutexGuard<'_, ()>>)> {
        let ignore_snapshots = planted(Bug::SnapshotsIgnored);
        let snapshots = || if ignore_snapshots { Vec::new() } else { self.snapshots.list() };
        // A flush or a reader may release the inputs of an earlier compaction only now, and there
        // may be no other thread to delete them before this one ends.
        let delete_obsolete = || _ = self.delete_obsolete_tables();
        let record = |error: &Error| plan.inputs.iter().for_each(|(_, it)| it.record_error(error));
        let run = |filter| {
            space.restart();
            let meter = Arc::clone(space);
            compact(&self.jobs, plan, snapshots(), filter, meter, &delete_obsolete)
                .inspect_err(record)
        };
        // `job::progress` explains why other rewrites must not change values.
        let may_filter = reason == CompactionReason::Manual || !plan.is_in_place();
        let compacted = run(plan.version.compaction_filter().filter(|_| may_filter).cloned())?;
        let Some(first_filtered_sequence) = compacted.oldest_filtered else {
            return Ok((compacted, None));
        };
        let snapshot_guard = self.snapshots.block_creation();
        let no_snapshot_affected = self
            .snapshots
            .newest()
            .is_none_or(|newest_snapshot| newest_snapshot < first_filtered_sequence);
        if no_snapshot_affected || planted(Bug::FilterIgnoresSnapshots) {
            return Ok((compacted, Some(snapshot_guard)));
        }
        // A snapshot taken during the compaction would see its data change when the filtered
        // outputs are installed. Discard them and compact again without the filter.
        drop(snapshot_guard);
        for info in &compacted.tables {
            remove_files(&*self.environment.disk, &name::new_files(&self.directory, info));
        }
        let mut unfiltered = run(None)?;
        unfiltered.stats.filter_reruns = 1;
        Ok((unfiltered, None))
    }

    /// Merges, moves or drops the input tables, as the plan specifies, and installs the edit.
    fn execute_plan(
        &self,
        plan: &CompactionPlan,
        reason: CompactionReason,
        space: &Arc<CompactionSpace>,
    ) -> Result<VersionEdit> {
        let clock = &self.environment.clock;
        let (start, cpu_start) = (clock.now(), clock.thread_cpu());
        let input_infos = || plan.inputs.iter().map(|(_, table)| table.info());
        let mut snapshot_guard = None;
        let (added_tables, mut job_stats): (Vec<TableInfo>, JobStats) = match plan.action {
            CompactionAction::TrivialMove => {
                let moved_bytes = input_infos().map(|info| info.file_bytes).sum();
                let job_stats =
                    JobStats { jobs: 1, trivial_moves: 1, moved_bytes, ..JobStats::default() };
                (input_infos().cloned().collect(), job_stats)
            }
            CompactionAction::Drop => {
                let keys_dropped = input_infos().map(|info| info.entry_count).sum();
                (Vec::new(), JobStats { jobs: 1, keys_dropped, ..JobStats::default() })
            }
            CompactionAction::Merge => {
                let (compacted, guard) = self.merge_inputs(plan, reason, space)?;
                snapshot_guard = guard;
                (compacted.tables, compacted.stats)
            }
        };
        job_stats.elapsed = clock.now() - start;
        job_stats.cpu_time = clock.thread_cpu().saturating_sub(cpu_start);
        let (id, output_level) = (plan.keyspace, plan.output_level as u8);
        let inputs = plan.inputs.iter();
        let edit = VersionEdit {
            next_file_number: Some(self.jobs.next_file_number.load(Ordering::Relaxed)),
            added_tables: added_tables.into_iter().map(|info| (id, output_level, info)).collect(),
            removed_tables: inputs
                .map(|(level, table)| (id, *level as u8, table.number()))
                .collect(),
            ..VersionEdit::default()
        };
        if planted(Bug::InputsRemovedEarly) && plan.action == CompactionAction::Merge {
            plan.inputs.iter().for_each(|(_, table)| {
                let path = name::table(&self.directory, table.number());
                remove_files(&*self.environment.disk, &[path]);
            });
        }
        let mut versions = self.versions.lock();
        self.install_locked(&mut versions, &edit, ReadState::with_versions)?;
        if let Some(keyspace) = versions.live_keyspace(id) {
            record_rewrite(plan, &keyspace.version);
        }
        drop((versions, snapshot_guard));
        self.job_counters.add(id, plan.output_level, &job_stats);
        Ok(edit)
    }
}

/// Returns the reason to report for an automatic compaction.
pub(crate) fn compaction_reason(plan: &CompactionPlan) -> CompactionReason {
    if plan.action == CompactionAction::Drop {
        return CompactionReason::Deleted;
    }
    if !plan.relocated_files.is_empty() && plan.inputs.len() == 1 {
        return CompactionReason::BlobGarbageCollection;
    }
    let from_level0 = plan.inputs.iter().any(|(level, _)| *level == 0);
    if from_level0 { CompactionReason::Level0 } else { CompactionReason::LevelSize }
}
