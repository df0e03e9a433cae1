//! The keys and values in a node backup, as `treering restore` reads them. The `database` target
//! covers the files that hold them.
//!
//! ```text
//! contents:  for each entry, its column family u8, then key and value, each after its length u16
//! ```

use crate::input::{Input, put_part};
use crate::nodes::{self, KEYSPACE};
use crate::{fix_checksums, samples};
use std::collections::BTreeMap;
use treering_lsm::io::sim::SimDisk;
use treering_replication::cluster::RAFT;
use treering_replication::quorum::offline::{NodeStore, ReadError, merge};
use treering_replication::raft::offline::{StoredReplica, Transactions};
use treering_replication::sim::TestCluster;
use treering_replication::storage::{Change, ColumnFamily, LsmStore, Store, StoreRequest};

const FAMILIES: [ColumnFamily; 3] =
    [ColumnFamily::System, ColumnFamily::Records(KEYSPACE), ColumnFamily::EngineState(KEYSPACE)];
/// The changes must fit the memory limit of the sample options.
const BYTES_MAX: usize = 16 << 10;

fn create_store(mut input: Input<'_>, fixes_checksums: bool) -> NodeStore {
    let (mut input, mut changes) = (Input::new(input.take(BYTES_MAX)), Vec::new());
    while !input.is_empty() {
        let family = FAMILIES[usize::from(input.u8()) % FAMILIES.len()];
        let (key, mut value) = (input.part().to_vec(), input.part().to_vec());
        if fixes_checksums && key.starts_with(b"cluster") {
            fix_checksums::xxh3_trailer(&mut value, 0);
        }
        changes.push(Change::Put(family, key.into(), value.into()));
    }
    let db = samples::open(&SimDisk::new(1)).expect("no faults are injected");
    let store = LsmStore::new(db.clone(), samples::tiny_options().default_keyspace);
    // If the database refuses a key, the store stays empty and is rejected.
    let _result = store.execute(&StoreRequest::write(changes, false));
    NodeStore::new(db, "node".to_owned())
}

/// Reads every keyspace, and returns the number of entries.
pub(super) fn read(input: Input<'_>, fixes_checksums: bool) -> Result<usize, ReadError> {
    let (store, mut count) = (create_store(input, fixes_checksums), 0);
    let mut visit = || {
        count += 1;
        Ok::<_, ReadError>(())
    };
    let cluster = store.cluster()?;
    let mut counts = BTreeMap::new();
    for (id, keyspace) in cluster.keyspaces().filter(|it| it.1.settings().uses_consensus()) {
        let first = keyspace.first_tablets();
        let stored = StoredReplica::stored_tablets(&store, id, first)?;
        counts.insert(id, (first, stored.max(keyspace.settings().tablets)));
    }
    let open = |id, tablet| {
        let (first, tablets) = counts[&id];
        StoredReplica::open_covering(&store, id, first, tablets, tablet)
    };
    Transactions::compare(
        &cluster,
        |id| counts[&id].1,
        |id, tablet| Ok(open(id, tablet)?.map(|replica| (replica, 0))),
    )?;
    for (id, keyspace) in cluster.keyspaces() {
        let settings = keyspace.settings();
        store.rebuilding_tablets(id)?;
        if !settings.uses_consensus() {
            merge(store.sources(id, true)?, settings, |_, _| visit())?;
            continue;
        }
        let (_, tablets) = counts[&id];
        for tablet in tablets.all() {
            if let Some(replica) = open(id, tablet)? {
                replica.read(tablets, |_, _| visit())?;
            }
        }
    }
    Ok(count)
}

/// Returns the contents of the stores that have records, including held ones.
fn contents(cluster: &TestCluster) -> Vec<Vec<u8>> {
    let mut stores = vec![(Vec::new(), false); cluster.nodes.len()];
    for (number, family) in (0..).zip(FAMILIES) {
        for ((store, has_records), entries) in stores.iter_mut().zip(nodes::stored(cluster, family))
        {
            for (key, value) in entries {
                *has_records |= key.ends_with(b"treeoak") || key.ends_with(b"treeelm");
                store.push(number);
                put_part(store, &key);
                put_part(store, &value);
            }
        }
    }
    stores.into_iter().filter_map(|(store, has_records)| has_records.then_some(store)).collect()
}

/// Returns stores of both replication engines, one for each range of sizes.
pub(super) fn stores() -> Vec<Vec<u8>> {
    let mut stores = BTreeMap::new();
    for engine in ["quorum", RAFT] {
        nodes::history(engine, |cluster| {
            for store in contents(cluster).into_iter().filter(|it| it.len() <= BYTES_MAX) {
                stores.entry((engine, store.len() / 256)).or_insert(store);
            }
        });
    }
    stores.into_values().collect()
}
