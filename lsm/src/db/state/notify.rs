//! Builds listener events from the state of the database and adds them to the event queue.

use crate::base::error::{Error, Result};
use crate::base::perf;
use crate::db::observability::{
    BackgroundFailed, BackgroundRecovered, CompactionBegun, CompactionEnded, CompactionReason,
    DiskFull, DiskHasSpace, EventTable, FlushEnded, Ingested, Job, LogReleased, Opened, Poisoned,
    StallBegun, StallEnded, TableCreated, TableDeleted, WriteThrottle, WriteThrottleChanged,
};
use crate::db::state::inner::DbInner;
use crate::db::state::schedule::FrozenGeneration;
use crate::file::name::DataFile;
use crate::format::edit::VersionEdit;
use crate::job::pick::{CompactionAction, CompactionPlan};
use std::time::Duration;

/// A write stall in progress: a writer is waiting for a free memtable or for disk space. Dropping
/// it records the duration and emits `StallEnded`.
pub(crate) struct Stall<'a> {
    db: &'a DbInner,
    start: Duration,
}

impl Drop for Stall<'_> {
    fn drop(&mut self) {
        let duration = self.db.environment.clock.now() - self.start;
        self.db.write_counters.record_stall(duration);
        perf::count(|counts| counts.memtable_time += duration);
        self.db.events.raise(|| StallEnded { duration }.into());
    }
}

impl DbInner {
    /// Emits `Opened`. `started_at` is the time at which the open started.
    pub(crate) fn notify_opened(&self, is_new: bool, records_replayed: u64, started_at: Duration) {
        let (path, duration) = (self.directory.clone(), self.opened_at - started_at);
        self.events.raise(|| Opened { path, is_new, records_replayed, duration }.into());
    }

    /// Emits `TableCreated` for each ingested table, then `Ingested`.
    pub(crate) fn notify_ingested(&self, edit: &VersionEdit) {
        if self.events.has_listener() {
            let (tables, sequence) = (added_tables(edit), edit.last_sequence.unwrap_or(0));
            self.notify_tables_created(&tables);
            self.events.raise(|| Ingested { sequence, tables }.into());
        }
    }

    /// Emits `TableCreated` for the tables of a large batch, which bypass the memtables.
    pub(crate) fn notify_large_batch_written(&self, edit: &VersionEdit) {
        if self.events.has_listener() {
            self.notify_tables_created(&added_tables(edit));
        }
    }

    /// Emits the events for a flush that has succeeded or failed.
    pub(crate) fn notify_flush_ended(
        &self,
        frozen: &FrozenGeneration,
        result: &Result<VersionEdit>,
        duration: Duration,
    ) {
        if !self.events.has_listener() {
            return;
        }
        let tables = result.as_ref().map_or_else(|_| Vec::new(), added_tables);
        self.notify_tables_created(&tables);
        self.events.raise(|| {
            FlushEnded {
                generation: frozen.generation.number(),
                written_bytes: written_bytes(result),
                tables,
                duration,
                error: result.as_ref().err().cloned(),
            }
            .into()
        });
        if result.is_ok() {
            let lsn = frozen.lsn;
            self.events.raise(|| LogReleased { lsn }.into());
        }
        self.notify_job_outcome(Job::Flush, result.as_ref().err());
        self.notify_write_throttle();
    }

    /// Emits `CompactionBegun`.
    pub(crate) fn notify_compaction_begun(&self, plan: &CompactionPlan, reason: CompactionReason) {
        let (keyspace, output_level) = (plan.keyspace, plan.output_level);
        self.events.raise(|| {
            let (inputs, is_move) = (inputs(plan), plan.action == CompactionAction::TrivialMove);
            CompactionBegun { keyspace, reason, inputs, output_level, is_move }.into()
        });
    }

    /// Emits the events for a compaction that has succeeded or failed.
    pub(crate) fn notify_compaction_ended(
        &self,
        plan: &CompactionPlan,
        reason: CompactionReason,
        result: &Result<VersionEdit>,
        duration: Duration,
    ) {
        if !self.events.has_listener() {
            return;
        }
        let outputs = result.as_ref().map_or_else(|_| Vec::new(), added_tables);
        if plan.action != CompactionAction::TrivialMove {
            self.notify_tables_created(&outputs);
        }
        let inputs = inputs(plan);
        let io_bytes = |bytes: u64| if plan.action == CompactionAction::Merge { bytes } else { 0 };
        self.events.raise(|| {
            CompactionEnded {
                keyspace: plan.keyspace,
                reason,
                read_bytes: io_bytes(inputs.iter().map(|table| table.file_bytes).sum()),
                written_bytes: io_bytes(written_bytes(result)),
                inputs,
                outputs,
                output_level: plan.output_level,
                is_move: plan.action == CompactionAction::TrivialMove,
                duration,
                error: result.as_ref().err().cloned(),
            }
            .into()
        });
        self.notify_job_outcome(Job::Compaction, result.as_ref().err());
    }

