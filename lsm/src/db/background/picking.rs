//! Gives the compaction picker the current conditions, and chooses among the keyspaces.

use crate::base::error::Error;
use crate::base::key::{SEQUENCE_MAX, SequenceNumber};
use crate::base::sync::atomic::Ordering;
use crate::db::state::{CompactionSpace, DbInner, ScheduleState};
use crate::job::pick::{self, CompactionPlan, PickContext, Picker};
use crate::job::reclaim::Effort;
use crate::job::space::{Assessment, DELETE_SHARE_DIVISOR, Room};
use crate::version::keyspace::KeyspaceState;
use crate::version::set::VersionSet;
use std::sync::Arc;
use std::time::Duration;

/// The database is considered idle once there has been no write for this long.
pub(super) const IDLE_AFTER: Duration = Duration::from_secs(10);

/// The conditions that are the same for all keyspaces.
pub(super) struct Conditions {
    oldest_reader: SequenceNumber,
    oldest_snapshot: SequenceNumber,
    reads_active: bool,
    writes_idle: bool,
    /// The effort of every keyspace, or `None` if it depends on the keyspace's writes.
    effort: Option<Effort>,
    room: Room,
    merge_bytes_max: u64,
    table_metadata_bytes_max: u64,
    keyspace_count: usize,
}

impl Conditions {
    pub(super) fn picker<'a>(
        &self,
        keyspace: &'a KeyspaceState,
        state: &ScheduleState,
    ) -> Picker<'a> {
        let KeyspaceState { has_slow_scans, reclaim_sequence, reclaim_file_number, .. } = *keyspace;
        let Conditions { oldest_snapshot, reads_active, writes_idle, room, .. } = *self;
        let context = PickContext {
            oldest_reader: self.oldest_reader,
            oldest_snapshot,
            has_slow_scans,
            reclaim_sequence,
            reads_active,
            writes_idle,
            effort: self.effort.unwrap_or_else(|| state.activity.effort(keyspace.record.id)),
            reclaim_file_number,
            room,
            table_metadata_bytes_max: self.table_metadata_bytes_max,
            merge_bytes_max: self.merge_bytes_max,
            keyspace_count: self.keyspace_count,
        };
        Picker::new(keyspace.record.id, &keyspace.version, &keyspace.record.options, context)
    }
}

impl DbInner {
    /// Returns the current conditions.
    pub(super) fn conditions(
        &self,
        versions: &VersionSet,
        state: &mut ScheduleState,
    ) -> Conditions {
        let space = self.assess_space();
        let is_idle = self.is_idle(state) || state.compaction_waiters > 0;
        let data = space.usage.data;
        let effort = if self.space.waiting_deletes.load(Ordering::Relaxed) > 0 {
            Some(Effort::Exhaustive)
        } else if space.is_urgent() {
            Some(Effort::Urgent {
                garbage_percent: data.garbage_bytes * 100 / data.file_bytes.max(1),
            })
        } else if is_idle {
            Some(Effort::Thorough)
        } else {
            (self.environment.clock.now() < state.idle_backoff.1).then_some(Effort::Routine)
        };
        Conditions {
            oldest_reader: self.snapshots.oldest(),
            oldest_snapshot: self.snapshots.list().first().copied().unwrap_or(SEQUENCE_MAX),
            reads_active: self.reads_active(),
            // These compactions need not free anything, so they run only if space is plentiful.
            writes_idle: is_idle && !space.is_tight(),
            effort,
            room: self.room(&space, versions, state),
            merge_bytes_max: self.merge_bytes_max(versions.keyspaces().len()),
            table_metadata_bytes_max: self.jobs.table_metadata_bytes_max,
            keyspace_count: versions.keyspaces().len(),
        }
    }

