//! The hash table of the block cache: set-associative, with lock-free reads and CLOCK eviction.
//!
//! Each set has 8 slots (ways). A slot consists of a key and a word, which packs a pin count, a use
//! count and a pointer to the value.
//!
//! ```text
//! set, 128 bytes:  | key u64 x 8 | word u64 x 8 |
//! key:             | table 32 | offset 32 |
//! word:            | pins 14 | uses 2 | value address 46 | value kind 2 |     address 0: empty
//! ```
//!
//! A key hashes to two sets. It is stored in the first unless that set was full at insertion. Both
//! cache lines of a set are fetched together, so a hit costs one CPU cache miss, where a table of
//! pointers to entries costs two or three.
//!
//! Databases that share the table use the same keys, so each has a *namespace*. The namespace
//! shifts a key's first set by an even distance, and the second set differs from the first in its
//! lowest bit. The same key therefore has disjoint sets in any two namespaces, and a slot needs no
//! room for the namespace.
//!
//! A reader pins the word with one atomic add, rechecks the key, clones the value's `Arc` and
//! unpins the word. A pinned word is never cleared. Lookups take no locks. A thread that inserts or
//! removes a key holds the stripe locks of both of the key's sets.
//!
//! Eviction uses CLOCK with a counter. A hit increments `uses`, up to 3. The clock hand decrements
//! it, and evicts values whose count is 0. Values that were read only once are evicted on the first
//! pass, so a scan does not displace frequently read blocks.
//!
//! Invariants:
//! 1. A lookup returns only a value that was inserted under that key and namespace. The value lives
//!    as long as the returned reference.
//! 2. The total weight never exceeds the capacity passed to `insert`.
//! 3. Every reference that is acquired is released (a loom model checks the counts).
//!
//! Limit: at most 16,383 threads may be looking up the same block at the same instant.
//!
//! References: Fan et al., MemC3 (2013), for a set-associative table with CLOCK; RocksDB's
//! HyperClockCache for packing counters into the word.

use super::local_pool;
use crate::base::prefetch::prefetch;
use crate::base::sync::Mutex;
use crate::base::sync::fine::{AtomicU64, AtomicUsize, Ordering};
use crate::format::block::Block;
use crate::format::index::Index;
use crate::format::tail_summary::TailSummary;
#[cfg(not(loom))]
use crate::{base::limits::IO_ALIGN, io::AlignedBuffer};
use std::sync::Arc;

/// The number of slots per set.
const WAYS: usize = if cfg!(loom) { 2 } else { 8 };
/// The size of a slot (key and word), excluding the value.
pub(super) const SLOT_BYTES: usize = 16;
/// The number of lock stripes for modifying sets.
const STRIPES: usize = if cfg!(loom) { 1 } else { 64 };

/// The address of an `Arc`'s value is a multiple of 8, which leaves these bits free.
const KIND_MASK: u64 = 3;
const ADDRESS_MASK: u64 = (1 << 48) - 1;
const ONE_USE: u64 = 1 << 48;
const USES_MASK: u64 = 3 << 48;
const ONE_PIN: u64 = 1 << 50;
/// The number of full passes of the clock hand after which every unpinned value has been evicted.
const CLOCK_PASSES_MAX: usize = 5;

/// The maximum number of sets, enough for 256 GiB of blocks.
const SETS_MAX: u64 = 1 << 24;

/// Identifies a cached value.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Key {
    /// The part that is stored in the slot.
    pub(super) id: u64,
    /// Less than [`CacheSets::namespace_count`], or 0.
    pub(super) namespace: usize,
}

/// A cached value.
#[derive(Clone, Debug)]
pub(super) enum Value {
    Block(Arc<Block>),
    Partition(Arc<Index>),
    Summary(Arc<TailSummary>),
    Bytes(Arc<Vec<u8>>),
}

