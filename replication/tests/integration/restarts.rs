//! Process restarts: recovering saved state, and ignoring messages meant for the previous process.
//! Each restart takes a larger *incarnation number*, which is stored under the key "birth".
//!
//! The tests drive a `TestCluster`. `stop(node, loses_power, seed)` crashes a node. The last
//! argument of `write` is `is_synced`. `nodes` holds (node, store) pairs.

use crate::common::{TestCluster, entry, key, write};
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::Settings;
use treering_replication::node::builtin_engine;
use treering_replication::request::{Level, Response};
use treering_replication::storage::{ColumnFamily, PageLimits, Span, StoreRequest, StoreResponse};

/// A replayed acknowledgement must not count for a new write that no other replica has.
#[test]
fn replayed_acknowledgements_are_ignored_after_a_restart() {
    let mut mini = TestCluster::new(builtin_engine, 2);
    let keyspace = mini.create("quorum", 2, 1);
    let request = |value| write(vec![entry(&key("tree", ""), Some(value))], Level::All, true);
    mini.sent = Some(Vec::new());
    for _ in 0..100 {
        assert!(matches!(mini.execute(1, keyspace, request("oak")), Response::Written(_)));
    }
    let old_messages = mini.sent.take().unwrap();
    let old_messages: Vec<_> =
        old_messages.into_iter().filter(|(_, to, _)| *to == NodeId(1)).collect();
    assert!(old_messages.len() >= 100, "{}", old_messages.len());
    mini.stop(NodeId(1), false, 0);
    mini.start(NodeId(1));
    mini.stop(NodeId(2), false, 0);
    let request_id = mini.submit(1, keyspace, request("elm"));
    for (from, to, message) in old_messages {
        mini.deliver(from, to, message);
    }
    let response = mini.wait(request_id);
    assert!(matches!(response, Response::Error(_)), "{response:?}: the other replica is down");
}

/// The store holds a checkpoint followed by deltas.
#[test]
fn saved_cluster_state_is_restored_from_deltas() {
    let mut mini = TestCluster::new(builtin_engine, 2);
    let mut delta_count = 0;
    mini.create("quorum", 1, 256);
    for round in 0..40 {
        let name = format!("small{round}");
        mini.create_with(Settings { name, ..TestCluster::settings("quorum", 1, 16) });
        if round % 13 == 0 {
            let deltas = StoreRequest::Scan(
                ColumnFamily::System,
                Span::prefix(b"cluster/"),
                PageLimits::UNLIMITED,
            );
            let Ok(StoreResponse::Page { entries, .. }) = mini.nodes[&NodeId(1)].1.execute(&deltas)
            else {
                panic!("failed to scan the store");
            };
            delta_count += entries.len();
            mini.stop(NodeId(1), false, 0);
            mini.partition(&[1], &[2]);
            mini.start(NodeId(1));
            assert_eq!(*mini.nodes[&NodeId(1)].0.cluster(), mini.cluster);
        }
    }
    assert!(delta_count > 0, "only checkpoints were written");
}

/// A store with a full disk keeps the incarnation number outside its column families, and returns
/// it only to a point read. A node that missed it could reuse the number, and its writes would be
/// lost.
#[test]
fn incarnation_follows_the_number_that_a_point_read_returns() {
    use treering_replication::node::{Input, Node};
    use treering_replication::protocol::{Now, Output};
    use treering_replication::storage::Change;
    let (mut node, stored_number) = (Node::with_engines(NodeId(1), 0, builtin_engine), 1_u64 << 30);
    let mut event = Input::Time;
    let written_changes = loop {
        let outputs =
            Vec::from_iter(node.process(Now { steady_us: 1, wall_us: 0 }, [event]).drain());
        let [Output::Store { ticket, request: call }] = &outputs[..] else { panic!("{outputs:?}") };
        let reply = match call {
            StoreRequest::Read(..) => StoreResponse::Values(
                vec![Some(stored_number.to_le_bytes().to_vec().into())].into(),
            ),
            StoreRequest::Scan(..) => StoreResponse::Page { entries: Vec::new(), is_last: true },
            StoreRequest::Write { changes, .. } => break changes.to_vec(),
            other => panic!("{other:?}"),
        };
        event = Input::Stored { ticket: *ticket, result: Ok(reply) };
    };
    let next_number = (stored_number + 1).to_le_bytes().to_vec().into();
    let birth = Change::Put(ColumnFamily::System, "birth".into(), next_number);
    assert_eq!(written_changes, [birth, Change::AllowReserve]);
}
