//! The block cache. It holds parsed, uncompressed blocks, keyed by table id and offset.
//!
//! The cache is a set-associative hash table with lock-free hits (`sets`) plus a list of the loads
//! in flight (`loads`). It is a custom implementation because the lookup is the largest part of a
//! cached point read. A general-purpose cache such as `quick_cache` touches a shared lock, a hash
//! table and an entry, whereas this one touches one pair of cache lines.
//!
//! Guarantees:
//! 1. A block's weight is its real heap usage: its buffer and `Arc`, rounded up as an allocator
//!    would, plus its slots in the cache. The total weight, including the buffers in the shared
//!    pool (`shared_pool`), stays within the capacity set by the memory budget, also when that
//!    capacity shrinks.
//! 2. Only one thread loads a missing block, and concurrent readers wait for it. A failed load
//!    inserts nothing, and one of the waiters retries.
//! 3. Table ids are never reused, so lookups never return blocks of deleted tables. Such blocks are
//!    eventually evicted.
//!
//! Blocks larger than both 1/16 of the memory limit and 1 MiB are not cached, only shared among
//! their current readers (`oversized`).
//!
//! Partitions of large indexes, and the pieces of filters and indexes that are not pinned, are
//! stored in the same cache, under their own offsets. Tables with ids of 2^32 or more are not
//! cached.
//!
//! Several databases can share one `store`, each through its own [`BlockCache`].

mod doorkeeper;
mod loads;
mod local_pool;
mod oversized;
mod sets;
mod shared_pool;
mod store;

use super::budget::MemoryBudget;
use crate::base::cache_only::is_cache_only;
use crate::format::block::Block;
use crate::format::index::Index;
use crate::format::tail_summary::TailSummary;
use oversized::OversizedBlocks;
use sets::{Key, SLOT_BYTES, Value};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use store::CacheStore;

/// The cache's overhead per value: two slots, because half of the slots are empty.
const ENTRY_OVERHEAD_BYTES: usize = 2 * SLOT_BYTES;
/// The typical block size, used to choose the number of slots.
const BLOCK_BYTES_TYPICAL: u64 = 4 << 10;
/// Hit and miss counters are striped over this many cache lines to reduce contention.
const COUNTER_STRIPES: usize = 16;
/// The maximum number of sets that `make_room` sweeps per block. A bound is needed because other
/// threads may use the space as fast as it is freed.
const SWEEPS_PER_BLOCK_MAX: usize = 4;
/// The maximum number of times that a read waits for another thread's load before it bypasses the
/// cache.
const WAITS_MAX: usize = 4;

/// This many lookups of a bulk scan count as one other. It reads the same data however many tables
/// there are, so it gains little from compactions.
const BULK_LOOKUP_DIVISOR: u64 = 32;

#[derive(Debug, Default)]
#[repr(align(64))]
struct CounterStripe {
    hits: AtomicU64,
    misses: AtomicU64,
    blob_lookups: AtomicU64,
    bulk_lookups: AtomicU64,
}

/// A cache of uncompressed blocks, shared by all tables of a database.
pub struct BlockCache {
    store: Arc<CacheStore>,
    namespace: usize,
    oversized: OversizedBlocks,
    stripes: [CounterStripe; COUNTER_STRIPES],
}

impl BlockCache {
    /// Creates a cache whose capacity tracks the memory left in `budget`.
    pub fn new(budget: Arc<MemoryBudget>) -> Arc<BlockCache> {
        BlockCache::view_of(CacheStore::new(budget), 0)
    }

    /// Returns a view of the cache for another database. It shares the capacity, but has its own
    /// table ids and counters. Its values are evicted when it is dropped. Returns `None` if there
    /// is already a view for every 32 KiB of the memory limit.
    pub(crate) fn new_view(&self) -> Option<Arc<BlockCache>> {
        Some(BlockCache::view_of(Arc::clone(&self.store), self.store.allocate_namespace()?))
    }

    fn view_of(store: Arc<CacheStore>, namespace: usize) -> Arc<BlockCache> {
        let (oversized, stripes) = Default::default();
        Arc::new(BlockCache { store, namespace, oversized, stripes })
    }

    /// Packs a table id and an offset into a key. Returns `None` if the id is too large to cache.
    #[inline]
    fn key(&self, table_id: u64, offset: u32) -> Option<Key> {
        let key = Key { id: table_id << 32 | u64::from(offset), namespace: self.namespace };
        (table_id <= u64::from(u32::MAX)).then_some(key)
    }