impl Value {
    /// Converts the value into a word that owns its reference.
    fn into_word(self) -> u64 {
        let word = match self {
            Value::Block(block) => Arc::into_raw(block).expose_provenance() as u64,
            Value::Partition(index) => Arc::into_raw(index).expose_provenance() as u64 | 1,
            Value::Summary(summary) => Arc::into_raw(summary).expose_provenance() as u64 | 2,
            Value::Bytes(page) => Arc::into_raw(page).expose_provenance() as u64 | 3,
        };
        assert!(
            word & !ADDRESS_MASK == 0,
            "the block cache requires addresses that fit in 48 bits"
        );
        word
    }

    /// Takes ownership of the reference in `word`.
    ///
    /// # Safety
    /// `word` must own a reference from `into_word`, and that reference must not be released again.
    unsafe fn from_word(word: u64) -> Value {
        let address = (word & ADDRESS_MASK & !KIND_MASK) as usize;
        // SAFETY: `into_word` produced the address from an `Arc` of the type that the kind bits
        // indicate.
        unsafe {
            match word & KIND_MASK {
                0 => Value::Block(Arc::from_raw(std::ptr::with_exposed_provenance(address))),
                1 => Value::Partition(Arc::from_raw(std::ptr::with_exposed_provenance(address))),
                2 => Value::Summary(Arc::from_raw(std::ptr::with_exposed_provenance(address))),
                _ => Value::Bytes(Arc::from_raw(std::ptr::with_exposed_provenance(address))),
            }
        }
    }

    /// Returns a new reference to the value in `word`.
    ///
    /// # Safety
    /// `word` must own a reference from `into_word` for the duration of the call.
    #[inline]
    unsafe fn clone_from_word(word: u64) -> Value {
        // SAFETY: the caller guarantees that the word owns a reference, and `ManuallyDrop` prevents
        // that reference from being released.
        let borrowed = std::mem::ManuallyDrop::new(unsafe { Value::from_word(word) });
        Value::clone(&borrowed)
    }
}

#[repr(align(128))]
#[cfg_attr(loom, derive(Default))]
struct Set {
    keys: [AtomicU64; WAYS],
    words: [AtomicU64; WAYS],
}

impl Set {
    #[inline]
    fn find(&self, key: u64) -> Option<Value> {
        (0..WAYS).find_map(|way| match self.keys[way].load(Ordering::Relaxed) == key {
            true => self.get_slot(way, key),
            false => None,
        })
    }

    /// Returns the value in slot `way` if the slot still holds `key`.
    #[inline]
    fn get_slot(&self, way: usize, key: u64) -> Option<Value> {
        let word = &self.words[way];
        if word.load(Ordering::Relaxed) & ADDRESS_MASK == 0 {
            return None;
        }
        let observed = word.fetch_add(ONE_PIN, Ordering::Acquire);
        let mut value = None;
        if observed & ADDRESS_MASK != 0 && self.keys[way].load(Ordering::Relaxed) == key {
            // SAFETY: the pin prevents the word from being cleared, so it keeps its reference.
            value = Some(unsafe { Value::clone_from_word(observed) });
            // Unpin and count the use in one step. If the word changed concurrently, only unpin.
            let is_counted = observed & USES_MASK != USES_MASK
                && word
                    .compare_exchange(
                        observed + ONE_PIN,
                        observed + ONE_USE,
                        Ordering::Release,
                        Ordering::Relaxed,
                    )
                    .is_ok();
            if is_counted {
                return value;
            }
        }
        word.fetch_sub(ONE_PIN, Ordering::Release);
        value
    }

