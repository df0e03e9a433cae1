//! Ships the writes that their own nodes have failed to, and measures the lag of global indexes.

use super::listing::Work;
use super::pacing::{Round, for_each};
use crate::base::codec::decode;
use crate::base::error::{Error, Result};
use crate::model::layout::{DATA, PENDING, Slot, table_id_in, with_kind};
use crate::model::records::Pending;
use crate::store::Store;
use crate::store::cursor::Cursor;
use crate::store::records::Consistency;
use crate::store::shipper::Outdated;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use treering_replication::storage::Key;

/// A younger record is left to the node that wrote it.
const AGE_MS_MIN: u64 = 1000;

struct Sweep<'a> {
    store: &'a Store,
    work: &'a Work,
    /// For each table that this round has failed to ship, the time of its oldest record.
    unshipped: Mutex<BTreeMap<u64, (u64, Error)>>,
}

pub(super) async fn run(store: &Store, work: Arc<Work>) -> Result<Round> {
    // Tables with the same count and the same first slot have the same slots.
    let distinct =
        BTreeMap::from_iter(work.indexed.values().map(|(_, it)| ((it.count, it.slot(0)), *it)));
    let mut slots = BTreeSet::from_iter(distinct.into_values().flat_map(|it| it.slots()));
    slots.retain(|slot| store.records.host.maintains(store.records.keyspace, slot.token()));
    let round = Round { search_count: slots.len() as u32, has_backlog: false };
    let sweep = &Sweep { store, work: &work, unshipped: Mutex::default() };
    let result = for_each(Vec::from_iter(slots), |slot| sweep.slot(slot)).await.map(|()| round);
    // A slot that could not be read may still have the oldest record.
    for id in work.indexed.keys().filter(|_| result.is_ok()) {
        let since_ms = sweep.unshipped.lock().get(id).map_or(0, |it| it.0);
        store.catalog.activities.of(*id).pending_since_ms.store(since_ms, Ordering::Relaxed);
    }
    let unshipped = sweep.unshipped.lock().pop_first();
    unshipped.map_or(result, |(_, (_, error))| Err(error))
}

impl Sweep<'_> {
    async fn slot(&self, slot: Slot) -> Result<()> {
        let (records, spans) = (&self.store.records, [slot.prefix(&[PENDING])]);
        let mut cursor = Cursor::new(records, spans, (128, 128 << 10), Consistency::Replica);
        while let Some(fetched) = cursor.fetch().await? {
            let (now_ms, mut by_table) = (records.host.now_ms(), BTreeMap::new());
            for (key, value) in fetched {
                let Pending { since_ms, item_bytes, .. } = decode(&value)?;
                if let Some(id) =
                    table_id_in(&key).filter(|_| now_ms.abs_diff(since_ms) >= AGE_MS_MIN)
                {
                    let (oldest_ms, keys) = by_table.entry(id).or_insert((since_ms, Vec::new()));
                    *oldest_ms = since_ms.min(*oldest_ms);
                    keys.push((with_kind(&key, DATA), item_bytes));
                }
            }
            for (id, (oldest_ms, keys)) in by_table {
                if let Err(error) = self.ship(id, oldest_ms, keys).await {
                    let mut unshipped = self.unshipped.lock();
                    let (since_ms, _) = unshipped.entry(id).or_insert((oldest_ms, error));
                    *since_ms = oldest_ms.min(*since_ms);
                }
            }
        }
        Ok(())
    }

    async fn ship(&self, id: u64, oldest_ms: u64, keys: Vec<(Key, usize)>) -> Result<()> {
        let Store { catalog, shipper, .. } = self.store;
        let Some((name, _)) = self.work.indexed.get(&id) else { return Ok(()) };
        // A round can take long, and the lag must show meanwhile.
        let since_ms = &catalog.activities.of(id).pending_since_ms;
        if !(1..oldest_ms).contains(&since_ms.load(Ordering::Relaxed)) {
            since_ms.store(oldest_ms, Ordering::Relaxed);
        }
        let Some(table) = catalog.find(name, id, 0).await? else { return Ok(()) };
        let outdated = |(key, bytes)| Outdated { table: Arc::clone(&table), key, bytes };
        shipper.ship(keys.into_iter().map(outdated).collect()).await
    }
}
