//! Records I/O failures.

use crate::base::error::Error;
use crate::db::state::inner::DbInner;
use std::path::Path;

impl DbInner {
    /// Records a WAL or manifest failure, and returns the error for the caller to propagate.
    ///
    /// Wakes all threads. After a full disk, a background thread must poll for free space. After
    /// poisoning, callers must stop waiting for work that will never run.
    pub(crate) fn record_failure(&self, error: Error) -> Error {
        let error = self.health.poison(error);
        if let Error::NoSpace { .. } = error {
            self.release_ballast();
        }
        self.notify_health_error();
        self.schedule.wake_all();
        error
    }

    /// Deletes the ballast file, unless the database is closed or closing.
    pub(crate) fn release_ballast(&self) {
        if let Some(lock) = self.directory_lock.try_lock()
            && lock.is_some()
        {
            self.ballast.release();
        }
    }

    /// Records the failure of a flush or compaction. A full disk suspends writes until space is
    /// available. Other errors need no action here, because they are returned to waiting callers.
    pub(crate) fn record_job_error(&self, error: &Error) {
        if let Error::NoSpace { path } = error {
            self.release_ballast();
            self.reject_writes(path);
        }
    }

    /// Rejects the writes that add data until there is room. `path` is for their errors.
    pub(crate) fn reject_writes(&self, path: &Path) {
        self.health.set_no_space(path);
        self.notify_health_error();
        // All background threads may be asleep, and one must poll the disk for free space.
        self.schedule.wake_all();
    }
}
