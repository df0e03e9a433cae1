//! Sloppy quorums: substitutes, handbacks, and their interplay with purging and tablet moves.

use super::helpers::{all_values, gauge, get, put, receipt, replica_ids, scan_store};
use crate::common::{TestCluster, entry, invalid_message, key, page, set_weight, write};
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::cluster::{Command, Settings};
use treering_replication::node::builtin_engine;
use treering_replication::placement::{NodeSpec, ReplicationFactor};
use treering_replication::quorum::SLOPPY_QUORUM;
use treering_replication::quorum::metrics::TABLETS_REBUILT;
use treering_replication::quorum::metrics::{HELD_BYTES, HELD_RECORDS, HOLDS_REFUSED};
use treering_replication::request::{Entry, Level, QuorumMode, Request, RequestError, Response};
use treering_replication::storage::{ColumnFamily, Key, Span, StoreError, StoreRequest};
use treering_replication::version::CausalContext;

const SECOND_US: u64 = 1_000_000;
/// Long enough for sloppy writes to be purged, with a retry window of 2 s.
const PURGE_US: u64 = 15 * SECOND_US;

/// A cluster with one tablet and 3 replicas.
struct Fixture {
    mini: TestCluster,
    keyspace: KeyspaceId,
    replicas: Vec<u64>,
    others: Vec<u64>,
}

impl Fixture {
    fn new(node_count: u64) -> Fixture {
        Fixture::with(TestCluster::new(builtin_engine, node_count), "quorum")
    }

    fn with(mut mini: TestCluster, engine: &str) -> Fixture {
        let settings = Settings { retry_ms: 2000, ..TestCluster::settings(engine, 3, 1) };
        let keyspace = mini.create_with(settings);
        mini.advance_time(SECOND_US);
        let replicas = replica_ids(&mini, keyspace, 0);
        let others = mini.nodes.keys().map(|id| id.0).filter(|id| !replicas.contains(id)).collect();
        Fixture { mini, keyspace, replicas, others }
    }

    /// Cuts the power of `nodes`, and waits until the others have noticed.
    fn stop(&mut self, nodes: &[u64]) {
        nodes.iter().for_each(|node| self.mini.stop(NodeId(*node), true, *node));
        self.mini.advance_time(3 * SECOND_US);
    }

    fn start(&mut self, nodes: &[u64]) {
        nodes.iter().for_each(|node| self.mini.start(NodeId(*node)));
        self.mini.advance_time(3 * SECOND_US);
    }

    fn sloppy(&mut self, node: u64, request: Request) -> (Response, u8) {
        let response =
            self.mini.execute(node, self.keyspace, request.with_mode(QuorumMode::Sloppy));
        let substitute_count = response.substitute_count();
        (response, substitute_count)
    }

    /// Writes with a sloppy quorum, and returns the number of substitutes that counted.
    fn write(&mut self, node: u64, entry: Entry) -> u8 {
        let (response, count) = self.sloppy(node, write(vec![entry], Level::Quorum, true));
        receipt(response);
        count
    }

    fn strict_values(&mut self, node: u64, key: &Key) -> Vec<bytes::Bytes> {
        all_values(self.mini.execute(node, self.keyspace, get(key, Level::Quorum)))
    }

    fn record_count(&self, node: u64) -> usize {
        let span = Span { start: Default::default(), end: None };
        scan_store(&self.mini, node, ColumnFamily::Records(self.keyspace), span).len()
    }

    fn held_on(&self, node: u64) -> usize {
        scan_store(&self.mini, node, ColumnFamily::System, Span::prefix(b"x")).len()
    }

    fn remove_dead(&mut self, node: u64) {
        self.mini.command(&Command::RemoveNode { node: NodeId(node), is_dead: true });
        self.mini.broadcast_state();
    }
}

fn sibling(key: &Key, value: &'static str) -> Entry {
    Entry { seen: Some(CausalContext::EMPTY), ..entry(key, Some(value)) }
}

