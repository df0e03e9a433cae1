//! Picks the next compaction, runs it and installs its result.
//!
//! `planted(..)` enables a deliberate bug for mutation testing. It is false in normal builds.

use crate::base::error::{Error, Result};
use crate::base::planted::{Bug, planted};
use crate::base::sync::MutexGuard;
use crate::base::sync::atomic::Ordering;
use crate::db::observability::{CompactionReason, TimedOperation, span};
use crate::db::state::{DbInner, ScheduleState};
use crate::file::name;
use crate::format::edit::VersionEdit;
use crate::format::table_info::TableInfo;
use crate::job::blob_gc::Thoroughness;
use crate::job::compact::{CompactionResult, compact};
use crate::job::counters::JobStats;
use crate::job::output::remove_files;
use crate::job::pick::{self, CompactionAction, CompactionPlan, PickContext};
use crate::version::keyspace::KeyspaceState;
use crate::version::read_state::ReadState;
use crate::version::set::VersionSet;
use std::time::Duration;

/// The database is considered idle once there has been no write for this long.
const IDLE_AFTER: Duration = Duration::from_secs(10);

/// Maximum delay before idle compactions are retried after a failure.
const IDLE_RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);

impl DbInner {
    /// Runs TTL expiry, deletes obsolete tables, and runs the most urgent compaction. Returns false
    /// if there was nothing to do.
    pub(crate) fn compaction_step(&self) -> Result<bool> {
        if self.health.is_closed() {
            return Ok(false);
        }
        let did_expire = self.expire()?;
        let deleted_tables = self.delete_obsolete_tables();
        let did_freeze = self.prepare_idle_compactions();
        let Some(plan) = self.next_plan() else {
            self.events.dispatch_pending();
            return Ok(self.flush_ahead() || deleted_tables || did_expire || did_freeze);
        };
        let (keyspace, result) = (plan.keyspace, self.run_plan(&plan, compaction_reason(&plan)));
        // Release the inputs and delete them before the job counts as finished.
        drop(plan);
        self.delete_obsolete_tables();
        if let Err(error) = &result {
            self.record_job_error(error);
        }
        {
            let mut state = self.schedule.state.lock();
            state.running_compactions -= 1;
            state.wake_count += 1;
            state.compaction_error = result.as_ref().err().cloned();
            // Back off exponentially, so that an idle database does not keep retrying a failing
            // compaction. The delay does not apply while a caller waits for compactions. The tuple
            // is (delay, time at which the delay ends).
            state.idle_backoff = match result {
                Ok(()) => (Duration::ZERO, Duration::ZERO),
                Err(_) => {
                    let delay = (state.idle_backoff.0 * 2).clamp(IDLE_AFTER, IDLE_RETRY_DELAY_MAX);
                    (delay, self.environment.clock.now() + delay)
                }
            };
            // A full disk or a shutdown affects all keyspaces, so it does not count against this
            // one.
            let is_keyspace_error =
                |error: &Error| !matches!(error, Error::NoSpace { .. } | Error::Closed);
            state
                .retry_backoff
                .record_outcome(keyspace, result.as_ref().is_err_and(is_keyspace_error));
        }
        self.schedule.job_finished.notify_all();
        self.schedule.work_available.notify_all();
        self.events.dispatch_pending();
        result.map(|()| true)
    }

    /// Returns the memory that one L0 compaction may use for the buffers of its inputs. Each
    /// compaction thread can run one, and so can each keyspace of the databases that it serves.
    pub(crate) fn merge_bytes_max(&self, keyspace_count: usize) -> u64 {
        let thread_count = self.job_count - 1;
        self.options.merge_bytes_max(match self.options.shared_resources {
            Some(_) => thread_count,
            None => thread_count.min(keyspace_count),
        })
    }

    /// Returns a function that gives the compaction picker the current conditions for a keyspace.
    pub(crate) fn pick_context(
        &self,
        versions: &VersionSet,
        state: &mut ScheduleState,
    ) -> impl Fn(&KeyspaceState) -> PickContext + use<> {
        let oldest_snapshot = self.snapshots.oldest();
        let is_idle = self.is_idle(state) || state.compaction_waiters > 0;
        let mut blob_files = versions.keyspaces().iter().map(|state| state.version.blob_files());
        let free_bytes = match is_idle || blob_files.any(|files| files.garbage_bytes() > 0) {
            true => self.environment.disk.free_bytes(&self.directory).ok(),
            false => None,
        };
        // The compactions that are not urgent need room for a second copy of all tables.
        let levels = versions.keyspaces().iter().flat_map(|keyspace| keyspace.version.levels());
        let table_bytes = || levels.map(|level| level.bytes() - level.blob_bytes()).sum();
        let writes_idle = is_idle && free_bytes.is_some_and(|bytes| bytes >= table_bytes());
        let reads_active = self.reads_active();
        let merge_bytes_max = self.merge_bytes_max(versions.keyspaces().len());
        move |keyspace| {
            let KeyspaceState { has_slow_scans, reclaim_sequence, .. } = *keyspace;
            let below_number = if writes_idle { u64::MAX } else { keyspace.reclaim_file_number };
            PickContext {
                oldest_snapshot,
                has_slow_scans,
                reclaim_sequence,
                reads_active,
                writes_idle,
                merge_bytes_max,
                thoroughness: Thoroughness {
                    below_number,
                    spare_bytes: free_bytes.unwrap_or(u64::MAX) / 2,
                },
            }
        }
    }

