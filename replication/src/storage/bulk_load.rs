//! Bulk loads: writes of many new records, which a store may turn into a table without a log.

use super::{Change, ColumnFamily, Leaf};
use crate::base::ids::KeyspaceId;
use bytes::Bytes;

/// The contents of a [`StoreRequest::BulkLoad`](super::StoreRequest::BulkLoad).
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct BulkLoad {
    pub(crate) keyspace: KeyspaceId,
    /// At least one record, in key order. The keys have no stored value.
    pub(crate) records: Vec<(Bytes, Bytes)>,
    /// The deltas of the Merkle leaves.
    pub(crate) digests: Vec<(Leaf, i64)>,
    /// The entries for [`ColumnFamily::EngineState`].
    pub(crate) state: Vec<(Bytes, Bytes)>,
}

impl BulkLoad {
    /// Converts the changes that add new records to a keyspace, in key order.
    ///
    /// # Errors
    /// Returns the changes if they do anything else.
    pub fn from_changes(
        keyspace: KeyspaceId,
        changes: Vec<Change>,
    ) -> Result<BulkLoad, Vec<Change>> {
        let (records, state) =
            (ColumnFamily::Records(keyspace), ColumnFamily::EngineState(keyspace));
        let belongs = |change: &Change| match change {
            Change::Put(family, ..) => [records, state].contains(family),
            Change::Add(id, ..) => *id == keyspace,
            _ => false,
        };
        let keys = changes.iter().filter_map(|change| match change {
            Change::Put(family, key, _) if *family == records => Some(key),
            _ => None,
        });
        let count = keys.clone().count();
        if count == 0 || !changes.iter().all(belongs) || !keys.is_sorted_by(|a, b| a < b) {
            return Err(changes);
        }
        let mut load = BulkLoad::of_records(keyspace, Vec::with_capacity(count));
        for change in changes {
            match (change, load.digests.last_mut()) {
                (Change::Put(family, key, value), _) if family == records => {
                    load.records.push((key, value))
                }
                (Change::Put(_, key, value), _) => load.state.push((key, value)),
                (Change::Add(_, leaf, delta), Some((last, sum))) if *last == leaf => {
                    *sum = sum.wrapping_add(delta)
                }
                (Change::Add(_, leaf, delta), _) => load.digests.push((leaf, delta)),
                (change, _) => unreachable!("{change:?} does not belong in a load"),
            }
        }
        Ok(load)
    }

    pub(crate) fn of_records(keyspace: KeyspaceId, records: Vec<(Bytes, Bytes)>) -> BulkLoad {
        BulkLoad { keyspace, records, digests: Vec::new(), state: Vec::new() }
    }

    /// Returns the changes that have the same effect.
    pub fn changes(&self) -> Vec<Change> {
        let put = |(key, value): &(Bytes, Bytes)| {
            Change::Put(ColumnFamily::Records(self.keyspace), key.clone(), value.clone())
        };
        self.records.iter().map(put).chain(self.derived_changes()).collect()
    }

    /// Returns the changes other than those of the records.
    pub(crate) fn derived_changes(&self) -> impl Iterator<Item = Change> {
        let digests = self.digests.iter().map(|it| Change::Add(self.keyspace, it.0, it.1));
        digests.chain(self.state.iter().map(|(key, value)| {
            Change::Put(ColumnFamily::EngineState(self.keyspace), key.clone(), value.clone())
        }))
    }
}
