//! Tests how the cluster state splits tablets, with scripted and random commands.

use std::collections::BTreeSet;
use treering_replication::base::ids::{Epoch, KeyspaceId, NodeId, TabletId};
use treering_replication::base::token::Tablets;
use treering_replication::cluster::{Cluster, Command, FeatureCommand, Keyspace, Phase, RAFT};
use treering_replication::placement::{NodeSpec, ReplicationFactor};
use treering_replication::sim::{SimRandom, TestCluster};

pub(crate) const ID: KeyspaceId = KeyspaceId(1);
/// The reporter that represents a whole Raft group.
const GROUP: NodeId = NodeId(0);

pub(crate) fn tablets(count: u32) -> Tablets {
    Tablets::new(count).unwrap()
}

pub(crate) fn keyspace(cluster: &Cluster) -> &Keyspace {
    cluster.keyspace(ID).unwrap()
}

pub(crate) fn count(cluster: &Cluster) -> u32 {
    keyspace(cluster).settings().tablets.count()
}

pub(crate) fn add_node(weight: u32) -> Command {
    Command::AddNode { weight, datacenter: "east".to_owned(), rack: "a".to_owned() }
}

pub(crate) fn create(engine: &str, count: u32) -> Command {
    Command::CreateKeyspace(<TestCluster>::settings(engine, 3, count))
}

pub(crate) fn set_tablets(count: u32, is_fixed: Option<bool>) -> FeatureCommand {
    FeatureCommand::SetTablets { id: ID, count: tablets(count), is_fixed }
}

pub(crate) fn cluster_of(engine: &str, node_count: usize, count: u32) -> Cluster {
    let mut cluster = Cluster::default();
    for command in vec![add_node(100); node_count].into_iter().chain([create(engine, count)]) {
        cluster.apply(&command).unwrap();
    }
    cluster
}

/// Returns the reports that the state awaits.
pub(crate) fn reports(cluster: &Cluster) -> Vec<Command> {
    let mut reports = Vec::new();
    for (keyspace, state) in cluster.keyspaces() {
        for (tablet, state) in state.tablets() {
            let since = state.members().since;
            // Any node can take over a group that has lost all its replicas.
            let spare = cluster.nodes().next().map(|node| node.id);
            let reporters = state.members().all().chain([GROUP]).chain(spare);
            reports.extend(reporters.map(|node| Command::Copied { keyspace, tablet, node, since }));
        }
    }
    reports
        .extend(cluster.nodes().map(|it| Command::Adopted { node: it.id, epoch: cluster.epoch() }));
    reports.retain(|report| !cluster.is_redundant(report));
    reports
}

pub(crate) fn settle(cluster: &mut Cluster) {
    while let reports = reports(cluster)
        && !reports.is_empty()
    {
        for report in reports {
            cluster.apply(&report).unwrap();
        }
    }
    assert!(!cluster.is_splitting() && keyspace(cluster).moves_left() == 0);
}

pub(crate) fn replica_counts(cluster: &Cluster) -> Vec<usize> {
    let count =
        |node| keyspace(cluster).tablets().filter(|it| it.1.members().contains(node)).count();
    cluster.nodes().map(|node| count(node.id)).collect()
}

fn report_group(cluster: &mut Cluster, tablet: u32, since: Epoch) {
    cluster
        .apply(&Command::Copied { keyspace: ID, tablet: TabletId(tablet), node: GROUP, since })
        .unwrap();
}

fn set_weight(node: u64, weight: u32) -> Command {
    Command::ChangeNode(NodeSpec::new(NodeId(node), weight, "east", "a"))
}

#[test]
fn quorum_keyspace_reaches_its_target_in_one_epoch() {
    let mut cluster = cluster_of("quorum", 3, 4);
    let before = cluster.clone();
    cluster.apply_feature(&set_tablets(256, None)).unwrap();
    assert_eq!((count(&cluster), cluster.epoch().0), (256, before.epoch().0 + 1));
    assert!(!cluster.is_splitting() && !cluster.is_moving());
    assert!(cluster.keeps_splits_of(&before) && !before.keeps_splits_of(&cluster));

    let mut diverged = before;
    diverged.apply(&add_node(0)).unwrap();
    diverged.apply_feature(&set_tablets(256, None)).unwrap();
    assert!(!diverged.keeps_splits_of(&cluster), "another split to the same count");
}

#[test]
fn raft_groups_report_before_each_doubling_and_before_they_move() {
    let mut cluster = cluster_of(RAFT, 3, 1);
    cluster.apply_feature(&set_tablets(4, None)).unwrap();
    assert_eq!(count(&cluster), 1, "the group has not been founded");
    report_group(&mut cluster, 0, Epoch(0));
    let split_epoch = cluster.epoch();
    report_group(&mut cluster, 0, Epoch(0));
    assert_eq!((count(&cluster), keyspace(&cluster).splits_left()), (2, 2));

    for command in [add_node(100), set_weight(1, 0)] {
        cluster.apply(&command).unwrap();
    }
    assert!(!cluster.is_moving() && cluster.apply_swaps(&[]).is_err());
    report_group(&mut cluster, 1, split_epoch);
    let phases = Vec::from_iter(keyspace(&cluster).tablets().map(|it| it.1.phase()));
    assert_eq!(phases, [Phase::Settled, Phase::Copying]);
    report_group(&mut cluster, 0, split_epoch);
    assert_eq!(count(&cluster), 2, "the moves come first");
    settle(&mut cluster);
    assert_eq!(replica_counts(&cluster), [0, 4, 4, 4]);
}