    /// Returns true if there has been no write for a while, and no compaction has failed recently.
    pub(super) fn is_idle(&self, state: &mut ScheduleState) -> bool {
        let (visible_sequence, now) =
            (self.current.visible_sequence(), self.environment.clock.now());
        // The tuple is (sequence number, time at which it was first observed).
        if state.last_observed_commit.0 != visible_sequence {
            state.last_observed_commit = (visible_sequence, now);
        }
        now.saturating_sub(state.last_observed_commit.1) >= IDLE_AFTER
            && now >= state.idle_backoff.1
    }

    /// Picks the most urgent compaction across all keyspaces and reserves its input tables.
    pub(crate) fn next_plan(&self) -> Option<CompactionPlan> {
        let versions = self.versions.lock();
        let mut state = self.schedule.state.lock();
        let can_compact = !self.health.is_poisoned() && !self.health.is_read_only();
        if state.manual_compactions > 0 || state.closing || !can_compact {
            return None;
        }
        let context_for = self.pick_context(&versions, &mut state);
        let plans = versions.keyspaces().iter().filter_map(|keyspace| {
            let (context, id) = (context_for(keyspace), keyspace.record.id);
            let (urgency, plan) =
                pick::pick(id, &keyspace.version, &keyspace.record.options, context)?;
            Some((urgency, id, plan))
        });
        let plan = state.retry_backoff.choose(plans);
        state.is_level0_postponed = plan.is_none()
            && versions.keyspaces().iter().any(|keyspace| {
                pick::scores(&keyspace.version, &keyspace.record.options)[0] >= 1.0
            });
        let plan = plan?;
        if !plan.reserve() {
            return None;
        }
        state.running_compactions += 1;
        drop(state);
        self.update_write_throttle(&versions);
        Some(plan)
    }

    /// Runs a plan whose inputs are reserved, then releases the reservation.
    pub(crate) fn run_plan(&self, plan: &CompactionPlan, reason: CompactionReason) -> Result<()> {
        let start = self.environment.clock.now();
        let _span = span!(
            "compaction",
            keyspace = plan.keyspace.0,
            output_level = plan.output_level,
            inputs = plan.inputs.len()
        );
        self.notify_compaction_begun(plan, reason);
        let result = self.execute_plan(plan);
        plan.release();
        if result.is_err() {
            // The input tables count towards the compaction backlog again.
            self.update_write_throttle(&self.versions.lock());
        }
        let elapsed = self.environment.clock.now() - start;
        self.record_duration(TimedOperation::Compaction, elapsed);
        self.notify_compaction_ended(plan, reason, &result, elapsed);
        result.map(drop)
    }

    /// Merges the inputs of a plan. If a compaction filter changed any entry, also returns a guard
    /// that blocks new snapshots. The caller must hold it until the outputs are installed.
    fn merge_inputs(
        &self,
        plan: &CompactionPlan,
    ) -> Result<(CompactionResult, Option<MutexGuard<'_, ()>>)> {
        let ignore_snapshots = planted(Bug::SnapshotsIgnored);
        let snapshots = || if ignore_snapshots { Vec::new() } else { self.snapshots.list() };
        let compacted =
            compact(&self.jobs, plan, snapshots(), plan.version.compaction_filter().cloned())?;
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
        let mut unfiltered = compact(&self.jobs, plan, snapshots(), None)?;
        unfiltered.stats.filter_reruns = 1;
        Ok((unfiltered, None))
    }

    /// Merges, moves or drops the input tables, as the plan specifies, and installs the edit.
    fn execute_plan(&self, plan: &CompactionPlan) -> Result<VersionEdit> {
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
                let (compacted, guard) = self.merge_inputs(plan)?;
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
                remove_files(
                    &*self.environment.disk,
                    &[name::table(&self.directory, table.number())],
                );
            });
        }
        self.install(&edit, |read_state, keyspace_versions| ReadState {
            versions: keyspace_versions,
            ..read_state.clone()
        })?;
        drop(snapshot_guard);
        self.job_counters.add(id, plan.output_level, &job_stats);
        Ok(edit)
    }
}

/// Returns the reason to report for an automatic compaction.
pub(crate) fn compaction_reason(plan: &CompactionPlan) -> CompactionReason {
    if plan.action == CompactionAction::Drop {
        return CompactionReason::Deleted;
    }
    if !plan.relocated_files.is_empty() {
        return CompactionReason::BlobGarbageCollection;
    }
    let from_level0 = plan.inputs.iter().any(|(level, _)| *level == 0);
    if from_level0 { CompactionReason::Level0 } else { CompactionReason::LevelSize }
}
