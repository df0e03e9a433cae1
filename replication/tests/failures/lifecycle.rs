//! Node restarts, replica set changes and dropped keyspaces, with work in flight.

use crate::common::{MiniCluster, entry, key, page, values, write};
use crate::helpers::{entries, get, members, put, receipt};
use bytes::Bytes;
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::Command;
use treering_replication::engine::{Level, RequestId};
use treering_replication::node::make_engine;
use treering_replication::placement::Node as Place;
use treering_replication::store::{Call, Span, StoreError, Table};

#[test]
fn an_answer_to_an_earlier_process_acknowledges_nothing() {
    // If message ids restarted with the process, a late response could acknowledge a different
    // write.
    let mut mini = MiniCluster::new(make_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    mini.cut = [2, 3].map(|node| (NodeId(node), NodeId(1))).into();
    for number in 0..100 {
        mini.begin(1, keyspace, put(&key(&format!("old {number}"), ""), "oak", Level::Quorum));
    }
    let late = std::mem::take(&mut mini.held);
    assert!(late.len() >= 200);
    mini.stop(NodeId(1), false, 0);
    mini.divide(&[1], &[2, 3]);
    mini.start(NodeId(1));
    let new = |number| put(&key(&format!("new {number}"), ""), "elm", Level::Quorum);
    let open: Vec<RequestId> =
        (0..100).map(|number| mini.begin(1, keyspace, new(number))).collect();
    for (from, to, message) in late {
        mini.deliver(from, to, message);
    }
    for request in open {
        assert_eq!(mini.answer(request), None, "no other replica has the write");
    }
}

#[test]
fn an_acknowledgement_from_before_the_members_changed_counts_no_more() {
    // A replica could acknowledge the write, leave the replica set, drop the tablet, and then
    // rejoin without the write.
    let mut mini = MiniCluster::new(make_engine, 4);
    let keyspace = mini.create("quorum", 3, 1);
    let old = members(&mini, keyspace, 0);
    let (coordinator, silent, leaving) = (old[0], old[1], old[2]);
    mini.cut.insert((NodeId(silent), NodeId(coordinator)));
    let request = mini.begin(coordinator, keyspace, put(&key("tree", ""), "oak", Level::All));
    let late = std::mem::take(&mut mini.held);
    mini.divide(&[coordinator], &[silent]);
    mini.command(&Command::ChangeNode(Place::new(NodeId(leaving), 0, "east", "a")));
    mini.tell_all();
    for (from, to, message) in late {
        mini.deliver(from, to, message);
    }
    assert_eq!(mini.answer(request), None, "n{silent} has not acknowledged the write in the current epoch");
}

#[test]
fn what_only_a_node_that_left_had_acknowledged_is_not_taken_for_deleted() {
    let mut mini = MiniCluster::new(make_engine, 4);
    let keyspace = mini.create("quorum", 3, 1);
    let old = members(&mini, keyspace, 0);
    let leaver = old[0];
    let (only, grave) = (key("only", ""), key("grave", ""));
    // One write reaches only this node. A later deletion reaches all replicas.
    mini.divide(&[leaver], &old[1..]);
    receipt(mini.ask(leaver, keyspace, put(&only, "oak", Level::ONE)));
    mini.cut.clear();
    mini.held.clear();
    receipt(mini.ask(leaver, keyspace, write(vec![entry(&grave, None)], Level::All, true)));
    mini.stop(NodeId(leaver), false, 0);
    mini.command(&Command::ChangeNode(Place::new(NodeId(leaver), 0, "east", "a")));
    mini.tell_all();
    mini.pass_time(200_000_000);
    assert!(!members(&mini, keyspace, 0).contains(&leaver));
    mini.start(NodeId(leaver));
    mini.pass_time(20_000_000);
    let everything = Span { start: Bytes::new(), end: None };
    let records = Table::Records(keyspace);
    assert_eq!(entries(&mini, leaver, records, everything.clone()), [], "the former replica must have handed over its records");
    let found = page(mini.ask(old[1], keyspace, get(&only, Level::Quorum)));
    assert_eq!(values(&found), [Some("oak")]);
    // After the handover, the tombstone can be purged.
    mini.pass_time(200_000_000);
    for node in members(&mini, keyspace, 0) {
        assert_eq!(entries(&mini, node, Table::Graves(keyspace), everything.clone()), []);
    }
}

#[test]
fn who_waits_for_a_keyspace_that_is_dropped_is_told_so() {
    for engine in ["quorum", "local"] {
        let mut mini = MiniCluster::new(make_engine, 4);
        let keyspace = mini.create(engine, 3, 1);
        let tree = key("tree", "");
        for node in 1..=4 {
            let others: Vec<u64> = (1..=4).filter(|other| *other != node).collect();
            mini.divide(&[node], &others);
        }
        let ask = |mini: &mut MiniCluster, node, request| mini.begin(node, keyspace, request);
        let level = if engine == "quorum" { Level::All } else { Level::ONE };
        let mut open = Vec::new();
        for node in 1..=4 {
            open.push(ask(&mut mini, node, put(&tree, "oak", level)));
            open.push(ask(&mut mini, node, get(&tree, level)));
        }
        mini.command(&Command::DropKeyspace(keyspace));
        mini.tell_all();
        mini.pass_time(5_000_000);
        for request in open {
            assert!(mini.answer(request).is_some(), "{engine}: {request:?} never received a response");
        }
    }
}

#[test]
fn of_a_dropped_keyspace_nothing_stays_on_any_disk() {
    // When the keyspace is dropped, one node has a full disk and another is down.
    let mut mini = MiniCluster::new(make_engine, 4);
    let keyspace = mini.create("quorum", 3, 8);
    mini.stop(NodeId(4), false, 0);
    for number in 0..50 {
        let request = write(vec![entry(&key(&format!("{number}"), ""), None)], Level::TWO, true);
        mini.ask(1, keyspace, request);
    }
    mini.pass_time(3_000_000);
    let own = |table, prefix: &[u8]| (table, Span::prefix(prefix));
    let id = keyspace.0.to_be_bytes();
    let mut places = vec![
        own(Table::Records(keyspace), b""),
        own(Table::Sums(keyspace), b""),
        own(Table::Graves(keyspace), b""),
    ];
    places.extend(b"fhrw".map(|kind| own(Table::System, &[&[kind], &id[..]].concat())));
    let left = |mini: &MiniCluster| -> Vec<(u64, Table, usize)> {
        let all = mini.nodes.keys().flat_map(|node| places.iter().map(|place| (node.0, place)));
        let count = |(node, (table, span)): (u64, &(Table, Span))| {
            (node, *table, entries(mini, node, *table, span.clone()).len())
        };
        all.map(count).filter(|found| found.2 > 0).collect()
    };
    assert!(left(&mini).iter().any(|found| found.1 == Table::System), "the setup must create hints");
    let fails = |call: &Call| {
        matches!(call, Call::Write { .. } | Call::WriteIf { .. }).then_some(StoreError::NoSpace)
    };
    mini.failing.insert(NodeId(1), fails);
    mini.command(&Command::DropKeyspace(keyspace));
    mini.tell_all();
    mini.pass_time(1_000_000);
    mini.failing.clear();
    mini.start(NodeId(4));
    mini.pass_time(5_000_000);
    assert_eq!(left(&mini), []);
}