    /// Stores a value in an empty slot. The caller must hold the set's lock.
    fn fill(&self, way: usize, key: u64, value: Value) {
        self.keys[way].store(key, Ordering::Relaxed);
        // A missing summary costs a read of its table's whole tail, so it starts as often used.
        let uses = if matches!(value, Value::Summary(_)) { USES_MASK } else { 0 };
        let word = value.into_word() | uses;
        // A reader that was looking for the slot's previous key may briefly pin the empty word.
        while self.words[way]
            .compare_exchange(0, word, Ordering::Release, Ordering::Relaxed)
            .is_err()
        {
            crate::base::sync::thread::yield_now();
        }
    }

    /// Empties a slot and returns its value. Returns `None` if the slot is empty, is pinned, or no
    /// longer equals `observed`. The caller must hold the set's lock.
    fn clear(&self, way: usize, observed: u64) -> Option<Value> {
        if observed & ADDRESS_MASK == 0 || observed >= ONE_PIN {
            return None;
        }
        let cleared =
            self.words[way].compare_exchange(observed, 0, Ordering::Acquire, Ordering::Relaxed);
        // SAFETY: the word owned a reference and had no pins. The successful compare-exchange
        // transferred that reference to this thread.
        cleared.is_ok().then(|| unsafe { Value::from_word(observed) })
    }

    /// Returns the slot that holds `key`, if any.
    fn slot_of(&self, key: u64) -> Option<usize> {
        (0..WAYS).find(|&way| {
            self.keys[way].load(Ordering::Relaxed) == key
                && self.words[way].load(Ordering::Relaxed) & ADDRESS_MASK != 0
        })
    }

    /// Prefetches the value in a slot, including its `Arc` reference counts.
    #[inline]
    fn prefetch_value(&self, way: usize) {
        let address = self.words[way].load(Ordering::Relaxed) & ADDRESS_MASK & !KIND_MASK;
        if address != 0 {
            let counts = address as usize - 2 * size_of::<usize>();
            prefetch(std::ptr::without_provenance(counts));
            prefetch(std::ptr::without_provenance(counts + 64));
        }
    }

    fn empty_slot(&self) -> Option<usize> {
        (0..WAYS).find(|&way| self.words[way].load(Ordering::Relaxed) & ADDRESS_MASK == 0)
    }
}

/// A set-associative table of cached values, bounded by their total weight.
pub(super) struct CacheSets {
    sets: SetArray,
    locks: [Mutex<()>; STRIPES],
    /// The total weight of the cached values.
    used: AtomicU64,
    hand: AtomicUsize,
    /// Returns the weight of a value. It must always return the same weight for the same value.
    weigh: fn(&Value) -> u64,
}

impl CacheSets {
    /// Creates a table for about `value_count` values. It has twice as many slots, so that sets are
    /// rarely full.
    pub(super) fn new(value_count: u64, weigh: fn(&Value) -> u64) -> CacheSets {
        let count = (value_count / (WAYS as u64 / 2)).clamp(1, SETS_MAX).next_power_of_two();
        CacheSets {
            sets: SetArray::new(count as usize),
            locks: std::array::from_fn(|_| Mutex::new(())),
            used: AtomicU64::new(0),
            hand: AtomicUsize::new(0),
            weigh,
        }
    }

    pub(super) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    #[inline]
    fn candidate_sets(&self, key: Key) -> (usize, usize) {
        let product = u128::from(key.id ^ 0x9e37_79b9_7f4a_7c15) * 0xa076_1d64_78bd_642f_u128;
        let hash = product as u64 ^ (product >> 64) as u64;
        let mask = self.sets.len() - 1;
        let first = (hash as usize).wrapping_add(2 * key.namespace) & mask;
        (first, first ^ (((hash >> 32) as usize | 1) & mask))
    }

    /// Returns the number of distinct namespaces.
    pub(super) fn namespace_count(&self) -> usize {
        self.sets.len() / 2
    }

    /// Removes all values of a namespace, into which no thread may be inserting.
    pub(super) fn remove_namespace(&self, namespace: usize) {
        for (set_index, set) in self.sets.iter().enumerate() {
            for way in 0..WAYS {
                let key = Key { id: set.keys[way].load(Ordering::Relaxed), namespace };
                let (first, second) = self.candidate_sets(key);
                if set_index == first || set_index == second {
                    self.remove(key);
                }
            }
        }
    }

