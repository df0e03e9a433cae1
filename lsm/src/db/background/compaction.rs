//! Picks the next compaction, runs it and installs its result.

use crate::base::error::{Error, Result};
use crate::base::key::FileNumber;
use crate::base::planted::{Bug, planted};
use crate::base::sync::MutexGuard;
use crate::base::sync::atomic::Ordering;
use crate::db::observability::{CompactionReason, Timed, span};
use crate::db::state::{Engine, State};
use crate::file::name;
use crate::format::edit::VersionEdit;
use crate::format::table_info::TableInfo;
use crate::job::compact::{Compacted, compact};
use crate::job::counters::LevelWork;
use crate::job::output::remove_all;
use crate::job::pick::{self, Action, Circumstances, Plan};
use crate::version::keyspace::KeyspaceState;
use crate::version::set::VersionSet;
use crate::version::view::View;
use std::time::Duration;

/// The database is considered idle once there has been no write for this long.
const QUIET_AFTER: Duration = Duration::from_secs(10);

/// Maximum delay before idle compactions are retried after a failure.
const REST_MAX: Duration = Duration::from_secs(3600);

impl Engine {
    /// Runs TTL expiry, deletes obsolete tables, and runs the most urgent compaction. Returns false
    /// if there was nothing to do.
    pub(crate) fn compaction_step(&self) -> Result<bool> {
        if self.health.is_closed() {
            return Ok(false);
        }
        let expired = self.expire()?;
        let buried = self.bury_tables();
        let Some(plan) = self.next_plan() else {
            self.events.tell();
            return Ok(buried || expired);
        };
        let result = self.run_plan(&plan, reason(&plan));
        if let Err(error) = &result {
            self.note_job_error(error);
        }
        {
            let mut state = self.schedule.state.lock();
            state.compacting -= 1;
            state.events += 1;
            state.compaction_error = result.as_ref().err().cloned();
            // Back off exponentially, so that an idle database does not keep retrying a failing
            // compaction. The delay does not apply while a caller waits for compactions.
            state.rest = match result {
                Ok(()) => (Duration::ZERO, Duration::ZERO),
                Err(_) => {
                    let pause = (state.rest.0 * 2).clamp(QUIET_AFTER, REST_MAX);
                    (pause, self.environment.clock.now() + pause)
                }
            };
            // A full disk or a shutdown affects all keyspaces, so it does not count against this
            // one.
            let is_own = |error: &Error| !matches!(error, Error::NoSpace { .. } | Error::Closed);
            state.setbacks.note(plan.keyspace, result.as_ref().is_err_and(is_own));
        }
        self.schedule.done.notify_all();
        self.schedule.work.notify_all();
        self.events.tell();
        result.map(|()| true)
    }

    /// Returns a function that gives the compaction picker the current conditions for a keyspace.
    pub(crate) fn circumstances(
        &self,
        versions: &VersionSet,
        state: &mut State,
    ) -> impl Fn(&KeyspaceState) -> Circumstances + use<> {
        let (oldest, is_quiet) = (self.snapshots.oldest(), self.is_quiet(versions, state));
        let is_read = self.readers_about();
        move |keyspace| {
            let is_scanned = keyspace.is_scanned;
            Circumstances { oldest, is_scanned, is_read, is_quiet }
        }
    }

    /// Returns true if non-urgent compactions may run: the database is idle or a caller is waiting
    /// for compactions, and the disk has room for a second copy of all tables.
    fn is_quiet(&self, versions: &VersionSet, state: &mut State) -> bool {
        let (visible, now) = (self.current.visible(), self.environment.clock.now());
        if state.last_commit.0 != visible {
            state.last_commit = (visible, now);
        }
        let is_left_alone = now.saturating_sub(state.last_commit.1) >= QUIET_AFTER;
        if state.waiting == 0 && (!is_left_alone || now < state.rest.1) {
            return false;
        }
        let shapes = versions.keyspaces().iter().map(|keyspace| &keyspace.shape);
        let bytes = shapes.flat_map(|shape| pick::level_bytes(shape)).sum::<u64>();
        let free = self.environment.disk.free_bytes(&self.directory);
        free.is_ok_and(|free| free >= bytes)
    }

    /// Picks the most urgent compaction across all keyspaces and reserves its input tables.
    pub(crate) fn next_plan(&self) -> Option<Plan> {
        let versions = self.versions.lock();
        let mut state = self.schedule.state.lock();
        let takes_work = !self.health.is_poisoned() && !self.health.is_read_only();
        if state.exclusive > 0 || state.closing || !takes_work {
            return None;
        }
        let circumstances = self.circumstances(&versions, &mut state);
        let plans = versions.keyspaces().iter().filter_map(|keyspace| {
            let (now, id) = (circumstances(keyspace), keyspace.record.id);
            let (urgency, plan) = pick::pick(id, &keyspace.shape, &keyspace.record.options, now)?;
            Some((urgency, id, plan))
        });
        let plan = state.setbacks.choose(plans);
        state.is_level0_left = plan.is_none()
            && versions
                .keyspaces()
                .iter()
                .any(|keyspace| pick::scores(&keyspace.shape, &keyspace.record.options)[0] >= 1.0);
        let plan = plan?;
        if !plan.reserve() {
            return None;
        }
        state.compacting += 1;
        drop(state);
        self.update_pace(&versions);
        Some(plan)
    }

