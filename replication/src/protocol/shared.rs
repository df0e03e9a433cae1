//! The limits and counters that all keyspaces and shards of a node share. Client requests use only
//! atomic operations on them.

use crate::balance::MoveThrottle;
use crate::base::ids::{KeyspaceId, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

/// The number of recent sequential ids whose shard is remembered. The response to an older one may
/// reach the wrong shard, which drops it like any late response.
const SEQUENTIAL_ID_COUNT: usize = 1 << 16;

type PassedHints = BTreeMap<(KeyspaceId, usize), BTreeSet<NodeId>>;

#[derive(Debug)]
pub(crate) struct SharedState {
    /// The size of the records that this node holds as a substitute, and its limit.
    held_bytes: AtomicU64,
    held_bytes_max: AtomicU64,
    /// The free space on the disk, as of the last load report.
    free_bytes: AtomicU64,
    moves: Mutex<MoveThrottle>,
    sequential_id_count: AtomicU64,
    /// The shard of each recent sequential id. Allocated on first use.
    sequential_id_shards: OnceLock<Box<[AtomicU8]>>,
    /// When a corrupt tablet of each keyspace was last waiting for other replicas.
    rebuilds_waited_us: Mutex<BTreeMap<KeyspaceId, u64>>,
    /// The nodes for which a shard has been given hints by another, by keyspace and shard.
    passed_hints: Mutex<PassedHints>,
}

impl Default for SharedState {
    fn default() -> SharedState {
        SharedState {
            held_bytes: AtomicU64::new(0),
            held_bytes_max: AtomicU64::new(4 << 30),
            free_bytes: AtomicU64::new(u64::MAX),
            moves: Mutex::default(),
            sequential_id_count: AtomicU64::new(0),
            sequential_id_shards: OnceLock::new(),
            rebuilds_waited_us: Mutex::default(),
            passed_hints: Mutex::default(),
        }
    }
}

impl SharedState {
    pub(crate) fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Relaxed)
    }

    pub(crate) fn set_free_bytes(&self, bytes: u64) {
        self.free_bytes.store(bytes, Relaxed);
    }

    pub(crate) fn limit_substitute_space(&self, bytes: u64) {
        self.held_bytes_max.store(bytes, Relaxed);
    }

    /// Returns the size of the held records, and its limit.
    pub(crate) fn substitute_space(&self) -> (u64, u64) {
        (self.held_bytes.load(Relaxed), self.held_bytes_max.load(Relaxed))
    }

    pub(crate) fn is_substitute_space_full(&self) -> bool {
        let (bytes, bytes_max) = self.substitute_space();
        bytes >= bytes_max
    }

    /// Records that held records of `old_bytes` now take `new_bytes`.
    pub(crate) fn resize_held(&self, old_bytes: u64, new_bytes: u64) {
        self.held_bytes.fetch_add(new_bytes.wrapping_sub(old_bytes), Relaxed);
    }

    pub(crate) fn rebuilds_waited_us(&self) -> MutexGuard<'_, BTreeMap<KeyspaceId, u64>> {
        self.rebuilds_waited_us.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn passed_hints(&self) -> MutexGuard<'_, PassedHints> {
        self.passed_hints.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the throttle of tablet moves.
    pub(crate) fn moves(&self) -> MutexGuard<'_, MoveThrottle> {
        self.moves.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a *sequential id*, for a peer that needs the ids of all shards to ascend together.
    /// The id follows `base` and does not name its `shard`, which is remembered instead.
    pub(crate) fn next_sequential_id(&self, base: u64, shard: usize) -> u64 {
        let id = base + self.sequential_id_count.fetch_add(1, Relaxed) + 1;
        let allocate = || (0..SEQUENTIAL_ID_COUNT).map(|_| AtomicU8::new(0)).collect();
        let shards = self.sequential_id_shards.get_or_init(allocate);
        shards[id as usize % SEQUENTIAL_ID_COUNT].store(shard as u8, Relaxed);
        id
    }

    /// Returns the shard that took the sequential id `id`.
    pub(crate) fn shard_of_sequential_id(&self, id: u64) -> usize {
        let shards = self.sequential_id_shards.get();
        shards.map_or(0, |shards| shards[id as usize % SEQUENTIAL_ID_COUNT].load(Relaxed).into())
    }
}
