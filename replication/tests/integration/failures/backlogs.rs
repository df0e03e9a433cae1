//! Links on which every message is late, including the heartbeats that measure their usual delay.

use super::helpers::{all_values, get, put, put_with_id, receipt, replica_ids};
use crate::common::{TestCluster, key};
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::cluster::ClusterVersion;
use treering_replication::node::builtin_engine;
use treering_replication::request::{Level, QuorumMode, Request, Response};
use treering_replication::sim::Sent;
use treering_replication::storage::Key;

const DELAY_US: u64 = 3_000_000;
/// The position of the node that forwards writes. It tries the replicas in the order 0, 1, 2.
const SENDER: usize = 5;

/// A cluster in which some links have been late by [`DELAY_US`] for a long time.
struct Backlog {
    mini: TestCluster,
    keyspace: KeyspaceId,
    key: Key,
    mode: QuorumMode,
    /// The 3 replicas, and then the 3 other nodes in the order in which they substitute.
    nodes: Vec<NodeId>,
    /// The messages in transit, with their arrival times.
    queue: Vec<(u64, Sent)>,
}

fn contains((_, _, message): &Sent, text: &str) -> bool {
    message.windows(text.len()).any(|it| it == text.as_bytes())
}

impl Backlog {
    /// Delays the messages to the node at the position `to` from those at the positions `from`.
    fn new(from: &[usize], to: usize) -> Backlog {
        Backlog::at_version(ClusterVersion::NEWEST, from, to)
    }

