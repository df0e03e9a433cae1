//! The tables of one keyspace, as one node uses them.
//!
//! | part | job |
//! | --- | --- |
//! | `records` | reads, scans and programs on the keyspace |
//! | `catalog` | reads and changes table definitions, and caches their schemas |
//! | `shipper` | updates global indexes |
//! | `writes` | writes items, once under retries |
//! | `cursor` | reads a sequence of spans |
//! | `snapshot` | reads a table from the archive |
//! | `activity` | counts requests for the metrics |

pub(crate) mod activity;
pub(crate) mod catalog;
pub(crate) mod cursor;
pub(crate) mod records;
pub(crate) mod shipper;
pub(crate) mod snapshot;
pub(crate) mod writes;

use crate::base::host::{Host, Keyspace};
use catalog::Catalog;
use parking_lot::RwLock;
use records::Records;
use shipper::Shipper;
use std::collections::BTreeMap;
use std::sync::Arc;
use treering_replication::base::ids::KeyspaceId;

pub(crate) struct Store {
    pub(crate) name: String,
    pub(crate) records: Records,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) shipper: Arc<Shipper>,
}

/// The stores of a node.
pub(crate) struct Stores {
    pub(crate) host: Arc<dyn Host>,
    by_id: RwLock<BTreeMap<KeyspaceId, Arc<Store>>>,
}

impl Stores {
    pub(crate) fn new(host: Arc<dyn Host>) -> Stores {
        Stores { host, by_id: RwLock::default() }
    }

    pub(crate) fn open(&self, name: &str, keyspace: Keyspace) -> Arc<Store> {
        if let Some(store) = self.by_id.read().get(&keyspace.id) {
            store.records.observe_tablets(keyspace.tablets);
            return Arc::clone(store);
        }
        Arc::clone(self.by_id.write().entry(keyspace.id).or_insert_with(|| {
            let records = Records::new(Arc::clone(&self.host), keyspace);
            let catalog = Arc::new(Catalog::new(records.clone()));
            let shipper = Arc::new(Shipper::new(records.clone(), Arc::clone(&catalog)));
            Arc::new(Store { name: name.to_owned(), records, catalog, shipper })
        }))
    }

    /// Returns the stores of all keyspaces, and forgets those that were dropped.
    pub(crate) fn all(&self) -> Vec<Arc<Store>> {
        let keyspaces = self.host.keyspaces();
        self.by_id.write().retain(|id, _| keyspaces.iter().any(|it| it.1.id == *id));
        keyspaces.iter().map(|(name, keyspace)| self.open(name, *keyspace)).collect()
    }
}
