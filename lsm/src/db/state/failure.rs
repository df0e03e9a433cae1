//! Records I/O failures, and manages the ballast: a reserve file that is deleted to free space when
//! the disk is full.

use crate::base::error::Error;
use crate::db::state::inner::Engine;
use crate::file::name;
use crate::io::OpenMode;

impl Engine {
    /// Writes the reserve that is given up when the disk is full. Without it (disk already full) the database still works.
    pub(crate) fn make_ballast(&self) {
        let bytes = (self.options.write_buffer_bytes() / 4).clamp(4096, 16 << 20);
        let path = self.directory.join(name::BALLAST);
        let disk = &self.environment.disk;
        let mode = OpenMode { exclusive: false, ..OpenMode::CREATE };
        let Ok(file) = disk.open(&path, mode) else { return };
        if file.size().is_ok_and(|size| size == bytes) {
            return;
        }
        let zeros = vec![0; 64 << 10];
        let mut offset = 0;
        while offset < bytes {
            let piece = &zeros[..zeros.len().min((bytes - offset) as usize)];
            if crate::io::write_full(&*file, offset, piece, false).is_err() {
                let _ = disk.remove(&path);
                return;
            }
            offset += piece.len() as u64;
        }
    }

    /// Records a failure of the WAL or the manifest and returns what the caller should answer. Wakes everybody: somebody must
    /// look at a full disk until there is space, and nobody may wait for work that a poisoned database no longer does.
    pub(crate) fn fail(&self, error: Error) -> Error {
        let error = self.health.poison(error);
        if let Error::NoSpace { .. } = error {
            self.drop_ballast();
        }
        self.tell_trouble();
        self.schedule.alarm();
        error
    }

    /// Gives the reserve up, unless the database is closed or closing.
    pub(crate) fn drop_ballast(&self) {
        if let Some(lock) = self.lock.try_lock()
            && lock.is_some()
        {
            self.remove_ballast();
        }
    }

    /// As `drop_ballast`, for whoever holds the lock of the directory.
    pub(crate) fn remove_ballast(&self) {
        let _there_may_be_none = self.environment.disk.remove(&self.directory.join(name::BALLAST));
    }

    /// Records a failed job: a full disk is waited out, everything else is told to whoever waits.
    pub(crate) fn note_job_error(&self, error: &Error) {
        if let Error::NoSpace { path } = error {
            self.health.set_no_space(path);
            self.tell_trouble();
            self.drop_ballast();
            // All threads may be asleep, and one has to look at the disk again.
            self.schedule.alarm();
        }
    }
}
