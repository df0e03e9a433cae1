//! The memory budget of a database. It tracks all memory use other than the block cache, and gives
//! the remainder of the limit to the cache.
//!
//! A component that allocates memory holds a [`Charge`] for as long as it holds the memory. The
//! cache's capacity is the limit minus all charges, but at least 1/16 of the limit, because without
//! a cache every read would need a decompression. Charges are never rejected, since memory such as
//! a memtable is not optional. The cache shrinks instead.
//!
//! Guarantee: after any change to a charge, the cache's capacity is within 1/128 of the limit of
//! its target.

use crate::base::sync::Mutex;
use crate::mem::large::ByteSemaphore;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// A category of memory use other than the block cache.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum MemoryCategory {
    /// Memtables and their arenas.
    Memtables = 0,
    /// Pinned filters and indexes, the key ranges of tables, and range tombstones.
    TableMetadata = 1,
    /// Buffers of flushes and compactions, and blocks in use that are too large to cache.
    Jobs = 2,
}

const CATEGORY_COUNT: usize = 3;
/// The cache's minimum capacity is the limit divided by this.
const CACHE_MIN_DIVISOR: u64 = 16;
/// The cache is resized only for changes above the limit divided by this, because resizing takes
/// all of its locks.
const RESIZE_STEP_DIVISOR: u64 = 128;
/// Compactions of huge values run concurrently while their buffers fit in the limit divided by
/// this.
const HUGE_VALUE_DIVISOR: u64 = 4;
/// Filters and indexes may always pin the limit divided by this.
const PINNED_METADATA_MIN_DIVISOR: u64 = 4;
/// Blocks up to this size are cached under any limit.
const CACHEABLE_BYTES_MIN: u64 = 1 << 20;

/// Receives notifications when the capacity available to the cache changes.
pub(crate) trait CapacityListener: Send + Sync {
    fn capacity_changed(&self, bytes: u64);
}

/// The memory limit of a database and the usage in each category.
pub struct MemoryBudget {
    limit: u64,
    used_bytes: [AtomicU64; CATEGORY_COUNT],
    /// The capacity that was last reported to the listener.
    reported_capacity: AtomicU64,
    listener: Mutex<Option<Weak<dyn CapacityListener>>>,
    huge_value_semaphore: ByteSemaphore,
}

impl MemoryBudget {
    /// Creates a budget of `limit` bytes.
    pub fn new(limit: u64) -> Arc<MemoryBudget> {
        Arc::new(MemoryBudget {
            limit,
            used_bytes: [const { AtomicU64::new(0) }; CATEGORY_COUNT],
            reported_capacity: AtomicU64::new(limit),
            listener: Mutex::new(None),
            huge_value_semaphore: ByteSemaphore::new(limit / HUGE_VALUE_DIVISOR),
        })
    }

    /// Charges `bytes` to a category. The returned charge can be resized later.
    pub fn charge(self: &Arc<Self>, category: MemoryCategory, bytes: u64) -> Charge {
        let mut charge = Charge { budget: Arc::clone(self), category, bytes: 0 };
        charge.set(bytes);
        charge
    }

    /// Returns the bytes charged to one category.
    pub fn used_bytes(&self, category: MemoryCategory) -> u64 {
        self.used_bytes[category as usize].load(Ordering::Relaxed)
    }

    /// Returns the limit in bytes.
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Returns the bytes available to the block cache.
    pub fn cache_capacity(&self) -> u64 {
        let charged =
            self.used_bytes.iter().map(|used_bytes| used_bytes.load(Ordering::Relaxed)).sum();
        self.limit.saturating_sub(charged).max(self.limit / CACHE_MIN_DIVISOR)
    }

    /// Returns true if a table may keep `bytes` of filter and index in memory for as long as it
    /// exists. Table metadata may take 3/4 of what memtables and jobs leave, and at least 1/4 of
    /// the limit.
    pub(crate) fn can_pin_metadata(&self, bytes: u64) -> bool {
        let reserved_bytes =
            self.used_bytes(MemoryCategory::Memtables) + self.used_bytes(MemoryCategory::Jobs);
        let share = self.limit.saturating_sub(reserved_bytes) / 4 * 3;
        self.used_bytes(MemoryCategory::TableMetadata) + bytes
            <= share.max(self.limit / PINNED_METADATA_MIN_DIVISOR)
    }

    /// Returns true if a block of `bytes` may be cached. A larger one would evict too many others.
    pub(crate) fn is_cacheable(&self, bytes: usize) -> bool {
        bytes as u64 <= (self.limit / CACHE_MIN_DIVISOR).max(CACHEABLE_BYTES_MIN)
    }

    /// Returns the semaphore that a compaction holds while it rewrites huge values.
    pub(crate) fn huge_value_semaphore(&self) -> &ByteSemaphore {
        &self.huge_value_semaphore
    }

    pub(crate) fn set_listener(&self, listener: Weak<dyn CapacityListener>) {
        *self.listener.lock() = Some(listener);
        self.reported_capacity.store(self.cache_capacity(), Ordering::Relaxed);
    }

    fn notify_listener(&self) {
        let step = self.limit / RESIZE_STEP_DIVISOR;
        if self.cache_capacity().abs_diff(self.reported_capacity.load(Ordering::Relaxed)) <= step {
            return;
        }
        let listener = self.listener.lock();
        // Read the capacity under the lock, so that concurrent changes are reported in order.
        let capacity = self.cache_capacity();
        self.reported_capacity.store(capacity, Ordering::Relaxed);
        if let Some(listener) = listener.as_ref().and_then(Weak::upgrade) {
            listener.capacity_changed(capacity);
        }
    }
}

impl std::fmt::Debug for MemoryBudget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "MemoryBudget({} bytes, {} left for the cache)",
            self.limit,
            self.cache_capacity()
        )
    }
}

/// Bytes charged to a [`MemoryBudget`]. Dropping the charge releases them.
#[derive(Debug)]
pub struct Charge {
    budget: Arc<MemoryBudget>,
    category: MemoryCategory,
    bytes: u64,
}

impl Charge {
    /// Returns the number of bytes currently charged.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Grows or shrinks the charge to `bytes`.
    pub fn set(&mut self, bytes: u64) {
        // Cached blocks hold empty charges and are dropped under the cache's locks, which
        // `notify_listener` would take again.
        if bytes == self.bytes {
            return;
        }
        let used_bytes = &self.budget.used_bytes[self.category as usize];
        if bytes >= self.bytes {
            used_bytes.fetch_add(bytes - self.bytes, Ordering::Relaxed);
        } else {
            used_bytes.fetch_sub(self.bytes - bytes, Ordering::Relaxed);
        }
        self.bytes = bytes;
        self.budget.notify_listener();
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_charge_releases_its_bytes() {
        let budget = MemoryBudget::new(1000);
        let mut first = budget.charge(MemoryCategory::Memtables, 300);
        let second = budget.charge(MemoryCategory::TableMetadata, 100);
        assert_eq!(budget.cache_capacity(), 600);
        first.set(900);
        assert_eq!(
            (budget.used_bytes(MemoryCategory::Memtables), budget.cache_capacity()),
            (900, 62)
        );
        first.set(10);
        drop(second);
        assert_eq!(budget.cache_capacity(), 990);
        drop(first);
        assert_eq!(
            (budget.used_bytes(MemoryCategory::Memtables), budget.cache_capacity()),
            (0, 1000)
        );
    }
}
