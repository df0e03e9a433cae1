//! Tests when tablets split automatically, with modelled loads.

use super::split_state::{
    ID, add_node, cluster_of, count, create, keyspace, set_tablets, settle, tablets,
};
use std::collections::BTreeMap;
use treering_replication::balance::{Rates, SplitLoad, SplitPolicy, Traffic, initial_count};
use treering_replication::base::ids::{NodeId, TabletId};
use treering_replication::base::token::Token;
use treering_replication::cluster::{Cluster, Command, RAFT};
use treering_replication::placement::ReplicationFactor;
use treering_replication::storage::Key;

const TABLET_BYTES: u64 = 1 << 30;
const SAMPLE_US: u64 = 10_000_000;

/// The token of a partition, its size, and its requests per second on each replica.
type Partition = (Token, u64, f64);
type Loads = BTreeMap<NodeId, SplitLoad>;

/// Spreads a size and a rate over 1024 partitions in the first 1/`fraction` of the ring.
fn spread(fraction: u64, bytes: u64, per_s: f64) -> Vec<Partition> {
    (0..1024).map(|it| (Token((it << 54) / fraction), bytes / 1024, per_s / 1024.0)).collect()
}

struct Leader {
    cluster: Cluster,
    policy: SplitPolicy,
    now_us: u64,
    count_max: u32,
    /// Alters each sample.
    edit: fn(&mut Loads),
}

impl Leader {
    fn new(engine: &str, node_count: usize, count: u32) -> Leader {
        let (cluster, policy) =
            (cluster_of(engine, node_count, count), SplitPolicy::new(TABLET_BYTES, 4));
        Leader { cluster, policy, now_us: 0, count_max: 16384, edit: |_| () }
    }

    fn load_of(&self, node: NodeId, partitions: &[Partition]) -> SplitLoad {
        let (mut load, keyspace) = (SplitLoad::default(), keyspace(&self.cluster));
        let held = keyspace.tablets().filter(|it| it.1.members().contains(node));
        load.report.tablets = held.map(|it| ((ID, it.0), Default::default())).collect();
        for &(token, bytes, per_s) in partitions {
            if let Some(tablet) = load.report.tablets.get_mut(&(ID, keyspace.tablet_of(token))) {
                tablet.disk_bytes += bytes;
                tablet.requests_per_s += per_s;
                load.requests_per_s += per_s;
                // The node underestimates its hot keys.
                load.hot_keys.push((ID, token, 0.7 * per_s));
            }
        }
        load.hot_keys.retain(|key| key.2 > 0.04 * load.requests_per_s);
        load.hot_keys.truncate(8);
        load
    }

    /// Commits the next split, and returns whether there was one.
    fn decide(&mut self) -> bool {
        let split = self.policy.next(self.now_us, &self.cluster, |_| tablets(self.count_max));
        split.map(|split| self.cluster.apply_feature(&split.command).unwrap()).is_some()
    }

    /// Takes `sample_count` samples, and returns the resulting tablet count.
    fn run(&mut self, sample_count: usize, partitions: &[Partition]) -> u32 {
        for _ in 0..sample_count {
            self.now_us += SAMPLE_US;
            let mut loads =
                self.cluster.nodes().map(|it| (it.id, self.load_of(it.id, partitions))).collect();
            (self.edit)(&mut loads);
            self.policy.observe(self.now_us, &self.cluster, &loads);
            self.decide();
            settle(&mut self.cluster);
        }
        count(&self.cluster)
    }
}

#[test]
fn initial_count_suits_the_nodes_and_their_threads() {
    for (node_count, threads, expected) in [
        (3, 2, 8),
        (4, 2, 16),
        (300, 2, 1024),
        (3, 16, 16),
        (3, 12, 32),
        (3, 1000, 64),
        (12, 32, 128),
        (12, 1000, 128),
    ] {
        let cluster = cluster_of("quorum", node_count, 1);
        assert_eq!(
            initial_count(&cluster, &ReplicationFactor::Total(3), threads).count(),
            expected
        );
    }
    let mut cluster = cluster_of("quorum", 3, 1);
    let west =
        Command::AddNode { weight: 100, datacenter: "west".to_owned(), rack: "a".to_owned() };
    for _ in 0..4 {
        cluster.apply(&west).unwrap();
    }
    let counts =
        [("east", 3), ("west", 1), ("none", 0), ("empty", 1)].map(|it| (it.0.to_owned(), it.1));
    assert_eq!(
        initial_count(&cluster, &ReplicationFactor::PerDatacenter(counts.into()), 1).count(),
        32
    );
}

#[test]
fn joins_split_once_a_node_would_have_too_few_replicas() {
    for (node_count, first, weight, expected) in [
        (3, 2, 0, 2),
        (3, 2, 100, 16),
        (3, 2, 50, 32),
        (3, 2, 1, 64),
        (95, 256, 100, 256),
        (96, 256, 100, 512),
    ] {
        let mut leader = Leader::new("quorum", node_count, first);
        leader.cluster.apply(&add_node(weight)).unwrap();
        assert_eq!([leader.run(1, &[]), leader.run(3, &[])], [expected; 2]);
    }
}

