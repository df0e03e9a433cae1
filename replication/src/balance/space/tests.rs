use super::*;
use crate::balance::TabletReport;
use crate::base::ids::{KeyspaceId, TabletId};
use crate::base::token::Tablets;
use crate::cluster::{ClusterVersion, Command, RETRY_MS, Settings};
use crate::placement::{NodeSpec, ReplicationFactor};
use crate::version::Conflict;
use treering_random::Random;

const MIB: u64 = 1 << 20;
const ID: KeyspaceId = KeyspaceId(1);

/// A cluster with one keyspace of 3 replicas, whose plans are committed at once.
struct Fixture {
    cluster: Cluster,
    policy: SpacePolicy,
    now_us: u64,
    /// By node, from ID 1 on. A node with 0 sends no report.
    capacities_mib: Vec<u64>,
    tablets_mib: Vec<u64>,
    /// The data of the last node that belongs to no replica.
    garbage_mib: u64,
    plan_count: usize,
}

impl Fixture {
    /// `racks` has one letter for each node.
    fn new(racks: &str, capacities_mib: &[u64], tablets_mib: Vec<u64>) -> Fixture {
        let mut cluster = Cluster::default();
        cluster.raise(ClusterVersion::NEWEST);
        racks.chars().for_each(|rack| add_node(&mut cluster, rack));
        let settings = Settings {
            name: "oak".to_owned(),
            engine: "quorum".to_owned(),
            factor: ReplicationFactor::Total(3),
            tablets: Tablets::new(tablets_mib.len() as u32).unwrap(),
            conflict: Conflict::Siblings,
            retry_ms: RETRY_MS,
        };
        cluster.apply(&Command::CreateKeyspace(settings)).unwrap();
        let (policy, capacities_mib) = (SpacePolicy::default(), capacities_mib.to_vec());
        Fixture {
            cluster,
            policy,
            now_us: 0,
            capacities_mib,
            tablets_mib,
            garbage_mib: 0,
            plan_count: 0,
        }
    }

    fn report(&self, node: NodeId) -> NodeReport {
        let tablets = self.cluster.keyspace(ID).unwrap().tablets();
        let held = tablets.filter(|(_, it)| it.members().read.contains(&node));
        let report = |id: TabletId| TabletReport {
            disk_bytes: self.tablets_mib[id.0 as usize] * MIB,
            requests_per_s: 0.0,
        };
        let tablets: BTreeMap<_, _> = held.map(|(id, _)| ((ID, id), report(id))).collect();
        let is_last = node.0 as usize == self.capacities_mib.len();
        NodeReport {
            disk_used_bytes: tablets.values().map(|it| it.disk_bytes).sum::<u64>()
                + u64::from(is_last) * self.garbage_mib * MIB,
            disk_capacity_bytes: self.capacities_mib[node.0 as usize - 1] * MIB,
            tablets,
        }
    }

    fn used_mib(&self) -> Vec<u64> {
        self.cluster.nodes().map(|node| self.report(node.id).disk_used_bytes / MIB).collect()
    }

    /// Plans every 10 s, and completes the moves in between.
    fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds / 10 {
            self.now_us += 10_000_000;
            let reports = self.cluster.nodes().map(|node| (node.id, self.report(node.id)));
            let reports = reports.filter(|(_, it)| it.disk_capacity_bytes > 0).collect();
            if let Some(plan) = self.policy.plan(self.now_us, &self.cluster, &reports) {
                let base = self.cluster.clone();
                self.cluster.apply_feature(&plan.command).unwrap();
                assert_eq!(Cluster::decode(&self.cluster.encode()).unwrap(), self.cluster);
                let delta = self.cluster.encode_delta(&base);
                assert_eq!(base.apply_delta(&delta).unwrap(), self.cluster);
                self.plan_count += 1;
            }
            self.finish_moves();
        }
    }

    fn finish_moves(&mut self) {
        while self.cluster.is_moving() {
            let epoch = self.cluster.epoch();
            let nodes = self.cluster.nodes().map(|it| Command::Adopted { node: it.id, epoch });
            let mut reports: Vec<_> = nodes.collect();
            for (tablet, state) in self.cluster.keyspace(ID).unwrap().tablets() {
                let since = state.members().since;
                let copied = |node| Command::Copied { keyspace: ID, tablet, node, since };
                reports.extend(state.copying().map(copied));
            }
            reports.iter().for_each(|report| drop(self.cluster.apply(report)));
        }
    }
}

fn add_node(cluster: &mut Cluster, rack: char) {
    let (datacenter, rack) = ("east".to_owned(), rack.to_string());
    cluster.apply(&Command::AddNode { weight: 100, datacenter, rack }).unwrap();
}

