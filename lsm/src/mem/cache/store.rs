//! The part of the block cache that several databases can share: the values and their capacity.

use super::doorkeeper::Doorkeeper;
use super::loads::InFlightLoads;
use super::sets::CacheSets;
use super::shared_pool::SharedBufferPool;
use super::{BLOCK_BYTES_TYPICAL, weigh};
use crate::base::sync::Mutex;
use crate::mem::budget::{CapacityListener, MemoryBudget};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// The cached values of all views of a cache. Each view stores its values in its own namespace.
pub(super) struct CacheStore {
    pub(super) sets: CacheSets,
    pub(super) loads: InFlightLoads,
    pub(super) shared_pool: SharedBufferPool,
    pub(super) doorkeeper: Doorkeeper,
    pub(super) budget: Arc<MemoryBudget>,
    capacity: AtomicU64,
    /// The namespaces in use, except for 0, which belongs to the first view.
    namespaces: Mutex<BTreeSet<usize>>,
}

impl CacheStore {
    /// Creates a store whose capacity tracks the memory left in `budget`.
    pub(super) fn new(budget: Arc<MemoryBudget>) -> Arc<CacheStore> {
        let store = Arc::new(CacheStore {
            sets: CacheSets::new(budget.limit() / BLOCK_BYTES_TYPICAL, weigh),
            loads: InFlightLoads::default(),
            shared_pool: SharedBufferPool::default(),
            doorkeeper: Doorkeeper::new(budget.limit()),
            capacity: AtomicU64::new(budget.cache_capacity()),
            namespaces: Mutex::default(),
            budget,
        });
        let weak: Weak<CacheStore> = Arc::downgrade(&store);
        store.budget.set_listener(weak);
        store
    }

    pub(super) fn capacity(&self) -> u64 {
        self.capacity.load(Ordering::Relaxed)
    }

    /// Limits the shared buffer pool to the capacity that cached blocks leave unused.
    pub(super) fn trim_shared_pool(&self) {
        self.shared_pool.trim(self.capacity().saturating_sub(self.sets.used()));
    }

    /// Returns an empty namespace, or `None` if all are in use.
    pub(super) fn allocate_namespace(&self) -> Option<usize> {
        let mut namespaces = self.namespaces.lock();
        (1..self.sets.namespace_count()).find(|&namespace| namespaces.insert(namespace))
    }

    /// Evicts the values of a namespace that no thread uses any more, and makes it available again.
    pub(super) fn free_namespace(&self, namespace: usize) {
        self.sets.remove_namespace(namespace);
        self.namespaces.lock().remove(&namespace);
    }
}

impl CapacityListener for CacheStore {
    fn capacity_changed(&self, bytes: u64) {
        self.capacity.store(bytes, Ordering::Relaxed);
        self.sets.shrink(bytes, usize::MAX);
        self.trim_shared_pool();
    }
}
