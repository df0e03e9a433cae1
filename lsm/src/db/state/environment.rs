//! The external dependencies of a database: the disk, the clock, the event listener and the way
//! background work runs. Tests replace them with deterministic ones.

use crate::base::clock::{Clock, ManualClock, SystemClock};
use crate::base::error::Result;
use crate::base::options::IoBackend;
use crate::db::observability::EventListener;
use crate::io::{self, Disk};
use std::sync::Arc;

/// How flushes and compactions are run.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Background {
    /// The database runs them on its own background threads.
    #[default]
    Threads,
    /// They run only in [`Db::step`](crate::Db::step) and in calls that need them to finish, such
    /// as a write that finds no free memtable. With a simulated disk the database is then
    /// deterministic: the same calls and seed produce the same trace. Asynchronous calls
    /// block, because there is no thread to run them.
    Manual,
}

/// The external dependencies of a database. Pass it to [`Db::open_in`](crate::Db::open_in).
#[derive(Clone, Debug)]
pub struct Environment {
    /// The file system and I/O backend.
    pub disk: Arc<dyn Disk>,
    /// Why this I/O backend was chosen. It is shown in the statistics.
    pub disk_reason: String,
    /// The source of monotonic and wall-clock time.
    pub clock: Arc<dyn Clock>,
    /// How flushes and compactions are run.
    pub background: Background,
    /// Receives the database's events. Defaults to `None`.
    pub listener: Option<Arc<dyn EventListener>>,
}

impl Environment {
    /// Returns an environment with the real file system, the system clock and background threads.
    ///
    /// # Errors
    /// Returns [`Error::InvalidOption`](crate::Error::InvalidOption) if the environment variable
    /// `TREERING_IO` has an unknown value, and [`Error::Io`](crate::Error::Io) if io_uring is
    /// required but unavailable.
    pub fn system(backend: IoBackend) -> Result<Environment> {
        let (disk, disk_reason) = io::choose(backend)?;
        Ok(Environment {
            disk,
            disk_reason,
            clock: Arc::new(SystemClock::new()),
            background: Background::Threads,
            listener: None,
        })
    }

    /// Returns this environment with an [`EventListener`] that receives the database's events.
    pub fn with_listener(self, listener: Arc<dyn EventListener>) -> Environment {
        Environment { listener: Some(listener), ..self }
    }

    /// Returns a deterministic environment on `disk`, with a manual clock and manual background
    /// work.
    pub fn manual(disk: Arc<dyn Disk>) -> Environment {
        let disk_reason = disk.name().to_owned();
        Environment {
            disk,
            disk_reason,
            clock: Arc::new(ManualClock::default()),
            background: Background::Manual,
            listener: None,
        }
    }
}