#[test]
fn writes_reach_two_returning_replicas_after_the_third_has_died() {
    let mut it = Fixture::new(5);
    let (replicas, others) = (it.replicas.clone(), it.others.clone());
    it.stop(&replicas[1..]);
    let strict = it.mini.execute(others[0], it.keyspace, put(&key("oak", ""), "1", Level::TWO));
    assert!(matches!(strict, Response::Error(RequestError::Unavailable { .. })), "{strict:?}");
    let up = [replicas[0], others[0], others[1]];
    let keys: Vec<Key> = (0..30).map(|number| key(&format!("tree {number}"), "")).collect();
    for (index, key) in keys.iter().enumerate() {
        assert!(it.write(up[index % 3], entry(key, Some("leaf"))) >= 1);
        let (response, count) = it.sloppy(up[(index + 1) % 3], get(key, Level::TWO));
        assert_eq!((all_values(response), count), (vec!["leaf".into()], 2));
    }
    assert_eq!(gauge(&it.mini, HELD_RECORDS), 60);
    it.stop(&up);
    it.start(&others);
    assert_eq!(gauge(&it.mini, HELD_RECORDS), 60, "held records survive a power cut");
    it.start(&replicas[1..]);
    assert_eq!([it.record_count(replicas[1]), it.record_count(replicas[2])], [30, 30]);
    assert_eq!([gauge(&it.mini, HELD_RECORDS), gauge(&it.mini, HELD_BYTES)], [0, 0]);
    assert_eq!([it.held_on(others[0]), it.held_on(others[1])], [0, 0]);
}

#[test]
fn blind_writes_without_any_replica_replace_older_values() {
    let mut it = Fixture::new(5);
    let (replicas, others) = (it.replicas.clone(), it.others.clone());
    let [oak, elm, ash] = ["oak", "elm", "ash"].map(|name| key(name, ""));
    for key in [&oak, &elm, &ash] {
        receipt(it.mini.execute(others[0], it.keyspace, put(key, "old", Level::All)));
    }
    it.stop(&replicas);
    for entry in [entry(&oak, Some("new")), entry(&elm, None), sibling(&ash, "new")] {
        assert_eq!(it.write(others[0], entry), 2);
    }
    assert_eq!(all_values(it.sloppy(others[1], get(&oak, Level::Quorum)).0), ["new"]);
    it.start(&replicas);
    assert_eq!(it.strict_values(others[0], &oak), ["new"]);
    assert!(it.strict_values(others[0], &elm).is_empty());
    assert_eq!(it.strict_values(others[0], &ash), ["new", "old"]);
}

#[test]
fn second_outage_keeps_the_sibling_that_was_handed_back() {
    let mut it = Fixture::new(5);
    let (replicas, others, oak) = (it.replicas.clone(), it.others.clone(), key("oak", ""));
    for value in ["first", "second"] {
        it.stop(&replicas);
        it.write(others[0], sibling(&oak, value));
        it.start(&replicas);
    }
    assert_eq!(it.strict_values(others[0], &oak), ["first", "second"]);
}

#[test]
fn late_handback_does_not_revive_a_deleted_key() {
    for down_count in [2, 3] {
        let mut it = Fixture::new(5);
        let (replicas, others, oak) = (it.replicas.clone(), it.others.clone(), key("oak", ""));
        it.stop(&replicas[..down_count]);
        it.write(others[0], entry(&oak, Some("leaf")));
        it.stop(&others);
        it.start(&replicas[..down_count]);
        it.write(replicas[0], entry(&oak, None));
        it.mini.advance_time(PURGE_US);
        it.start(&others);
        assert!(it.strict_values(others[0], &oak).is_empty(), "{down_count} down");
        it.mini.advance_time(PURGE_US);
        assert_eq!(it.record_count(replicas[0]), 0, "the tombstone is purged in the end");
    }
}