#[test]
fn small_disk_is_relieved_and_takes_its_share_back_when_it_has_room() {
    let mut fixture = Fixture::new("aaaa", &[9000, 9000, 9000, 600], vec![10; 64]);
    fixture.pass(600);
    assert_eq!((fixture.used_mib()[3], fixture.plan_count), (300, 1));
    assert_eq!(fixture.cluster.node(NodeId(4)).unwrap().weight, 100);
    fixture.tablets_mib.fill(5);
    fixture.pass(600);
    assert_eq!((fixture.used_mib(), fixture.plan_count), (vec![240; 4], 2));
    assert!(!fixture.cluster.is_limited(NodeId(4)));
}

#[test]
fn limited_node_does_not_count_as_unbalanced() {
    let mut fixture = Fixture::new("aaaa", &[9000, 9000, 9000, 200], vec![10; 64]);
    fixture.pass(10);
    // The node has its full share of the replicas of an empty keyspace.
    let settings = fixture.cluster.keyspace(ID).unwrap().settings().clone();
    let empty = Command::CreateKeyspace(Settings { name: "elm".to_owned(), ..settings });
    fixture.cluster.apply(&empty).unwrap();
    let reports = fixture.cluster.nodes().map(|node| (node.id, fixture.report(node.id))).collect();
    assert_eq!(crate::balance::plan(&fixture.cluster, &reports), None);
}

#[test]
fn node_that_joins_is_limited_before_it_copies() {
    let mut fixture = Fixture::new("aaa", &[9000, 9000, 9000, 100], vec![10; 64]);
    add_node(&mut fixture.cluster, 'a');
    fixture.pass(10);
    assert_eq!(fixture.used_mib()[3], 50);
}

#[test]
fn disk_that_is_smaller_than_a_tablet_gets_none() {
    let mut fixture = Fixture::new("aaaa", &[9000, 9000, 9000, 100], vec![90; 8]);
    fixture.pass(600);
    assert_eq!((fixture.used_mib(), fixture.plan_count), (vec![720, 720, 720, 0], 1));
}

#[test]
fn nothing_moves_if_no_other_node_may_take_it() {
    for (racks, capacities_mib) in [
        ("aaaa", [600, 600, 600, 600]),
        // Each rack holds a full copy.
        ("aabc", [9000, 9000, 9000, 700]),
        ("abcc", [9000, 9000, 0, 400]),
    ] {
        let mut fixture = Fixture::new(racks, &capacities_mib, vec![10; 64]);
        fixture.pass(600);
        assert_eq!(fixture.plan_count, 0, "{racks}");
    }
}

#[test]
fn second_small_disk_is_not_filled_instead() {
    let mut fixture = Fixture::new("aaaaa", &[9000, 9000, 9000, 650, 200], vec![10; 64]);
    fixture.pass(600);
    assert!(matches!(fixture.used_mib()[3..], [..=390, 100]), "{:?}", fixture.used_mib());
}

#[test]
fn data_outside_of_replicas_counts_only_if_it_lasts() {
    let mut fixture = Fixture::new("aaaa", &[9000, 9000, 9000, 1000], vec![10; 64]);
    fixture.pass(10);
    fixture.garbage_mib = 300;
    fixture.pass(120);
    assert_eq!(fixture.plan_count, 0);
    fixture.pass(600);
    assert_eq!((fixture.used_mib()[3], fixture.plan_count), (500, 1));
}

#[test]
fn replicas_that_have_left_cause_no_further_moves_before_they_are_deleted() {
    let mut fixture = Fixture::new("aaaa", &[9000, 9000, 9000, 600], vec![10; 64]);
    fixture.pass(10);
    fixture.garbage_mib = 480 - fixture.used_mib()[3];
    fixture.pass(120);
    assert_eq!((fixture.garbage_mib, fixture.plan_count), (180, 1));
}

#[test]
fn data_that_arrives_with_new_replicas_counts_at_once() {
    let mut fixture = Fixture::new("aaa", &[9000, 9000, 9000, 1000], vec![10; 64]);
    add_node(&mut fixture.cluster, 'a');
    fixture.pass(10);
    assert_eq!((fixture.used_mib()[3], fixture.plan_count), (480, 0));
    fixture.garbage_mib = 300;
    fixture.pass(10);
    assert_eq!((fixture.used_mib()[3], fixture.plan_count), (500, 1));
    fixture.pass(600);
    assert_eq!(fixture.plan_count, 1);
}