    /// Prefetches the first set of `key`.
    #[inline]
    pub(super) fn prefetch(&self, key: Key) {
        let set = &self.sets[self.candidate_sets(key).0];
        prefetch(set.keys.as_ptr().cast());
        prefetch(set.words.as_ptr().cast());
    }

    /// Prefetches the value of `key`, if present. The address is never dereferenced, so the value
    /// may be evicted concurrently.
    #[inline]
    pub(super) fn prefetch_value(&self, key: Key) {
        let (first, second) = self.candidate_sets(key);
        for set in [first, second].map(|set| &self.sets[set]) {
            if let Some(way) = set.slot_of(key.id) {
                return set.prefetch_value(way);
            }
        }
    }

    /// Returns the value of `key` and counts a use.
    #[inline]
    pub(super) fn get(&self, key: Key) -> Option<Value> {
        let (first, second) = self.candidate_sets(key);
        self.sets[first].find(key.id).or_else(|| self.sets[second].find(key.id))
    }

    /// Returns true if `key` is present. Does not count as a use.
    pub(super) fn contains(&self, key: Key) -> bool {
        let (first, second) = self.candidate_sets(key);
        [first, second].iter().any(|&set| self.sets[set].slot_of(key.id).is_some())
    }

    /// Returns true if inserting `key` would find an empty slot.
    pub(super) fn has_empty_slot(&self, key: Key) -> bool {
        let (first, second) = self.candidate_sets(key);
        [first, second].iter().any(|&set| self.sets[set].empty_slot().is_some())
    }

    /// Inserts a value, evicting others to make room. Does nothing if the key is already present or
    /// the value's weight exceeds `capacity`.
    pub(super) fn insert(&self, key: Key, value: Value, capacity: u64) {
        let weight = (self.weigh)(&value);
        if !self.reserve(weight, capacity) {
            return;
        }
        let (first, second) = self.candidate_sets(key);
        let mut freed_weight = 0;
        {
            let _locks = self.lock_both(first, second);
            let (first, second) = (&self.sets[first], &self.sets[second]);
            if first.slot_of(key.id).or_else(|| second.slot_of(key.id)).is_some() {
                freed_weight = weight;
            } else if let Some(way) = first.empty_slot() {
                first.fill(way, key.id, value);
            } else if let Some(way) = second.empty_slot() {
                second.fill(way, key.id, value);
            } else if let Some((set, way, old)) = self.evict_least_used(first, second) {
                freed_weight = (self.weigh)(&old);
                set.fill(way, key.id, value);
            } else {
                // Concurrent readers prevented an eviction, so skip the insert.
                freed_weight = weight;
            }
        }
        self.used.fetch_sub(freed_weight, Ordering::Relaxed);
    }

    /// Removes `key` and returns its value.
    pub(super) fn remove(&self, key: Key) -> Option<Value> {
        let (first, second) = self.candidate_sets(key);
        if !self.contains(key) {
            return None;
        }
        let _locks = self.lock_both(first, second);
        for set in [first, second].map(|set| &self.sets[set]) {
            while let Some(way) = set.slot_of(key.id) {
                match set.clear(way, set.words[way].load(Ordering::Relaxed)) {
                    Some(value) => {
                        self.used.fetch_sub((self.weigh)(&value), Ordering::Relaxed);
                        return Some(value);
                    }
                    None => crate::base::sync::thread::yield_now(),
                }
            }
        }
        None
    }

    /// Evicts values until the total weight is at most `capacity` or `steps_max` sets have been
    /// swept.
    pub(super) fn shrink(&self, capacity: u64, steps_max: usize) {
        let mut steps_remaining = steps_max.min(self.sets.len() * CLOCK_PASSES_MAX);
        while self.used() > capacity && steps_remaining > 0 {
            self.sweep();
            steps_remaining -= 1;
        }
    }

