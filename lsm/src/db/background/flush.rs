//! Flushes frozen generations to L0 tables, and lets callers wait for a flush.
//!
//! A generation is the set of memtables, one per keyspace, that are flushed together.
//!
//! `planted(..)` enables a deliberate bug for mutation testing. It is false in normal builds.

use crate::base::error::{Error, Result};
use crate::base::key::KeyspaceId;
use crate::base::options::MEMTABLE_COUNT_MAX;
use crate::base::planted::{Bug, planted};
use crate::base::sync::MutexGuard;
use crate::base::sync::atomic::Ordering;
use crate::db::observability::{FlushBegun, TimedOperation, span};
use crate::db::state::{
    CommitState, DbInner, FlushAhead, FlushOutput, FrozenGeneration, RECHECK_INTERVAL,
    ScheduleState,
};
use crate::format::edit::{VersionEdit, WalPosition};
use crate::job::counters::JobStats;
use crate::job::flush::{FlushResult, flush, flush_options};
use crate::job::space;
use crate::mem::generation::Generation;
use crate::version::read_state::ReadState;
use std::sync::Arc;
use std::time::Duration;

/// After this many consecutive flush failures, a stalled writer gets the error instead of
/// continuing to wait.
pub(super) const FLUSH_FAILURES_MAX: u32 = 6;

