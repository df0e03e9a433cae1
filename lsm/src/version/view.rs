//! Defines [`ReadState`], the memtables and versions of all keyspaces at one point in time, like
//! RocksDB's `SuperVersion`. A *generation* is the set of memtables, one per keyspace, that are
//! flushed together.
//!
//! A read state is immutable and is replaced atomically. A reader loads the read state first and
//! the visible sequence number second. The state then contains every write acknowledged before the
//! read began, and no later compaction can have dropped an entry that the read needs.

use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::sync::atomic::{AtomicU64, Ordering};
use crate::base::sync::{ArcSwap, Mutex, ViewOf};
use crate::mem::generation::Generation;
use crate::version::shape::Shape;
use std::sync::Arc;

/// The memtables and tables that a read searches.
#[derive(Clone, Debug)]
pub struct View {
    /// The generation that receives writes.
    pub active: Arc<Generation>,
    /// The immutable generations that are waiting to be flushed, newest first.
    pub frozen: Vec<Arc<Generation>>,
    /// The version of each keyspace.
    pub shapes: Shapes,
}

/// Versions indexed by keyspace id. The entry of a dropped keyspace is `None`.
pub type Shapes = Vec<Option<Arc<Shape>>>;

impl View {
    /// Returns all generations, newest first.
    #[inline]
    pub fn generations(&self) -> impl Iterator<Item = &Arc<Generation>> {
        std::iter::once(&self.active).chain(&self.frozen)
    }

    /// Returns the version of `keyspace`, or `None` if the keyspace was dropped. The memtables of a
    /// dropped keyspace must be ignored.
    #[inline]
    pub fn shape(&self, keyspace: KeyspaceId) -> Option<&Arc<Shape>> {
        self.shapes.get(keyspace.0 as usize)?.as_ref()
    }
}

/// The current [`ReadState`] and the last sequence number that is visible to readers.
#[derive(Debug)]
pub struct Current {
    view: ArcSwap<View>,
    /// Serializes updates of the read state.
    change: Mutex<()>,
    visible: AtomicU64,
}

impl Current {
    /// Creates the initial state, in which writes up to `visible` can be read.
    pub fn new(view: View, visible: SequenceNumber) -> Current {
        Current {
            view: ArcSwap::from_pointee(view),
            change: Mutex::new(()),
            visible: AtomicU64::new(visible),
        }
    }

    /// Returns the read state and the sequence number for a read, loaded in that order. The
    /// sequence number is `snapshot` if one is given.
    #[inline]
    pub fn read(&self, snapshot: Option<SequenceNumber>) -> (ViewOf<View>, SequenceNumber) {
        let view = self.view.load();
        let sequence = snapshot.unwrap_or_else(|| self.visible());
        (view, sequence)
    }

    /// Returns the current read state, for short-term use.
    #[inline]
    pub fn view(&self) -> ViewOf<View> {
        self.view.load()
    }

    /// Returns an owned reference to the current read state, for long-term use.
    #[inline]
    pub fn view_full(&self) -> Arc<View> {
        self.view.load_full()
    }

    /// Returns the last sequence number that is visible to readers.
    #[inline]
    pub fn visible(&self) -> SequenceNumber {
        self.visible.load(Ordering::Acquire)
    }

    /// Makes the writes up to `last` visible. The caller must hold the commit lock, and `last` must
    /// not decrease.
    #[inline]
    pub fn publish(&self, last: SequenceNumber) {
        self.visible.store(last, Ordering::Release);
    }

    /// Replaces the read state with the one that `update` derives from the current state.
    pub fn change(&self, change: impl FnOnce(&View) -> View) {
        let _one_writer = self.change.lock();
        let next = change(&self.view.load());
        self.view.store(Arc::new(next));
    }
}
