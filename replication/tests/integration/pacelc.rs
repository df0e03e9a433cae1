//! One pair of tests for each row of the PACELC table in `docs/developing/consistency.md`: what the
//! setting does in a partition, and what it does otherwise.
//!
//! `TestCluster` delivers messages in no time. A request that needs no other node is therefore
//! shown by cutting the links for an instant, too briefly for any node to notice.

use crate::common::{TestCluster, entry, read, write};
use crate::raft::fixture::{self, Fixture, oak};
use treering_replication::node::builtin_engine;
use treering_replication::request::{
    Level, QuorumMode, Read, ReadTarget, Request, Response, Version,
};

const NO_SESSION: (Level, Version) = (Level::ONE, Version(0));
const LINEARIZABLE: (Level, Version) = (Level::Linearizable, Version(0));

fn quorum_cluster(node_count: u64) -> Fixture {
    Fixture::with(TestCluster::new(builtin_engine, node_count), "quorum", 3, 1)
}

fn put(value: &'static str, level: Level) -> Request {
    write(vec![entry(&oak(), Some(value))], level, true)
}

fn get(level: Level) -> Request {
    read(ReadTarget::key(oak()), level)
}

/// Returns the sorted values of a read, or no value for a write. The request must succeed.
fn execute(it: &mut Fixture, node: u64, request: Request, mode: QuorumMode) -> Vec<bytes::Bytes> {
    match it.mini.execute(node, it.keyspace, request.with_mode(mode)) {
        Response::Written(_) => Vec::new(),
        Response::Read(page) => {
            let mut values: Vec<_> =
                page.entries[0].values.iter().map(|it| it.value.clone()).collect();
            values.sort();
            values
        }
        other => panic!("{other:?}"),
    }
}

fn strict(it: &mut Fixture, node: u64, request: Request) -> Vec<bytes::Bytes> {
    execute(it, node, request, QuorumMode::Strict)
}

fn sloppy(it: &mut Fixture, node: u64, request: Request) -> Vec<bytes::Bytes> {
    execute(it, node, request, QuorumMode::Sloppy)
}

#[test]
fn pa_el_both_sides_of_a_partition_accept_writes_and_merge_them_later() {
    let mut it = quorum_cluster(3);
    it.isolate(&[1]);
    strict(&mut it, 1, put("minority", Level::ONE));
    strict(&mut it, 2, put("majority", Level::ONE));
    assert_eq!(strict(&mut it, 1, get(Level::ONE)), ["minority"]);
    assert_eq!(strict(&mut it, 3, get(Level::ONE)), ["majority"]);
    it.heal();
    for node in 1..=3 {
        assert_eq!(strict(&mut it, node, get(Level::ONE)), ["majority", "minority"]);
    }
}

#[test]
fn pa_el_without_a_partition_requests_wait_for_no_other_node_and_may_be_stale() {
    let mut it = quorum_cluster(3);
    strict(&mut it, 1, put("old", Level::All));
    let start_us = it.mini.now_us;
    it.mini.partition(&[1], &[2, 3]);
    strict(&mut it, 1, put("new", Level::ONE));
    assert_eq!(strict(&mut it, 2, get(Level::ONE)), ["old"]);
    assert_eq!(it.mini.now_us, start_us);
}

#[test]
fn pa_ec_side_without_a_quorum_of_replicas_uses_substitutes_and_may_be_stale() {
    let mut it = quorum_cluster(5);
    let replicas = it.replicas();
    let minority = [vec![replicas[0]], it.others(&replicas)].concat();
    sloppy(&mut it, replicas[0], put("old", Level::Quorum));
    it.isolate(&minority);
    let refused = it.mini.execute(replicas[0], it.keyspace, put("strict", Level::Quorum));
    assert!(matches!(refused, Response::Error(_)), "{refused:?}");
    sloppy(&mut it, replicas[0], put("new", Level::Quorum));
    assert_eq!(sloppy(&mut it, minority[1], get(Level::Quorum)), ["new"]);
    assert_eq!(sloppy(&mut it, replicas[1], get(Level::Quorum)), ["old"]);
    it.heal();
    assert_eq!(sloppy(&mut it, replicas[1], get(Level::Quorum)), ["new"]);
}

