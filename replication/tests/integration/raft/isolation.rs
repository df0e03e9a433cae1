//! Plain reads of the keys that transactions across tablets have locked.

use crate::common::{key, values};
use crate::raft::fixture::{Fixture, put_step, steps};
use treering_replication::base::ids::NodeId;
use treering_replication::request::{DistributedTransaction, Level, Read, Response, Version};
use treering_replication::sim::Sent;
use treering_replication::storage::{Change, ColumnFamily, Key, StoreError, StoreRequest};

/// Returns a key of the first partition whose only replica is on `node`.
fn key_on(it: &Fixture, node: u64, sort: &str) -> Key {
    let keyspace = it.mini.cluster.keyspace(it.keyspace).unwrap();
    let replicas = |key: &Key| keyspace.tablet(keyspace.tablet_of(key.token())).members().read;
    (0..1000)
        .map(|number| key(&number.to_string(), sort))
        .find(|key| replicas(key) == [NodeId(node)])
        .unwrap()
}

fn deliver(it: &mut Fixture, messages: Vec<Sent>) {
    messages.into_iter().for_each(|(from, to, message)| it.mini.deliver(from, to, message));
}

/// Starts a transaction that node 1 coordinates, and that puts `sort` there and on node 2. Returns
/// its commit message, unless node 2 has not voted.
fn prepare(it: &mut Fixture, sort: &str) -> Vec<Sent> {
    let puts = steps([1, 2].map(|node| put_step(&key_on(it, node, sort), "new")));
    it.mini.cut.insert((NodeId(1), NodeId(2)));
    it.mini.submit(1, it.keyspace, DistributedTransaction::within(it.keyspace, puts));
    let prepare = std::mem::take(&mut it.mini.held);
    deliver(it, prepare);
    it.mini.cut.clear();
    std::mem::take(&mut it.mini.held)
}

#[test]
fn blocked_read_of_several_keys_sees_one_moment_and_does_not_starve() {
    let mut it = Fixture::extended(3, 1, 4);
    let keys = ["a", "b", "c", "d"].map(|sort| key_on(&it, 2, sort));
    let first = prepare(&mut it, "a");
    let read = it.mini.submit(2, it.keyspace, Read::keys(keys.clone(), Level::Linearizable));
    let second = prepare(&mut it, "b");
    assert_eq!(it.get(1, &key_on(&it, 1, "b")).unwrap(), "new");
    it.put(2, &keys[2], "after b").unwrap();
    deliver(&mut it, first);
    assert_eq!(prepare(&mut it, "d"), [], "the vote waits for the read");
    deliver(&mut it, second);
    let Some(Response::Read(page)) = it.mini.take_response(read) else { panic!("no page") };
    assert_eq!(values(&page), [Some("new"), Some("new"), Some("after b"), None]);
    assert_eq!(it.get(1, &key_on(&it, 1, "d")).unwrap(), "new");
}

#[test]
fn session_read_does_not_miss_a_commit_that_its_replica_failed_to_store() {
    let mut it = Fixture::extended(3, 1, 4);
    let commit = prepare(&mut it, "a");
    let (_, token) = it.read(1, &key_on(&it, 1, "a"), (Level::ONE, Version(0))).unwrap();
    it.mini.advance_time(1000);
    assert!(it.put(2, &key_on(&it, 2, "b"), "later").unwrap() > token);
    it.mini.failing.insert(NodeId(2), |request| {
        let StoreRequest::Write { changes, .. } = request else { return None };
        let has_record =
            changes.iter().any(|it| matches!(it, Change::Put(ColumnFamily::Records(_), ..)));
        has_record.then_some(StoreError::Failed)
    });
    deliver(&mut it, commit);
    let locked = key_on(&it, 2, "a");
    it.read(2, &locked, (Level::ONE, token)).unwrap_err();
    it.mini.failing.clear();
    it.heal();
    assert_eq!(it.read(2, &locked, (Level::ONE, token)).unwrap().0.unwrap(), "new");
}
