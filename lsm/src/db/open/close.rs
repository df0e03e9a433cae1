//! Closes the database, either on request or when its last handle is dropped.

use crate::base::error::{Error, Result};
use crate::base::planted::{Bug, planted};
use crate::base::sync::atomic::Ordering;
use crate::db::observability::{Closed, span};
use crate::db::state::Engine;
use crate::format::edit::VersionEdit;
use std::sync::Arc;

/// What all handles share; the last one to go closes the database.
pub(crate) struct Handle {
    pub(crate) engine: Arc<Engine>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        if self.engine.is_forked() {
            // Closing the descriptor leaves the parent's lock in place, and keeps this process
            // from holding the lock after the parent has died.
            drop(self.engine.lock.try_lock().and_then(|mut lock| lock.take()));
            // Destructors would wait for threads that do not exist here.
            return std::mem::forget(Arc::clone(&self.engine));
        }
        // Whoever wants to see the error of closing calls `Db::close`. What was acknowledged is safe without it.
        let _ = self.engine.close();
    }
}

impl Engine {
    /// Ends background work and writes out what the WAL ring holds. The first caller does it, others wait for it and get the same
    /// answer: whoever was told that the database is closed may open it again.
    pub(crate) fn close(&self) -> Result<()> {
        self.check_process()?;
        let mut lock = self.lock.lock();
        if let Some(result) = self.close_result.get() {
            return result.clone();
        }
        let _span = span!("close", directory = %self.directory.display());
        let is_read_only = {
            // No commit or deferred recovery is under way when the state changes.
            let _commit = self.commit.lock();
            let is_read_only = self.health.is_read_only();
            self.health.close();
            is_read_only
        };
        self.jobs.closing.store(true, Ordering::Relaxed);
        self.schedule.close();
        self.changes.iter().for_each(|changes| changes.close());
        self.reactor.close();
        self.pool.join();
        self.wait_for_callers();
        self.bury_tables();
        // Asked last, for a thread may have panicked while it ended. What is not durable of a poisoned database will not become
        // so, and the device is let alone.
        let result = match self.health.failure() {
            // A log of its own in memory, and a manifest that is somebody else's.
            None if is_read_only => Ok(()),
            None => self.close_log(),
            Some(error) => {
                self.wal.abandon();
                if planted(Bug::PoisonClosesWell) { Ok(()) } else { Err(error) }
            }
        };
        // However that went: a keyspace that somebody is making must not reach the manifest any more.
        self.versions.lock().abandon();
        let _set_once_under_the_lock = self.close_result.set(result.clone());
        drop(lock.take());
        drop(lock);
        self.events.raise(|| Closed { error: result.as_ref().err().cloned() }.into());
        self.events.close();
        result
    }

    /// Waits for compactions and the making of tables in callers' threads: nothing may be written or removed once the lock is given back.
    fn wait_for_callers(&self) {
        let mut state = self.schedule.state.lock();
        while state.exclusive > 0 || state.callers > 0 {
            self.schedule.done.wait(&mut state);
        }
    }

    fn close_log(&self) -> Result<()> {
        if let Err(Error::NoSpace { .. }) = self.wal.sync(self.wal.appended_lsn()) {
            // The reserve is there for this. Closing syncs once more, and its word is final.
            self.remove_ballast();
        }
        self.wal.close()?;
        // From now on a log that ends early is damage, whatever happened to its files.
        let mut versions = self.versions.lock();
        let noted = self.time_note(&versions);
        let promised = Some(self.wal.durable_lsn());
        let edit = VersionEdit { promised, changes: self.unfollowed(&versions), ..noted };
        if let Err(error) = versions.apply(&edit) {
            let Error::NoSpace { .. } = error else { return Err(error) };
            self.remove_ballast();
            versions.apply(&edit)?;
        }
        versions.close()
    }
}
