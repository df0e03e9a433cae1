//! Executes bulk loads: the records go straight to a table, and their digests through the WAL.
//!
//! Readers see both parts at once, but a crash or a full disk can keep the table and lose the rest.
//! A load therefore first stores the rest as an *intent*, which the same batch as the rest deletes.
//! A leftover intent is applied if the first record exists, and dropped otherwise. No other write
//! is made before that, so only the load can have written that record.
//!
//! ```text
//! key in `system`:  "load/" | number u64, big-endian
//! value:            postcard of (keyspace, first key, [(leaf, delta)], [(key, value) of state])
//! ```

use super::families::{Families, span_bounds};
use super::store_error;
use crate::base::coding::put_postcard;
use crate::base::ids::KeyspaceId;
use crate::storage::{BulkLoad, Change, ColumnFamily, Leaf, Span, StoreResponse, StoreResult};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use treering_lsm::{Error, ReadOptions};

const INTENT_PREFIX: &[u8] = b"load/";

type Intent = (u32, Bytes, Vec<(u32, i64)>, Vec<(Bytes, Bytes)>);

/// A load that was started, and has not ended.
#[derive(Debug)]
struct Running {
    load: Arc<BulkLoad>,
    /// Locked while the load executes.
    is_cancelled: Mutex<bool>,
}

/// The loads of one store.
#[derive(Debug)]
pub(super) struct Loads {
    families: Arc<Families>,
    last_number: AtomicU64,
    running: Mutex<Vec<Weak<Running>>>,
    /// The intents of the loads that have failed, or `None` until those of earlier processes have
    /// been read.
    leftovers: Mutex<Option<BTreeMap<Bytes, Vec<u8>>>>,
    is_recovered: AtomicBool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn encode_intent(load: &BulkLoad) -> Vec<u8> {
    let digests: Vec<_> = load.digests.iter().map(|(leaf, delta)| (leaf.0, *delta)).collect();
    let mut bytes = Vec::new();
    put_postcard(&mut bytes, &(load.keyspace.0, &load.records[0].0, digests, &load.state));
    bytes
}

impl Loads {
    pub(super) fn new(families: Arc<Families>) -> Loads {
        Loads {
            families,
            last_number: AtomicU64::new(0),
            running: Mutex::default(),
            leftovers: Mutex::new(None),
            is_recovered: AtomicBool::new(false),
        }
    }

