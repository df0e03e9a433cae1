//! Closes the database, either on request or when its last handle is dropped.
//!
//! `planted(..)` enables a deliberate bug for mutation testing. It is false in normal builds.

use crate::base::error::{Error, Result};
use crate::base::planted::{Bug, planted};
use crate::base::process::ProcessLocal;
use crate::base::sync::Mutex;
use crate::base::sync::atomic::Ordering;
use crate::db::observability::{Closed, span};
use crate::db::recovery::Secondary;
use crate::db::state::Ballast;
use crate::db::state::DbInner;
use crate::format::edit::VersionEdit;
use std::sync::Arc;

/// The owner of an open database, shared by all public handles. Dropping it closes the database.
pub(crate) struct DbHandle {
    pub(crate) inner: Arc<DbInner>,
    /// Present if the database is a secondary. The lock precedes all others.
    pub(crate) secondary: Option<ProcessLocal<Mutex<Secondary>>>,
}

impl DbHandle {
    pub(super) fn new(inner: Arc<DbInner>, secondary: Option<Secondary>) -> DbHandle {
        DbHandle { inner, secondary: secondary.map(Mutex::new).map(ProcessLocal::new) }
    }
}

impl Drop for DbHandle {
    fn drop(&mut self) {
        if self.inner.is_forked() {
            // In a forked child, closing the lock file's descriptor leaves the parent's lock in
            // place. It also keeps the child from holding the lock after the parent has exited.
            drop(self.inner.directory_lock.try_lock().and_then(|mut lock| lock.take()));
            // Leak the state, because its destructors would wait for threads that the child lacks.
            return std::mem::forget(Arc::clone(&self.inner));
        }
        // Callers that need the error use `Db::close`. Ignoring it is safe, because the durability
        // of acknowledged writes does not depend on a clean close.
        let _ = self.inner.close();
    }
}

impl DbInner {
    /// Stops background work, syncs the WAL and releases the directory lock.
    ///
    /// The first caller does the work. Concurrent callers wait for it and get the same result, so
    /// any caller can reopen the database as soon as this returns.
    pub(crate) fn close(&self) -> Result<()> {
        self.check_process()?;
        let mut directory_lock = self.directory_lock.lock();
        if let Some(result) = self.close_result.get() {
            return result.clone();
        }
        let _span = span!("close", directory = %self.directory.display());
        let is_read_only = {
            // Take the commit lock, so that no commit or deferred recovery is in progress when the
            // health state changes.
            let _commit_guard = self.commit.lock();
            let is_read_only = self.health.is_read_only();
            self.health.close();
            is_read_only
        };
        self.jobs.closing.store(true, Ordering::Relaxed);
        self.schedule.close();
        self.change_log.iter().for_each(|change_log| change_log.close());
        self.reactor.close();
        self.workers.close();
        self.thread_pool.join();
        self.schedule.work_available.leave_shared_pool();
        self.wait_for_file_operations();
        self.discard_flushed_ahead();
        self.delete_obsolete_tables();
        // Check for a failure last, because a thread may have panicked while exiting. A poisoned
        // database (one whose WAL or manifest has failed) does no more disk writes, so its unsynced
        // data is not made durable.
        let result = match self.health.failure() {
            // Such a database must not write the manifest. Its WAL holds at most deletes.
            None if is_read_only => self.wal.close(),
            None => self.close_wal_and_manifest(),
            Some(error) => {
                self.wal.abandon();
                if planted(Bug::PoisonedCloseSucceeds) { Ok(()) } else { Err(error) }
            }
        };
        // Whatever the result, a concurrent keyspace creation must no longer write to the manifest.
        self.versions.lock().abandon();
        let _set_result = self.close_result.set(result.clone());
        self.resources.close();
        drop(directory_lock.take());
        drop(directory_lock);
        self.events.raise(|| Closed { error: result.as_ref().err().cloned() }.into());
        self.events.close();
        result
    }

    /// Waits for manual compactions and other file operations on callers' threads. No file may be
    /// written or removed after the directory lock is released.
    fn wait_for_file_operations(&self) {
        let mut state = self.schedule.state.lock();
        while state.manual_compactions > 0 || state.file_operations > 0 {
            self.schedule.job_finished.wait(&mut state);
        }
    }

    fn close_wal_and_manifest(&self) -> Result<()> {
        if let Err(Error::NoSpace { .. }) = self.wal.sync(self.wal.appended_lsn()) {
            // Delete the ballast (a reserve file) to make room. `Wal::close` syncs again, and its
            // result is final.
            self.ballast.release();
        }
        self.wal.close()?;
        match self.close_manifest() {
            // Every logged write is durable, and the files are as after a crash.
            Err(Error::NoSpace { .. }) => Ok(()),
            result => result,
        }
    }

    /// Records the durable LSN in the manifest. Recovery then reports a WAL that ends before it as
    /// corruption, whatever happened to the WAL files.
    fn close_manifest(&self) -> Result<()> {
        let mut versions = self.versions.lock();
        // With the last sequence number, the edit also saves the time marks and the expiry clock.
        let last_sequence = self.expiry_interval().map(|_| self.current.visible_sequence());
        let durable_lsn = Some(self.wal.durable_lsn());
        let edit = VersionEdit {
            last_sequence,
            durable_lsn,
            valid_changes_sequence: self.disabled_change_log_sequence(&versions),
            ..VersionEdit::default()
        };
        if let Err(error) = versions.apply(&edit) {
            let Error::NoSpace { .. } = error else { return Err(error) };
            self.ballast.release();
            versions.apply(&edit)?;
        }
        // The ballast keeps the space that the next open needs to flush the WAL.
        let ballast_bytes = Ballast::size_for(&self.assess_space(), self.unflushed_bytes());
        self.ballast.resize(ballast_bytes.min(self.ballast.bytes()));
        versions.close()
    }
}