#[test]
fn logs_keep_counting_when_another_node_has_none() {
    let mut fixture = Fixture::new("aaaa", &[9000, 9000, 9000, 1000], vec![0; 64]);
    // Each step has its time, the size of the tablets, and the logs of each node.
    let steps = [(0, 2, [500; 4]), (10, 6, [0, 500, 500, 500])];
    let reasons = steps.map(|(time_s, tablet_mib, logs_mib)| {
        fixture.tablets_mib.fill(tablet_mib);
        let reports = fixture.cluster.nodes().zip(logs_mib).map(|(node, log_mib)| {
            let mut report = fixture.report(node.id);
            report.disk_used_bytes += log_mib * MIB;
            (node.id, report)
        });
        let plan = fixture.policy.plan(time_s * 1_000_000, &fixture.cluster, &reports.collect());
        plan.map(|it| it.reason)
    });
    let reason = "node 4 gives up replicas: they will fill 50% of its space instead of 79%";
    assert_eq!(reasons, [None, Some(reason.to_owned())]);
}

#[test]
fn limit_outlasts_a_split_and_yields_to_the_replication_factor() {
    let mut fixture = Fixture::new("aaaa", &[9000, 9000, 9000, 200], vec![20; 32]);
    fixture.pass(10);
    let count = Tablets::new(64).unwrap();
    let split = FeatureCommand::SetTablets { id: ID, count, is_fixed: None };
    fixture.cluster.apply_feature(&split).unwrap();
    fixture.tablets_mib = vec![10; 64];
    fixture.finish_moves();
    assert_eq!(fixture.used_mib()[3], 100);
    let drained = NodeSpec::new(NodeId(1), 0, "east", "a");
    fixture.cluster.apply(&Command::ChangeNode(drained)).unwrap();
    fixture.finish_moves();
    assert_eq!(fixture.used_mib(), [0, 640, 640, 640]);
}

#[test]
fn node_that_joins_a_nearly_full_cluster_gets_only_what_fits() {
    let mut fixture = Fixture::new("aaa", &[750, 750, 750, 100], vec![10; 64]);
    add_node(&mut fixture.cluster, 'a');
    fixture.pass(10);
    assert_eq!(fixture.used_mib()[3], 50);
}

#[test]
fn drain_spreads_the_replicas_over_the_limited_nodes() {
    let mut fixture = Fixture::new("aaaaa", &[9000, 9000, 9000, 700, 200], vec![10; 64]);
    fixture.pass(100);
    let drained = NodeSpec::new(NodeId(1), 0, "east", "a");
    fixture.cluster.apply(&Command::ChangeNode(drained)).unwrap();
    fixture.pass(100);
    assert!(matches!(fixture.used_mib()[3..], [..=560, ..=160]), "{:?}", fixture.used_mib());
}

#[test]
fn rack_without_room_does_not_keep_another_from_relief() {
    let mut fixture = Fixture::new("aabcc", &[380, 330, 9000, 9000, 200], vec![10; 64]);
    fixture.pass(100);
    assert_eq!(fixture.used_mib()[4], 100);
}

#[test]
fn limit_is_enforced_again_after_the_moves_were_stopped() {
    let mut fixture = Fixture::new("aaaa", &[9000, 9000, 9000, 10], vec![10; 64]);
    let reports = fixture.cluster.nodes().map(|node| (node.id, fixture.report(node.id))).collect();
    let plan = fixture.policy.plan(0, &fixture.cluster, &reports).unwrap();
    fixture.cluster.apply_feature(&plan.command).unwrap();
    fixture.cluster.apply(&Command::StopMoves).unwrap();
    fixture.pass(10);
    assert_eq!(fixture.used_mib()[3], 0);
}

#[test]
fn slow_copy_does_not_count_twice() {
    let mut fixture = Fixture::new("aaa", &[9000, 9000, 9000, 120], vec![50; 8]);
    add_node(&mut fixture.cluster, 'a');
    let plans = (0..60).filter(|step| {
        let nodes = fixture.cluster.nodes();
        let mut reports: BTreeMap<_, _> = nodes.map(|it| (it.id, fixture.report(it.id))).collect();
        let (new, copied_bytes) = (reports.get_mut(&NodeId(4)).unwrap(), 45 * MIB * step.min(&1));
        let keyspace = fixture.cluster.keyspace(ID).unwrap();
        let (id, _) = keyspace.tablets().find(|(_, it)| it.copying().next().is_some()).unwrap();
        new.tablets.insert((ID, id), TabletReport { disk_bytes: copied_bytes, ..<_>::default() });
        new.disk_used_bytes = copied_bytes;
        let plan = fixture.policy.plan(step * 10_000_000, &fixture.cluster, &reports);
        plan.map(|it| fixture.cluster.apply_feature(&it.command).unwrap()).is_some()
    });
    assert_eq!(plans.count(), 1);
}