#[test]
fn pa_ec_without_a_partition_reads_see_every_acknowledged_write() {
    let mut it = quorum_cluster(5);
    let replicas = it.replicas();
    sloppy(&mut it, replicas[0], put("old", Level::Quorum));
    // The write has not reached the last replica when it is acknowledged.
    it.mini.partition(&[replicas[2]], &it.others(&replicas[2..]));
    let request = put("new", Level::Quorum);
    let response = it.mini.execute(replicas[0], it.keyspace, request.with_mode(QuorumMode::Sloppy));
    assert!(
        matches!(response, Response::Written(_)) && response.substitute_count() == 0,
        "{response:?}"
    );
    it.mini.cut.clear();
    assert_eq!(strict(&mut it, replicas[2], get(Level::ONE)), ["old"]);
    assert_eq!(sloppy(&mut it, replicas[2], get(Level::Quorum)), ["new"]);
}

#[test]
fn pc_el_minority_refuses_writes_and_serves_reads_that_respect_their_session() {
    let mut it = Fixture::new(3);
    let old = it.put(1, &oak(), "old").unwrap();
    it.mini.advance_time(fixture::SECOND_US);
    it.isolate(&[1]);
    it.put(1, &oak(), "minority").unwrap_err();
    let new = it.put(2, &oak(), "new").unwrap();
    for session in [NO_SESSION, (Level::ONE, old)] {
        assert_eq!(it.read(1, &oak(), session).unwrap().0.unwrap(), "old");
    }
    it.read(1, &oak(), (Level::ONE, new)).unwrap_err();
    it.heal();
    assert_eq!(it.read(1, &oak(), (Level::ONE, new)).unwrap().0.unwrap(), "new");
}

#[test]
fn pc_el_without_a_partition_reads_are_local_and_a_session_never_goes_back() {
    let mut it = Fixture::new(3);
    let [leader, current, lagging] = it.replicas()[..] else { unreachable!() };
    it.put(leader, &oak(), "old").unwrap();
    it.mini.advance_time(fixture::SECOND_US);
    it.mini.partition(&[lagging], &[leader, current]);
    let written = it.put(leader, &oak(), "new").unwrap();
    let start_us = it.mini.now_us;
    assert_eq!(it.read(lagging, &oak(), NO_SESSION).unwrap().0.unwrap(), "old");
    assert_eq!(it.mini.now_us, start_us);
    let (value, token) = it.read(current, &oak(), (Level::ONE, written)).unwrap();
    assert_eq!(value.unwrap(), "new", "a session reads its own writes");
    it.mini.cut.clear();
    let (value, _) = it.read(lagging, &oak(), (Level::ONE, token)).unwrap();
    assert_eq!(value.unwrap(), "new", "the reads of a session are monotonic");
}

#[test]
fn pc_ec_minority_refuses_writes_and_reads_even_if_it_had_the_leader() {
    let mut it = Fixture::new(3);
    let [leader, follower, _] = it.replicas()[..] else { unreachable!() };
    it.put(leader, &oak(), "old").unwrap();
    it.isolate(&[leader]);
    it.put(leader, &oak(), "minority").unwrap_err();
    it.put(follower, &oak(), "new").unwrap();
    it.read(leader, &oak(), LINEARIZABLE).unwrap_err();
    assert_eq!(it.get(follower, &oak()).unwrap(), "new");
    it.heal();
    assert_eq!(it.get(leader, &oak()).unwrap(), "new");
}

#[test]
fn pc_ec_without_a_partition_reads_wait_for_a_majority_and_are_never_stale() {
    let mut it = Fixture::new(3);
    let [leader, current, lagging] = it.replicas()[..] else { unreachable!() };
    it.mini.partition(&[lagging], &[leader, current]);
    it.put(leader, &oak(), "new").unwrap();
    it.mini.cut.clear();
    assert_eq!(it.get(lagging, &oak()).unwrap(), "new");
    // Even the leader does not answer alone.
    it.mini.partition(&[leader], &[current, lagging]);
    let read = Read::keys(vec![oak()], Level::Linearizable);
    let request = Request::Read(read.in_session(Version(0)));
    let id = it.mini.submit(leader, it.keyspace, request);
    it.mini.advance_time(100_000);
    assert_eq!(it.mini.take_response(id), None);
    it.mini.cut.clear();
    assert!(format!("{:?}", it.mini.wait(id)).contains("new"));
}