    /// Adds `weight` to the total, evicting as needed. Returns false if there is no room for it.
    fn reserve(&self, weight: u64, capacity: u64) -> bool {
        if weight > capacity {
            return false;
        }
        let mut steps_remaining = self.sets.len() * CLOCK_PASSES_MAX;
        loop {
            let used = self.used();
            if used + weight <= capacity {
                let result = self.used.compare_exchange(
                    used,
                    used + weight,
                    Ordering::Relaxed,
                    Ordering::Relaxed,
                );
                if result.is_ok() {
                    return true;
                }
            } else if steps_remaining == 0 {
                return false;
            } else {
                self.sweep();
                steps_remaining -= 1;
            }
        }
    }

    /// Advances the clock hand over one set.
    fn sweep(&self) {
        let set_index = self.hand.fetch_add(1, Ordering::Relaxed) & (self.sets.len() - 1);
        let set = &self.sets[set_index];
        let mut evicted: [Option<Value>; WAYS] = Default::default();
        {
            let _lock = self.locks[set_index % STRIPES].lock();
            for (way, evicted) in evicted.iter_mut().enumerate() {
                let observed = set.words[way].load(Ordering::Relaxed);
                if observed & ADDRESS_MASK != 0 && observed & USES_MASK != 0 {
                    // If this fails, a reader has just used the value, so the count can stay.
                    let _ = set.words[way].compare_exchange(
                        observed,
                        observed - ONE_USE,
                        Ordering::Relaxed,
                        Ordering::Relaxed,
                    );
                } else {
                    *evicted = set.clear(way, observed);
                }
            }
        }
        let freed_weight = evicted.iter().flatten().map(|value| (self.weigh)(value)).sum();
        self.used.fetch_sub(freed_weight, Ordering::Relaxed);
        for value in evicted.into_iter().flatten() {
            if let Value::Block(block) = value {
                local_pool::recycle(block);
            }
        }
        // Prefetch the next set's values, which the next sweep will weigh. Skip this under loom,
        // where every atomic load multiplies the interleavings.
        if !cfg!(loom) {
            let next = &self.sets[(set_index + 1) & (self.sets.len() - 1)];
            (0..WAYS).for_each(|way| next.prefetch_value(way));
        }
    }

    /// Evicts the unpinned value with the fewest uses from two full sets. Returns its slot and the
    /// value.
    fn evict_least_used<'a>(
        &self,
        first: &'a Set,
        second: &'a Set,
    ) -> Option<(&'a Set, usize, Value)> {
        let mut victim: Option<(u64, &Set, usize, u64)> = None;
        for set in [first, second] {
            for way in 0..WAYS {
                let observed = set.words[way].load(Ordering::Relaxed);
                let uses = observed & USES_MASK;
                if observed < ONE_PIN && victim.is_none_or(|(fewest_uses, ..)| uses < fewest_uses) {
                    victim = Some((uses, set, way, observed));
                }
            }
        }
        let (_, set, way, observed) = victim?;
        set.clear(way, observed).map(|value| (set, way, value))
    }

    /// Locks the stripes of two sets, in ascending order to avoid deadlock.
    fn lock_both(&self, first: usize, second: usize) -> StripeLocks<'_> {
        let (first, second) = (first % STRIPES, second % STRIPES);
        let low = self.locks[first.min(second)].lock();
        let high = (first != second).then(|| self.locks[first.max(second)].lock());
        StripeLocks { _low: low, _high: high }
    }
}

/// The array of sets. It can be large, so its pages are not touched until they are used.
#[cfg(not(loom))]
struct SetArray {
    /// Zeroed memory that the kernel provides on demand. An all-zero set is empty.
    memory: AlignedBuffer,
    count: usize,
}