    /// Prefetches the hash set that [`get`](Self::get) will search.
    #[inline]
    pub fn prefetch(&self, table_id: u64, offset: u32) {
        if let Some(key) = self.key(table_id, offset) {
            self.store.sets.prefetch(key);
        }
    }

    /// Prefetches the header of the value that [`get`](Self::get) will return, if it is cached.
    #[inline]
    pub fn prefetch_value(&self, table_id: u64, offset: u32) {
        if let Some(key) = self.key(table_id, offset) {
            self.store.sets.prefetch_value(key);
        }
    }

    /// Returns the cached block at `offset` of a table, and counts a hit or a miss.
    #[inline]
    pub fn get(&self, table_id: u64, offset: u32) -> Option<Arc<Block>> {
        let block = self.peek(table_id, offset);
        match block {
            Some(_) => self.stripe().hits.fetch_add(1, Ordering::Relaxed),
            None => self.stripe().misses.fetch_add(1, Ordering::Relaxed),
        };
        block
    }

    /// Like [`get`](Self::get), for a value in a blob file.
    #[inline]
    pub(crate) fn get_blob(&self, file_id: u64, offset: u32) -> Option<Arc<Block>> {
        self.stripe().blob_lookups.fetch_add(1, Ordering::Relaxed);
        self.get(file_id, offset)
    }

    #[inline]
    fn peek(&self, table_id: u64, offset: u32) -> Option<Arc<Block>> {
        let key = self.key(table_id, offset)?;
        match self.store.sets.get(key) {
            Some(Value::Block(block)) => Some(block),
            _ => self.oversized.get(key.id),
        }
    }

    /// Returns true if the block is cached. Does not affect eviction order or statistics.
    pub fn contains(&self, table_id: u64, offset: u32) -> bool {
        self.key(table_id, offset).is_some_and(|key| self.store.sets.contains(key))
    }

    /// Inserts a block.
    pub fn insert(&self, table_id: u64, offset: u32, block: Arc<Block>) {
        self.insert_value(table_id, offset, Value::Block(block));
    }

    /// Inserts a value from a blob file, unless the cache is full and this is its first recent
    /// miss.
    pub(crate) fn offer(&self, file: u64, offset: u32, block: &Arc<Block>) {
        let Some(key) = self.key(file, offset) else { return };
        // Small values use up the slots before the bytes.
        let has_room =
            self.used_bytes() < self.capacity() / 8 * 7 && self.store.sets.has_empty_slot(key);
        if has_room || self.store.doorkeeper.admits(key.id, block.byte_length()) {
            self.insert(file, offset, Arc::clone(block));
        }
    }

    fn insert_value(&self, table_id: u64, offset: u32, value: Value) {
        if let Some(key) = self.key(table_id, offset) {
            if let Value::Block(block) = &value
                && !self.store.budget.is_cacheable(block.byte_length())
            {
                return self.oversized.insert(key.id, block);
            }
            self.store.sets.insert(key, value, self.capacity());
            self.store.trim_shared_pool();
        }
    }

    /// Returns a buffer for a block of `length` bytes, reusing that of an evicted block if
    /// possible. Its contents are unspecified. For a large block, returns an empty `Vec`.
    #[inline]
    pub(crate) fn take_buffer(&self, length: usize) -> Vec<u8> {
        local_pool::take(length, || self.store.shared_pool.take())
    }

    /// Evicts enough for `block_count` blocks that this thread is about to insert, but at most 1/16
    /// of the cache. Call it while the reads are in flight, to overlap eviction with I/O.
    pub(crate) fn make_room(&self, block_count: usize) {
        let capacity = self.capacity();
        let bytes = block_count * allocation_cost(BLOCK_BYTES_TYPICAL as usize);
        self.store.sets.shrink(
            capacity - (bytes as u64).min(capacity / 16),
            block_count * SWEEPS_PER_BLOCK_MAX,
        );
        local_pool::prefetch(block_count);
    }

    /// Removes a value of any kind.
    pub fn remove(&self, table_id: u64, offset: u32) {
        let removed = self.key(table_id, offset).and_then(|key| self.store.sets.remove(key));
        if let Some(Value::Block(block)) = removed {
            self.store.shared_pool.recycle(block);
        }
    }