    /// Returns the function that executes `load`.
    pub(super) fn start(
        self: &Arc<Self>,
        load: &Arc<BulkLoad>,
    ) -> impl FnOnce() -> StoreResult + use<> {
        let running = Arc::new(Running { load: Arc::clone(load), is_cancelled: Mutex::new(false) });
        let mut all = lock(&self.running);
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&running));
        let loads = Arc::clone(self);
        move || {
            let is_cancelled = lock(&running.is_cancelled);
            if !*is_cancelled {
                loads.execute(&running.load).map_err(store_error)?;
            }
            Ok(StoreResponse::Written)
        }
    }

    /// Keeps the loads within `span` from following its deletion. Waits for those that execute.
    pub(super) fn cancel(&self, keyspace: KeyspaceId, span: &Span) {
        let all: Vec<_> = lock(&self.running).iter().filter_map(Weak::upgrade).collect();
        for Running { load, is_cancelled } in all.iter().map(Arc::as_ref) {
            if load.keyspace == keyspace && span.contains(&load.records[0].0) {
                *lock(is_cancelled) = true;
            }
        }
    }

    fn execute(&self, load: &BulkLoad) -> Result<(), Error> {
        self.recover()?;
        let number = self.last_number.fetch_add(1, Ordering::Relaxed);
        let key = Bytes::from([INTENT_PREFIX, &number.to_be_bytes()].concat());
        let mut intent = None;
        let result = self.write(load, &key, &mut intent);
        if let Some(intent) = intent.filter(|_| result.is_err()) {
            let mut leftovers = lock(&self.leftovers);
            leftovers.get_or_insert_default().insert(key, intent);
            self.is_recovered.store(false, Ordering::Release);
        }
        result
    }

    /// Writes a load. Sets `intent` before it stores that under `key`.
    fn write(
        &self,
        load: &BulkLoad,
        key: &Bytes,
        intent: &mut Option<Vec<u8>>,
    ) -> Result<(), Error> {
        let (families, system) = (&self.families, ColumnFamily::System);
        let mut rest: Vec<Change> = load.derived_changes().collect();
        let needs_intent = !rest.is_empty();
        rest.extend(needs_intent.then(|| Change::Delete(system, key.clone())));
        let mut batch = families.batch_of(&rest, |_, _| {})?;
        let records = families.keyspace(ColumnFamily::Records(load.keyspace))?;
        let entries: Vec<_> = load.records.iter().map(|it| (&it.0[..], &it.1[..])).collect();
        let store_intent = || match needs_intent {
            true => families.keyspace(system)?.put(key, intent.insert(encode_intent(load))),
            false => Ok(()),
        };
        if records.bulk_load(&entries, &batch, store_intent)? {
            return Ok(());
        }
        entries.iter().try_for_each(|(key, value)| batch.put(&records, key, value))?;
        families.commit(batch, true)
    }

    /// Resolves the leftover intents. It must succeed before any write, or any read of digests.
    #[inline]
    pub(super) fn recover(&self) -> Result<(), Error> {
        if self.is_recovered.load(Ordering::Acquire) { Ok(()) } else { self.resolve_leftovers() }
    }

    #[cold]
    fn resolve_leftovers(&self) -> Result<(), Error> {
        let mut guard = lock(&self.leftovers);
        let leftovers = match &mut *guard {
            Some(leftovers) => leftovers,
            None => guard.insert(self.read_intents()?),
        };
        while let Some(entry) = leftovers.first_entry() {
            self.resolve(entry.key(), entry.get())?;
            entry.remove();
        }
        self.is_recovered.store(true, Ordering::Release);
        Ok(())
    }

    fn read_intents(&self) -> Result<BTreeMap<Bytes, Vec<u8>>, Error> {
        let Some(system) = self.families.keyspace_to_read(ColumnFamily::System)? else {
            return Ok(BTreeMap::new());
        };
        let span = Span::prefix(INTENT_PREFIX);
        let intents = system.range(span_bounds(&span), &ReadOptions::default()).and_then(|range| {
            range.map(|entry| entry.map(|(key, value)| (key.into(), value.to_vec()))).collect()
        });
        match intents {
            // The engine reports the range to the node, whose repair needs to write.
            Err(Error::Corruption { .. }) => Ok(BTreeMap::new()),
            intents => intents,
        }
    }

    fn resolve(&self, key: &Bytes, intent: &[u8]) -> Result<(), Error> {
        let families = &self.families;
        // A write that has failed to sync has still deleted its intent.
        if families.keyspace(ColumnFamily::System)?.get(key)?.is_none() {
            return Ok(());
        }
        let (keyspace, first_key, digests, state): Intent = postcard::from_bytes(intent)
            .map_err(|_| Error::corruption(Path::new("system"), 0, "malformed load intent"))?;
        let digests = digests.into_iter().map(|(leaf, delta)| (Leaf(leaf), delta)).collect();
        let load = BulkLoad { keyspace: KeyspaceId(keyspace), records: Vec::new(), digests, state };
        let records = families.keyspace(ColumnFamily::Records(load.keyspace))?;
        let is_loaded = match records.inline_only().get(&first_key) {
            // The tablet will be rebuilt, with new digests.
            Err(Error::Corruption { .. }) => false,
            record => record?.is_some(),
        };
        let rest = load.derived_changes().filter(|_| is_loaded);
        let end = [Change::Delete(ColumnFamily::System, key.clone()), Change::AllowReserve];
        families.commit(families.batch_of(&Vec::from_iter(rest.chain(end)), |_, _| {})?, false)
    }
}