#[test]
fn nodes_with_many_threads_need_a_replica_for_each() {
    let policy = SplitPolicy::new(TABLET_BYTES, 32);
    assert_eq!(Leader { policy, ..Leader::new("quorum", 12, 32) }.run(3, &[]), 128);
    assert_eq!(Leader::new("quorum", 12, 32).run(3, &[]), 32);
}

#[test]
fn large_tablets_split_by_the_smallest_of_three_consecutive_samples() {
    let mut leader = Leader::new(RAFT, 3, 8);
    // A node that is down does not prevent this.
    leader.edit = |loads| drop(loads.pop_last());
    let counts = [(2, 20), (1, 8), (1, 500), (1, 20), (1, 500), (50, 20)]
        .map(|(sample_count, size)| leader.run(sample_count, &spread(1, size * TABLET_BYTES, 0.0)));
    assert_eq!(counts, [8, 8, 8, 8, 32, 32]);
}

#[test]
fn tablet_that_stays_hot_from_many_keys_splits_until_the_load_has_spread() {
    let (mut leader, hot) = (Leader::new(RAFT, 3, 8), spread(4, 0, 50_000.0));
    assert_eq!([leader.run(30, &hot), leader.run(1, &[]), leader.run(30, &hot)], [8; 3]);
    assert_eq!([leader.run(1, &hot), leader.run(100, &hot)], [16; 2]);
    assert_eq!(leader.run(200, &spread(1024, 0, 50_000.0)), 32, "32 replicas per node suffice");
}

#[test]
fn move_between_two_samples_ends_a_streak() {
    let (mut leader, hot) = (Leader::new("quorum", 4, 16), spread(16, 0, 50_000.0));
    leader.run(30, &hot);
    leader.cluster.apply(&add_node(100)).unwrap();
    assert!(!leader.decide());
    settle(&mut leader.cluster);
    assert_eq!([leader.run(30, &hot), leader.run(1, &hot)], [16, 32]);
}

#[test]
fn loads_that_a_split_would_not_help_cause_none() {
    let with_background = |partition| [spread(1, TABLET_BYTES, 9000.0), vec![partition]].concat();
    for (name, partitions) in [
        ("hot key", with_background((Token(7), 0, 1e6))),
        ("huge partition", with_background((Token(7), 1000 * TABLET_BYTES, 0.0))),
        ("half of the tablets", spread(2, 100 * TABLET_BYTES, 0.0)),
        ("unlisted hot keys", (0..16).map(|it| (Token(it), 0, 1e4)).collect()),
        ("uniform load", spread(1, 0, 1e6)),
        ("light load", spread(8, 0, 1900.0)),
    ] {
        assert_eq!(Leader::new(RAFT, 3, 8).run(100, &partitions), 8, "{name}");
    }
}

#[test]
fn down_or_paused_node_and_one_large_replica_cause_no_split() {
    let edits: [fn(&mut Loads); 2] = [
        |loads| drop(loads.pop_last()),
        |loads| {
            let load = loads.get_mut(&NodeId(1)).unwrap();
            load.is_paused = true;
            load.report.tablets.values_mut().for_each(|it| it.disk_bytes = u64::MAX);
        },
    ];
    for edit in edits {
        assert_eq!(Leader { edit, ..Leader::new(RAFT, 3, 8) }.run(100, &spread(8, 0, 50_000.0)), 8);
    }
}

#[test]
fn mode_engine_and_limits_cap_the_count() {
    let mut fixed = Leader::new("quorum", 5, 2);
    fixed.cluster.apply_feature(&set_tablets(2, Some(true))).unwrap();
    for (mut leader, expected) in [
        (fixed, 2),
        (Leader::new("local", 5, 2), 2),
        (Leader { count_max: 64, ..Leader::new(RAFT, 5, 2) }, 64),
        (Leader::new("quorum", 3, 1), 4096),
    ] {
        assert_eq!(leader.run(10, &spread(1, u64::MAX, 0.0)), expected);
        assert!(!leader.decide());
    }
}

#[test]
fn split_delays_other_keyspaces_for_a_minute_unless_it_waits_for_moves() {
    for is_moving in [false, true] {
        let mut leader = Leader::new(RAFT, 4, 2);
        leader.cluster.apply(&create("quorum", 2)).unwrap();
        leader.cluster.apply(&add_node(100 * u32::from(is_moving))).unwrap();
        assert_eq!([leader.decide(), leader.decide()], [true, is_moving]);
        leader.now_us += 60_000_000;
        assert_eq!(leader.decide(), !is_moving);
    }
}

#[test]
fn rates_from_before_a_split_are_divided_between_the_halves() {
    let key = Key::new(b"oak", b"").unwrap();
    let traffic = |counts: &[u32]| {
        let mut traffic = Traffic::default();
        counts.iter().for_each(|it| traffic.keyspace(ID, tablets(*it)).record(key.stored(), 0));
        traffic
    };
    let mut rates = Rates::default();
    rates.add(1.0, [traffic(&[4, 8]), traffic(&[8]), traffic(&[4, 4])]);
    let own = tablets(8).of(Token::of(b"oak")).0;
    let [own, sibling] = [own, own ^ 1].map(|it| rates.tablet(ID, TabletId(it)).requests_per_s);
    assert_eq!((rates.tablet_count(ID), rates.requests_per_s()), (8, 5.0));
    assert!((own / sibling - 1.5).abs() < 1e-9, "{own} and {sibling}");
}
