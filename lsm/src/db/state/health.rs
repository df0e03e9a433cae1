//! The health state of the database, which determines whether it accepts writes.
//!
//! - *Healthy*: writes are accepted.
//! - *NoSpace*: only the reserve is left, or a write has failed on a full disk. Writes that add
//!   data are rejected until a periodic check finds room. Everything that frees space continues.
//! - *Poisoned*: a WAL or manifest write failed. Writes are rejected until the database is
//!   reopened, because the state on disk is unknown. Reads still work.
//! - *Read-only*: the database was opened read-only, and stays so until it is closed.
//! - *Recovery deferred*: like NoSpace, but the disk was already full at open (see
//!   `recovery::deferred`).
//! - *Closed*: all operations are rejected.
//!
//! `planted(..)` enables a deliberate bug for mutation testing. It is false in normal builds.

use crate::base::error::{Error, Result};
use crate::base::planted::{Bug, planted};
use crate::base::process::Process;
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::path::{Path, PathBuf};
use std::sync::Arc;

// Failures raise the state with `fetch_max`, so a higher value takes precedence.
const HEALTHY: u8 = 0;
const READ_ONLY: u8 = 4;
const NO_SPACE: u8 = 1;
const POISONED: u8 = 2;
const CLOSED: u8 = 3;

/// The current health state and its cause. The state only becomes more restrictive, except that
/// NoSpace can return to Healthy.
#[derive(Debug, Default)]
pub(crate) struct Health {
    state: AtomicU8,
    /// The process that opened the database.
    pub(crate) process: Process,
    is_recovery_deferred: AtomicBool,
    /// True if the recovery was deferred, and the old WAL accepts deletes meanwhile.
    pub(crate) has_resumed_wal: bool,
    cause: Mutex<Option<Arc<Error>>>,
    no_space_path: Mutex<PathBuf>,
}

impl Health {
    /// Returns the health of a database that was opened read-only.
    pub(crate) fn read_only() -> Health {
        Health { state: AtomicU8::new(READ_ONLY), ..Health::default() }
    }

    /// Returns the health of a database that was opened on a disk too full for recovery.
    pub(crate) fn recovery_deferred(no_space_path: &Path, has_resumed_wal: bool) -> Health {
        let is_recovery_deferred = AtomicBool::new(true);
        let health = Health { is_recovery_deferred, has_resumed_wal, ..Health::default() };
        health.set_no_space(no_space_path);
        health
    }

    pub(crate) fn is_recovery_deferred(&self) -> bool {
        self.is_recovery_deferred.load(Ordering::Acquire)
    }

    pub(crate) fn end_deferred_recovery(&self) {
        self.is_recovery_deferred.store(false, Ordering::Release);
    }

    /// Returns true if the database cannot write tables.
    pub(crate) fn is_read_only(&self) -> bool {
        self.state.load(Ordering::Acquire) == READ_ONLY || self.is_recovery_deferred()
    }

    /// Returns true if all writes are accepted.
    #[inline]
    pub(crate) fn is_healthy(&self) -> bool {
        self.state.load(Ordering::Relaxed) == HEALTHY && self.process.check().is_ok()
    }

    /// Returns `Ok` if writes are accepted. Takes no lock in that case.
    #[inline]
    pub(crate) fn check_writable(&self) -> Result<()> {
        self.process.check()?;
        match self.state.load(Ordering::Relaxed) {
            HEALTHY => Ok(()),
            state => Err(self.write_error(state)),
        }
    }

    /// Returns the error for a write that observed `state`. Does not reload the state, because a
    /// NoSpace condition may have cleared in the meantime.
    #[cold]
    fn write_error(&self, state: u8) -> Error {
        match state {
            CLOSED => Error::Closed,
            READ_ONLY => Error::ReadOnly,
            NO_SPACE => Error::NoSpace { path: self.no_space_path.lock().clone() },
            _ => match &*self.cause.lock() {
                Some(cause) => Error::Poisoned { cause: Arc::clone(cause) },
                None => Error::Closed,
            },
        }
    }

    /// Records a WAL or manifest failure, and returns the error for the caller to propagate. A full
    /// disk sets NoSpace instead of poisoning the database.
    pub(crate) fn poison(&self, error: Error) -> Error {
        match error {
            Error::NoSpace { path } if !planted(Bug::NoSpacePoisons) => {
                self.set_no_space(&path);
                Error::NoSpace { path }
            }
            // This is not a new failure: the database is closing or is already poisoned.
            Error::Closed | Error::Poisoned { .. } => error,
            error if planted(Bug::ManifestErrorIgnored) => error,
            error => {
                let mut cause = self.cause.lock();
                cause.get_or_insert_with(|| Arc::new(error.clone()));
                self.state.fetch_max(POISONED, Ordering::AcqRel);
                error
            }
        }
    }

    /// Returns the failure that poisoned the database, if any, even after it has been closed.
    pub(crate) fn failure(&self) -> Option<Error> {
        self.cause.lock().clone().map(|cause| Error::Poisoned { cause })
    }

    /// Records that the disk is full.
    pub(crate) fn set_no_space(&self, path: &Path) {
        let mut no_space_path = self.no_space_path.lock();
        *no_space_path = path.to_owned();
        self.state.fetch_max(NO_SPACE, Ordering::AcqRel);
    }

    /// Changes the state from NoSpace to Healthy. Leaves any other state unchanged.
    pub(crate) fn clear_no_space(&self) {
        let _ = self.state.compare_exchange(NO_SPACE, HEALTHY, Ordering::AcqRel, Ordering::Relaxed);
    }

    pub(crate) fn close(&self) {
        self.state.store(CLOSED, Ordering::Release);
    }

    /// Returns `Ok` if reads are accepted.
    #[inline]
    pub(crate) fn check_open(&self) -> Result<()> {
        self.process.check()?;
        if self.is_closed() { Err(Error::Closed) } else { Ok(()) }
    }

    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        self.state.load(Ordering::Acquire) == CLOSED
    }

    pub(crate) fn is_poisoned(&self) -> bool {
        self.state.load(Ordering::Acquire) == POISONED
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.state.load(Ordering::Acquire) == NO_SPACE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_racing_with_cleared_no_space_gets_no_space_error() {
        let health = Health::default();
        health.set_no_space(Path::new("/db"));
        let observed_state = health.state.load(Ordering::Relaxed);
        health.clear_no_space();
        let error = health.write_error(observed_state);
        assert!(matches!(error, Error::NoSpace { path } if path == Path::new("/db")));
        assert!(health.check_writable().is_ok());
    }
}