    /// Returns the cached block, or calls `load` and caches the result. If several threads miss on
    /// the same block, one loads it and the others wait.
    ///
    /// # Errors
    /// Returns the error from `load`, in which case nothing is cached.
    #[inline]
    pub fn get_or_load<E>(
        &self,
        table_id: u64,
        offset: u32,
        load: impl FnOnce() -> Result<Arc<Block>, E>,
    ) -> Result<Arc<Block>, E> {
        match self.get(table_id, offset) {
            Some(block) => Ok(block),
            None => {
                let lookup = || self.peek(table_id, offset);
                self.load_once(table_id, offset, lookup, load, Value::Block)
            }
        }
    }

    /// Like [`get_or_load`](Self::get_or_load), but for an index partition.
    ///
    /// # Errors
    /// Returns the error from `load`, in which case nothing is cached.
    pub fn get_or_load_partition<E>(
        &self,
        table_id: u64,
        offset: u32,
        load: impl FnOnce() -> Result<Arc<Index>, E>,
    ) -> Result<Arc<Index>, E> {
        let lookup = || self.peek_partition(table_id, offset);
        match lookup() {
            Some(index) => Ok(index),
            None => self.load_once(table_id, offset, lookup, load, Value::Partition),
        }
    }

    /// Like [`get_or_load`](Self::get_or_load), but for the summary of a table's tail.
    pub(crate) fn get_or_load_summary<E>(
        &self,
        table_id: u64,
        offset: u32,
        load: impl FnOnce() -> Result<Arc<TailSummary>, E>,
    ) -> Result<Arc<TailSummary>, E> {
        let lookup = || self.peek_summary(table_id, offset);
        lookup().map_or_else(|| self.load_once(table_id, offset, lookup, load, Value::Summary), Ok)
    }

    /// Like [`get_or_load`](Self::get_or_load), but for a filter page or a dictionary.
    pub(crate) fn get_or_load_bytes<E>(
        &self,
        table_id: u64,
        offset: u32,
        load: impl FnOnce() -> Result<Arc<Vec<u8>>, E>,
    ) -> Result<Arc<Vec<u8>>, E> {
        let lookup = || self.peek_bytes(table_id, offset);
        lookup().map_or_else(|| self.load_once(table_id, offset, lookup, load, Value::Bytes), Ok)
    }

    /// Handles a miss. Calls `load`, or waits if another thread is already loading the value and
    /// then retries `lookup`.
    #[cold]
    fn load_once<T, E>(
        &self,
        table_id: u64,
        offset: u32,
        lookup: impl Fn() -> Option<Arc<T>>,
        load: impl FnOnce() -> Result<Arc<T>, E>,
        into_value: fn(Arc<T>) -> Value,
    ) -> Result<Arc<T>, E> {
        let Some(key) = self.key(table_id, offset) else { return load() };
        let insert = |it: &Arc<T>| self.insert_value(table_id, offset, into_value(Arc::clone(it)));
        // A thread that must not wait for the disk must not wait for another thread's read either.
        if is_cache_only() {
            return load().inspect(insert);
        }
        for _ in 0..WAITS_MAX {
            let guard = self.store.loads.begin(key);
            if let Some(cached_value) = lookup() {
                return Ok(cached_value);
            }
            if guard.is_some() {
                return load().inspect(insert);
            }
        }
        load()
    }

    /// Returns an index partition if it is cached.
    pub fn peek_partition(&self, table_id: u64, offset: u32) -> Option<Arc<Index>> {
        match self.store.sets.get(self.key(table_id, offset)?) {
            Some(Value::Partition(index)) => Some(index),
            _ => None,
        }
    }

    /// Returns the summary of a table's tail if it is cached.
    pub(crate) fn peek_summary(&self, table_id: u64, offset: u32) -> Option<Arc<TailSummary>> {
        match self.store.sets.get(self.key(table_id, offset)?) {
            Some(Value::Summary(summary)) => Some(summary),
            _ => None,
        }
    }

    /// Returns a filter page or a dictionary if it is cached.
    pub(crate) fn peek_bytes(&self, table_id: u64, offset: u32) -> Option<Arc<Vec<u8>>> {
        match self.store.sets.get(self.key(table_id, offset)?) {
            Some(Value::Bytes(page)) => Some(page),
            _ => None,
        }
    }

    /// Returns the number of block lookups that hit.
    pub fn hits(&self) -> u64 {
        self.stripes.iter().map(|stripe| stripe.hits.load(Ordering::Relaxed)).sum()
    }

