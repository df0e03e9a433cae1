//! Direct reads, which other threads serve from a replica's store without stepping the node.
//!
//! A direct read must return the same result as the node would, or fall back to the node. This must
//! hold whatever happens between the start and the end of the read.
//!
//! The tests drive a `TestCluster`. The last argument of `write` is `is_synced`. `nodes` holds
//! (node, store) pairs. The field `seen` is the causal context.

use crate::common::{TestCluster, entry, key, set_weight, values, write};
use bytes::Bytes;
use std::sync::Arc;
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::cluster::Command;
use treering_replication::node::builtin_engine;
use treering_replication::protocol::{DirectReads, RequestId};
use treering_replication::request::{Entry, Level, Read, Response};
use treering_replication::storage::{ColumnFamily, Key, StoreError, StoreRequest, StoreResponse};
use treering_replication::version::CausalContext;

/// A direct read that has read the store but has not been validated yet.
struct PendingRead {
    node: NodeId,
    reads: Arc<dyn DirectReads>,
    key: Bytes,
    level: Level,
    token: u32,
    stored: Option<Bytes>,
}

fn begin_read(
    mini: &TestCluster,
    node: u64,
    keyspace: KeyspaceId,
    key: &Key,
    level: Level,
) -> Option<PendingRead> {
    let node = NodeId(node);
    let reads = mini.nodes[&node].0.direct_reads().remove(&keyspace)?;
    let key = key.stored().clone();
    let token = reads.begin(&key, level)?;
    let request = StoreRequest::read(ColumnFamily::Records(keyspace), [key.clone()].into());
    let Ok(StoreResponse::Values(mut stored)) = mini.nodes[&node].1.execute(&request) else {
        panic!()
    };
    Some(PendingRead { node, reads, key, level, token, stored: stored.remove(0) })
}

/// Completes a direct read. Returns the value, which is empty if the key has none, or `None` if the
/// read must fall back to the node.
fn end_read(mini: &TestCluster, pending: PendingRead) -> Option<String> {
    let PendingRead { node, reads, key, level, token, stored } = pending;
    let view = reads.end(token, &key, level, stored.as_deref(), mini.wall_ms(node))?;
    Some(String::from_utf8_lossy(view.value.unwrap_or_default()).into_owned())
}

fn put(mini: &mut TestCluster, keyspace: KeyspaceId, key: &Key, value: &'static str) -> RequestId {
    mini.submit(1, keyspace, write(vec![entry(key, Some(value))], Level::ONE, true))
}

#[test]
fn level_that_needs_other_replicas_falls_back_to_the_node() {
    let tree_key = key("tree", "");
    for (replicas, is_only_replica) in [(1, true), (2, false), (3, false)] {
        let mut mini = TestCluster::new(builtin_engine, replicas);
        let keyspace = mini.create("quorum", replicas as u16, 4);
        put(&mut mini, keyspace, &tree_key, "oak");
        let levels =
            [(Level::ONE, true), (Level::Quorum, is_only_replica), (Level::All, is_only_replica)];
        let others = [Level::TWO, Level::Linearizable, Level::LocalQuorum, Level::EachQuorum];
        for (level, is_direct) in levels.into_iter().chain(others.map(|level| (level, false))) {
            let result = begin_read(&mini, 1, keyspace, &tree_key, level);
            let result = result.map(|pending| end_read(&mini, pending).unwrap());
            assert_eq!(result.is_some(), is_direct, "{level:?} with {replicas} replicas");
            assert!(result.is_none_or(|value| value == "oak"));
        }
    }
}

#[test]
fn quorum_read_of_an_unsynced_value_falls_back_to_the_node() {
    // A power failure could otherwise lose a value that a quorum read has returned.
    let mut mini = TestCluster::new(builtin_engine, 1);
    let (tree_key, keyspace) = (key("tree", ""), mini.create("quorum", 1, 1));
    put(&mut mini, keyspace, &tree_key, "oak");
    mini.stuck.insert(NodeId(1), |request| {
        matches!(request, StoreRequest::Write { is_synced: true, .. })
    });
    put(&mut mini, keyspace, &tree_key, "elm");
    let pending = begin_read(&mini, 1, keyspace, &tree_key, Level::Quorum).unwrap();
    assert_eq!(end_read(&mini, pending), None);
    let pending = begin_read(&mini, 1, keyspace, &tree_key, Level::ONE).unwrap();
    assert_eq!(
        end_read(&mini, pending).unwrap(),
        "elm",
        "a read at ONE may return an unsynced value"
    );
}