#[test]
fn replicas_are_balanced_after_the_last_doubling_even_of_a_cancelled_split() {
    for (engine, target) in [("quorum", 32), (RAFT, 32), (RAFT, 128)] {
        let mut cluster = cluster_of(engine, 5, 2);
        cluster.apply_feature(&set_tablets(target, None)).unwrap();
        while count(&cluster) < 32 {
            assert_eq!(keyspace(&cluster).moves_left(), 0);
            cluster.apply(&reports(&cluster)[0]).unwrap();
        }
        cluster.apply_feature(&set_tablets(32, None)).unwrap();
        settle(&mut cluster);
        assert_eq!(BTreeSet::from_iter(replica_counts(&cluster)), [19, 20].into(), "{engine}");
    }
}

#[test]
fn stopping_a_drain_lets_a_split_pass_and_the_drain_stays_stopped() {
    for engine in ["quorum", RAFT] {
        let mut cluster = cluster_of(engine, 4, 4);
        cluster.apply(&set_weight(1, 0)).unwrap();
        cluster.apply_feature(&set_tablets(16, None)).unwrap();
        assert_eq!(count(&cluster), 4);
        cluster.apply(&Command::StopMoves).unwrap();
        settle(&mut cluster);
        assert_eq!(replica_counts(&cluster), [12; 4], "{engine}");
    }
}

#[test]
fn impossible_counts_are_refused_with_the_cause() {
    for (engine, count, cause) in [
        (RAFT, 1, "merging tablets is not supported"),
        ("local", 4, "cannot split"),
        ("custom", 4, "cannot split"),
        ("quorum", 16384, "at most 8192 tablets"),
    ] {
        let mut cluster = cluster_of(engine, 3, 2);
        let error = cluster.apply_feature(&set_tablets(count, Some(true))).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
        assert_eq!(cluster, cluster_of(engine, 3, 2));
    }
}

#[test]
fn automatic_split_yields_to_the_operator() {
    let split = FeatureCommand::Split { id: ID, from: tablets(2), to: tablets(16) };
    for (engine, earlier, target) in [
        ("quorum", set_tablets(2, Some(false)), 16),
        ("quorum", set_tablets(2, Some(true)), 2),
        ("quorum", set_tablets(4, None), 4),
        (RAFT, set_tablets(4, None), 4),
    ] {
        let mut cluster = cluster_of(engine, 3, 2);
        cluster.apply_feature(&earlier).unwrap();
        cluster.apply_feature(&split).unwrap();
        assert_eq!(keyspace(&cluster).target_tablets().count(), target, "{engine} {earlier:?}");
    }
}

/// Checks the invariants of one command. Returns whether it has split the tablets.
fn check_step(before: &Cluster, after: &Cluster) -> bool {
    assert_eq!(Cluster::decode(&after.encode()).unwrap(), *after);
    assert_eq!(before.clone().apply_delta(&after.encode_delta(before)).unwrap(), *after);
    let (old, new) = (keyspace(before), keyspace(after));
    let (old_tablets, new_tablets) = (old.settings().tablets, new.settings().tablets);
    assert!(after.keeps_splits_of(before) && old.first_tablets() == new.first_tablets());
    if old_tablets == new_tablets {
        return false;
    }
    for (id, half) in new.tablets() {
        let parent = old.tablet(TabletId(new_tablets.overlapping(id, old_tablets).start));
        // The command may have finished or aborted the parent's move, and started the half's.
        let replicas = half.members().write[0];
        assert!(
            replicas.iter().all(|it| parent.members().read.contains(it)),
            "{parent:?} {half:?}"
        );
        assert_eq!(half.members().since, after.epoch());
    }
    if new.settings().uses_consensus() {
        assert_eq!(new.splits_left(), 2 * old_tablets.count() as usize);
        assert!(old.splits_left() <= 1 && !after.is_moving());
    }
    true
}

fn apply_random(cluster: &mut Cluster, random: &mut SimRandom) -> treering_replication::Result<()> {
    let node = random.pick(&Vec::from_iter(cluster.nodes())).unwrap().id;
    let command = match random.below(60) {
        0 => add_node(100),
        1 => set_weight(node.0, 100 * random.below(3) as u32),
        2 => Command::RemoveNode { node, is_dead: true },
        3 => Command::StopMoves,
        4 => Command::SetFactor {
            keyspace: ID,
            factor: ReplicationFactor::Total(2 + random.below(3) as u16),
        },
        5..8 => {
            let count = (count(cluster) << random.below(3)).min(32);
            return cluster
                .apply_feature(&set_tablets(count, Some(random.per_mille(500))))
                .map(drop);
        }
        _ => random.pick(&reports(cluster)).cloned().unwrap_or(Command::StopMoves),
    };
    cluster.apply(&command).map(drop)
}

#[test]
#[ignore = "ci"]
fn random_commands_keep_the_invariants_and_every_split_finishes() {
    for engine in ["quorum", RAFT] {
        let mut split_count = 0;
        for seed in 0..60 {
            let (mut cluster, mut random) = (cluster_of(engine, 4, 1), SimRandom::new(seed));
            for _ in 0..300 {
                let before = cluster.clone();
                if apply_random(&mut cluster, &mut random).is_err() {
                    assert_eq!(cluster, before);
                } else if check_step(&before, &cluster) {
                    split_count += 1;
                    let mut stale = reports(&before)
                        .into_iter()
                        .filter(|it| matches!(it, Command::Copied { .. }));
                    assert!(stale.all(|report| cluster.is_redundant(&report)), "seed {seed}");
                }
            }
            let target = keyspace(&cluster).target_tablets();
            settle(&mut cluster);
            assert_eq!(count(&cluster), target.count());
        }
        assert!(split_count > 100, "{engine} has split only {split_count} times");
    }
}
