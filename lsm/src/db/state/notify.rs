//! Builds listener events from the state of the database and adds them to the event queue.

use crate::base::error::{Error, Result};
use crate::base::perf;
use crate::db::observability::{
    BackgroundFailed, BackgroundRecovered, CompactionBegun, CompactionEnded, CompactionReason,
    DiskFull, DiskHasSpace, EventTable, FlushEnded, Ingested, Job, LogReleased, Opened, Pace,
    PaceChanged, Poisoned, StallBegun, StallEnded, TableCreated, TableDeleted,
};
use crate::db::state::inner::Engine;
use crate::db::state::schedule::Frozen;
use crate::format::edit::VersionEdit;
use crate::job::pick::{Action, Plan};
use std::time::Duration;

/// A write stall in progress: a writer is waiting for a free memtable. Dropping it records the
/// duration and emits `StallEnded`.
pub(crate) struct Stall<'a> {
    engine: &'a Engine,
    since: Duration,
}

impl Drop for Stall<'_> {
    fn drop(&mut self) {
        let duration = self.engine.environment.clock.now() - self.since;
        self.engine.writes.stalled(duration);
        perf::count(|counts| counts.memtable_time += duration);
        self.engine.events.raise(|| StallEnded { duration }.into());
    }
}

impl Engine {
    /// Emits `Opened`. `started_at` is the time at which the open started.
    pub(crate) fn tell_opened(&self, is_new: bool, records_replayed: u64, began: Duration) {
        let (path, duration) = (self.directory.clone(), self.opened_at - began);
        self.events.raise(|| Opened { path, is_new, records_replayed, duration }.into());
    }

    /// Emits `TableCreated` for each ingested table, then `Ingested`.
    pub(crate) fn tell_ingested(&self, edit: &VersionEdit) {
        if self.events.wanted() {
            let (tables, sequence) = (added(edit), edit.last_sequence.unwrap_or(0));
            self.tell_created(&tables);
            self.events.raise(|| Ingested { sequence, tables }.into());
        }
    }

    /// Emits `TableCreated` for the tables of a large batch, which bypass the memtables.
    pub(crate) fn tell_written(&self, edit: &VersionEdit) {
        if self.events.wanted() {
            self.tell_created(&added(edit));
        }
    }

