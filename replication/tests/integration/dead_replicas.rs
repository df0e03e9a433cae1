//! Permanent node loss. A tablet must become available again even if it lost its majority or all of
//! its replicas.
//!
//! The tests drive a `TestCluster`. `stop(node, loses_power, seed)` crashes a node. The last
//! argument of `write` is `is_synced`.

use crate::common::{TestCluster, entry, key, page, read, values, write};
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::Command;
use treering_replication::node::builtin_engine;
use treering_replication::request::{Level, ReadTarget, Response};

#[test]
fn tablet_recovers_after_losing_some_or_all_replicas() {
    for (factor, dead) in [(1, &[2][..]), (2, &[2]), (3, &[2]), (3, &[2, 5])] {
        let mut mini = TestCluster::new(builtin_engine, 5);
        let keyspace = mini.create("quorum", factor, 8);
        let keys: Vec<_> = (0..50).map(|number| key(&format!("tree {number}"), "")).collect();
        for key in &keys {
            let request = write(vec![entry(key, Some("oak"))], Level::All, false);
            let response = mini.execute(1, keyspace, request);
            assert!(matches!(response, Response::Written(_)), "{response:?}");
        }
        for node in dead.iter().copied().map(NodeId) {
            mini.stop(node, true, 0);
            mini.command(&Command::RemoveNode { node, is_dead: true });
        }
        mini.broadcast_state();
        mini.advance_time(20_000_000);
        assert!(!mini.cluster.is_moving(), "factor {factor}: {:?}", mini.cluster);
        let mut lost_count = 0;
        for key in &keys {
            let target = || ReadTarget::key(key.clone());
            let result = page(mini.execute(3, keyspace, read(target(), Level::Quorum)));
            lost_count += usize::from(values(&result) == [None]);
            let request = write(vec![entry(key, Some("elm"))], Level::All, false);
            let response = mini.execute(4, keyspace, request);
            assert!(matches!(response, Response::Written(_)), "factor {factor}: {response:?}");
            let result = page(mini.execute(1, keyspace, read(target(), Level::ONE)));
            assert_eq!(values(&result), [Some("elm")]);
        }
        match factor {
            1 => {
                assert!(
                    (1..50).contains(&lost_count),
                    "{lost_count} keys were lost, expected only those of the dead node"
                )
            }
            _ => assert_eq!(lost_count, 0, "factor {factor}"),
        }
    }
}