#[test]
fn delete_with_a_context_keeps_the_held_value_that_it_has_not_seen() {
    let mut it = Fixture::new(5);
    let (replicas, others, oak) = (it.replicas.clone(), it.others.clone(), key("oak", ""));
    receipt(it.mini.execute(others[0], it.keyspace, put(&oak, "old", Level::All)));
    it.stop(&replicas);
    it.write(others[0], sibling(&oak, "held"));
    it.stop(&others);
    it.start(&replicas);
    let read = page(it.mini.execute(replicas[0], it.keyspace, get(&oak, Level::Quorum)));
    it.write(replicas[0], Entry { seen: Some(read.entries[0].seen.clone()), ..entry(&oak, None) });
    it.start(&others);
    assert_eq!(it.strict_values(others[0], &oak), ["held"]);
}

#[test]
fn held_write_is_not_taken_for_purged_after_its_coordinator_is_removed() {
    let mut it = Fixture::new(6);
    let (replicas, others) = (it.replicas.clone(), it.others.clone());
    let (oak, elm) = (key("oak", ""), key("elm", ""));
    it.stop(&replicas[1..]);
    it.write(replicas[0], entry(&oak, Some("leaf")));
    let holders: Vec<u64> = others.iter().copied().filter(|node| it.held_on(*node) > 0).collect();
    it.stop(&holders);
    // A later delete of the same coordinator reaches the replicas, but its earlier write does not.
    it.mini.failing.insert(NodeId(replicas[0]), |request| {
        let oak = key("oak", "");
        match request {
            StoreRequest::Scan(..) => Some(StoreError::Failed),
            StoreRequest::Read(_, keys, _) if keys.contains(oak.stored()) => {
                Some(StoreError::Failed)
            }
            _ => None,
        }
    });
    it.start(&replicas[1..]);
    it.write(replicas[0], entry(&elm, None));
    it.stop(&replicas[..1]);
    assert_eq!(it.record_count(replicas[1]), 1, "only the delete has arrived");
    holders.iter().for_each(|node| set_weight(&mut it.mini, *node, 0));
    it.remove_dead(replicas[0]);
    it.mini.advance_time(PURGE_US);
    assert!(!it.mini.cluster.is_moving());
    it.start(&holders);
    assert_eq!(it.strict_values(replicas[1], &oak), ["leaf"]);
    assert_eq!(gauge(&it.mini, HELD_RECORDS), 0);
}

/// Random simulations do not reach the sequence of the previous test, so they miss this bug.
#[cfg(planted)]
#[test]
fn planted_bug_loses_the_held_write_of_a_removed_coordinator() {
    crate::common::assert_catches(
        ("held-records-ignored", "planted_bug_loses_the_held_write"),
        held_write_is_not_taken_for_purged_after_its_coordinator_is_removed,
        "left: []\n right: [\"leaf\"]",
    );
}

#[test]
fn node_that_is_down_does_not_delay_the_purge_of_strict_deletes() {
    let mut it = Fixture::new(5);
    let (replicas, others, oak) = (it.replicas.clone(), it.others.clone(), key("oak", ""));
    it.write(replicas[0], entry(&key("elm", ""), Some("leaf")));
    it.stop(&others);
    receipt(it.mini.execute(
        replicas[0],
        it.keyspace,
        write(vec![entry(&oak, None)], Level::All, true),
    ));
    it.mini.advance_time(PURGE_US);
    assert_eq!(it.record_count(replicas[1]), 1);
}

#[test]
fn substitutes_hand_back_to_the_nodes_that_replace_all_replicas() {
    let mut it = Fixture::new(6);
    let (replicas, others, oak) = (it.replicas.clone(), it.others.clone(), key("oak", ""));
    it.stop(&replicas);
    it.write(others[0], entry(&oak, Some("leaf")));
    replicas.iter().for_each(|node| it.remove_dead(*node));
    it.mini.advance_time(5 * SECOND_US);
    assert_eq!(it.strict_values(others[1], &oak), ["leaf"]);
    assert_eq!(gauge(&it.mini, HELD_RECORDS), 0);
}

#[test]
fn delete_with_an_empty_context_keeps_a_held_value() {
    let mut it = Fixture::new(5);
    let (replicas, others, oak) = (it.replicas.clone(), it.others.clone(), key("oak", ""));
    it.stop(&replicas);
    it.write(others[0], entry(&oak, Some("leaf")));
    it.stop(&others);
    it.start(&replicas);
    it.write(replicas[0], Entry { value: None, ..sibling(&oak, "") });
    it.start(&others);
    assert_eq!(it.strict_values(others[0], &oak), ["leaf"]);
}