    /// Emits the events for a flush that has succeeded or failed.
    pub(crate) fn tell_flush(
        &self,
        frozen: &Frozen,
        result: &Result<VersionEdit>,
        duration: Duration,
    ) {
        if !self.events.wanted() {
            return;
        }
        let tables = result.as_ref().map_or_else(|_| Vec::new(), added);
        self.tell_created(&tables);
        self.events.raise(|| {
            FlushEnded {
                generation: frozen.generation.number(),
                written_bytes: bytes(&tables),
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
        self.tell_outcome(Job::Flush, result.as_ref().err());
        self.tell_pace();
    }

    /// Emits `CompactionBegun`.
    pub(crate) fn tell_compaction_begun(&self, plan: &Plan, reason: CompactionReason) {
        let (keyspace, output_level) = (plan.keyspace, plan.output_level);
        self.events.raise(|| {
            let (inputs, is_move) = (inputs(plan), plan.action == Action::Move);
            CompactionBegun { keyspace, reason, inputs, output_level, is_move }.into()
        });
    }

    /// Emits the events for a compaction that has succeeded or failed.
    pub(crate) fn tell_compaction(
        &self,
        plan: &Plan,
        reason: CompactionReason,
        result: &Result<VersionEdit>,
        duration: Duration,
    ) {
        if !self.events.wanted() {
            return;
        }
        let outputs = result.as_ref().map_or_else(|_| Vec::new(), added);
        if plan.action != Action::Move {
            self.tell_created(&outputs);
        }
        let inputs = inputs(plan);
        let cost = |tables: &[EventTable]| {
            if plan.action == Action::Merge { bytes(tables) } else { 0 }
        };
        self.events.raise(|| {
            CompactionEnded {
                keyspace: plan.keyspace,
                reason,
                read_bytes: cost(&inputs),
                written_bytes: cost(&outputs),
                inputs,
                outputs,
                output_level: plan.output_level,
                is_move: plan.action == Action::Move,
                duration,
                error: result.as_ref().err().cloned(),
            }
            .into()
        });
        self.tell_outcome(Job::Compaction, result.as_ref().err());
    }

    fn tell_created(&self, tables: &[EventTable]) {
        tables.iter().for_each(|&table| self.events.raise(|| TableCreated { table }.into()));
    }

    /// Emits an event when a kind of job starts failing or recovers. A job that was aborted by
    /// `close` counts as neither.
    fn tell_outcome(&self, job: Job, error: Option<&Error>) {
        if matches!(error, Some(Error::Closed)) {
            return;
        }
        self.events.raise_if(|told| {
            let fails = match job {
                Job::Flush => &mut told.flushes_fail,
                Job::Compaction => &mut told.compactions_fail,
            };
            let failed = std::mem::replace(fails, error.is_some());
            match error {
                Some(error) if !failed => {
                    Some(BackgroundFailed { job, error: error.clone() }.into())
                }
                None if failed => Some(BackgroundRecovered { job }.into()),
                _ => None,
            }
        });
    }

    /// Emits `WriteThrottleChanged` if the write throttle level has changed.
    pub(crate) fn tell_pace(&self) {
        let nanos_per_byte = self.pacer.price_nanos();
        let pace = Pace::at(nanos_per_byte);
        self.events.raise_if(|told| {
            let before = std::mem::replace(&mut told.pace, pace);
            (before != pace).then(|| PaceChanged { pace, nanos_per_byte }.into())
        });
    }

    /// Emits `Poisoned` or `DiskFull` if the database has newly entered that state.
    pub(crate) fn tell_trouble(&self) {
        if !self.events.wanted() {
            return;
        }
        match self.health.check() {
            Err(Error::NoSpace { path }) => self.events.raise_if(|told| {
                (!std::mem::replace(&mut told.disk_is_full, true)).then(|| DiskFull { path }.into())
            }),
            Err(Error::Poisoned { cause }) => self.events.raise_if(|told| {
                let error = (*cause).clone();
                let is_new = !std::mem::replace(&mut told.is_poisoned, true);
                is_new.then(|| Poisoned { error }.into())
            }),
            _ => {}
        }
    }

    /// Emits `DiskHasSpace` if the disk was last reported as full.
    pub(crate) fn tell_space(&self, free_bytes: u64) {
        self.events.raise_if(|told| {
            let was_full = std::mem::replace(&mut told.disk_is_full, false);
            was_full.then(|| DiskHasSpace { free_bytes }.into())
        });
    }

    /// Emits `StallBegun`. The stall lasts until the returned guard is dropped.
    pub(crate) fn begin_stall(&self) -> Stall<'_> {
        let memtables_waiting = self.schedule.frozen_count() as u64;
        self.events.raise(|| StallBegun { memtables_waiting }.into());
        Stall { engine: self, since: self.environment.clock.now() }
    }

    /// Deletes the obsolete tables that are no longer referenced. Returns true if it deleted any.
    pub(crate) fn bury_tables(&self) -> bool {
        let mut buried = false;
        while let Some(number) = self.tables.bury_one() {
            self.events.raise(|| TableDeleted { number: number.0 }.into());
            buried = true;
        }
        buried
    }
}

/// Returns the tables that an edit adds.
fn added(edit: &VersionEdit) -> Vec<EventTable> {
    let tables = edit.added.iter();
    tables.map(|(id, level, info)| EventTable::new(*id, usize::from(*level), info)).collect()
}

fn inputs(plan: &Plan) -> Vec<EventTable> {
    let tables = plan.inputs.iter();
    tables.map(|(level, table)| EventTable::new(plan.keyspace, *level, table.info())).collect()
}

fn bytes(tables: &[EventTable]) -> u64 {
    tables.iter().map(|table| table.file_bytes).sum()
}