    fn notify_tables_created(&self, tables: &[EventTable]) {
        tables.iter().for_each(|&table| self.events.raise(|| TableCreated { table }.into()));
    }

    /// Emits an event when a kind of job starts failing or recovers. A job that was aborted by
    /// `close` counts as neither.
    fn notify_job_outcome(&self, job: Job, error: Option<&Error>) {
        if matches!(error, Some(Error::Closed)) {
            return;
        }
        self.events.raise_if(|reported| {
            let is_failing = match job {
                Job::Flush => &mut reported.flush_failing,
                Job::Compaction => &mut reported.compaction_failing,
            };
            let was_failing = std::mem::replace(is_failing, error.is_some());
            match error {
                Some(error) if !was_failing => {
                    Some(BackgroundFailed { job, error: error.clone() }.into())
                }
                None if was_failing => Some(BackgroundRecovered { job }.into()),
                _ => None,
            }
        });
    }

    /// Emits `WriteThrottleChanged` if the write throttle level has changed.
    pub(crate) fn notify_write_throttle(&self) {
        let nanos_per_byte = self.write_controller.delay_nanos_per_byte();
        let throttle = WriteThrottle::from_delay(nanos_per_byte);
        self.events.raise_if(|reported| {
            let previous_throttle = std::mem::replace(&mut reported.throttle, throttle);
            (previous_throttle != throttle)
                .then(|| WriteThrottleChanged { pace: throttle, nanos_per_byte }.into())
        });
    }

    /// Emits `Poisoned` or `DiskFull` if the database has newly entered that state.
    pub(crate) fn notify_health_error(&self) {
        if !self.events.has_listener() {
            return;
        }
        match self.health.check_writable() {
            Err(Error::NoSpace { path }) => self.events.raise_if(|reported| {
                (!std::mem::replace(&mut reported.disk_is_full, true))
                    .then(|| DiskFull { path }.into())
            }),
            Err(Error::Poisoned { cause }) => self.events.raise_if(|reported| {
                let error = (*cause).clone();
                let is_new = !std::mem::replace(&mut reported.is_poisoned, true);
                is_new.then(|| Poisoned { error }.into())
            }),
            _ => {}
        }
    }

    /// Emits `DiskHasSpace` if the disk was last reported as full.
    pub(crate) fn notify_disk_has_space(&self, free_bytes: u64) {
        self.events.raise_if(|reported| {
            let was_full = std::mem::replace(&mut reported.disk_is_full, false);
            was_full.then(|| DiskHasSpace { free_bytes }.into())
        });
    }

    /// Emits `StallBegun`. The stall lasts until the returned guard is dropped.
    pub(crate) fn begin_stall(&self) -> Stall<'_> {
        let memtables_waiting = self.schedule.frozen_count() as u64;
        self.events.raise(|| StallBegun { memtables_waiting }.into());
        Stall { db: self, start: self.environment.clock.now() }
    }

    /// Deletes the obsolete files that are no longer referenced. Returns true if it deleted any.
    pub(crate) fn delete_obsolete_tables(&self) -> bool {
        let mut deleted_any = false;
        while let Some(file) = self.table_context.delete_next_obsolete() {
            if let DataFile::Table(number) = file {
                self.events.raise(|| TableDeleted { number: number.0 }.into());
            }
            deleted_any = true;
        }
        deleted_any
    }
}

/// Returns the tables that an edit adds.
fn added_tables(edit: &VersionEdit) -> Vec<EventTable> {
    let tables = edit.added_tables.iter();
    tables.map(|(id, level, info)| EventTable::new(*id, usize::from(*level), info)).collect()
}

fn inputs(plan: &CompactionPlan) -> Vec<EventTable> {
    let tables = plan.inputs.iter();
    tables.map(|(level, table)| EventTable::new(plan.keyspace, *level, table.info())).collect()
}

/// Returns the size of the tables and blob files that a job has written.
fn written_bytes(result: &Result<VersionEdit>) -> u64 {
    let tables = result.iter().flat_map(|edit| &edit.added_tables);
    tables.map(|(_, _, info)| info.written_bytes()).sum()
}