#[test]
fn tablet_move_invalidates_a_pending_read() {
    let mut mini = TestCluster::new(builtin_engine, 2);
    set_weight(&mut mini, 2, 0);
    let (tree_key, keyspace) = (key("tree", ""), mini.create("quorum", 1, 1));
    put(&mut mini, keyspace, &tree_key, "oak");
    let early = begin_read(&mini, 1, keyspace, &tree_key, Level::Quorum).unwrap();
    set_weight(&mut mini, 2, 100);
    set_weight(&mut mini, 1, 0);
    mini.advance_time(5_000_000);
    // The old replica has dropped the tablet by now.
    let late = PendingRead { stored: None, ..early };
    assert_eq!(end_read(&mini, late), None);
    assert!(begin_read(&mini, 1, keyspace, &tree_key, Level::ONE).is_none());
    let pending = begin_read(&mini, 2, keyspace, &tree_key, Level::Quorum).unwrap();
    assert_eq!(end_read(&mini, pending).unwrap(), "oak");
    // A read that began before the tablet left must stay invalid after the tablet returns.
    let early = begin_read(&mini, 2, keyspace, &tree_key, Level::Quorum).unwrap();
    set_weight(&mut mini, 1, 100);
    set_weight(&mut mini, 2, 0);
    mini.advance_time(5_000_000);
    set_weight(&mut mini, 2, 100);
    set_weight(&mut mini, 1, 0);
    mini.advance_time(5_000_000);
    assert!(begin_read(&mini, 2, keyspace, &tree_key, Level::Quorum).is_some());
    assert_eq!(end_read(&mini, early), None);
}

#[test]
fn rebuilding_replica_serves_no_direct_reads() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let (tree_key, keyspace) = (key("tree", ""), mini.create("quorum", 3, 1));
    put(&mut mini, keyspace, &tree_key, "oak");
    mini.advance_time(1_000_000);
    let early = begin_read(&mini, 1, keyspace, &tree_key, Level::ONE).unwrap();
    let fails = |request: &StoreRequest| {
        matches!(request, StoreRequest::Read(..)).then_some(StoreError::Corruption)
    };
    mini.failing.insert(NodeId(1), fails);
    let read = Read::keys(vec![tree_key.clone()], Level::ONE);
    let Response::Read(page) = mini.execute(1, keyspace, read) else {
        panic!("the other 2 replicas must serve the read")
    };
    assert_eq!(values(&page), [Some("oak")]);
    assert!(begin_read(&mini, 1, keyspace, &tree_key, Level::ONE).is_none());
    assert_eq!(end_read(&mini, early), None);
    mini.failing.clear();
    mini.advance_time(10_000_000);
    let pending = begin_read(&mini, 1, keyspace, &tree_key, Level::ONE)
        .expect("the replica must have been rebuilt");
    assert_eq!(end_read(&mini, pending).unwrap(), "oak");
}

#[test]
fn dropping_the_keyspace_invalidates_a_pending_read() {
    for engine in ["quorum", "local"] {
        let mut mini = TestCluster::new(builtin_engine, 1);
        let (tree_key, keyspace) = (key("tree", ""), mini.create(engine, 1, 1));
        put(&mut mini, keyspace, &tree_key, "oak");
        let [early, late] =
            [(); 2].map(|()| begin_read(&mini, 1, keyspace, &tree_key, Level::ONE).unwrap());
        assert_eq!(end_read(&mini, early).unwrap(), "oak");
        mini.command(&Command::DropKeyspace(keyspace));
        mini.broadcast_state();
        assert_eq!(end_read(&mini, late), None);
    }
}

#[test]
fn direct_read_matches_the_read_through_the_node() {
    let mut mini = TestCluster::new(builtin_engine, 1);
    let (tree_key, keyspace) = (key("tree", ""), mini.create("quorum", 1, 1));
    let oak = entry(&tree_key, Some("oak"));
    let now_ms = mini.wall_ms(NodeId(1));
    let expiring = |expires| Entry { expires: Some(expires), ..oak.clone() };
    let sibling = Entry { seen: Some(CausalContext::EMPTY), ..entry(&tree_key, Some("elm")) };
    let entries =
        [oak.clone(), expiring(now_ms + 60_000), expiring(now_ms), entry(&tree_key, None), sibling];
    for next_entry in [None].into_iter().chain(entries.map(Some)) {
        let has_siblings = next_entry.as_ref().is_some_and(|entry| entry.seen.is_some());
        if let Some(next_entry) = next_entry {
            let response = mini.execute(1, keyspace, write(vec![next_entry], Level::ONE, true));
            assert!(matches!(response, Response::Written(_)), "{response:?}");
        }
        let pending = begin_read(&mini, 1, keyspace, &tree_key, Level::Quorum).unwrap();
        assert_eq!(end_read(&mini, pending).is_none(), has_siblings);
        let [direct, through_node] = [Level::Quorum, Level::LocalQuorum]
            .map(|level| mini.execute(1, keyspace, Read::keys(vec![tree_key.clone()], level)));
        assert_eq!(direct, through_node);
    }
}
