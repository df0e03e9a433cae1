//! Records I/O failures, and manages the ballast: a reserve file that is deleted to free space when
//! the disk is full.

use crate::base::error::Error;
use crate::db::state::inner::DbInner;
use crate::file::name;
use crate::io::OpenMode;

impl DbInner {
    /// Creates the ballast file. Errors are ignored, because the database works without it, for
    /// example when the disk is already full.
    pub(crate) fn create_ballast(&self) {
        let ballast_bytes = (self.options.write_buffer_bytes() / 4).clamp(4096, 16 << 20);
        let path = self.directory.join(name::BALLAST);
        let disk = &self.environment.disk;
        let mode = OpenMode { exclusive: false, ..OpenMode::CREATE };
        let Ok(file) = disk.open(&path, mode) else { return };
        if file.size().is_ok_and(|size| size == ballast_bytes) {
            return;
        }
        let zeros = vec![0; 64 << 10];
        let mut offset = 0;
        while offset < ballast_bytes {
            let chunk = &zeros[..zeros.len().min((ballast_bytes - offset) as usize)];
            if crate::io::write_full(&*file, offset, chunk, false).is_err() {
                let _ = disk.remove(&path);
                return;
            }
            offset += chunk.len() as u64;
        }
    }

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
            self.release_ballast_locked();
        }
    }

    /// Like `release_ballast`, for a caller that holds the `directory_lock` mutex.
    pub(crate) fn release_ballast_locked(&self) {
        let _best_effort = self.environment.disk.remove(&self.directory.join(name::BALLAST));
    }

    /// Records the failure of a flush or compaction. A full disk suspends writes until space is
    /// available. Other errors need no action here, because they are returned to waiting callers.
    pub(crate) fn record_job_error(&self, error: &Error) {
        if let Error::NoSpace { path } = error {
            self.health.set_no_space(path);
            self.notify_health_error();
            self.release_ballast();
            // All background threads may be asleep, and one must poll the disk for free space.
            self.schedule.wake_all();
        }
    }
}
