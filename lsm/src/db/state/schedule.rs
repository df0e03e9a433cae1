//! The scheduling state of background work: the queue of frozen generations (sets of immutable
//! memtables that are flushed together), the running jobs, and the condition variables on which
//! background threads and callers wait.

use crate::base::error::Error;
use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::sync::atomic::AtomicBool;
use crate::base::sync::{Condvar, Mutex, MutexGuard};
use crate::db::state::activity::Activity;
use crate::db::state::retry_backoff::RetryBackoff;
use crate::format::edit::VersionEdit;
use crate::job::counters::JobStats;
use crate::job::shared_pool::{Lane, Membership};
use crate::job::write_controller::WriteController;
use crate::mem::generation::Generation;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Callers that wait for background work are notified when it finishes or fails. As a precaution,
/// they also recheck at this interval.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_secs(3);

/// A frozen generation that is waiting to be flushed. `lsn` is the WAL position just after its last
/// record.
#[derive(Clone, Debug)]
pub(crate) struct FrozenGeneration {
    pub(crate) generation: Arc<Generation>,
    pub(crate) lsn: u64,
    /// All entries in this generation have sequence numbers above this one. All entries up to it
    /// are in older generations or in tables.
    pub(crate) base_sequence: SequenceNumber,
}

/// The files that a flush has written but not installed yet.
#[derive(Debug)]
pub(crate) struct FlushOutput {
    pub(crate) edit: VersionEdit,
    pub(crate) keyspace_stats: Vec<(KeyspaceId, JobStats)>,
}

/// The progress of writing a frozen generation before its turn.
#[derive(Debug)]
pub(crate) enum FlushAhead {
    Started,
    Written(Box<FlushOutput>),
    Failed,
}

#[derive(Debug, Default)]
pub(crate) struct ScheduleState {
    pub(crate) frozen: VecDeque<FrozenGeneration>,
    pub(crate) is_flushing: bool,
    /// By generation number.
    pub(crate) flush_ahead: BTreeMap<u64, FlushAhead>,
    pub(crate) running_compactions: usize,
    /// The number of manual compactions that are running or waiting to start. While it is above 0,
    /// no automatic compaction starts and `close` waits.
    pub(crate) manual_compactions: usize,
    /// The number of callers that are creating or removing files on their own threads. `close`
    /// waits for them.
    pub(crate) file_operations: usize,
    /// Incremented by every event that may create work. A background thread sleeps only if it has
    /// not changed since the thread last looked for work.
    pub(crate) wake_count: u64,
    pub(crate) closing: bool,
    pub(crate) flush_error: Option<Error>,
    /// The number of consecutive failed flushes.
    pub(crate) flush_failures: u32,
    pub(crate) compaction_error: Option<Error>,
    pub(crate) retry_backoff: RetryBackoff,
    pub(crate) activity: Activity,
    /// True if an L0 compaction has been postponed because no reads are active.
    pub(crate) is_level0_postponed: bool,
    /// The number of callers that are waiting for compactions.
    pub(crate) compaction_waiters: usize,
    /// The latest sequence number that the compaction picker has observed, and the time at which it
    /// first observed it. Used to detect an idle database.
    pub(crate) last_observed_commit: (SequenceNumber, Duration),
    /// The backoff of optional compactions after a failure: the current delay, and the time at
    /// which it ends.
    pub(crate) idle_backoff: (Duration, Duration),
}

impl ScheduleState {
    /// Returns the number of frozen generations. An oversized one counts twice, so that writers of
    /// large values wait for its flush earlier.
    pub(crate) fn frozen_count(&self) -> usize {
        self.frozen.iter().map(|frozen| 1 + usize::from(frozen.generation.is_oversized())).sum()
    }
}

/// Wakes the flush and compaction threads, whether they are the database's own or shared.
#[derive(Debug, Default)]
pub(crate) struct WorkSignal {
    own_threads: Condvar,
    /// Set if the database uses shared threads.
    pub(crate) membership: OnceLock<Membership>,
}

impl WorkSignal {
    pub(crate) fn notify_all(&self) {
        self.own_threads.notify_all();
        if let Some(membership) = self.membership.get() {
            membership.wake(Lane::Flush);
            membership.wake(Lane::Compaction);
        }
    }