#[test]
fn held_value_stays_replaced_after_many_overwrites() {
    let mut it = Fixture::new(5);
    let (replicas, others, oak) = (it.replicas.clone(), it.others.clone(), key("oak", ""));
    let mut operation = 0;
    let mut put = |it: &mut Fixture, node, value, seen| {
        let entry = Entry { seen: Some(seen), ..entry(&oak, Some(value)) };
        let Request::Write(mut write) = write(vec![entry], Level::Quorum, true) else {
            unreachable!()
        };
        operation += 1;
        write.operation.0 = operation;
        receipt(it.sloppy(node, write.into()).0).seen.remove(0)
    };
    it.stop(&replicas);
    put(&mut it, others[0], "unread", CausalContext::EMPTY);
    // This context cannot hold the dot of its write, which would also cover the unread value.
    let held = put(&mut it, others[0], "replaced", CausalContext::EMPTY);
    it.stop(&others);
    it.start(&replicas);
    (0..20).fold(held, |seen, _| put(&mut it, replicas[0], "new", seen));
    it.mini.advance_time(PURGE_US);
    it.start(&others);
    assert_eq!(it.strict_values(others[0], &oak), ["new", "unread"]);
}

#[test]
fn retried_blind_delete_replaces_an_older_held_value() {
    let mut it = Fixture::new(5);
    let (replicas, others, oak) = (it.replicas.clone(), it.others.clone(), key("oak", ""));
    it.stop(&replicas);
    it.write(others[0], entry(&oak, Some("leaf")));
    it.stop(&others);
    it.start(&replicas);
    let Request::Write(delete) = write(vec![entry(&oak, None)], Level::Quorum, true) else {
        unreachable!()
    };
    receipt(it.sloppy(replicas[0], delete.retried_after_ms(1).into()).0);
    it.start(&others);
    assert!(it.strict_values(others[0], &oak).is_empty());
}

#[test]
fn writes_bypass_a_replica_that_cannot_finish_its_rebuild() {
    let mut it = Fixture::new(5);
    let (replicas, others) = (it.replicas.clone(), it.others.clone());
    it.mini.failing.insert(NodeId(replicas[0]), |request| {
        matches!(request, StoreRequest::Read(ColumnFamily::Records(_), _, _))
            .then_some(StoreError::Corruption)
    });
    it.mini.execute(replicas[0], it.keyspace, get(&key("oak", ""), Level::ONE));
    it.mini.failing.clear();
    it.stop(&replicas[1..]);
    assert_eq!(gauge(&it.mini, TABLETS_REBUILT), 1);
    assert_eq!(it.write(others[0], entry(&key("oak", ""), Some("leaf"))), 2);
}

#[test]
fn full_substitute_passes_the_write_to_one_with_space() {
    for index in 0..2 {
        let mut it = Fixture::new(5);
        let (replicas, full) = (it.replicas.clone(), it.others[index]);
        it.mini.nodes.get_mut(&NodeId(full)).unwrap().0.limit_substitute_space(0);
        it.stop(&replicas);
        receipt(it.sloppy(full, put(&key("oak", ""), "leaf", Level::ONE)).0);
        assert_eq!([it.held_on(full), it.held_on(it.others[1 - index])], [0, 1]);
    }
}