    /// Runs a plan whose inputs are reserved, then releases the reservation.
    pub(crate) fn run_plan(&self, plan: &Plan, reason: CompactionReason) -> Result<()> {
        let started = self.environment.clock.now();
        let _span = span!(
            "compaction",
            keyspace = plan.keyspace.0,
            output_level = plan.output_level,
            inputs = plan.inputs.len()
        );
        self.tell_compaction_begun(plan, reason);
        let result = self.merge_or_move(plan);
        plan.release();
        if result.is_err() {
            // The input tables count towards the compaction backlog again.
            self.update_pace(&self.versions.lock());
        }
        let took = self.environment.clock.now() - started;
        self.note_time(Timed::Compaction, took);
        self.tell_compaction(plan, reason, &result, took);
        result.map(drop)
    }

    /// Merges the inputs of a plan. If a compaction filter changed any entry, also returns a guard
    /// that blocks new snapshots. The caller must hold it until the outputs are installed.
    fn merge(&self, plan: &Plan) -> Result<(Compacted, Option<MutexGuard<'_, ()>>)> {
        let skip = planted(Bug::SnapshotsIgnored);
        let snapshots = || if skip { Vec::new() } else { self.snapshots.list() };
        let made = compact(&self.jobs, plan, snapshots(), plan.shape.filter().cloned())?;
        let Some(touched) = made.touched else { return Ok((made, None)) };
        let quiet = self.snapshots.hold();
        let is_unseen = self.snapshots.newest().is_none_or(|newest| newest < touched);
        if is_unseen || planted(Bug::FilterIgnoresSnapshots) {
            return Ok((made, Some(quiet)));
        }
        // A snapshot taken during the compaction would see its data change when the filtered
        // outputs are installed. Discard them and compact again without the filter.
        drop(quiet);
        let numbers = made.tables.iter().map(|info| FileNumber(info.table_id));
        let paths: Vec<_> = numbers.map(|number| name::table(&self.directory, number)).collect();
        remove_all(&*self.environment.disk, &paths);
        let mut again = compact(&self.jobs, plan, snapshots(), None)?;
        again.work.filter_redone = 1;
        Ok((again, None))
    }

    /// Merges, moves or drops the input tables, as the plan specifies, and installs the edit.
    fn merge_or_move(&self, plan: &Plan) -> Result<VersionEdit> {
        let clock = &self.environment.clock;
        let (started, cpu_before) = (clock.now(), clock.thread_cpu());
        let infos = || plan.inputs.iter().map(|(_, table)| table.info());
        let mut quiet = None;
        let (added, mut work): (Vec<TableInfo>, LevelWork) = match plan.action {
            Action::Move => {
                let moved_bytes = infos().map(|info| info.file_bytes).sum();
                let work = LevelWork { jobs: 1, moves: 1, moved_bytes, ..LevelWork::default() };
                (infos().cloned().collect(), work)
            }
            Action::Drop => {
                let keys_dropped = infos().map(|info| info.entry_count).sum();
                (Vec::new(), LevelWork { jobs: 1, keys_dropped, ..LevelWork::default() })
            }
            Action::Merge => {
                let (made, held) = self.merge(plan)?;
                quiet = held;
                (made.tables, made.work)
            }
        };
        work.time = clock.now() - started;
        work.cpu = clock.thread_cpu().saturating_sub(cpu_before);
        let (id, output_level) = (plan.keyspace, plan.output_level as u8);
        let inputs = plan.inputs.iter();
        let edit = VersionEdit {
            next_file: Some(self.jobs.next_file.load(Ordering::Relaxed)),
            added: added.into_iter().map(|info| (id, output_level, info)).collect(),
            removed: inputs.map(|(level, table)| (id, *level as u8, table.number())).collect(),
            ..VersionEdit::default()
        };
        if planted(Bug::InputsRemovedEarly) && plan.action == Action::Merge {
            plan.inputs.iter().for_each(|(_, table)| {
                remove_all(
                    &*self.environment.disk,
                    &[name::table(&self.directory, table.number())],
                );
            });
        }
        self.install(&edit, |view, shapes| View { shapes, ..view.clone() })?;
        drop(quiet);
        self.counters.add(id, plan.output_level, &work);
        Ok(edit)
    }
}

/// Returns the reason to report for an automatic compaction.
pub(crate) fn reason(plan: &Plan) -> CompactionReason {
    if plan.action == Action::Drop {
        return CompactionReason::Deleted;
    }
    let from_level0 = plan.inputs.iter().any(|(level, _)| *level == 0);
    if from_level0 { CompactionReason::Level0 } else { CompactionReason::LevelSize }
}