    /// Blocks one of the database's own threads until a notification or the timeout.
    pub(crate) fn wait_for(&self, state: &mut MutexGuard<'_, ScheduleState>, timeout: Duration) {
        self.own_threads.wait_for(state, timeout);
    }

    /// Stops using the shared threads, if any, and waits for the database's jobs on them.
    pub(crate) fn leave_shared_pool(&self) {
        self.membership.get().into_iter().for_each(Membership::leave);
    }
}

/// The scheduling state and its condition variables.
#[derive(Debug, Default)]
pub(crate) struct Schedule {
    pub(crate) state: Mutex<ScheduleState>,
    /// Wakes the flush and compaction threads when there may be new work.
    pub(crate) work_available: WorkSignal,
    /// Wakes waiting callers when a job finishes or fails.
    pub(crate) job_finished: Condvar,
    /// The mutex for `drain_wakeup`. Its value is true once the WAL thread must exit.
    pub(crate) drain_shutdown: Mutex<bool>,
    /// Wakes the WAL thread to drain the WAL ring buffer.
    pub(crate) drain_wakeup: Condvar,
    pub(crate) drain_requested: AtomicBool,
}

impl Schedule {
    /// See [`ScheduleState::frozen_count`].
    pub(crate) fn frozen_count(&self) -> usize {
        self.state.lock().frozen_count()
    }

    /// Queues a frozen generation for flushing.
    pub(crate) fn add_frozen(&self, frozen: FrozenGeneration, write_controller: &WriteController) {
        {
            let mut state = self.state.lock();
            state.frozen.push_back(frozen);
            // Update the count under the lock, as a flush does, so that a stale value cannot
            // overwrite a newer one.
            write_controller.set_immutable_memtables(state.frozen.len() as u64);
        }
        self.wake();
    }

    /// Wakes the background threads to check for work.
    pub(crate) fn wake(&self) {
        self.state.lock().wake_count += 1;
        self.work_available.notify_all();
    }

    /// Wakes the background threads and all waiting callers, because the work that the callers wait
    /// for may never finish.
    pub(crate) fn wake_all(&self) {
        self.wake();
        self.job_finished.notify_all();
    }

    /// Signals the background threads to exit.
    pub(crate) fn close(&self) {
        self.state.lock().closing = true;
        self.work_available.notify_all();
        self.job_finished.notify_all();
        *self.drain_shutdown.lock() = true;
        self.drain_wakeup.notify_all();
    }

    /// Registers a caller that waits for compactions, until the returned guard is dropped. Clears
    /// the last compaction error, so that the caller sees only new failures: an earlier failure may
    /// have been transient, and the compaction is retried.
    pub(crate) fn begin_waiting(&self) -> CompactionWaitGuard<'_> {
        let mut state = self.state.lock();
        state.compaction_waiters += 1;
        state.compaction_error = None;
        drop(state);
        CompactionWaitGuard { schedule: self }
    }

    /// Returns the last flush error and the last compaction error.
    pub(crate) fn errors(&self) -> (Option<Error>, Option<Error>) {
        let state = self.state.lock();
        (state.flush_error.clone(), state.compaction_error.clone())
    }
}

/// Blocks automatic compactions from starting until it is dropped. A manual compaction holds it.
pub(crate) struct ExclusiveCompactionGuard<'a> {
    pub(crate) schedule: &'a Schedule,
}

impl Drop for ExclusiveCompactionGuard<'_> {
    fn drop(&mut self) {
        self.schedule.state.lock().manual_compactions -= 1;
        self.schedule.wake_all();
    }
}

/// Marks a caller as waiting for compactions until it is dropped.
pub(crate) struct CompactionWaitGuard<'a> {
    pub(crate) schedule: &'a Schedule,
}

impl Drop for CompactionWaitGuard<'_> {
    fn drop(&mut self) {
        self.schedule.state.lock().compaction_waiters -= 1;
    }
}

/// Makes `close` wait until it is dropped. A caller holds it while it creates or removes database
/// files.
pub(crate) struct FileOperationGuard<'a> {
    pub(crate) schedule: &'a Schedule,
}

impl Drop for FileOperationGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.schedule.state.lock();
        state.file_operations -= 1;
        // Only `close` waits for this count, and it sets `closing` first. Writers that wait for
        // space would otherwise keep waking each other.
        if state.closing {
            self.schedule.job_finished.notify_all();
        }
    }
}