impl DbInner {
    /// Waits until another generation can be frozen, or until the database stops accepting writes.
    /// Releases the commit lock while it waits.
    ///
    /// # Errors
    /// Returns the flush error if flushes keep failing, so that writers do not wait forever for a
    /// broken device.
    pub(crate) fn wait_for_flush<'a>(
        &'a self,
        mut commit: MutexGuard<'a, CommitState>,
    ) -> Result<MutexGuard<'a, CommitState>> {
        if self.is_manual() {
            drop(commit);
            self.flush_step()?;
            return Ok(self.commit.lock());
        }
        let mut state = self.schedule.state.lock();
        // The closure drops the state lock before the commit lock is reacquired, as the lock order
        // requires.
        let flush_error = MutexGuard::unlocked(&mut commit, move || {
            // Test the condition itself instead of waiting for the count to change. Its last change
            // may have happened since the caller checked it.
            while state.frozen_count() as u64 >= MEMTABLE_COUNT_MAX - 1
                && !state.closing
                && self.check_modifiable().is_ok()
            {
                let is_disk_full = matches!(state.flush_error, Some(Error::NoSpace { .. }));
                if state.flush_failures >= FLUSH_FAILURES_MAX || is_disk_full {
                    return state.flush_error.clone();
                }
                self.schedule.job_finished.wait_for(&mut state, RECHECK_INTERVAL);
            }
            None
        });
        flush_error.map_or(Ok(commit), Err)
    }

    /// Flushes the oldest frozen generation, or writes the next one ahead while another thread is
    /// busy with the oldest. Returns false if there was nothing to do.
    pub(crate) fn flush_step(&self) -> Result<bool> {
        if !self.is_manual() && self.schedule.frozen_count() == 1 {
            // Pre-fault a spare arena, so that writes after the next memtable switch take no page
            // faults. With 2 frozen generations, all arenas already exist.
            self.arenas.prefault_spare();
        }
        Ok(self.flush_oldest()? || self.flush_ahead()?)
    }

    /// Flushes the oldest frozen generation. Returns false if there is none, or if another thread
    /// is busy with it.
    pub(super) fn flush_oldest(&self) -> Result<bool> {
        let (frozen, ahead) = {
            let mut state = self.schedule.state.lock();
            if state.is_flushing || state.closing || self.health.is_poisoned() {
                return Ok(false);
            }
            let Some(frozen) = state.frozen.front().cloned() else { return Ok(false) };
            let number = frozen.generation.number();
            if matches!(state.flush_ahead.get(&number), Some(FlushAhead::Started)) {
                return Ok(false);
            }
            state.is_flushing = true;
            // Callers wait for the outcome of this attempt: space may have been freed since the
            // last.
            state.flush_error.take_if(|error| error.is_retry_safe());
            (frozen, state.flush_ahead.remove(&number))
        };
        let start = self.environment.clock.now();
        let (generation, bytes) = (frozen.generation.number(), frozen.generation.data_bytes());
        let _span = span!("flush", generation = generation, bytes = bytes);
        self.events.raise(|| FlushBegun { generation, bytes }.into());
        let output = match ahead {
            Some(FlushAhead::Written(output)) => Ok(*output),
            _ => self.write_generation(&frozen.generation),
        };
        let write_time = output.iter().flat_map(|output| &output.keyspace_stats);
        let write_time: Duration = write_time.map(|(_, stats)| stats.elapsed).sum();
        let result = output.and_then(|output| self.install_generation(&frozen, output));
        // Tables that were written ahead took longer than this thread has waited for them.
        let elapsed = write_time.max(self.environment.clock.now() - start);
        // Record the error before taking the lock. Waiters check the health under that lock, and
        // would otherwise miss a full disk and keep sleeping.
        if let Err(error) = &result {
            self.record_job_error(error);
        }
        {
            let mut state = self.schedule.state.lock();
            state.is_flushing = false;
            self.write_controller.set_parallel_flushes(false);
            state.wake_count += 1;
            match &result {
                Ok(_) => {
                    state.frozen.pop_front();
                    self.write_controller.record_flush(
                        frozen.generation.data_bytes(),
                        elapsed,
                        state.frozen.len() as u64,
                    );
                    state.flush_error = None;
                    state.flush_failures = 0;
                }
                Err(error) => {
                    state.flush_error = Some(error.clone());
                    // A full disk (a retry-safe error) does not count: the health state reports it,
                    // and it can clear.
                    let failure_increment = u32::from(!error.is_retry_safe());
                    state.flush_failures = state.flush_failures.saturating_add(failure_increment);
                }
            }
        }
        self.record_duration(TimedOperation::Flush, elapsed);
        self.notify_flush_ended(&frozen, &result, elapsed);
        self.schedule.job_finished.notify_all();
        self.schedule.work_available.notify_all();
        self.events.dispatch_pending();
        result.map(|_| true)
    }

    /// Writes a generation's tables and blob files. On error, removes those already written.
    pub(super) fn write_generation(&self, generation: &Generation) -> Result<FlushOutput> {
        let keyspaces = self.versions.lock().keyspaces().clone();
        let step_bytes = self.space.step_bytes();
        let mut edit = VersionEdit::default();
        let mut keyspace_stats: Vec<(KeyspaceId, JobStats)> = Vec::new();
        for (id, memtable) in generation.memtables().filter(|(_, memtable)| !memtable.is_empty()) {
            let clock = &self.environment.clock;
            let (start, cpu_start) = (clock.now(), clock.thread_cpu());
            let Some(keyspace) = keyspaces.get(id) else { continue };
            let (options, version) = (&keyspace.record.options, &keyspace.version);
            let options = &flush_options(options, memtable, step_bytes, keyspaces.len());
            let (snapshots, operator) = (self.snapshots.list(), version.merge_operator().cloned());
            let flush_result =
                flush(&self.jobs, id, options, version, memtable, snapshots, operator);
            let FlushResult { tables, range_tombstones, stats: mut job_stats } =
                flush_result.inspect_err(|_| self.remove_new_tables(&edit))?;
            job_stats.elapsed = clock.now() - start;
            job_stats.cpu_time = clock.thread_cpu().saturating_sub(cpu_start);
            edit.added_tables.extend(tables.into_iter().map(|info| (id, 0, info)));
            edit.range_deletes.extend(range_tombstones.into_iter().map(|range| (id, range)));
            keyspace_stats.push((id, job_stats));
        }
        Ok(FlushOutput { edit, keyspace_stats })
    }

    /// Installs the tables of a generation, and releases its part of the WAL.
    fn install_generation(
        &self,
        frozen: &FrozenGeneration,
        output: FlushOutput,
    ) -> Result<VersionEdit> {
        let FlushOutput { mut edit, keyspace_stats } = output;
        edit.last_sequence = Some(self.current.visible_sequence());
        let changes = match &self.change_log {
            Some(changes) => {
                let write_result = changes.write_file(frozen.generation.number());
                write_result.inspect_err(|_| self.remove_new_tables(&edit))?
            }
            None => None,
        };
        let logged = changes.map(|(_, logged)| logged.last_sequence);
        edit.valid_changes_sequence =
            logged.or_else(|| self.disabled_change_log_sequence(&self.versions.lock()));
        let skip_unflushed_wal = planted(Bug::WalStartsTooLate);
        let lsn = if skip_unflushed_wal { self.wal.appended_lsn() } else { frozen.lsn };
        edit.wal_start = Some(WalPosition { epoch: self.epoch, lsn });
        edit.durable_lsn = Some(self.wal.durable_lsn());
        edit.next_file_number = Some(self.jobs.next_file_number.load(Ordering::Relaxed));
        self.install(&edit, |read_state, keyspace_versions| {
            let flushed_number = frozen.generation.number();
            let frozen =
                read_state.frozen.iter().filter(|generation| generation.number() != flushed_number);
            ReadState {
                active: Arc::clone(&read_state.active),
                frozen: frozen.cloned().collect(),
                versions: keyspace_versions,
            }
        })?;
        let read_state = self.current.state_full();
        for (id, job_stats) in &keyspace_stats {
            self.job_counters.add(*id, 0, job_stats);
            let Some(version) = read_state.version(*id) else { continue };
            let count = edit.added_tables.iter().filter(|(keyspace, ..)| keyspace == id).count();
            let new_tables = version.level(0).tables().iter().take(count);
            let hidden_bytes = new_tables.map(|table| version.hidden_by(0, table)).sum();
            let activity = &mut self.schedule.state.lock().activity;
            activity.record_flush(*id, job_stats.write_bytes, hidden_bytes);
        }
        drop(read_state);
        if let Some(change_log) = &self.change_log {
            change_log.finish_flush(frozen.generation.number(), changes);
            let space = self.assess_space();
            if space.capacity.is_below(space.resume_bytes()) {
                // Deletes replace large change files with many tiny ones, which take more blocks.
                change_log.enforce_retention_in_blocks(space::DISK_BLOCK_BYTES);
            }
        }
        self.wal.release(frozen.lsn);
        Ok(edit)
    }

    /// Freezes the active generation and waits until all frozen generations have been flushed.
    pub(crate) fn flush_all(&self) -> Result<()> {
        self.check_process()?;
        let generation_limit = {
            let mut commit = self.commit.lock();
            loop {
                self.check_modifiable()?;
                if commit.active.is_empty() {
                    break;
                }
                // Apply the same limit as for writers, so that failing flushes cannot exhaust
                // memory.
                if (self.schedule.frozen_count() as u64) < MEMTABLE_COUNT_MAX - 1 {
                    self.freeze(&mut commit, 0)?;
                    break;
                }
                commit = self.wait_for_flush(commit)?;
            }
            commit.active.number()
        };
        self.wait_until_flushed(generation_limit)
    }

    /// Waits until every frozen generation with a number below `generation_limit` has been flushed.
    pub(crate) fn wait_until_flushed(&self, generation_limit: u64) -> Result<()> {
        let is_flushed = |state: &ScheduleState| {
            state.frozen.iter().all(|frozen| frozen.generation.number() >= generation_limit)
        };
        if self.is_manual() {
            while !is_flushed(&self.schedule.state.lock()) {
                if !self.flush_step()? {
                    self.check_modifiable()?;
                }
            }
            return Ok(());
        }
        let _bypass = self.jobs.cpu_throttle.bypass();
        let mut state = self.schedule.state.lock();
        while !is_flushed(&state) {
            if state.closing {
                return Err(Error::Closed);
            }
            self.check_modifiable()?;
            if let Some(error) = &state.flush_error {
                return Err(error.clone());
            }
            self.schedule.job_finished.wait_for(&mut state, RECHECK_INTERVAL);
        }
        Ok(())
    }
}