    /// Returns the number of block lookups that missed.
    pub fn misses(&self) -> u64 {
        self.stripes.iter().map(|stripe| stripe.misses.load(Ordering::Relaxed)).sum()
    }

    /// Records that a lookup belongs to a *bulk scan*, which does not fill the cache.
    pub(crate) fn count_bulk_lookup(&self) {
        self.stripe().bulk_lookups.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of lookups, with only a fraction of those of bulk scans.
    pub(crate) fn weighted_lookups(&self) -> u64 {
        let bulk: u64 = self.stripes.iter().map(|it| it.bulk_lookups.load(Ordering::Relaxed)).sum();
        (self.hits() + self.misses()).saturating_sub(bulk) + bulk / BULK_LOOKUP_DIVISOR
    }

    /// Returns how many of the hits and misses were for values in blob files, outside bulk scans.
    pub(crate) fn blob_lookups(&self) -> u64 {
        self.stripes.iter().map(|stripe| stripe.blob_lookups.load(Ordering::Relaxed)).sum()
    }

    /// Returns the heap usage of all cached values in bytes.
    pub fn used_bytes(&self) -> u64 {
        self.store.sets.used()
    }

    /// Returns the heap usage of the pooled buffers from deleted tables in bytes.
    pub fn shared_pool_bytes(&self) -> u64 {
        self.store.shared_pool.bytes()
    }

    /// Returns the budget that determines the cache's capacity.
    pub(crate) fn budget(&self) -> &Arc<MemoryBudget> {
        &self.store.budget
    }

    /// Returns the current capacity in bytes.
    pub fn capacity(&self) -> u64 {
        self.store.capacity()
    }

    #[inline]
    fn stripe(&self) -> &CounterStripe {
        static NEXT_STRIPE: AtomicU64 = AtomicU64::new(0);
        thread_local! {
            static THREAD_STRIPE: usize =
                NEXT_STRIPE.fetch_add(1, Ordering::Relaxed) as usize % COUNTER_STRIPES;
        }
        &self.stripes[THREAD_STRIPE.with(|index| *index)]
    }
}

impl Drop for BlockCache {
    fn drop(&mut self) {
        if self.namespace > 0 {
            self.store.free_namespace(self.namespace);
        }
    }
}

impl std::fmt::Debug for BlockCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "BlockCache({} of {} bytes)", self.used_bytes(), self.capacity())
    }
}

/// Returns the heap usage of a value in bytes.
fn weigh(value: &Value) -> u64 {
    let bytes = match value {
        Value::Block(block) => {
            allocation_cost(block.heap_bytes())
                + allocation_cost(16 + size_of::<Block>())
                + ENTRY_OVERHEAD_BYTES
        }
        Value::Partition(index) => {
            allocation_cost(index.partition_bytes()) + index.heap_bytes() + ENTRY_OVERHEAD_BYTES
        }
        Value::Summary(summary) => allocation_cost(summary.bytes()) + ENTRY_OVERHEAD_BYTES,
        Value::Bytes(page) => allocation_cost(page.capacity()) + ENTRY_OVERHEAD_BYTES,
    };
    bytes as u64
}

