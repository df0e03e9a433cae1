use super::*;
use crate::base::ids::{KeyspaceId, NodeId};
use crate::base::token::Tablets;
use crate::cluster::{Cluster, Command, HealingCommand, Keyspace, Phase, RETRY_MS, Settings};
use crate::membership::NodeLoad;
use crate::placement::ReplicationFactor;
use crate::version::Conflict;
use std::collections::BTreeSet;
use std::time::Duration;

const DELAY_S: u64 = 60;
const KEYSPACE: KeyspaceId = KeyspaceId(1);

/// A cluster with one keyspace, whose plans are committed at once.
struct Fixture {
    cluster: Cluster,
    outages: Outages,
    now: Duration,
    used_percent: u64,
}

impl Fixture {
    /// `nodes` lists the location of each node, as "datacenter/rack" separated by spaces.
    fn new(nodes: &str, factor: u16) -> Fixture {
        let mut cluster = Cluster::default();
        for (datacenter, rack) in nodes.split(' ').map(|it| it.split_once('/').unwrap()) {
            let (datacenter, rack) = (datacenter.to_owned(), rack.to_owned());
            cluster.apply(&Command::AddNode { weight: 100, datacenter, rack }).unwrap();
        }
        let outages = Outages::new(Some(Duration::from_secs(DELAY_S)));
        let mut fixture = Fixture { cluster, outages, now: Duration::ZERO, used_percent: 10 };
        fixture.create("first", factor);
        fixture
    }

    fn create(&mut self, name: &str, factor: u16) {
        let settings = Settings {
            name: name.to_owned(),
            engine: "quorum".to_owned(),
            factor: ReplicationFactor::Total(factor),
            tablets: Tablets::new(128).unwrap(),
            conflict: Conflict::Siblings,
            retry_ms: RETRY_MS,
        };
        self.cluster.apply(&Command::CreateKeyspace(settings)).unwrap();
    }

    /// Lets time pass while the nodes `down` are down. Returns the last plan.
    fn pass(&mut self, seconds: u64, down: &[u64]) -> Plan {
        let load = NodeLoad {
            disk_used_bytes: self.used_percent << 30,
            disk_capacity_bytes: 100 << 30,
            ..NodeLoad::default()
        };
        let loads = self.cluster.nodes().map(|node| (node.id, load)).collect();
        let mut plan = Plan::default();
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            self.outages.observe(self.now, &self.cluster, |node| down.contains(&node.0));
            plan = Plan::new(&self.cluster, &self.outages, &loads);
            plan.command.iter().for_each(|command| self.apply(command));
        }
        plan
    }

    /// Applies a command, and checks that the encodings preserve its result.
    fn apply(&mut self, command: &HealingCommand) {
        let base = self.cluster.clone();
        self.cluster.apply_healing(command).unwrap();
        assert_eq!(Cluster::decode(&self.cluster.encode()).unwrap(), self.cluster);
        let delta = self.cluster.encode_delta(&base);
        assert_eq!(base.apply_delta(&delta).unwrap(), self.cluster);
    }

    /// Completes all moves that need no report from the nodes `down`.
    fn finish_moves(&mut self, down: &[u64]) {
        loop {
            let epoch = self.cluster.epoch();
            let live = self.cluster.nodes().map(|it| it.id).filter(|it| !down.contains(&it.0));
            let mut reports: Vec<_> = live.map(|node| Command::Adopted { node, epoch }).collect();
            for (keyspace, state) in self.cluster.keyspaces() {
                for (tablet, state) in state.tablets() {
                    let since = state.members().since;
                    let live = state.copying().filter(|it| !down.contains(&it.0));
                    reports.extend(live.map(|node| Command::Copied {
                        keyspace,
                        tablet,
                        node,
                        since,
                    }));
                }
            }
            reports.iter().for_each(|report| _ = self.cluster.apply(report).unwrap());
            if self.cluster.epoch() == epoch {
                return;
            }
        }
    }

    fn keyspace(&self) -> &Keyspace {
        self.cluster.keyspace(KEYSPACE).unwrap()
    }

    fn replica_count(&self, node: u64) -> usize {
        let tablets = self.cluster.keyspaces().flat_map(|(_, keyspace)| keyspace.tablets());
        tablets.filter(|(_, tablet)| tablet.members().contains(NodeId(node))).count()
    }

    /// Checks that an outage of `down` changes nothing, and returns the obstacle of the first node.
    fn obstacle(mut self, down: &[u64]) -> String {
        let before = self.cluster.clone();
        let plan = self.pass(2 * DELAY_S, down);
        assert_eq!(self.cluster, before);
        plan.obstacles[&NodeId(down[0])].clone()
    }
}