    fn at_version(version: ClusterVersion, from: &[usize], to: usize) -> Backlog {
        let mut mini = TestCluster::new(builtin_engine, 6);
        mini.cluster.raise(version);
        let keyspace = mini.create("quorum", 3, 1);
        let mut nodes = replica_ids(&mini, keyspace, 0);
        nodes.extend((1..=6).filter(|node| !nodes.contains(node)).collect::<Vec<_>>());
        nodes[3..].rotate_right(1);
        let nodes: Vec<NodeId> = nodes.into_iter().map(NodeId).collect();
        mini.cut.extend(from.iter().map(|from| (nodes[*from], nodes[to])));
        let (key, mode) = (key("tree", ""), QuorumMode::Strict);
        let mut backlog = Backlog { mini, keyspace, key, mode, nodes, queue: Vec::new() };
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

    /// Lets the sender make its attempts for `span_us`, and stops it. Returns the replicas to which
    /// `value` is still in transit.
    fn forward(&mut self, value: &'static str, level: Level, span_us: u64) -> Vec<NodeId> {
        let (sender, write) = (self.nodes[SENDER], put_with_id(&self.key, value, level, 7));
        let request = Request::Write(write.with_timeout_ms(20_000)).with_mode(self.mode);
        self.mini.submit(sender.0, self.keyspace, request);
        self.advance_time(span_us);
        self.mini.stop(sender, false, 0);
        let sent = self.queue.iter().map(|(_, sent)| sent);
        sent.filter(|it| it.0 == sender && contains(it, value)).map(|it| it.1).collect()
    }

    fn execute(&mut self, request: Request) -> Response {
        self.mini.execute(self.nodes[2].0, self.keyspace, request)
    }

    /// Overwrites the key so often that it forgets the earlier operations.
    fn overwrite(&mut self, value: &'static str) {
        for _ in 0..12 {
            receipt(self.execute(put(&self.key, value, Level::Quorum)));
        }
    }

    fn assert_value(&mut self, value: &str) {
        assert_eq!(all_values(self.execute(get(&self.key, Level::Quorum))), [value]);
    }
}

#[test]
fn late_second_attempt_is_not_applied_again() {
    for level in [Level::Quorum, Level::ONE] {
        let mut backlog = Backlog::new(&[SENDER], 1);
        // The first replica applies the write, but its response is late.
        backlog.mini.cut.insert((backlog.nodes[0], backlog.nodes[SENDER]));
        assert_eq!(backlog.forward("older", level, 500_000), [backlog.nodes[1]]);
        backlog.assert_value("older");
        backlog.overwrite("newer");
        backlog.advance_time(2 * DELAY_US);
        backlog.assert_value("newer");
    }
}

#[test]
fn late_second_attempt_is_dropped_until_the_round_trip_is_known() {
    let mut backlog = Backlog::at_version(ClusterVersion::V3, &[SENDER], 1);
    backlog.mini.cut.insert((backlog.nodes[0], backlog.nodes[SENDER]));
    assert_eq!(backlog.forward("older", Level::Quorum, 500_000), [backlog.nodes[1]]);
    // No heartbeat in the backlog has an echo.
    backlog.mini.cluster.raise(ClusterVersion::NEWEST);
    backlog.mini.broadcast_state();
    backlog.overwrite("newer");
    backlog.advance_time(2 * DELAY_US);
    backlog.assert_value("newer");
}

#[test]
fn late_first_attempt_does_not_replace_later_writes() {
    let mut backlog = Backlog::new(&[1, 2, SENDER], 0);
    assert_eq!(backlog.forward("older", Level::Quorum, 500_000), [backlog.nodes[0]]);
    backlog.assert_value("older");
    receipt(backlog.execute(put(&backlog.key, "newer", Level::Quorum)));
    // The first replica misses the second attempt and the later write, until it has sent its own.
    let (late, sender) = (backlog.nodes[0], backlog.nodes[SENDER]);
    let is_attempt = |(_, sent): &&(u64, Sent)| sent.0 == sender && contains(sent, "older");
    let arrival_us = backlog.queue.iter().find(is_attempt).unwrap().0;
    while backlog.mini.now_us < arrival_us {
        backlog.advance_time(10_000);
        backlog.queue.retain(|(_, sent)| sent.0 == sender || !contains(sent, "tree"));
    }
    backlog.mini.cut.retain(|link| *link == (sender, late));
    backlog.advance_time(2 * DELAY_US);
    backlog.assert_value("newer");
}

#[test]
fn late_sloppy_write_does_not_replace_a_later_write() {
    let mut backlog = Backlog::new(&[0, 1, 2, SENDER], 3);
    backlog.mode = QuorumMode::Sloppy;
    let replicas = backlog.nodes[..3].to_vec();
    replicas.iter().for_each(|node| backlog.mini.stop(*node, false, 0));
    backlog.advance_time(2 * DELAY_US);
    assert_eq!(backlog.forward("older", Level::Quorum, 300_000), [backlog.nodes[3]]);
    // The substitute learns of their return only after it has applied the write.
    replicas.iter().for_each(|node| backlog.mini.start(*node));
    backlog.advance_time(500_000);
    receipt(backlog.execute(put(&backlog.key, "newer", Level::Quorum)));
    backlog.advance_time(4 * DELAY_US);
    assert_eq!(all_values(backlog.execute(get(&backlog.key, Level::Quorum))), ["newer", "older"]);
}

#[test]
fn late_attempt_is_applied_if_it_is_the_only_one() {
    for level in [Level::Quorum, Level::Linearizable] {
        let mut backlog = Backlog::new(&[SENDER], 0);
        backlog.overwrite("older");
        backlog.advance_time(DELAY_US);
        assert_eq!(backlog.forward("newer", level, 10_000), [backlog.nodes[0]]);
        backlog.advance_time(2 * DELAY_US);
        backlog.assert_value("newer");
    }
}

#[test]
fn late_heartbeats_are_not_taken_for_slow_clocks() {
    let mut backlog = Backlog::new(&[1, 2, 3, 4, SENDER], 0);
    let (receiver, sender) = (backlog.nodes[0], backlog.nodes[SENDER]);
    for offset_ms in [0, -5000, 5000] {
        backlog.mini.clock_offsets_ms.insert(sender, offset_ms);
        backlog.advance_time(2 * DELAY_US);
        let Backlog { mini, .. } = &backlog;
        assert_eq!(mini.cluster_time_ms(receiver), Some(mini.wall_ms(receiver)));
        let peers = mini.nodes[&receiver].0.peers();
        assert!(peers.can_trust_clock(mini.now_us, mini.wall_ms(receiver)));
        // The delay hides a part of a clock's lead.
        let hidden_ms = if offset_ms > 0 { DELAY_US as i64 / 1000 } else { 0 };
        assert_eq!(peers.peer_clock_skew_ms(sender, mini.now_us), Some(offset_ms - hidden_ms));
    }
}
