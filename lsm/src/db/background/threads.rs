//! The background threads, and how they handle failed jobs.
//!
//! One thread flushes, one drains the WAL ring buffer, and the others compact. In manual mode
//! (`Background::Manual`) there are no threads. [`DbInner::step`] runs the same steps in a fixed
//! order, and a writer that finds no free memtable runs the flush itself. With
//! [`SharedResources`](crate::SharedResources), the threads of a
//! [`SharedPool`](crate::job::shared_pool::SharedPool) run these steps.
//!
//! A failed job removes its output files and is retried with exponential backoff. The error appears
//! in the statistics and is returned to callers that wait for the job: `flush`, `compact`, and a
//! stalled writer once `FLUSH_FAILURES_MAX` flushes in a row have failed. A failed manifest write
//! or a panic in a background thread poisons the database, which then rejects writes until it is
//! reopened.

use crate::base::error::{Error, Result};
use crate::base::options::Options;
use crate::base::sync::atomic::Ordering;
use crate::db::state::REVIEW_INTERVAL;
use crate::db::state::{DbInner, ScheduleState};
use crate::job::pool::Priority;
use crate::job::read_activity;
use crate::job::shared_pool::{Lane, Member, NextStep};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

/// Initial delay before retrying a failed job. It doubles up to [`RETRY_DELAY_MAX`].
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Maximum delay between retries of a failed job, and between free space checks on a full disk.
pub(crate) const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

/// How often a database with a full disk checks for free space.
pub(super) const DISK_FULL_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the number of cores available to the process, considering CPU affinity and cgroup quota.
pub(crate) fn core_count() -> usize {
    std::thread::available_parallelism().map_or(2, usize::from)
}

/// Returns the number of flush and compaction threads: the configured value, or a default based on
/// the core count.
pub(crate) fn job_count(options: &Options) -> usize {
    let shared_jobs = options.shared_resources.as_ref().map(|shared| shared.background_jobs());
    shared_jobs.unwrap_or(options.background_jobs).unwrap_or_else(|| core_count().clamp(2, 16))
}

/// Poisons the database if its thread panics. The thread's job will never finish, so callers must
/// not keep waiting for it.
struct PanicGuard<'a> {
    db: &'a DbInner,
}

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let source = Arc::new(std::io::Error::other("a background thread panicked"));
            let path = self.db.directory.clone();
            let _error =
                self.db.record_failure(Error::Io { operation: "background work", path, source });
        }
    }
}

/// Returns how long a thread without work waits for a notification. It needs a timeout for the
/// review of garbage, and because two things send none: the last reader releasing an obsolete
/// table, and new reads that make a postponed L0 compaction urgent.
fn idle_interval(state: &ScheduleState, expiry_interval: Option<Duration>) -> Duration {
    let interval = expiry_interval.unwrap_or(Duration::MAX).min(REVIEW_INTERVAL);
    match state.is_level0_postponed {
        true => interval.min(read_activity::SAMPLE_INTERVAL),
        false => interval,
    }
}

impl Member for DbInner {
    fn run_step(&self, lane: Lane, failures: u32) -> NextStep {
        // A panic poisons this database. The thread lives on for the others.
        catch_unwind(AssertUnwindSafe(|| self.shared_step(lane, failures)))
            .unwrap_or(NextStep::Backoff(Duration::MAX))
    }
}

impl DbInner {
    /// Starts the event, flush, compaction and WAL threads.
    pub(crate) fn start_threads(self: &Arc<Self>) -> Result<()> {
        self.events.start()?;
        if let Some(pool) = self.resources.shared_pool() {
            let membership = pool.join(&(Arc::clone(self) as Arc<dyn Member>))?;
            self.schedule.work_available.membership.get_or_init(|| membership);
            self.schedule.wake();
            return Ok(());
        }
        let thread_count = job_count(&self.options);
        let db = Arc::clone(self);
        self.thread_pool
            .spawn("treering-flush", Priority::Low, move || db.run_worker(DbInner::flush_step))?;
        for index in 1..thread_count.max(2) {
            let db = Arc::clone(self);
            self.thread_pool.spawn(
                &format!("treering-compact-{index}"),
                Priority::Lowest,
                move || db.run_worker(DbInner::compaction_step),
            )?;
        }
        let db = Arc::clone(self);
        self.thread_pool.spawn("treering-wal", Priority::Normal, move || db.run_wal_thread())
    }

