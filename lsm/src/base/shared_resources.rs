//! [`SharedResources`]: one memory limit and one set of background threads for several databases.

use crate::base::error::{Error, Result};
use crate::base::options::{MEMORY_LIMIT_MIN, check_background_jobs};
use crate::base::process::Process;
use crate::base::sync::Mutex;
use std::any::Any;
use std::sync::{Arc, Weak};

/// A memory limit and background threads that several databases share. Pass a clone to each of them
/// in [`Options::shared_resources`](crate::Options::shared_resources).
///
/// The databases share one block cache, so a busy database uses the memory that idle ones do not
/// need. Filters, indexes and compaction buffers also come from the common limit. Only memtables
/// are divided in advance: each database sizes them as if its limit were `memory_limit /
/// databases_max`. [`Options::max_open_files`](crate::Options::max_open_files) limits the open
/// files of all the databases together.
///
/// Flushes, compactions and WAL writes of all databases take turns on one set of threads. The first
/// database to open starts them, and closing the last one stops them. A database still has threads
/// of its own for an event listener and for asynchronous operations, if it uses those. An error or
/// a panic in a job affects only its own database, but a long compaction delays the others if no
/// other thread is free.
///
/// ```
/// use treering_lsm::{Db, Options, SharedResources};
/// # let directory = tempfile::tempdir()?;
/// # let root = directory.path();
///
/// let mut options = Options::default();
/// options.shared_resources = Some(SharedResources::new(256 << 20, 8, None)?);
/// let users = Db::open(root.join("users"), options.clone())?;
/// let orders = Db::open(root.join("orders"), options)?;
/// users.close()?;
/// orders.put(b"17", b"2 saplings")?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct SharedResources {
    memory_limit: u64,
    databases_max: usize,
    background_jobs: Option<usize>,
    process: Process,
    /// The state that the databases share. They own it, and its type belongs to a higher layer.
    state: Arc<Mutex<Option<Weak<dyn Any + Send + Sync>>>>,
}

impl SharedResources {
    /// Creates resources for up to `databases_max` databases that are open at the same time.
    /// `memory_limit` and `background_jobs` replace the [`Options`](crate::Options) of those names,
    /// and apply to all of the databases together. Nothing is allocated until a database is opened.
    ///
    /// # Errors
    /// Returns [`Error::InvalidOption`] if `databases_max` is not between 1 and 65,536,
    /// `memory_limit` is below 4 MiB per database, or `background_jobs` is not between 1 and 64.
    pub fn new(
        memory_limit: u64,
        databases_max: usize,
        background_jobs: Option<usize>,
    ) -> Result<SharedResources> {
        if !(1..=1 << 16).contains(&databases_max) {
            return Err(Error::invalid_option("databases_max", "must be between 1 and 65536"));
        }
        if memory_limit / (databases_max as u64) < MEMORY_LIMIT_MIN {
            let detail = format!(
                "got {memory_limit} bytes for {databases_max} databases, but the minimum is \
                 {MEMORY_LIMIT_MIN} per database"
            );
            return Err(Error::invalid_option("memory_limit", detail));
        }
        check_background_jobs(background_jobs)?;
        let (process, state) = (Process::current(), Arc::default());
        Ok(SharedResources { memory_limit, databases_max, background_jobs, process, state })
    }

    /// Returns the memory limit of all databases together, in bytes.
    pub fn memory_limit(&self) -> u64 {
        self.memory_limit
    }

    /// Returns the number of databases that can be open at the same time.
    pub fn databases_max(&self) -> usize {
        self.databases_max
    }

    /// Returns the configured number of threads for flushes and compactions.
    pub fn background_jobs(&self) -> Option<usize> {
        self.background_jobs
    }

    /// Returns the shared state, and calls `create` if no database holds it. Fails in a forked
    /// child, which has none of the threads.
    pub(crate) fn state<T: Any + Send + Sync>(&self, create: impl FnOnce() -> T) -> Result<Arc<T>> {
        self.process.check()?;
        let mut slot = self.state.lock();
        let existing = slot.as_ref().and_then(Weak::upgrade);
        Ok(existing.and_then(|state| state.downcast().ok()).unwrap_or_else(|| {
            let state = Arc::new(create());
            let weak: Weak<T> = Arc::downgrade(&state);
            *slot = Some(weak);
            state
        }))
    }
}
