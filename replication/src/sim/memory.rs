//! In-memory stores that give only the guarantees that [`Store`](crate::store::Store) requires. A
//! power failure discards a random suffix of the unsynced writes.

use super::{SimRandom, Stores};
use crate::base::ids::NodeId;
use crate::store::{Call, Change, Reply, Span, Store, StoreError, Table, matches_hashes};
use bytes::Bytes;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::rc::Rc;

type Maps = BTreeMap<Table, BTreeMap<Bytes, Bytes>>;
/// The undo log of one write: the previous value of each changed key.
type Undo = Vec<(Table, Bytes, Option<Bytes>)>;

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

impl Stores for MemoryStores {
    fn open(&mut self, node: NodeId) -> Box<dyn Store> {
        Box::new(MemoryStore(Rc::clone(self.nodes.entry(node).or_default())))
    }

    fn crash(&mut self, node: NodeId, loses_power: bool, seed: u64) {
        let Some(contents) = self.nodes.get(&node) else { return };
        let mut contents = contents.borrow_mut();
        let writes = std::mem::take(&mut contents.unsynced);
        if loses_power {
            let kept = SimRandom::new(seed).below(writes.len() as u64 + 1) as usize;
            for (table, key, before) in
                writes.into_iter().skip(kept).rev().flat_map(|undo| undo.into_iter().rev())
            {
                set(&mut contents.maps, table, key, before);
            }
        }
    }
}

fn set(maps: &mut Maps, table: Table, key: Bytes, value: Option<Bytes>) -> Option<Bytes> {
    let map = maps.entry(table).or_default();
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

impl Contents {
    fn apply(&mut self, change: &Change, undo: &mut Undo) {
        let mut set = |table: Table, key: &Bytes, value: Option<Bytes>| {
            let before = set(&mut self.maps, table, key.clone(), value);
            undo.push((table, key.clone(), before));
        };
        match change {
            Change::Put(table, key, value) => set(*table, key, Some(value.clone())),
            Change::Delete(table, key) => set(*table, key, None),
            Change::Add(id, leaf, number) => {
                let (table, key) = (Table::Sums(*id), leaf.stored());
                let old = self.maps.get(&table).and_then(|map| map.get(&key));
                let old = old.and_then(|value| value[..].try_into().ok());
                let sum = old.map_or(0, i64::from_le_bytes).wrapping_add(*number);
                let sum = Bytes::copy_from_slice(&sum.to_le_bytes());
                let before = self.maps.entry(table).or_default().insert(key.clone(), sum);
                undo.push((table, key, before));
            }
            Change::DeleteSpan(table, span) if !is_empty(span) => {
                let map = self.maps.entry(*table).or_default();
                let keys: Vec<Bytes> = map.range(range(span)).map(|(key, _)| key.clone()).collect();
                for key in keys {
                    let before = map.remove(&key);
                    undo.push((*table, key, before));
                }
            }
            Change::DeleteSpan(..) => {}
        }
    }

    fn read(&self, table: Table, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        let map = self.maps.get(&table);
        keys.iter().map(|key| map.and_then(|map| map.get(key)).cloned()).collect()
    }

    fn write(&mut self, changes: &[Change]) {
        let mut undo = Undo::new();
        changes.iter().for_each(|change| self.apply(change, &mut undo));
        self.unsynced.push(undo);
    }
}

impl Store for MemoryStore {
    fn carry_out(&self, call: &Call) -> Result<Reply, StoreError> {
        let mut contents = self.0.borrow_mut();
        Ok(match call {
            Call::Read(table, keys) => Reply::Values(contents.read(*table, keys)),
            Call::Scan(table, span, bytes_max) => {
                let map = contents.maps.get(table).filter(|_| !is_empty(span));
                let mut found = map.into_iter().flat_map(|map| map.range(range(span))).peekable();
                let (mut entries, mut bytes) = (Vec::new(), 0);
                while let Some((key, value)) = found.peek() {
                    if !entries.is_empty() && bytes >= *bytes_max {
                        break;
                    }
                    bytes += key.len() + value.len();
                    entries.push(((*key).clone(), (*value).clone()));
                    found.next();
                }
                Reply::Page { entries, is_last: found.next().is_none() }
            }
            Call::Write { changes, is_synced } => {
                contents.write(changes);
                if *is_synced {
                    contents.unsynced.clear();
                }
                Reply::Written
            }
            Call::WriteIf { table, keys, hashes, changes } => {
                let values = contents.read(*table, keys);
                if !matches_hashes(&values, hashes) {
                    return Ok(Reply::Values(values));
                }
                contents.write(changes);
                Reply::Written
            }
        })
    }
}