/// Estimates the allocator's long-term cost of `bytes`. The size is rounded up to a size class (1/8
/// of a power of two), and 1/8 is added for the fragmentation caused by replacing blocks of
/// different sizes. With mimalloc and a full 1 GiB cache, the measured overhead is 10 to 13%.
fn allocation_cost(bytes: usize) -> usize {
    let size_class_bytes = (bytes.next_power_of_two() / 16).clamp(16, 4096);
    let rounded = (bytes + 8).next_multiple_of(size_class_bytes);
    rounded + rounded / 8
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::key::{Kind, Tag};
    use crate::format::block::BlockBuilder;
    use crate::mem::budget::MemoryCategory;
    use std::sync::Barrier;

    fn block(value_bytes: usize) -> Arc<Block> {
        let mut builder = BlockBuilder::new();
        builder.add(b"key", 1, Tag::new(1, Kind::Put), &vec![7; value_bytes]);
        Arc::new(Block::parse(builder.finish(b"key", b"key").to_vec()).expect("parses"))
    }

    #[test]
    fn the_cache_never_holds_more_than_its_capacity() {
        let budget = MemoryBudget::new(4 << 20);
        let cache = BlockCache::new(Arc::clone(&budget));
        for i in 0..5000 {
            cache.insert(1, i, block(1000 + i as usize % 3000));
            assert!(cache.used_bytes() <= 4 << 20);
        }
        assert!(cache.used_bytes() > 3 << 20);
        let charge = budget.charge(MemoryCategory::Memtables, 3 << 20);
        assert!(cache.used_bytes() <= 1 << 20, "{cache:?}");
        drop(charge);
        assert!(cache.capacity() >= 4 << 20);
    }

    #[test]
    fn deleted_table_buffers_are_reused_across_threads_within_capacity() {
        let budget = MemoryBudget::new(1 << 20);
        let cache = BlockCache::new(Arc::clone(&budget));
        let fill = |table, value_bytes, count| {
            for offset in 0..count {
                cache.insert(table, offset, block(value_bytes));
                assert!(cache.used_bytes() + cache.shared_pool_bytes() <= cache.capacity());
            }
        };
        let remove_table = |table| (0..200).for_each(|offset| cache.remove(table, offset));
        fill(1, 4000, 200);
        let (block_in_use, length) = (cache.get(1, 199).expect("fits"), block(4000).byte_length());
        remove_table(1);
        assert_eq!(
            cache.shared_pool_bytes(),
            199 * allocation_cost(length) as u64,
            "all buffers except the one in use must be pooled"
        );
        let buffer = std::thread::scope(|scope| scope.spawn(|| cache.take_buffer(length)).join());
        assert_eq!(
            buffer.expect("ends").len(),
            block_in_use.byte_length(),
            "the buffer must come from the pool"
        );
        // Blocks that are too large to reuse the pooled buffers displace them.
        fill(2, 100_000, 20);
        assert!(cache.shared_pool_bytes() < 200_000);
        remove_table(2);
        fill(3, 4000, 150);
        remove_table(3);
        let _charge = budget.charge(MemoryCategory::Memtables, 900 << 10);
        assert!((1..=cache.capacity()).contains(&cache.shared_pool_bytes()));
    }

    #[test]
    fn views_keep_equal_keys_apart_and_leave_nothing_behind() {
        let cache = BlockCache::new(MemoryBudget::new(4 << 20));
        let views: Vec<_> = std::iter::from_fn(|| cache.new_view()).collect();
        assert_eq!(views.len(), 127);
        for (number, view) in views.iter().enumerate() {
            (0..4).for_each(|offset| view.insert(1, offset, block(200 + number)));
        }
        let length = |view: &BlockCache, offset| view.get(1, offset).map(|it| it.byte_length());
        let remaining = views.into_iter().enumerate().filter(|(number, _)| number % 2 == 0);
        for (number, view) in remaining.collect::<Vec<_>>() {
            let expected = Some(block(200 + number).byte_length());
            assert!((0..4).all(|offset| length(&view, offset) == expected));
            assert_eq!(length(&cache.new_view().expect("a view was dropped"), 0), None);
        }
        assert_eq!(cache.used_bytes(), 0);
    }

    #[test]
    fn an_oversized_block_is_shared_while_in_use_and_evicts_nothing() {
        let cache = BlockCache::new(MemoryBudget::new(4 << 20));
        (0..500).for_each(|offset| cache.insert(1, offset, block(4000)));
        let (used, large) = (cache.used_bytes(), block(2 << 20));
        cache.insert(2, 0, Arc::clone(&large));
        assert_eq!(cache.used_bytes(), used);
        assert!(cache.get(2, 0).is_some_and(|block| Arc::ptr_eq(&block, &large)));
        drop(large);
        assert!(cache.get(2, 0).is_none());
    }

    #[test]
    fn failed_load_caches_nothing_and_concurrent_misses_load_once() {
        let cache = BlockCache::new(MemoryBudget::new(4 << 20));
        assert_eq!(cache.get_or_load(1, 0, || Err("damaged")).err(), Some("damaged"));
        assert!(!cache.contains(1, 0));

        let loads = AtomicU64::new(0);
        let barrier = Barrier::new(4);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    barrier.wait();
                    let load = || -> Result<_, ()> {
                        loads.fetch_add(1, Ordering::Relaxed);
                        Ok(block(100))
                    };
                    assert!(cache.get_or_load(1, 0, load).is_ok());
                });
            }
        });
        assert_eq!(loads.load(Ordering::Relaxed), 1);
        assert_eq!(cache.hits() + cache.misses(), 5);
    }
}
