//! A link on which every message is late, including the heartbeats that measure its usual delay.

use super::helpers::{all_values, get, put, put_with_id, receipt, replica_ids};
use crate::common::{TestCluster, key};
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::cluster::ClusterVersion;
use treering_replication::node::builtin_engine;
use treering_replication::request::{Level, Request, Response};
use treering_replication::sim::Sent;

const DELAY_US: u64 = 3_000_000;

/// A cluster in which the messages from a node without a replica to one replica have been late by
/// [`DELAY_US`] for a long time.
struct Backlog {
    mini: TestCluster,
    keyspace: KeyspaceId,
    sender: u64,
    /// In the order in which the sender tries them.
    replicas: Vec<u64>,
    /// The messages in transit, with their arrival times.
    queue: Vec<(u64, Sent)>,
}

impl Backlog {
    fn to_replica(index: usize) -> Backlog {
        let mut mini = TestCluster::new(builtin_engine, 4);
        mini.cluster.raise(ClusterVersion::NEWEST);
        let keyspace = mini.create("quorum", 3, 1);
        let replicas = replica_ids(&mini, keyspace, 0);
        let sender = (1..=4).find(|node| !replicas.contains(node)).unwrap();
        mini.cut.insert((NodeId(sender), NodeId(replicas[index])));
        let mut backlog = Backlog { mini, keyspace, sender, replicas, queue: Vec::new() };
        backlog.advance_time(20_000_000);
        backlog
    }

    fn advance_time(&mut self, span_us: u64) {
        for _ in 0..span_us / 10_000 {
            let now_us = self.mini.now_us;
            self.queue.extend(self.mini.held.drain(..).map(|sent| (now_us + DELAY_US, sent)));
            for (_, (from, to, message)) in self.queue.extract_if(.., |it| it.0 <= now_us) {
                self.mini.deliver(from, to, message);
            }
            self.mini.advance_time(10_000);
        }
    }

    /// Sends a request directly to the last replica.
    fn execute(&mut self, request: Request) -> Response {
        self.mini.execute(self.replicas[2], self.keyspace, request)
    }
}

#[test]
fn late_attempt_of_a_forwarded_write_is_not_applied_again() {
    for (late_index, level) in [(0, Level::Quorum), (1, Level::Quorum), (1, Level::ONE)] {
        let (mut backlog, tree_key) = (Backlog::to_replica(late_index), key("tree", ""));
        // The first replica's response is late too, so the sender tries the second.
        let response_link = (NodeId(backlog.replicas[0]), NodeId(backlog.sender));
        backlog.mini.cut.insert(response_link);
        let request = Request::Write(put_with_id(&tree_key, "old", level, 7));
        backlog.mini.submit(backlog.sender, backlog.keyspace, request);
        backlog.advance_time(500_000);
        assert_eq!(all_values(backlog.execute(get(&tree_key, Level::All))), ["old"]);
        // Otherwise the third attempt would make the replicas remember the operation for longer.
        backlog.mini.stop(NodeId(backlog.sender), false, 0);
        for _ in 0..12 {
            receipt(backlog.execute(put(&tree_key, "new", Level::Quorum)));
        }
        backlog.advance_time(2 * DELAY_US);
        assert_eq!(all_values(backlog.execute(get(&tree_key, Level::All))), ["new"]);
    }
}

#[test]
fn late_retry_is_applied_if_the_key_can_rule_out_an_earlier_attempt() {
    let (mut backlog, tree_key) = (Backlog::to_replica(0), key("tree", ""));
    for _ in 0..12 {
        receipt(backlog.execute(put(&tree_key, "old", Level::Quorum)));
    }
    backlog.advance_time(DELAY_US);
    let retry = put_with_id(&tree_key, "new", Level::Quorum, 7).retried_after_ms(1);
    backlog.mini.submit(backlog.sender, backlog.keyspace, Request::Write(retry));
    backlog.mini.stop(NodeId(backlog.sender), false, 0);
    backlog.advance_time(2 * DELAY_US);
    assert_eq!(all_values(backlog.execute(get(&tree_key, Level::All))), ["new"]);
}

#[test]
fn late_heartbeats_are_not_reported_as_clock_skew() {
    let mut backlog = Backlog::to_replica(0);
    let (sender, receiver) = (NodeId(backlog.sender), NodeId(backlog.replicas[0]));
    for offset_ms in [0, -5000] {
        backlog.mini.clock_offsets_ms.insert(sender, offset_ms);
        backlog.advance_time(2 * DELAY_US);
        let peers = backlog.mini.nodes[&receiver].0.peers();
        assert_eq!(peers.peer_clock_skew_ms(sender, backlog.mini.now_us), Some(offset_ms));
    }
}