const FIVE: &str = "a/1 a/1 a/1 a/1 a/1";

#[test]
fn dead_node_is_rebuilt_after_the_delay_and_takes_its_share_back() {
    // With 3 datacenters, the dead node is the only replica in its datacenter.
    for nodes in [FIVE, "a/1 a/1 a/2 a/2 a/3 a/3", "a/1 a/1 b/1 b/1 c/1 c/1"] {
        let mut it = Fixture::new(nodes, 3);
        let (share, encoded) = (it.replica_count(1), it.cluster.encode());
        it.pass(DELAY_S, &[1]);
        assert_eq!(it.cluster.encode(), encoded);
        assert_eq!(it.pass(1, &[1]).dead, [NodeId(1)].into());
        it.finish_moves(&[1]);
        assert_eq!((it.replica_count(1), it.keyspace().moves_left()), (0, 0), "{nodes}");

        it.create("second", 3);
        it.pass(9, &[]);
        assert_eq!(it.replica_count(1), 0);
        it.pass(3, &[]);
        it.finish_moves(&[]);
        assert!(it.replica_count(1).abs_diff(2 * share) <= 2 && it.cluster.excluded().is_empty());
    }
}

#[test]
fn crash_loop_counts_as_one_outage() {
    let mut it = Fixture::new(FIVE, 3);
    for _ in 0..4 {
        it.pass(15, &[1]);
        it.pass(5, &[]);
    }
    assert_eq!(it.cluster.excluded(), [NodeId(1)].into());
}

#[test]
fn unsafe_rebuild_never_starts_and_has_a_reason() {
    let obstacle = |nodes, factor, down| Fixture::new(nodes, factor).obstacle(down);
    assert!(obstacle("a/1 a/1 a/1", 3, &[1]).contains("too few nodes"));
    assert!(obstacle("a/1 a/2 a/2 a/3 a/3", 3, &[1]).contains("share a rack"));
    assert!(obstacle("a/1 a/1 b/1 b/1 b/1", 4, &[1]).contains("or a datacenter"));
    assert!(obstacle("a/1 b/1 c/1 d/1 e/1", 3, &[1]).contains("datacenter \"a\" is down"));
    assert!(obstacle(FIVE, 3, &[1, 2]).contains("node 2 went down at the same time"));
    assert!(obstacle(FIVE, 2, &[1]).contains("fewer than 3 replicas"));

    let mut lowered = Fixture::new(FIVE, 3);
    lowered.create("second", 3);
    let (factor, down) = (ReplicationFactor::Total(2), [1, 2].map(NodeId).into());
    lowered.apply(&HealingCommand::SetFactor { keyspace: KEYSPACE, factor, down });
    assert!(lowered.obstacle(&[1, 2]).contains("network split"));
    let full = Fixture { used_percent: 70, ..Fixture::new(FIVE, 3) };
    assert!(full.obstacle(&[1]).contains("% full, and the limit is 80%"));
    let off = Fixture { outages: Outages::new(None), ..Fixture::new(FIVE, 3) };
    assert!(off.obstacle(&[1]).contains("never"));
    let mut maintained = Fixture::new(FIVE, 3);
    maintained.apply(&HealingCommand::SetMaintenance { node: NodeId(1), is_on: true });
    assert!(maintained.obstacle(&[1]).contains("maintenance"));
    let mut short = Fixture::new("a/a a/a a/a a/a", 3);
    short.apply(&HealingCommand::SetMaintenance { node: NodeId(3), is_on: true });
    assert!(short.obstacle(&[2, 3]).contains("too few nodes"));
}

#[test]
fn keyspace_that_does_not_fit_does_not_block_the_others() {
    let mut it = Fixture::new(FIVE, 3);
    it.create("everywhere", 5);
    let plan = it.pass(DELAY_S + 1, &[1]);
    assert!(plan.obstacles[&NodeId(1)].contains("\"everywhere\""));
    it.finish_moves(&[1]);
    assert!(!it.keyspace().is_held_by(NodeId(1)));
}

