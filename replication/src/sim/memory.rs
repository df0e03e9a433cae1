//! In-memory stores that give only the guarantees that [`Store`] requires. A
//! power failure discards a random suffix of the unsynced writes.

use super::{NodeStores, SimRandom};
use crate::base::ids::NodeId;
use crate::storage::{
    Change, ColumnFamily, PageLimits, Span, Store, StoreError, StoreRequest, StoreResponse,
    matches_hashes,
};
use bytes::Bytes;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::rc::Rc;

type Maps = BTreeMap<ColumnFamily, BTreeMap<Bytes, Bytes>>;
/// The undo log of one write: the previous value of each changed key.
type Undo = Vec<(ColumnFamily, Bytes, Option<Bytes>)>;

#[derive(Debug, Default)]
struct Contents {
    maps: Maps,
    /// The writes since the last sync, oldest first.
    unsynced: Vec<Undo>,
}

/// In-memory storage for all nodes of a simulated cluster.
#[derive(Debug, Default)]
pub struct MemoryStores {
    nodes: BTreeMap<NodeId, Rc<RefCell<Contents>>>,
}

#[derive(Debug)]
struct MemoryStore(Rc<RefCell<Contents>>);

impl NodeStores for MemoryStores {
    fn open_store(&mut self, node: NodeId) -> Box<dyn Store> {
        Box::new(MemoryStore(Rc::clone(self.nodes.entry(node).or_default())))
    }

    fn crash_node(&mut self, node: NodeId, loses_power: bool, seed: u64) {
        let Some(contents) = self.nodes.get(&node) else { return };
        let mut contents = contents.borrow_mut();
        let writes = std::mem::take(&mut contents.unsynced);
        if loses_power {
            let surviving_count = SimRandom::new(seed).below(writes.len() as u64 + 1) as usize;
            for (column_family, key, old_value) in writes
                .into_iter()
                .skip(surviving_count)
                .rev()
                .flat_map(|undo| undo.into_iter().rev())
            {
                set(&mut contents.maps, column_family, key, old_value);
            }
        }
    }
}

fn set(
    maps: &mut Maps,
    column_family: ColumnFamily,
    key: Bytes,
    value: Option<Bytes>,
) -> Option<Bytes> {
    let map = maps.entry(column_family).or_default();
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    }
}

fn range(span: &Span) -> (Bound<Bytes>, Bound<Bytes>) {
    let end = span.end.clone().map_or(Bound::Unbounded, Bound::Excluded);
    (Bound::Included(span.start.clone()), end)
}

/// Returns true if `span` contains no key. `BTreeMap::range` panics on an inverted range.
fn is_empty(span: &Span) -> bool {
    span.end.as_ref().is_some_and(|end| *end <= span.start)
}

/// Takes one page from `entries`, which are in the order of the scan.
fn read_page<'a>(
    entries: impl Iterator<Item = (&'a Bytes, &'a Bytes)>,
    limits: PageLimits,
) -> StoreResponse {
    let (mut page, mut bytes, mut count, mut is_last) = (Vec::new(), 0, 0, true);
    for (key, value) in entries {
        if !page.is_empty() && (bytes >= limits.bytes_max || count >= limits.count_max) {
            is_last = false;
            break;
        }
        bytes += key.len() + value.len();
        count += u32::from(limits.counts(value));
        page.push((key.clone(), value.clone()));
    }
    if limits.is_reverse {
        page.reverse();
    }
    StoreResponse::Page { entries: page, is_last }
}

impl Contents {
    fn apply(&mut self, change: &Change, undo: &mut Undo) {
        let mut set = |column_family: ColumnFamily, key: &Bytes, value: Option<Bytes>| {
            let old_value = set(&mut self.maps, column_family, key.clone(), value);
            undo.push((column_family, key.clone(), old_value));
        };
        match change {
            Change::Put(column_family, key, value) => set(*column_family, key, Some(value.clone())),
            Change::Delete(column_family, key) => set(*column_family, key, None),
            Change::Add(id, leaf, delta) => {
                let (column_family, key) = (ColumnFamily::LeafDigests(*id), leaf.stored());
                let old = self.maps.get(&column_family).and_then(|map| map.get(&key));
                let old = old.and_then(|value| value[..].try_into().ok());
                let digest = old.map_or(0, i64::from_le_bytes).wrapping_add(*delta);
                let digest = Bytes::copy_from_slice(&digest.to_le_bytes());
                let old_value =
                    self.maps.entry(column_family).or_default().insert(key.clone(), digest);
                undo.push((column_family, key, old_value));
            }
            Change::DeleteSpan(column_family, span) if !is_empty(span) => {
                let map = self.maps.entry(*column_family).or_default();
                let keys: Vec<Bytes> = map.range(range(span)).map(|(key, _)| key.clone()).collect();
                for key in keys {
                    let old_value = map.remove(&key);
                    undo.push((*column_family, key, old_value));
                }
            }
            Change::DeleteSpan(..) | Change::AllowReserve => {}
        }
    }

    fn read(&self, column_family: ColumnFamily, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        let map = self.maps.get(&column_family);
        keys.iter().map(|key| map.and_then(|map| map.get(key)).cloned()).collect()
    }

    fn write(&mut self, changes: &[Change]) {
        let mut undo = Undo::new();
        changes.iter().for_each(|change| self.apply(change, &mut undo));
        self.unsynced.push(undo);
    }
}

impl Store for MemoryStore {
    fn execute(&self, request: &StoreRequest) -> Result<StoreResponse, StoreError> {
        let mut contents = self.0.borrow_mut();
        Ok(match request {
            StoreRequest::Read(column_family, keys, _) => {
                StoreResponse::Values(contents.read(*column_family, keys).into())
            }
            StoreRequest::Scan(column_family, span, limits) => {
                let map = contents.maps.get(column_family).filter(|_| !is_empty(span));
                let entries = map.into_iter().flat_map(|map| map.range(range(span)));
                match limits.is_reverse {
                    true => read_page(entries.rev(), *limits),
                    false => read_page(entries, *limits),
                }
            }
            StoreRequest::Write { changes, is_synced } => {
                contents.write(changes);
                if *is_synced {
                    contents.unsynced.clear();
                }
                StoreResponse::Written
            }
            StoreRequest::SumRecords { keyspace, span, bytes_max, .. } => {
                let map = contents.maps.get(&ColumnFamily::Records(*keyspace));
                let entries = map.into_iter().flat_map(|map| map.range(range(span)));
                read_page(entries, PageLimits::bytes(*bytes_max))
            }
            StoreRequest::BulkLoad(load) => {
                contents.write(&load.changes());
                contents.unsynced.clear();
                StoreResponse::Written
            }
            StoreRequest::WriteIf { family: column_family, keys, hashes, changes } => {
                let values = contents.read(*column_family, keys);
                if !matches_hashes(&values, hashes) {
                    return Ok(StoreResponse::Values(values.into()));
                }
                contents.write(changes);
                StoreResponse::Written
            }
        })
    }
}
