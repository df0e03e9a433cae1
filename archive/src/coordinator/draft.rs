//! The next catalog. It is consistent whenever a loop yields, so it can be committed at any time.

use crate::base::time::version_of;
use crate::format::catalog::{Catalog, Chain, Keyspace};
use crate::format::definition::Definition;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use tokio::sync::Notify;
use tokio::time::Instant;

/// The time for retention advances at most this many times as fast as the monotonic clock.
const CLOCK_SPEED_MAX: u64 = 2;

pub(super) struct Draft {
    catalog: RefCell<Catalog>,
    committed: RefCell<Rc<Catalog>>,
    /// The sequence numbers of the uploads whose files may still be added.
    uploads: RefCell<Vec<Weak<u64>>>,
    clock_advanced: Cell<Instant>,
    /// Requests a commit.
    pub(super) changed: Notify,
    /// The keyspaces whose open chains have bad files.
    pub(super) damaged: RefCell<BTreeSet<u32>>,
}

impl Draft {
    pub(super) fn new(catalog: Catalog) -> Draft {
        let (uploads, changed, damaged) = Default::default();
        let (committed, clock_advanced) = (Rc::new(catalog.clone()).into(), Instant::now().into());
        Draft { catalog: catalog.into(), committed, uploads, clock_advanced, changed, damaged }
    }

    pub(super) fn committed(&self) -> Rc<Catalog> {
        Rc::clone(&self.committed.borrow())
    }

    pub(super) fn on_commit(&self, catalog: Catalog) {
        self.committed.replace(Rc::new(catalog));
    }

    /// Returns the sequence number for new files. No sweep deletes them while it is held.
    pub(super) fn begin_upload(&self) -> Rc<u64> {
        let (sequence, mut uploads) =
            (Rc::new(self.committed().sequence), self.uploads.borrow_mut());
        uploads.retain(|upload| upload.strong_count() > 0);
        uploads.push(Rc::downgrade(&sequence));
        sequence
    }

    pub(super) fn with<T>(&self, access: impl FnOnce(&mut Catalog) -> T) -> T {
        access(&mut self.catalog.borrow_mut())
    }

    pub(super) fn keyspace<T>(&self, id: u32, access: impl FnOnce(&mut Keyspace) -> T) -> T {
        self.with(|it| access(it.keyspaces.get_mut(&id).expect("work ends with its keyspace")))
    }

    pub(super) fn chain<T>(&self, id: u32, access: impl FnOnce(&mut Chain) -> T) -> T {
        self.keyspace(id, |it| access(it.open.as_mut().expect("work ends with its chain")))
    }

    /// Like [`Draft::observe`], after a time without a session. A keyspace that was created or
    /// dropped since may have existed throughout it, so a restore must not silently omit it.
    pub(super) fn resume(&self, existing: &BTreeMap<u32, Definition>, now_ms: u64) {
        let loaded = self.committed();
        let last_ms = loaded.keyspaces.values().map(|it| it.seen_ms).max().unwrap_or(now_ms);
        self.observe(existing, now_ms);
        for (id, keyspace) in &mut self.catalog.borrow_mut().keyspaces {
            match loaded.keyspaces.get(id) {
                None => keyspace.found_ms = keyspace.found_ms.min(last_ms + 1),
                Some(old) if !old.is_dropped => keyspace.seen_ms = old.seen_ms.max(now_ms),
                Some(_) => {}
            }
        }
    }

    /// Records which keyspaces exist.
    pub(super) fn observe(&self, existing: &BTreeMap<u32, Definition>, now_ms: u64) {
        let keyspaces = &mut self.catalog.borrow_mut().keyspaces;
        for (id, keyspace) in &mut *keyspaces {
            if !keyspace.is_dropped && existing.get(id).is_none_or(|it| !keyspace.is(it)) {
                keyspace.is_dropped = true;
                keyspace.close_chain();
                self.changed.notify_one();
            }
        }
        for (id, definition) in existing {
            // A cluster that has returned to older metadata can assign an ID again.
            if keyspaces.get(id).is_some_and(|it| !it.is(definition)) {
                let unused = (0..=u32::MAX).rev().find(|it| !keyspaces.contains_key(it));
                let moved = unused.zip(keyspaces.remove(id));
                keyspaces.extend(moved);
            }
            let new = || Keyspace { found_ms: now_ms, ..Keyspace::default() };
            let keyspace = keyspaces.entry(*id).or_insert_with(new);
            keyspace.definition.clone_from(definition);
            (keyspace.seen_ms, keyspace.is_dropped) = (keyspace.seen_ms.max(now_ms), false);
            if let Some(chain) = keyspace.open.as_mut().filter(|_| !definition.is_raft()) {
                chain.extend_to(version_of(now_ms));
            }
        }
    }

    /// Returns the catalog to commit next.
    pub(super) fn next(&self, stamp: u64, now_ms: u64) -> Catalog {
        let (mut catalog, sequence) = (self.catalog.borrow_mut(), self.committed().sequence);
        let elapsed_ms = self.clock_advanced.replace(Instant::now()).elapsed().as_millis() as u64;
        catalog.clock_ms = now_ms.min(catalog.clock_ms + CLOCK_SPEED_MAX * elapsed_ms);
        catalog.committed_ms = now_ms;
        catalog.expire();
        let chains = catalog.keyspaces.values_mut().flat_map(Keyspace::chains_mut);
        chains.for_each(|chain| chain.check_leaps(now_ms));
        let uploads = self.uploads.borrow();
        let uploads = uploads.iter().filter_map(Weak::upgrade).map(|it| *it);
        let uploads = uploads.filter(|it| *it < sequence).collect();
        Catalog { sequence: sequence + 1, stamp, floor: sequence, uploads, ..catalog.clone() }
    }
}
