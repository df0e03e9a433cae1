//! Replicas that restart from an older copy of their store.

use super::helpers::{all_values, get, put, receipt, scan_store};
use crate::common::{TestCluster, entry, key, write};
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::cluster::Settings;
use treering_replication::node::builtin_engine;
use treering_replication::request::Level;
use treering_replication::sim::NodeStores;
use treering_replication::storage::{Change, ColumnFamily, Leaf, Span, StoreRequest};

/// Returns the changes that reset the store of `node` to its current contents.
pub(crate) fn snapshot(mini: &TestCluster, node: u64, id: KeyspaceId) -> Vec<Change> {
    let everything = Span { start: Default::default(), end: None };
    let mut changes = Vec::new();
    for family in [
        ColumnFamily::Records(id),
        ColumnFamily::LeafDigests(id),
        ColumnFamily::EngineState(id),
        ColumnFamily::System,
    ] {
        changes.push(Change::DeleteSpan(family, everything.clone()));
        for (key, value) in scan_store(mini, node, family, everything.clone()) {
            changes.push(match family {
                ColumnFamily::LeafDigests(_) => {
                    let digest = i64::from_le_bytes(value[..].try_into().unwrap());
                    Change::Add(id, Leaf::from_stored(&key).unwrap(), digest)
                }
                _ => Change::Put(family, key, value),
            });
        }
    }
    changes
}

/// Restarts `node` from a [`snapshot`].
pub(crate) fn restore(mini: &mut TestCluster, node: NodeId, changes: Vec<Change>) {
    mini.stop(node, false, 0);
    let restore = StoreRequest::write(changes, true);
    mini.stores.open_store(node).execute(&restore).unwrap();
    mini.start(node);
}

#[test]
fn replicas_restored_from_different_times_erase_nothing() {
    // Every order of ages, with and without a watermark that is about to be announced.
    for (order, pause_us) in [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]]
        .into_iter()
        .flat_map(|order| [(order, 6_000_000), (order, 700_000)])
    {
        let mut mini = TestCluster::new(builtin_engine, 3);
        let keyspace =
            mini.create_with(Settings { retry_ms: 2000, ..TestCluster::settings("quorum", 3, 1) });
        let mut snapshots = Vec::new();
        for node in order {
            let (added, deleted) = (key("added", &node.to_string()), key("deleted", ""));
            receipt(mini.execute(node, keyspace, put(&added, "leaf", Level::All)));
            receipt(mini.execute(
                node,
                keyspace,
                write(vec![entry(&deleted, None)], Level::All, true),
            ));
            mini.advance_time(pause_us);
            snapshots.push((NodeId(node), snapshot(&mini, node, keyspace)));
        }
        // The node with the newest copy keeps running.
        for (node, changes) in snapshots.drain(..2) {
            restore(&mut mini, node, changes);
        }
        mini.advance_time(10_000_000);
        for node in order {
            let added = get(&key("added", &node.to_string()), Level::All);
            assert_eq!(
                all_values(mini.execute(1, keyspace, added)),
                ["leaf"],
                "{order:?} {pause_us}"
            );
        }
    }
}