#[cfg(not(loom))]
impl SetArray {
    fn new(count: usize) -> SetArray {
        SetArray { memory: AlignedBuffer::with_capacity(count * size_of::<Set>()), count }
    }
}

#[cfg(not(loom))]
impl std::ops::Deref for SetArray {
    type Target = [Set];

    #[inline]
    fn deref(&self) -> &[Set] {
        const { assert!(IO_ALIGN.is_multiple_of(align_of::<Set>())) };
        // SAFETY: `self` owns the buffer, which is aligned for `Set`, holds `count` sets, and is
        // accessed in no other way. A set consists only of atomic integers, so every bit pattern is
        // valid and shared mutation is allowed.
        unsafe { std::slice::from_raw_parts(self.memory.base_ptr().cast().as_ptr(), self.count) }
    }
}

#[cfg(loom)]
struct SetArray(Box<[Set]>);

#[cfg(loom)]
impl SetArray {
    fn new(count: usize) -> SetArray {
        SetArray((0..count).map(|_| Set::default()).collect())
    }
}

#[cfg(loom)]
impl std::ops::Deref for SetArray {
    type Target = [Set];

    fn deref(&self) -> &[Set] {
        &self.0
    }
}

struct StripeLocks<'a> {
    _low: crate::base::sync::MutexGuard<'a, ()>,
    _high: Option<crate::base::sync::MutexGuard<'a, ()>>,
}

impl Drop for CacheSets {
    fn drop(&mut self) {
        for set in self.sets.iter() {
            for way in 0..WAYS {
                drop(set.clear(way, set.words[way].load(Ordering::Relaxed)));
            }
        }
    }
}

/// Loom models of the table with two threads. The `base::sync` module explains how to run them.
#[cfg(all(test, loom))]
mod loom_models {
    use super::*;
    use crate::base::key::{Kind, Tag};
    use crate::base::sync::check;
    use crate::format::block::BlockBuilder;
    use loom::thread;

    fn key(id: u64) -> Key {
        Key { id, namespace: 0 }
    }

    fn block(byte: u8) -> Arc<Block> {
        let mut builder = BlockBuilder::new();
        builder.add(&[byte], 1, Tag::new(1, Kind::Put), &[byte]);
        Arc::new(Block::parse(builder.finish(&[byte], &[byte]).to_vec()).expect("parses"))
    }

    /// Checks that a lookup returns the block that was inserted under its key, and that all
    /// references are released. Fails if a reader does not recheck the key while pinned, or if a
    /// pinned word is cleared.
    #[test]
    fn loom_lookup_during_eviction_leaks_no_reference() {
        let (old, new) = (block(1), block(2));
        let models = (Arc::clone(&old), Arc::clone(&new));
        check("readers and an eviction leave no reference", 3, move || {
            let (old, new) = (Arc::clone(&models.0), Arc::clone(&models.1));
            let sets = Arc::new(CacheSets::new(1, |_| 1));
            sets.insert(key(1), Value::Block(Arc::clone(&old)), 1);
            let reader = {
                let (sets, old, new) = (Arc::clone(&sets), Arc::clone(&old), Arc::clone(&new));
                thread::spawn(move || {
                    for (key, block) in [(key(1), &old), (key(2), &new)] {
                        match sets.get(key) {
                            Some(Value::Block(found)) => assert!(Arc::ptr_eq(&found, block)),
                            Some(_) => panic!("only blocks were inserted"),
                            None => {}
                        }
                    }
                })
            };
            sets.insert(key(2), Value::Block(Arc::clone(&new)), 1);
            reader.join().expect("the reader thread panicked");
            assert!(sets.used() <= 1);
            drop(sets);
            // One reference in the test function, one in the model closure and one in this
            // execution.
            assert_eq!((Arc::strong_count(&old), Arc::strong_count(&new)), (3, 3));
        });
    }
}