#[test]
fn fast_growth_makes_replicas_leave_earlier() {
    // Each node has 480 MiB. Returns the interval of planning, and what the small disk keeps.
    let run = |other_mib, earlier_mib: [u64; 4], seconds: u64| {
        let capacities_mib = [other_mib, other_mib, other_mib, 900];
        let mut fixture = Fixture::new("aaaa", &capacities_mib, vec![10; 64]);
        let intervals = [(0, earlier_mib), (seconds, [480; 4])].map(|(time_s, used_mib)| {
            let loads = (1..).zip(used_mib.iter().zip(capacities_mib)).map(|(id, (used, all))| {
                let (disk_used_bytes, disk_capacity_bytes) = (used * MIB, all * MIB);
                let load = NodeLoad { disk_used_bytes, disk_capacity_bytes, ..NodeLoad::default() };
                (NodeId(id), Some(load))
            });
            fixture.policy.observe(time_s * 1_000_000, &fixture.cluster, &loads.collect())
        });
        fixture.pass(10);
        (intervals[1], fixture.used_mib()[3])
    };
    assert_eq!(run(9000, [480; 4], 10), (Some(INTERVAL), 480));
    assert_eq!(run(9000, [240; 4], 10), (Some(URGENT_INTERVAL), 300));
    // A burst counts with its rate, before it has lasted for the whole horizon.
    assert_eq!(run(9000, [192; 4], 2), (Some(URGENT_INTERVAL), 110));
    // The other nodes have room for a doubling, but not for that burst.
    assert_eq!(run(2400, [192; 4], 2), (Some(URGENT_INTERVAL), 220));
    // Only one node receives the writes.
    assert_eq!(run(9000, [480, 480, 480, 96], 2), (Some(URGENT_INTERVAL), 220));
}

#[test]
fn a_disk_is_examined_once_its_reserve_could_make_it_too_full() {
    let interval = |used_mib: u64, capacity_mib: u64| {
        let mut fixture = Fixture::new("aaa", &[capacity_mib; 3], vec![1; 64]);
        let (disk_used_bytes, disk_capacity_bytes) = (used_mib * MIB, capacity_mib * MIB);
        let load = NodeLoad { disk_used_bytes, disk_capacity_bytes, ..NodeLoad::default() };
        fixture.policy.observe(0, &fixture.cluster, &[(NodeId(1), Some(load))].into())
    };
    assert_eq!([interval(25, 100), interval(55_000, 100_000)], [None; 2]);
    assert_eq!([interval(35, 100), interval(60_000, 100_000)], [Some(INTERVAL); 2]);
}

#[test]
fn copies_to_new_nodes_are_no_fast_growth_of_a_large_cluster() {
    let mut fixture = Fixture::new("aaaaaa", &[1 << 20; 6], vec![10; 64]);
    for time_s in 0..5 {
        let loads = (1..=6).map(|id| {
            let disk_used_bytes = MIB * if id <= 3 { 600_000 } else { 200 * time_s };
            (NodeId(id), Some(NodeLoad { disk_used_bytes, ..NodeLoad::default() }))
        });
        fixture.policy.observe(time_s * 1_000_000, &fixture.cluster, &loads.collect());
    }
    assert!((0.003..0.004).contains(&fixture.policy.growth));
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn moves_end_and_never_make_the_fullest_disk_fuller() {
        let mut changed_count = 0;
        for seed in 0..100 {
            let mut random = Random::scrambled(seed);
            let (node_count, rack_count) = (4 + random.below(5), 1 + random.below(4));
            let racks: String = (0..node_count)
                .map(|_| char::from(b'a' + random.below(rack_count) as u8))
                .collect();
            let capacities: Vec<u64> = (0..node_count).map(|_| 100 << random.below(5)).collect();
            let tablet_count = 8 << random.below(3);
            let sizes = (0..tablet_count).map(|_| 1 + random.below(600 / tablet_count)).collect();
            let mut fixture = Fixture::new(&racks, &capacities, sizes);
            let percent_max = |fixture: &Fixture| {
                fixture
                    .used_mib()
                    .iter()
                    .zip(&capacities)
                    .map(|it| 100 * it.0 / it.1)
                    .max()
                    .unwrap()
            };
            let before = percent_max(&fixture);
            fixture.pass(300);
            let plan_count = fixture.plan_count;
            fixture.pass(100);
            assert_eq!(fixture.plan_count, plan_count, "seed {seed}");
            assert!(percent_max(&fixture) <= before, "seed {seed}");
            changed_count += usize::from(plan_count > 0);
        }
        assert!(changed_count > 20, "{changed_count}");
    }
}