#[test]
fn full_substitutes_refuse_until_they_have_handed_back() {
    let mut it = Fixture::new(5);
    let (replicas, others) = (it.replicas.clone(), it.others.clone());
    it.mini.nodes.values_mut().for_each(|(node, _)| node.limit_substitute_space(1));
    it.stop(&replicas[1..]);
    it.write(replicas[0], entry(&key("oak", ""), Some("leaf")));
    let (first, _) = it.sloppy(replicas[0], put(&key("elm", ""), "leaf", Level::TWO));
    assert!(matches!(first, Response::Error(RequestError::UnknownNoSpace { .. })), "{first:?}");
    let (second, _) = it.sloppy(replicas[0], put(&key("ash", ""), "leaf", Level::TWO));
    assert_eq!(second, Response::Error(RequestError::NoSpace));
    assert_eq!([gauge(&it.mini, HELD_RECORDS), gauge(&it.mini, HOLDS_REFUSED)], [2, 2]);
    it.start(&replicas[1..]);
    it.stop(&replicas[1..]);
    assert!(it.write(others[0], entry(&key("ash", ""), Some("leaf"))) > 0);
}

#[test]
fn substitute_is_in_an_unused_rack_of_the_same_datacenter() {
    let datacenters = ["east", "east", "east", "east", "east", "west", "west"];
    let mut mini = TestCluster::in_datacenters(builtin_engine, &datacenters);
    for (id, rack) in [(1, "a"), (2, "b"), (3, "a"), (4, "c"), (5, "a")] {
        let weight = if id <= 2 { 1_000_000 } else { 1 };
        mini.command(&Command::ChangeNode(NodeSpec::new(NodeId(id), weight, "east", rack)));
    }
    let factor = ReplicationFactor::PerDatacenter([("east".to_owned(), 2)].into());
    let keyspace = mini.create_with(Settings { factor, ..TestCluster::settings("quorum", 2, 16) });
    let mut it = Fixture { mini, keyspace, replicas: vec![1, 2], others: Vec::new() };
    assert!((0..16).all(|id| replica_ids(&it.mini, keyspace, id).iter().all(|node| *node <= 2)));
    it.mini.advance_time(SECOND_US);
    it.stop(&[2]);
    for number in 0..40 {
        assert_eq!(it.write(6, entry(&key(&format!("tree {number}"), ""), Some("leaf"))), 1);
    }
    assert_eq!([3, 4, 5, 6, 7].map(|node| it.held_on(node)), [0, 40, 0, 0, 0]);
}

#[test]
fn keyspace_default_applies_unless_the_request_is_strict_or_linearizable() {
    let mut it = Fixture::with(TestCluster::new(builtin_engine, 5), SLOPPY_QUORUM);
    let (replicas, node, oak) = (it.replicas.clone(), it.others[0], key("oak", ""));
    it.stop(&replicas[1..]);
    receipt(it.mini.execute(node, it.keyspace, put(&oak, "leaf", Level::Quorum)));
    for (level, mode) in
        [(Level::Quorum, QuorumMode::Strict), (Level::Linearizable, QuorumMode::Default)]
    {
        let response = it.mini.execute(node, it.keyspace, get(&oak, level).with_mode(mode));
        assert!(matches!(response, Response::Error(RequestError::Unavailable { .. })));
    }
    let message = invalid_message(it.sloppy(node, get(&oak, Level::Linearizable)).0);
    assert!(message.contains("cannot be LINEARIZABLE"), "{message}");
}

#[test]
fn sloppy_quorums_are_refused_while_a_node_of_the_first_release_runs() {
    let mut it = Fixture::new(5);
    it.mini.sent = Some(Vec::new());
    it.mini.advance_time(SECOND_US / 5);
    let sent = it.mini.sent.take().unwrap();
    // A heartbeat is variant 0 of keyspace 0. Version 0.1.0 sends it without the last 9 bytes.
    let is_heartbeat = |(from, to, bytes): &&(NodeId, NodeId, bytes::Bytes)| {
        (from.0, to.0) == (2, 1) && bytes[1..3] == [0, 0]
    };
    let heartbeat = &sent.iter().rfind(is_heartbeat).unwrap().2;
    it.mini.deliver(NodeId(2), NodeId(1), heartbeat.slice(..heartbeat.len() - 9));
    it.stop(&[2]);
    let message = invalid_message(it.sloppy(1, put(&key("oak", ""), "leaf", Level::ONE)).0);
    assert!(message.contains("later than 0.1.0"), "{message}");
    it.start(&[2]);
    it.write(1, entry(&key("oak", ""), Some("leaf")));
}
