//! Background work: who does it, and what happens when it fails.
//!
//! With threads: one flushes, the others compact, one drains the WAL ring. In manual mode the same steps are taken by
//! [`Engine::step`] and by writers that find no free memtable, in a fixed order.
//!
//! A job that fails leaves no file and is tried again after a pause that doubles; the error is shown by whoever waits
//! (`flush`, `compact`, and a writer without a free memtable, once a flush has failed [`FLUSH_FAILURES_MAX`](crate::db::background::flush::FLUSH_FAILURES_MAX) times in a row) and in
//! the statistics. A failed manifest write poisons the database, and so does a thread that panics.

use crate::base::error::{Error, Result};
use crate::base::options::Options;
use crate::base::sync::atomic::Ordering;
use crate::db::state::Engine;
use crate::job::pool::Urgency;
use crate::job::readers;
use std::sync::Arc;
use std::time::Duration;

/// First pause after a failed job; it doubles up to [`RETRY_PAUSE_MAX`].
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Longest pause between two tries of a failed job, and between two looks at a full disk.
pub(crate) const RETRY_PAUSE_MAX: Duration = Duration::from_secs(2);

/// An idle database looks so often for tables that are not needed any more.
const BURIAL_INTERVAL: Duration = Duration::from_secs(10);

/// Cores that the process may use, by its affinity and the quota of its container.
pub(crate) fn core_count() -> usize {
    std::thread::available_parallelism().map_or(2, usize::from)
}

/// Flush and compaction threads, given or derived.
pub(crate) fn job_count(options: &Options) -> usize {
    options.background_jobs.unwrap_or_else(|| core_count().clamp(2, 16))
}

/// A thread that panics poisons the database: what it was at will never be done, and nobody may wait for it.
struct PanicGuard<'a> {
    engine: &'a Engine,
}

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let source = Arc::new(std::io::Error::other("a background thread panicked"));
            let path = self.engine.directory.clone();
            let _told_by_health =
                self.engine.fail(Error::Io { operation: "background work", path, source });
        }
    }
}

impl Engine {
    /// Starts the threads.
    pub(crate) fn start_threads(self: &Arc<Self>) -> Result<()> {
        self.events.start()?;
        let jobs = job_count(&self.options);
        let engine = Arc::clone(self);
        self.pool.start("treering-flush", Urgency::Soon, move || engine.run(Engine::flush_step))?;
        for index in 1..jobs.max(2) {
            let engine = Arc::clone(self);
            self.pool.start(&format!("treering-compact-{index}"), Urgency::Later, move || {
                engine.run(Engine::compaction_step)
            })?;
        }
        let engine = Arc::clone(self);
        self.pool.start("treering-wal", Urgency::Now, move || engine.run_drain())
    }

    /// The body of a flush or compaction thread.
    fn run(self: Arc<Self>, step: fn(&Engine) -> Result<bool>) {
        let _guard = PanicGuard { engine: &self };
        let mut pause = RETRY_PAUSE;
        loop {
            let seen = {
                let state = self.schedule.state.lock();
                if state.closing {
                    return;
                }
                state.events
            };
            let expiry = self.expiry_interval();
            let worked = step(&self);
            let mut state = self.schedule.state.lock();
            match worked {
                Ok(true) => pause = RETRY_PAUSE,
                Ok(false) => {
                    pause = RETRY_PAUSE;
                    if self.health.is_full() {
                        self.schedule.work.wait_for(&mut state, RETRY_PAUSE_MAX / 4);
                        drop(state);
                        if self.health.is_full() && self.try_resume() {
                            self.schedule.wake();
                        }
                        continue;
                    }
                    if state.events == seen && !state.closing && !self.health.is_full() {
                        // Nobody says when the last reader of a dead table lets go of it.
                        // Nor does a reader say that he has come and suffers from what L0 holds.
                        let interval = expiry.map_or(BURIAL_INTERVAL, |it| it.min(BURIAL_INTERVAL));
                        let interval = match state.is_level0_left {
                            true => interval.min(readers::INTERVAL),
                            false => interval,
                        };
                        self.schedule.work.wait_for(&mut state, interval);
                    }
                }
                Err(_) => {
                    // The step has recorded the error. Events do not cut the pause short, closing does.
                    if !state.closing {
                        self.schedule.work.wait_for(&mut state, pause);
                    }
                    pause = (pause * 2).min(RETRY_PAUSE_MAX);
                    drop(state);
                    if self.health.is_full() && self.try_resume() {
                        self.schedule.wake();
                    }
                }
            }
        }
    }

    /// The body of the thread that drains the WAL ring.
    fn run_drain(self: Arc<Self>) {
        let _guard = PanicGuard { engine: &self };
        loop {
            {
                let mut closing = self.schedule.drain.lock();
                while !*closing && !self.schedule.drain_asked.load(Ordering::Acquire) {
                    self.schedule.drain_work.wait(&mut closing);
                }
                if *closing {
                    return;
                }
            }
            self.schedule.drain_asked.store(false, Ordering::Release);
            if let Err(error) = self.wal.drain() {
                // The state of health says it to the writers; a closed log ends this thread at its next look.
                self.fail(error);
                self.environment.clock.sleep(RETRY_PAUSE);
            }
        }
    }

    /// Has the ring drained: by the thread, or at once in manual mode.
    #[cold]
    pub(crate) fn request_drain(&self) -> Result<()> {
        if self.is_manual() {
            return self.wal.drain().map_err(|error| self.fail(error));
        }
        if !self.schedule.drain_asked.swap(true, Ordering::AcqRel) {
            let _ordered = self.schedule.drain.lock();
            self.schedule.drain_work.notify_one();
        }
        Ok(())
    }

    /// One unit of background work in manual mode: a flush, else draining, else a compaction.
    pub(crate) fn step(&self) -> Result<bool> {
        self.check_process()?;
        if self.health.is_full() {
            self.try_resume();
        }
        if self.flush_step()? {
            return Ok(true);
        }
        if self.wal.wants_drain() {
            self.request_drain()?;
            return Ok(true);
        }
        self.compaction_step()
    }
}
