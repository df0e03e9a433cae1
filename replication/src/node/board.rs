//! The memory through which the control shard and the tablet shards exchange their state.
//!
//! The control shard publishes a [`View`] of the node at every heartbeat tick, and at once after an
//! urgent change. Each tablet shard loads the latest view before every step, and publishes a
//! [`ShardStatus`]. A step takes a lock here only if one of the two has changed. For a tablet
//! shard, a step is a whole burst of inputs.
//!
//! Invariants:
//! 1. A step that begins after a view was published uses that view or a later one.
//! 2. A step that begins after a dot has left the node, in a message or as a heartbeat's latest
//!    dot, assigns only higher counters. Retry deduplication depends on this. Steps that overlap
//!    can assign the same dot, but only in different tablets, whose dots are never compared.

use super::reshard::{Attempt, Progress};
use super::routes::Routes;
use crate::base::ids::{Epoch, KeyspaceId, NodeId};
use crate::cluster::Cluster;
use crate::membership::Peers;
use crate::protocol::{DirectReads, Identity};
use crate::version::{Dot, Incarnation};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A snapshot of the control shard's state.
#[derive(Debug, Default)]
pub(super) struct View {
    pub(super) cluster: Arc<Cluster>,
    pub(super) routes: Arc<Routes>,
    pub(super) peers: Peers,
    /// The latest dot that each node has reported.
    pub(super) last_dots: Vec<Dot>,
    /// The first incarnation of this process, and the latest one that has begun.
    pub(super) incarnations: Option<(Incarnation, Incarnation)>,
    pub(super) saved_epoch: Epoch,
    pub(super) synced_epoch: Epoch,
    pub(super) resharding: Option<Attempt>,
}

/// The state that a tablet shard reports to the control shard.
#[derive(Debug, Default)]
pub(super) struct ShardStatus {
    /// The shard has adopted this epoch, and the store has executed its earlier requests.
    pub(super) adopted_epoch: Epoch,
    /// All engines that the shard had in this epoch have loaded their state.
    pub(super) ready_epoch: Epoch,
    /// The number of the latest incarnation that the shard has ended.
    pub(super) ended_incarnation: u64,
    /// The peers that are due for a probe.
    pub(super) contacted: BTreeSet<NodeId>,
    pub(super) direct_reads: BTreeMap<KeyspaceId, Arc<dyn DirectReads>>,
    pub(super) resharding: Progress,
}

/// Keeps a value that changes often off the cache line of those that every step reads.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Padded(AtomicU64);

#[derive(Debug)]
pub(super) struct Board {
    view: Mutex<Arc<View>>,
    view_version: AtomicU64,
    /// Indexed by shard, minus 1.
    statuses: Box<[Mutex<ShardStatus>]>,
    /// Incremented by the status changes that the control shard must act on at once.
    status_version: AtomicU64,
    /// The highest counter that any shard has put in a dot. It does not restart with an
    /// incarnation.
    write_counter: Padded,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Board {
    pub(super) fn new(shard_count: usize) -> Board {
        Board {
            view: Mutex::default(),
            view_version: AtomicU64::new(0),
            statuses: (0..shard_count).map(|_| Mutex::default()).collect(),
            status_version: AtomicU64::new(0),
            write_counter: Padded::default(),
        }
    }

    pub(super) fn publish_view(&self, view: View) {
        let _old = std::mem::replace(&mut *lock(&self.view), Arc::new(view));
        self.view_version.fetch_add(1, Ordering::SeqCst);
    }

    /// Returns the view if it has changed since `version`, which it then updates.
    #[inline]
    pub(super) fn newer_view(&self, version: &mut u64) -> Option<Arc<View>> {
        has_advanced(&self.view_version, version).then(|| Arc::clone(&lock(&self.view)))
    }

    pub(super) fn status(&self, shard: usize) -> MutexGuard<'_, ShardStatus> {
        lock(&self.statuses[shard - 1])
    }

    /// Locks the status of each tablet shard in turn.
    pub(super) fn statuses(&self) -> impl Iterator<Item = MutexGuard<'_, ShardStatus>> {
        self.statuses.iter().map(lock)
    }

    pub(super) fn announce_status(&self) {
        self.status_version.fetch_add(1, Ordering::SeqCst);
    }

    /// Returns whether a shard has announced its status since `version`, which it then updates.
    pub(super) fn has_newer_status(&self, version: &mut u64) -> bool {
        has_advanced(&self.status_version, version)
    }

    /// Begins a step: moves the counter of `identity` past those of all shards, and returns it.
    #[inline]
    pub(super) fn load_counter(&self, identity: &mut Identity) -> u64 {
        identity.skip_to(self.write_counter.0.load(Ordering::SeqCst));
        identity.counter()
    }

    /// Ends a step that began at `loaded_counter`.
    #[inline]
    pub(super) fn store_counter(&self, identity: &Identity, loaded_counter: u64) {
        if identity.counter() > loaded_counter {
            self.write_counter.0.fetch_max(identity.counter(), Ordering::SeqCst);
        }
    }
}

#[inline]
fn has_advanced(version: &AtomicU64, known: &mut u64) -> bool {
    let current = version.load(Ordering::SeqCst);
    std::mem::replace(known, current) != current
}
