//! The memory budget, caches and threads of a database, which it either has to itself or
//! shares with other databases through [`SharedResources`](crate::SharedResources).

use crate::base::error::{Error, Result};
use crate::base::options::Options;
use crate::base::sync::Mutex;
use crate::io::file_cache::FileCache;
use crate::job::shared_pool::SharedPool;
use crate::mem::budget::{Charge, MemoryBudget, MemoryCategory};
use crate::mem::cache::BlockCache;
use std::sync::Arc;

/// The memory limit divided by this is reserved for allocator overhead and for allocations too
/// small to track.
const ALLOCATOR_RESERVE_DIVISOR: u64 = 32;

/// The resources that exist once for all databases that use them.
#[derive(Debug)]
struct Common {
    cache: Arc<BlockCache>,
    /// Reserves memory for background jobs, so that the block cache never grows into it.
    _job_charge: Charge,
    files: Arc<FileCache>,
    pool: SharedPool,
    open_count: Mutex<usize>,
}

impl Common {
    fn new(options: &Options, job_count: usize) -> Common {
        let limit = options.total_memory_limit();
        let budget = MemoryBudget::new(limit);
        let job_bytes = options.job_bytes_max(job_count) + limit / ALLOCATOR_RESERVE_DIVISOR;
        Common {
            _job_charge: budget.charge(MemoryCategory::Jobs, job_bytes),
            cache: BlockCache::new(budget),
            files: Arc::default(),
            pool: SharedPool::new(job_count),
            open_count: Mutex::new(0),
        }
    }
}

/// Counts a database as open until it is dropped.
#[derive(Debug)]
struct OpenSlot(Arc<Common>);

impl Drop for OpenSlot {
    fn drop(&mut self) {
        *self.0.open_count.lock() -= 1;
    }
}

/// One database's access to its resources.
#[derive(Debug)]
pub(crate) struct Resources {
    /// The database's view of the block cache, which also leads to the memory budget.
    pub(crate) cache: Arc<BlockCache>,
    common: Arc<Common>,
    is_shared: bool,
    slot: Mutex<Option<OpenSlot>>,
}

impl Resources {
    /// Creates the resources that `options` describe, or joins the shared ones.
    ///
    /// # Errors
    /// Returns [`Error::InvalidOption`] if the shared resources have no room for another database,
    /// and [`Error::Forked`] if they were created by another process.
    pub(crate) fn acquire(options: &Options, job_count: usize) -> Result<Resources> {
        let Some(shared) = &options.shared_resources else {
            let common = Arc::new(Common::new(options, job_count));
            let cache = Arc::clone(&common.cache);
            return Ok(Resources { cache, common, is_shared: false, slot: Mutex::new(None) });
        };
        let common = shared.state(|| Common::new(options, job_count))?;
        let slot = {
            let mut open_count = common.open_count.lock();
            if *open_count == shared.databases_max() {
                let detail = format!(
                    "{} databases are already open with these resources; close one, or create the \
                     resources with a larger databases_max",
                    *open_count
                );
                return Err(Error::invalid_option("shared_resources", detail));
            }
            *open_count += 1;
            OpenSlot(Arc::clone(&common))
        };
        let cache = common.cache.new_view().ok_or_else(|| {
            let detail = "too many closed databases still have handles; drop those handles";
            Error::invalid_option("shared_resources", detail)
        })?;
        Ok(Resources { cache, common, is_shared: true, slot: Mutex::new(Some(slot)) })
    }

    /// Returns the cache that enforces `max_open_files`.
    pub(crate) fn file_cache(&self) -> Arc<FileCache> {
        Arc::clone(&self.common.files)
    }

    /// Returns the shared threads, or `None` if the database runs its own.
    pub(crate) fn shared_pool(&self) -> Option<&SharedPool> {
        self.is_shared.then_some(&self.common.pool)
    }

    /// Lets another database open in the place of this one.
    pub(crate) fn close(&self) {
        self.slot.lock().take();
    }
}