    fn room(&self, space: &Assessment, versions: &VersionSet, state: &ScheduleState) -> Room {
        // While readers keep obsolete files from being deleted, a compaction frees nothing, and its
        // output stays on top of the share of the deletes.
        let has_obsolete_files = self.table_context.obsolete_bytes.load(Ordering::Relaxed) > 0;
        // With a checkpoint, it may free nothing either.
        let is_linked =
            || space.is_tight() && space.is_limited_by_disk() && self.is_data_linked(versions);
        let kept_divisor = DELETE_SHARE_DIVISOR / if has_obsolete_files { 2 } else { 1 };
        let kept_bytes = space.capacity.reserve_bytes / kept_divisor;
        let safe_bytes = space.capacity.available_bytes().saturating_sub(kept_bytes);
        let preferred_bytes = space.preferred_job_bytes().min(safe_bytes);
        // A step that runs alone may take whatever is left, and exceed the quota: otherwise nothing
        // could be freed.
        let max_bytes = if state.running_compactions > 0 {
            preferred_bytes
        } else if has_obsolete_files || is_linked() {
            safe_bytes
        } else {
            space.disk_available_bytes.saturating_add(self.ballast.bytes())
        };
        // A step that was larger than its estimate would be picked again, ahead of those that fit.
        let has_overflowed = matches!(state.compaction_error, Some(Error::NoSpace { .. }))
            && self.environment.clock.now() < state.idle_backoff.1;
        Room {
            preferred_bytes,
            safe_bytes,
            max_bytes,
            // The manifest must keep the room for its rewrite, which repeats the edit.
            edit_bytes: safe_bytes.saturating_sub(space.usage.manifest_bytes) / 2,
            trusts_estimates: !has_overflowed,
            step_bytes: space.step_bytes,
        }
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

    /// Returns true if a flush or compaction is running, or could start.
    pub(super) fn has_pending_jobs(&self) -> bool {
        let versions = self.versions.lock();
        let mut state = self.schedule.state.lock();
        if state.running_compactions + state.manual_compactions > 0 || !state.frozen.is_empty() {
            return true;
        }
        let conditions = self.conditions(&versions, &mut state);
        versions
            .keyspaces()
            .iter()
            .any(|keyspace| conditions.picker(keyspace, &state).pick().is_some())
    }

    /// Picks the most urgent compaction across all keyspaces, and reserves its input tables and the
    /// space for its output.
    pub(super) fn next_plan(&self) -> Option<(CompactionPlan, Arc<CompactionSpace>)> {
        let versions = self.versions.lock();
        let mut state = self.schedule.state.lock();
        let can_compact = !self.health.is_poisoned() && !self.health.is_read_only();
        if state.closing || state.manual_compactions > 0 || !can_compact {
            return None;
        }
        let conditions = self.conditions(&versions, &mut state);
        let plans: Vec<_> = versions
            .keyspaces()
            .iter()
            .filter_map(|keyspace| {
                let picker = conditions.picker(keyspace, &state);
                let (urgency, plan) = picker.pick()?;
                Some((urgency, keyspace.record.id, (picker.output_bytes(&plan), plan)))
            })
            .collect();
        let plan = state.retry_backoff.choose(plans.into_iter());
        state.is_level0_postponed = plan.is_none()
            && versions.keyspaces().iter().any(|keyspace| {
                pick::scores(&keyspace.version, &keyspace.record.options)[0] >= 1.0
            });
        if plan.is_none() && !self.health.is_disk_full() {
            // No retry will clear the error, and writers do not wait for failing compactions.
            state.compaction_error.take_if(|error| matches!(error, Error::NoSpace { .. }));
        }
        let is_compacting =
            state.compaction_error.is_none() && (plan.is_some() || state.running_compactions > 0);
        if self.space.is_compacting.swap(is_compacting, Ordering::Relaxed) && !is_compacting {
            self.write_controller.set_space_pressure(0.0);
        }
        let (output_bytes, plan) = plan.filter(|(_, plan)| plan.reserve())?;
        state.running_compactions += 1;
        let reservation = self.space.reserve_for_compaction(&plan, output_bytes);
        drop(state);
        self.update_write_throttle(&versions);
        Some((plan, reservation))
    }
}
