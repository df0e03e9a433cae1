//! Defines [`ReadState`], the memtables and versions of all keyspaces at one point in time, like
//! RocksDB's `SuperVersion`. A *generation* is the set of memtables, one per keyspace, that are
//! flushed together.
//!
//! A read state is immutable and is replaced atomically. A reader loads the read state first and
//! the visible sequence number second. The state then contains every write acknowledged before the
//! read began, and no later compaction can have dropped an entry that the read needs.
//!
//! In a keyspace with a TTL, the reader first brings the expiry cutoff up to date (see `timeline`).

mod secondary;

pub(crate) use secondary::StatePin;

use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::keyspace_map::KeyspaceMap;
use crate::base::process::Process;
use crate::base::sync::atomic::{AtomicU64, Ordering};
use crate::base::sync::{ArcSwap, LoadGuard, Mutex};
use crate::mem::generation::Generation;
use crate::version::tables::{KeyspaceRules, Version};
use secondary::SecondaryStates;
use std::sync::Arc;

/// The memtables and tables that a read searches.
#[derive(Clone, Debug)]
pub struct ReadState {
    /// The generation that receives writes.
    pub active: Arc<Generation>,
    /// The immutable generations that are waiting to be flushed, newest first.
    pub frozen: Vec<Arc<Generation>>,
    /// The version of each keyspace.
    pub versions: Versions,
}

/// The versions of the live keyspaces.
pub type Versions = KeyspaceMap<Arc<Version>>;

impl ReadState {
    /// Returns a state with the same memtables and the given `versions`.
    pub(crate) fn with_versions(&self, versions: Versions) -> ReadState {
        ReadState { active: Arc::clone(&self.active), frozen: self.frozen.clone(), versions }
    }

    /// Returns all generations, newest first.
    #[inline]
    pub fn generations(&self) -> impl Iterator<Item = &Arc<Generation>> {
        std::iter::once(&self.active).chain(&self.frozen)
    }

    /// Returns the version of `keyspace`, or `None` if the keyspace was dropped. The memtables of a
    /// dropped keyspace must be ignored.
    #[inline]
    pub fn version(&self, keyspace: KeyspaceId) -> Option<&Arc<Version>> {
        self.versions.get(keyspace)
    }

    /// Returns the [epoch](crate::mem::memtable::ReadPoint::epoch) of `keyspace`.
    #[inline]
    pub fn epoch(&self, keyspace: KeyspaceId) -> u64 {
        self.version(keyspace).map_or(0, |version| version.rules().epoch)
    }

    /// Returns a copy in which `keyspace` has its current expiry cutoff.
    fn with_current_cutoff(&self, keyspace: KeyspaceId) -> ReadState {
        let mut next = self.clone();
        if let Some(version) = self.version(keyspace)
            && let Some(timer) = &version.rules().cutoff_timer
        {
            let old = KeyspaceRules::clone(version.rules());
            let (expiry_cutoff, timer) = timer.restart();
            // Cached merge results may include entries that a new cutoff hides.
            let epoch = old.epoch - old.expiry_cutoff + expiry_cutoff;
            let rules = KeyspaceRules { epoch, expiry_cutoff, cutoff_timer: Some(timer), ..old };
            next.versions.insert(keyspace, Arc::new(version.with_rules(Arc::new(rules))));
        }
        next
    }
}

/// The current [`ReadState`] and the last sequence number that is visible to readers.
#[derive(Debug)]
pub struct CurrentReadState {
    state: ArcSwap<ReadState>,
    /// Serializes updates of the read state.
    update: Mutex<()>,
    visible_sequence: AtomicU64,
    /// The sequence number of the latest load.
    bulk_load_sequence: AtomicU64,
    /// Detects a forked child, whose reads fail and must not take locks first.
    process: Process,
    secondary: Option<Arc<SecondaryStates>>,
}

impl CurrentReadState {
    /// Creates the initial state, in which writes up to `visible_sequence` can be read.
    pub fn new(state: ReadState, visible_sequence: SequenceNumber) -> CurrentReadState {
        CurrentReadState {
            state: ArcSwap::from_pointee(state),
            update: Mutex::new(()),
            visible_sequence: AtomicU64::new(visible_sequence),
            bulk_load_sequence: AtomicU64::new(0),
            process: Process::current(),
            secondary: None,
        }
    }

    /// Returns the read state and the sequence number for a read of `keyspace`, loaded in that
    /// order. The sequence number is `snapshot` if one is given. In a secondary, `snapshot` is the
    /// number of a `StatePin`.
    #[inline]
    pub fn read(
        &self,
        keyspace: KeyspaceId,
        snapshot: Option<SequenceNumber>,
    ) -> (LoadGuard<ReadState>, SequenceNumber) {
        if let Some(states) = &self.secondary
            && self.process.is_current()
        {
            return self.read_secondary(states, keyspace, snapshot);
        }
        loop {
            let bulk_load_sequence = self.bulk_load_sequence();
            let state = self.load(keyspace);
            let sequence = snapshot.unwrap_or_else(|| self.visible_sequence());
            // A state from before a load lacks its tables, but has the memtable with later commits.
            if self.bulk_load_sequence() == bulk_load_sequence {
                return (state, sequence);
            }
        }
    }

    /// Returns the sequence number of the latest load, or 0.
    #[inline]
    pub(crate) fn bulk_load_sequence(&self) -> SequenceNumber {
        self.bulk_load_sequence.load(Ordering::Acquire)
    }

    /// Records that the read state has gained the tables of a load, before `sequence` is published.
    pub(crate) fn record_bulk_load(&self, sequence: SequenceNumber) {
        self.bulk_load_sequence.store(sequence, Ordering::Release);
    }

    /// Returns the current read state, with an up-to-date expiry cutoff for `keyspace`.
    #[inline]
    fn load(&self, keyspace: KeyspaceId) -> LoadGuard<ReadState> {
        let state = self.state.load();
        let timer = state.version(keyspace).and_then(|it| it.rules().cutoff_timer.as_ref());
        if timer.is_some_and(|timer| self.process.is_current() && timer.is_due()) {
            return self.update_cutoff(keyspace);
        }
        state
    }

    /// Updates the expiry cutoff of `keyspace`, and returns the resulting state.
    #[cold]
    fn update_cutoff(&self, keyspace: KeyspaceId) -> LoadGuard<ReadState> {
        let _guard = self.update.lock();
        self.state.store(Arc::new(self.state.load().with_current_cutoff(keyspace)));
        self.state.load()
    }

    /// Returns the current read state, for short-term use.
    #[inline]
    pub fn state(&self) -> LoadGuard<ReadState> {
        self.state.load()
    }

    /// Returns an owned reference to the current read state, for long-term use.
    #[inline]
    pub fn state_full(&self) -> Arc<ReadState> {
        self.state.load_full()
    }

    /// Returns the last sequence number that is visible to readers.
    #[inline]
    pub fn visible_sequence(&self) -> SequenceNumber {
        self.visible_sequence.load(Ordering::Acquire)
    }

    /// Makes the writes up to `last_sequence` visible. The caller must hold the commit lock, and
    /// `last_sequence` must not decrease.
    #[inline]
    pub fn publish(&self, last_sequence: SequenceNumber) {
        self.visible_sequence.store(last_sequence, Ordering::Release);
    }

    /// Replaces the read state with the one that `update` derives from the current state.
    pub fn update(&self, update: impl FnOnce(&ReadState) -> ReadState) {
        let _guard = self.update.lock();
        let next = update(&self.state.load());
        self.state.store(Arc::new(next));
    }
}