    /// Runs the main loop of a flush or compaction thread.
    fn run_worker(self: Arc<Self>, step: fn(&DbInner) -> Result<bool>) {
        let _guard = PanicGuard { db: &self };
        let mut retry_delay = RETRY_DELAY;
        loop {
            let observed_wake_count = {
                let state = self.schedule.state.lock();
                if state.closing {
                    return;
                }
                state.wake_count
            };
            let expiry_interval = self.expiry_interval();
            let step_result = step(&self);
            let mut state = self.schedule.state.lock();
            match step_result {
                Ok(true) => retry_delay = RETRY_DELAY,
                Ok(false) => {
                    retry_delay = RETRY_DELAY;
                    let is_disk_full = self.health.is_disk_full();
                    if state.wake_count == observed_wake_count && !state.closing {
                        let interval = match is_disk_full {
                            true => DISK_FULL_CHECK_INTERVAL,
                            false => idle_interval(&state, expiry_interval),
                        };
                        self.schedule.work_available.wait_for(&mut state, interval);
                    }
                    if !is_disk_full {
                        continue;
                    }
                }
                Err(_) => {
                    // A job has already recorded its error, and a failed review of garbage is
                    // repeated. A notification, such as the one from closing, ends the wait early.
                    if !state.closing {
                        self.schedule.work_available.wait_for(&mut state, retry_delay);
                    }
                    retry_delay = (retry_delay * 2).min(RETRY_DELAY_MAX);
                }
            }
            drop(state);
            self.try_resume();
        }
    }

    /// Runs the main loop of the thread that drains the WAL ring buffer to the segment files.
    fn run_wal_thread(self: Arc<Self>) {
        let _guard = PanicGuard { db: &self };
        loop {
            {
                let mut closing = self.schedule.drain_shutdown.lock();
                while !*closing && !self.schedule.drain_requested.load(Ordering::Acquire) {
                    self.schedule.drain_wakeup.wait(&mut closing);
                }
                if *closing {
                    return;
                }
            }
            // Writers get the error from the health state. If the database is closing, this thread
            // exits on its next iteration.
            if self.drain_step().is_err() {
                self.environment.clock.sleep(RETRY_DELAY);
            }
        }
    }

    /// Handles the pending request to drain the WAL ring buffer.
    fn drain_step(&self) -> Result<()> {
        self.schedule.drain_requested.store(false, Ordering::Release);
        self.wal.drain().map_err(|error| self.record_failure(error))
    }

    /// Runs one step on a shared thread.
    fn shared_step(&self, lane: Lane, failures: u32) -> NextStep {
        let _guard = PanicGuard { db: self };
        if lane == Lane::Wal {
            let is_requested = self.schedule.drain_requested.load(Ordering::Acquire);
            let has_failed = is_requested && self.drain_step().is_err();
            return if has_failed {
                NextStep::Backoff(RETRY_DELAY)
            } else {
                NextStep::Idle(Duration::MAX)
            };
        }
        self.try_resume();
        let expiry_interval = self.expiry_interval();
        match if lane == Lane::Flush { self.flush_step() } else { self.compaction_step() } {
            Ok(true) => NextStep::Now,
            Ok(false) if self.health.is_disk_full() => NextStep::Idle(DISK_FULL_CHECK_INTERVAL),
            Ok(false) => {
                NextStep::Idle(idle_interval(&self.schedule.state.lock(), expiry_interval))
            }
            // As in `run_worker`, the error needs no further handling.
            Err(_) => NextStep::Backoff(RETRY_DELAY_MAX.min(RETRY_DELAY * (1 << failures.min(16)))),
        }
    }

    /// Wakes the WAL thread to drain the ring buffer. In manual mode, drains it on the calling
    /// thread. A full disk is not an error then, because the caller's record is already committed.
    #[cold]
    pub(crate) fn request_drain(&self) -> Result<()> {
        if self.is_manual() {
            return self.drain_step().or_else(|error| match error {
                Error::NoSpace { .. } => Ok(()),
                error => Err(error),
            });
        }
        if !self.schedule.drain_requested.swap(true, Ordering::AcqRel) {
            if let Some(membership) = self.schedule.work_available.membership.get() {
                membership.wake(Lane::Wal);
                return Ok(());
            }
            let _guard = self.schedule.drain_shutdown.lock();
            self.schedule.drain_wakeup.notify_one();
        }
        Ok(())
    }

    /// Runs one unit of background work in manual mode: a flush, a WAL drain or a compaction, in
    /// that order of priority. Returns false if there was nothing to do.
    pub(crate) fn step(&self) -> Result<bool> {
        self.check_process()?;
        self.try_resume();
        let write_result = self.flush_step().and_then(|has_flushed| match has_flushed {
            false if self.wal.needs_drain() => self.drain_step().map(|()| true),
            _ => Ok(has_flushed),
        });
        match write_result {
            Ok(false) => self.compaction_step(),
            // Compactions and the deletion of obsolete files may free the space that is missing.
            Err(Error::NoSpace { .. }) if self.compaction_step()? => Ok(true),
            result => result,
        }
    }
}