#[test]
fn tablets_with_the_fewest_live_replicas_go_first() {
    let mut it = Fixture::new(&["a/1"; 12].join(" "), 5);
    let excluded = [1, 2].map(|node| (KEYSPACE, NodeId(node))).to_vec();
    it.apply(&HealingCommand::Exclude { excluded, readmitted: Vec::new() });
    let dead_count = |replicas: &[NodeId]| replicas.iter().filter(|node| node.0 <= 2).count();
    let (mut urgent_count, keyspace) = (0, it.keyspace());
    for (id, tablet) in keyspace.tablets().filter(|(_, it)| dead_count(it.sources()) == 2) {
        urgent_count += 1;
        // It may wait only for a node whose copies are all as urgent.
        let is_busy = |node: &NodeId| {
            let copies = keyspace.tablets().filter(|(_, it)| it.copying().any(|it| it == *node));
            copies.filter(|(_, it)| dead_count(it.sources()) == 2).count() == 4
        };
        let goal = keyspace.goal().replicas(id);
        assert!(tablet.phase() == Phase::Copying || goal.iter().any(is_busy), "{id}");
    }
    assert!(urgent_count > 5);
}

#[test]
fn tablets_without_a_live_majority_wait_and_do_not_block_the_others() {
    let mut it = Fixture::new(&["a/1"; 7].join(" "), 3);
    it.pass(20, &[1]);
    let plan = it.pass(DELAY_S + 2, &[1, 2]);
    assert!(plan.obstacles[&NodeId(1)].contains("have no live majority"));
    let is_stranded = |replicas: &[NodeId]| [1, 2].iter().all(|it| replicas.contains(&NodeId(*it)));
    let tablets = it.keyspace().tablets();
    let count = tablets.filter(|(_, tablet)| is_stranded(tablet.sources())).count();
    it.finish_moves(&[1, 2]);
    assert!(count > 0 && !it.cluster.is_moving());
    assert_eq!([it.replica_count(1), it.replica_count(2)], [count; 2]);

    it.pass(11, &[2]);
    it.finish_moves(&[2]);
    assert_eq!(it.replica_count(2), 0);
}

#[test]
fn lower_factor_keeps_the_live_replicas() {
    let mut it = Fixture::new("a/1 a/1 a/1", 3);
    it.pass(30, &[]);
    let lower = |count, down: &[u64]| HealingCommand::SetFactor {
        keyspace: KEYSPACE,
        factor: ReplicationFactor::Total(count),
        down: down.iter().copied().map(NodeId).collect(),
    };
    assert!(it.cluster.apply_healing(&lower(2, &[2, 3])).is_err());
    it.apply(&lower(2, &[3]));
    // The leader notices the outage later than the node that lowered the factor.
    it.pass(3, &[]);
    it.finish_moves(&[3]);
    assert_eq!([1, 2, 3].map(|node| it.replica_count(node)), [128, 128, 0]);

    // The keyspace no longer fits without the node.
    let factor = ReplicationFactor::Total(3);
    it.cluster.apply(&Command::SetFactor { keyspace: KEYSPACE, factor }).unwrap();
    assert_eq!(it.cluster.excluded(), BTreeSet::new());
}

#[test]
fn released_versions_reject_exactly_the_states_that_they_would_misread() {
    let is_accepted = |cluster: &Cluster| {
        [cluster.encode(), cluster.encode_delta(cluster)].map(|bytes| {
            let (body, checksum) = bytes.split_last_chunk::<8>().unwrap();
            xxhash_rust::xxh3::xxh3_64(body).to_le_bytes() == *checksum
        })
    };
    let mut it = Fixture::new(FIVE, 3);
    it.apply(&HealingCommand::SetMaintenance { node: NodeId(1), is_on: true });
    it.pass(DELAY_S + 1, &[2]);
    for node in [1, 2].map(NodeId) {
        assert_eq!(is_accepted(&it.cluster), [false; 2]);
        it.cluster.apply(&Command::RemoveNode { node, is_dead: true }).unwrap();
    }
    assert_eq!(is_accepted(&it.cluster), [true; 2]);
}
