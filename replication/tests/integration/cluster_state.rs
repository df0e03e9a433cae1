//! Tests of the cluster state machine. They apply scripted and random commands, and check the
//! invariants after each one. A tablet is a range of the token ring. While it moves to new
//! replicas, its phase goes from `Settled` to `Copying` to `Switched` and back to `Settled`.

use std::collections::{BTreeMap, BTreeSet};
use treering_replication::Error;
use treering_replication::base::ids::{Epoch, KeyspaceId, NodeId, TabletId};
use treering_replication::base::token::Tablets;
use treering_replication::cluster::{Cluster, Command, Outcome, Phase, RETRY_MS, Settings, Tablet};
use treering_replication::placement::{NodeSpec, ReplicationFactor, WEIGHT_MAX};
use treering_replication::sim::SimRandom;
use treering_replication::version::Conflict;

/// The replicas that finished copying a tablet, by keyspace, tablet and epoch of the move.
type Copied = BTreeMap<(KeyspaceId, TabletId, Epoch), BTreeSet<NodeId>>;

/// A cluster state whose invariants are checked after each command.
#[derive(Default)]
struct CheckedCluster {
    cluster: Cluster,
    copied: Copied,
    nodes: BTreeSet<NodeId>,
    keyspaces: BTreeSet<KeyspaceId>,
    /// The tablet phase transitions observed so far, as (from, to). 0 is `Settled`, 1 is `Copying`
    /// and 2 is `Switched`.
    transitions: BTreeSet<(u8, u8)>,
}

impl CheckedCluster {
    fn new(node_count: usize, factor: u16, tablets: u32) -> CheckedCluster {
        let mut checked = CheckedCluster::default();
        for _ in 0..node_count {
            checked.apply(&add_node(100)).unwrap();
        }
        checked.apply(&create_keyspace("k", factor, tablets)).unwrap();
        checked
    }

    fn apply(&mut self, command: &Command) -> Result<Outcome, Error> {
        let before = self.cluster.clone();
        if let Command::Copied { keyspace, tablet, node, since } = command {
            self.copied.entry((*keyspace, *tablet, *since)).or_default().insert(*node);
        }
        let outcome = self.cluster.apply(command);
        match &outcome {
            Err(_) => {
                assert_eq!(self.cluster, before, "{command:?} was rejected but changed the state")
            }
            Ok(Outcome::Node(id)) => {
                assert!(self.nodes.insert(*id), "id {id} was assigned twice")
            }
            Ok(Outcome::Keyspace(id)) => {
                assert!(self.keyspaces.insert(*id), "id {id} was assigned twice");
            }
            Ok(Outcome::Done) => {}
        }
        for (id, keyspace) in self.cluster.keyspaces() {
            let Ok(old) = before.keyspace(id) else { continue };
            for (tablet, new) in keyspace.tablets() {
                let old = old.tablet(tablet);
                self.transitions.insert((old.phase() as u8, new.phase() as u8));
                let context = format!("{command:?}: {tablet} went from {old:?} to {new:?}");
                check_replica_sets(&before, &self.cluster, old, new, &context);
                self.check_switch((id, tablet), old, new, &context);
            }
        }
        outcome
    }

    /// Checks that after a switch, no read quorum consists only of replicas that may lack a write.
    fn check_switch(
        &self,
        tablet_key: (KeyspaceId, TabletId),
        old: &Tablet,
        new: &Tablet,
        context: &str,
    ) {
        if new.phase() != Phase::Switched || old.members().since == new.members().since {
            return;
        }
        let copied = self.copied.get(&(tablet_key.0, tablet_key.1, old.members().since));
        let has_copied = |node: &NodeId| copied.is_some_and(|copied| copied.contains(node));
        let [source, _] = new.members().write;
        for quorum in majorities(new.members().read) {
            let sees_all_writes =
                quorum.iter().any(has_copied) || intersects_write_quorums(&quorum, &[source]);
            assert!(sees_all_writes, "{context}; a read from {quorum:?} may miss a write");
        }
    }

    /// Returns the progress reports that the nodes would send in the current state.
    fn reports(&self) -> Vec<Command> {
        let epoch = self.cluster.epoch();
        let adopted = self.cluster.nodes().map(|node| Command::Adopted { node: node.id, epoch });
        let mut reports: Vec<Command> = adopted.collect();
        for (keyspace, keyspace_state) in self.cluster.keyspaces() {
            for (tablet, state) in keyspace_state.tablets() {
                let since = state.members().since;
                let copied = |node| Command::Copied { keyspace, tablet, node, since };
                reports.extend(state.copying().map(copied));
            }
        }
        reports
    }

    /// Applies progress reports in random order, including duplicate and stale ones, until no
    /// tablet is moving. Returns the number of stale `Copied` reports.
    fn finish_moves(&mut self, random: &mut SimRandom) -> usize {
        let (mut sent, mut late_count): (Vec<Command>, usize) = (Vec::new(), 0);
        for _ in 0..20_000 {
            if !self.cluster.is_moving() {
                return late_count;
            }
            let reports = self.reports();
            let new = random.pick(&reports).unwrap().clone();
            let report = match random.pick(&sent) {
                Some(old) if random.per_mille(500) => old.clone(),
                _ => new,
            };
            let is_late = matches!(report, Command::Copied { .. }) && !reports.contains(&report);
            let before = is_late.then(|| self.cluster.clone());
            self.apply(&report).unwrap();
            if let Some(before) = before {
                assert_eq!(
                    self.cluster, before,
                    "the stale or duplicate report {report:?} changed the state"
                );
                late_count += 1;
            }
            sent.push(report);
        }
        panic!("rebalancing did not finish; pending reports: {:?}", self.reports());
    }

    fn keyspace(&self) -> KeyspaceId {
        self.cluster.find_keyspace("k").unwrap()
    }

    fn is_held_by(&self, node: NodeId) -> bool {
        self.cluster.keyspaces().any(|(_, keyspace)| keyspace.is_held_by(node))
    }
}

/// Returns every minimal majority of `set`.
fn majorities(set: &[NodeId]) -> Vec<Vec<NodeId>> {
    let quorum_size = set.len() / 2 + 1;
    let subsets = (0u32..1 << set.len()).filter(|bits| bits.count_ones() as usize == quorum_size);
    let replicas = |bits: u32| {
        let is_in = |index: &usize| bits & (1 << index) != 0;
        (0..set.len()).filter(is_in).map(|index| set[index]).collect()
    };
    subsets.map(replicas).collect()
}

/// Returns true if `quorum` intersects every write that reached a majority of each write set.
fn intersects_write_quorums(quorum: &[NodeId], write_sets: &[&[NodeId]]) -> bool {
    write_sets.iter().any(|set| {
        let outside_count = set.iter().filter(|node| !quorum.contains(node)).count();
        outside_count < set.len() / 2 + 1
    })
}

/// Checks that read and write quorums intersect even if one coordinator has the old state and the
/// other has the new one. Also checks that the tablet's epoch advances exactly when its replicas
/// change.
fn check_replica_sets(
    before: &Cluster,
    after: &Cluster,
    old: &Tablet,
    new: &Tablet,
    context: &str,
) {
    let (old, new) = (old.members(), new.members());
    for (reads, writes) in [(new.read, old), (old.read, new), (new.read, new)] {
        let write_sets: Vec<&[NodeId]> = writes.write_sets().collect();
        // A removed node cannot be part of a read quorum.
        let can_respond =
            |quorum: &Vec<NodeId>| quorum.iter().all(|node| after.node(*node).is_some());
        for quorum in majorities(reads).into_iter().filter(can_respond) {
            assert!(
                intersects_write_quorums(&quorum, &write_sets),
                "{context}; the read quorum {quorum:?} may miss a write quorum"
            );
        }
    }
    let sets = |replicas: treering_replication::cluster::ReplicaSet<'_>| {
        let set = |nodes: &[NodeId]| nodes.iter().copied().collect::<BTreeSet<NodeId>>();
        (set(replicas.read), replicas.write.map(set))
    };
    if sets(old) == sets(new) {
        assert_eq!(
            old.since, new.since,
            "{context}: the tablet's epoch changed although its replicas did not"
        );
    } else {
        assert!(
            after.epoch() > before.epoch(),
            "{context}: the replicas changed without a new cluster epoch"
        );
        assert_eq!(
            new.since,
            after.epoch(),
            "{context}: requests from the old epoch would not be rejected"
        );
    }
}

fn check_stopped(cluster: &Cluster) {
    for (_, keyspace) in cluster.keyspaces() {
        for (id, tablet) in keyspace.tablets() {
            let (goal, read) = (keyspace.goal().replicas(id), tablet.members().read);
            let is_removed = |node: &NodeId| cluster.node(*node).is_none();
            if read.iter().any(is_removed) {
                assert!(
                    !goal.iter().any(is_removed),
                    "the goal of {id} includes a dead replica: {goal:?}"
                );
                assert!(
                    read.iter().all(|node| is_removed(node) || goal.contains(node)),
                    "{id} moves away from a live replica"
                );
                continue;
            }
            let stays = tablet.phase() != Phase::Copying
                && goal.len() == read.len()
                && goal.iter().all(|node| read.contains(node));
            assert!(stays, "{id} keeps moving to {goal:?}: {tablet:?}");
        }
    }
}

fn add_node(weight: u32) -> Command {
    Command::AddNode { weight, datacenter: "east".to_owned(), rack: "a".to_owned() }
}

fn create_keyspace(name: &str, factor: u16, tablets: u32) -> Command {
    Command::CreateKeyspace(Settings {
        name: name.to_owned(),
        engine: "quorum".to_owned(),
        factor: ReplicationFactor::Total(factor),
        tablets: Tablets::new(tablets).unwrap(),
        conflict: Conflict::Siblings,
        retry_ms: RETRY_MS,
    })
}

/// Returns a random command, which may be invalid.
fn random_command(checked: &CheckedCluster, random: &mut SimRandom) -> Command {
    let node = NodeId(1 + random.below(checked.nodes.len() as u64 + 1));
    let keyspace = KeyspaceId(1 + random.below(checked.keyspaces.len() as u64 + 1) as u32);
    let weight = [0, 50, 100, 100, 300, WEIGHT_MAX + 1][random.below(6) as usize];
    match random.below(40) {
        0..=2 => add_node(weight),
        3..=4 => Command::ChangeNode(NodeSpec::new(node, weight, "east", "b")),
        5..=6 => Command::RemoveNode { node, is_dead: random.per_mille(300) },
        7 => create_keyspace(
            ["k", "l", "m", ""][random.below(4) as usize],
            random.below(6) as u16,
            8,
        ),
        8 => Command::DropKeyspace(keyspace),
        9..=10 => Command::SetFactor {
            keyspace,
            factor: ReplicationFactor::Total(random.below(6) as u16),
        },
        11 => Command::StopMoves,
        12 => {
            let (tablet, since) = (TabletId(random.below(10) as u32), Epoch(random.below(99)));
            Command::Copied { keyspace, tablet, node, since }
        }
        _ => random.pick(&checked.reports()).cloned().unwrap_or_else(|| add_node(100)),
    }
}

#[test]
#[ignore = "ci"]
fn random_commands_preserve_invariants() {
    let (mut errors, mut transitions) = (BTreeSet::new(), BTreeSet::new());
    for seed in 0..150 {
        let mut random = SimRandom::new(seed);
        let mut checked =
            CheckedCluster::new(3 + random.below(4) as usize, 1 + random.below(3) as u16, 8);
        for _ in 0..150 {
            let command = random_command(&checked, &mut random);
            if let Err(error) = checked.apply(&command) {
                let text = format!("{error:?}");
                errors.insert(text.split([' ', '{']).next().unwrap().to_owned());
            } else if command == Command::StopMoves {
                check_stopped(&checked.cluster);
            }
            // Continue from the decoded state. It must behave identically and must not reuse ids.
            let decoded = Cluster::decode(&checked.cluster.encode()).unwrap();
            assert_eq!(decoded, checked.cluster, "seed {seed}");
            checked.cluster = decoded;
        }
        transitions.append(&mut checked.transitions);
    }
    let expected = [
        "InvalidSetting",
        "KeyspaceExists",
        "NoSuchKeyspace",
        "NoSuchNode",
        "NodeHoldsData",
        "TooFewNodes",
    ];
    assert_eq!(errors, expected.map(str::to_owned).into(), "every kind of error must occur");
    for transition in [(0, 1), (1, 0), (1, 2), (2, 0)] {
        assert!(
            transitions.contains(&transition),
            "no tablet made the phase transition {transition:?}; observed {transitions:?}"
        );
    }
}

#[test]
fn node_and_keyspace_ids_are_never_reused() {
    // A new node with a reused id could be confused with a dead node whose writes still exist.
    let mut checked = CheckedCluster::new(3, 1, 8);
    for _ in 0..3 {
        let Ok(Outcome::Node(node)) = checked.apply(&add_node(0)) else {
            panic!("expected a new node")
        };
        checked.apply(&Command::RemoveNode { node, is_dead: false }).unwrap();
        checked.apply(&Command::DropKeyspace(checked.keyspace())).unwrap();
        checked.cluster = Cluster::decode(&checked.cluster.encode()).unwrap();
        checked.apply(&create_keyspace("k", 1, 8)).unwrap();
    }
    assert_eq!((checked.nodes.len(), checked.keyspaces.len()), (6, 4));
}

#[test]
fn drain_completes_with_reports_in_any_order() {
    let mut late_count = 0;
    for seed in 0..60 {
        let mut random = SimRandom::new(seed);
        let factor = 1 + random.below(3) as u16;
        let mut checked =
            CheckedCluster::new(usize::from(factor) + 1 + random.below(3) as usize, factor, 8);
        let node = NodeId(1);
        assert!(checked.is_held_by(node));
        checked.apply(&Command::ChangeNode(NodeSpec::new(node, 0, "east", "a"))).unwrap();
        let result = checked.apply(&Command::RemoveNode { node, is_dead: false });
        assert_eq!(result, Err(Error::NodeHoldsData { node }), "seed {seed}");
        late_count += checked.finish_moves(&mut random);
        assert!(!checked.is_held_by(node), "seed {seed}");
        checked.apply(&Command::RemoveNode { node, is_dead: false }).unwrap();
    }
    assert!(late_count > 100, "only {late_count} reports were stale");
}

#[test]
fn tablets_of_a_dead_node_get_new_replicas() {
    for factor in 1..=4 {
        let mut checked = CheckedCluster::new(6, factor, 8);
        let node = NodeId(2);
        let result = checked.apply(&Command::RemoveNode { node, is_dead: false });
        assert_eq!(result, Err(Error::NodeHoldsData { node }));
        checked.apply(&Command::RemoveNode { node, is_dead: true }).unwrap();
        checked.finish_moves(&mut SimRandom::new(u64::from(factor)));
        assert!(!checked.is_held_by(node));
        let keyspace = checked.cluster.keyspace(checked.keyspace()).unwrap();
        assert!(
            keyspace.tablets().all(|entry| entry.1.members().read.len() == usize::from(factor))
        );
    }
}

#[test]
fn replication_factor_can_change_between_any_values() {
    for (from, to) in (1..=5).flat_map(|from| (1..=5).map(move |to| (from, to))) {
        let mut checked = CheckedCluster::new(6, from, 8);
        let keyspace = checked.keyspace();
        let set =
            |factor| Command::SetFactor { keyspace, factor: ReplicationFactor::Total(factor) };
        assert!(matches!(checked.apply(&set(7)), Err(Error::TooFewNodes { .. })));
        checked.apply(&set(to)).unwrap();
        checked.finish_moves(&mut SimRandom::new(u64::from(from * 10 + to)));
        let keyspace = checked.cluster.keyspace(keyspace).unwrap();
        for (id, tablet) in keyspace.tablets() {
            assert_eq!(tablet.members().read, keyspace.goal().replicas(id), "from {from} to {to}");
            assert_eq!(tablet.members().read.len(), usize::from(to));
        }
    }
}

#[test]
fn adding_and_immediately_draining_a_node_moves_nothing() {
    // Placement must start from the tablets' current replicas, not from their previous goals.
    for factor in 1..=3 {
        let mut checked = CheckedCluster::new(4, factor, 256);
        let before = checked.cluster.keyspace(checked.keyspace()).unwrap().clone();
        let Ok(Outcome::Node(node)) = checked.apply(&add_node(100)) else {
            panic!("expected a new node")
        };
        checked.apply(&Command::ChangeNode(NodeSpec::new(node, 0, "east", "a"))).unwrap();
        let after = checked.cluster.keyspace(checked.keyspace()).unwrap();
        let new_replica_count = |(id, tablet): (TabletId, &Tablet)| {
            let goal = after.goal().replicas(id).iter();
            goal.filter(|node| !tablet.members().read.contains(node)).count()
        };
        assert_eq!(before.tablets().map(new_replica_count).sum::<usize>(), 0, "factor {factor}");
    }
}

#[test]
fn concurrent_copies_per_node_are_limited() {
    for (from, to) in [(1, 3), (3, 1), (5, 1), (5, 2), (2, 5)] {
        let mut checked = CheckedCluster::new(6, from, 64);
        let (keyspace, factor) = (checked.keyspace(), ReplicationFactor::Total(to));
        checked.apply(&Command::SetFactor { keyspace, factor }).unwrap();
        while checked.cluster.is_moving() {
            let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
            let keyspace = checked.cluster.keyspace(keyspace).unwrap();
            for node in keyspace.tablets().flat_map(|(_, tablet)| tablet.copying()) {
                *counts.entry(node).or_default() += 1;
            }
            assert!(counts.values().all(|count| *count <= 4), "from {from} to {to}: {counts:?}");
            for report in checked.reports() {
                checked.apply(&report).unwrap();
            }
        }
    }
}

#[test]
fn stop_moves_keeps_tablets_on_their_current_replicas() {
    // Midway through the change, some tablets have the new replica count and some the old one. A
    // placement cannot mix the two, so the command must then be rejected.
    let (mut stopped_count, mut rejected_count) = (0, 0);
    for seed in 0..50 {
        let mut random = SimRandom::new(seed);
        let mut checked = CheckedCluster::new(12, 1 + random.below(3) as u16, 8);
        let (keyspace, factor) =
            (checked.keyspace(), ReplicationFactor::Total(1 + random.below(3) as u16));
        checked.apply(&Command::SetFactor { keyspace, factor }).unwrap();
        while checked.cluster.is_moving() {
            let report = random.pick(&checked.reports()).unwrap().clone();
            checked.apply(&report).unwrap();
            let mut stopped = checked.cluster.clone();
            match stopped.apply(&Command::StopMoves) {
                Ok(_) => {
                    check_stopped(&stopped);
                    stopped_count += 1;
                }
                Err(error) => {
                    assert!(error.to_string().contains("set the factor"), "{error}");
                    rejected_count += 1;
                }
            }
        }
    }
    assert!(stopped_count > 100 && rejected_count > 100, "{stopped_count}, {rejected_count}");
}

#[test]
fn corrupt_state_fails_to_decode() {
    let bytes = CheckedCluster::new(4, 3, 8).cluster.encode();
    for length in 0..bytes.len() {
        assert!(Cluster::decode(&bytes[..length]).is_err(), "{length} of {} bytes", bytes.len());
    }
    let mut random = SimRandom::new(1);
    for _ in 0..20_000 {
        let mut corrupt = bytes.clone();
        let index = random.below(corrupt.len() as u64) as usize;
        corrupt[index] = random.below(256) as u8;
        // An undetected bit flip could drop a keyspace and its data.
        assert!(corrupt == bytes || Cluster::decode(&corrupt).is_err(), "byte {index}");
    }
}

#[test]
fn inconsistent_state_fails_to_decode() {
    // If a keyspace had fewer tablets than its settings specify, a lookup would be out of bounds.
    let valid = CheckedCluster::new(4, 3, 8).cluster;
    let bytes = valid.encode();
    let mut other = CheckedCluster::default();
    for _ in 0..4 {
        other.apply(&add_node(100)).unwrap();
    }
    let Command::CreateKeyspace(settings) = create_keyspace("k", 3, 8) else { unreachable!() };
    let larger_settings = Settings { tablets: Tablets::new(16).unwrap(), ..settings };
    other.apply(&Command::CreateKeyspace(larger_settings)).unwrap();
    let other = other.cluster.encode();
    // The encodings first differ at the tablet count. Combine the count of one with the tablets of
    // the other.
    let index = bytes.iter().zip(&other).position(|(a, b)| a != b).unwrap();
    assert_eq!((bytes[index], other[index]), (8, 16));
    let mut mixed = bytes.clone();
    mixed[index] = 16;
    // Recompute the checksum.
    mixed.truncate(bytes.len() - 8);
    let checksum = xxhash_rust::xxh3::xxh3_64(&mixed);
    mixed.extend_from_slice(&checksum.to_le_bytes());
    assert!(matches!(Cluster::decode(&mixed), Err(Error::Malformed { .. })));
    assert_eq!(Cluster::decode(&bytes), Ok(valid));
}

#[test]
fn stop_moves_still_replaces_dead_replicas() {
    for seed in 0..40 {
        let mut random = SimRandom::new(seed);
        let mut checked = CheckedCluster::new(8, 1 + random.below(4) as u16, 8);
        let node = NodeId(1 + random.below(8));
        let before = checked.cluster.clone();
        checked.apply(&Command::RemoveNode { node, is_dead: true }).unwrap();
        checked.apply(&Command::StopMoves).unwrap();
        checked.finish_moves(&mut random);
        assert!(!checked.is_held_by(node), "seed {seed}");
        let (old, new) =
            (before.keyspace(checked.keyspace()), checked.cluster.keyspace(checked.keyspace()));
        for ((_, old), (id, new)) in old.unwrap().tablets().zip(new.unwrap().tablets()) {
            let (old, new) = (old.members().read, new.members().read);
            assert_eq!(old.len(), new.len());
            let stays = old.iter().all(|replica| *replica == node || new.contains(replica));
            assert!(stays, "seed {seed}: {id} went from {old:?} to {new:?}");
        }
    }
}

#[test]
fn stop_moves_resets_the_replication_factor() {
    // Otherwise the next node change would restart the moves toward the abandoned replication
    // factor.
    let mut checked = CheckedCluster::new(6, 2, 8);
    let keyspace = checked.keyspace();
    let set = |factor| Command::SetFactor { keyspace, factor: ReplicationFactor::Total(factor) };
    checked.apply(&set(4)).unwrap();
    checked.apply(&Command::StopMoves).unwrap();
    let factor = |checked: &CheckedCluster| {
        checked.cluster.keyspace(keyspace).unwrap().settings().factor.clone()
    };
    assert_eq!(factor(&checked), ReplicationFactor::Total(2));
    checked.apply(&add_node(100)).unwrap();
    checked.finish_moves(&mut SimRandom::new(1));
    let tablets = checked.cluster.keyspace(keyspace).unwrap().tablets();
    assert!(tablets.into_iter().all(|(_, tablet)| tablet.members().read.len() == 2));
}

#[test]
fn tablet_settles_once_no_datacenter_has_a_stale_quorum() {
    // A coordinator that has not learned of the move could read a local quorum of old replicas.
    let mut checked = CheckedCluster::default();
    for datacenter in ["east", "west"] {
        for _ in 0..4 {
            let (datacenter, rack) = (datacenter.to_owned(), "a".to_owned());
            checked.apply(&Command::AddNode { weight: 100, datacenter, rack }).unwrap();
        }
    }
    let Command::CreateKeyspace(settings) = create_keyspace("k", 6, 8) else { unreachable!() };
    let counts = BTreeMap::from([("east".to_owned(), 3), ("west".to_owned(), 3)]);
    let settings = Settings {
        factor: ReplicationFactor::PerDatacenter(counts),
        tablets: Tablets::new(1).unwrap(),
        ..settings
    };
    checked.apply(&Command::CreateKeyspace(settings)).unwrap();
    let (keyspace, id) = (checked.keyspace(), TabletId(0));
    let tablet =
        |checked: &CheckedCluster| checked.cluster.keyspace(keyspace).unwrap().tablet(id).clone();
    let old = tablet(&checked).members().read.to_vec();
    let east: Vec<NodeId> = old.iter().copied().filter(|node| node.0 <= 4).collect();
    checked.apply(&Command::ChangeNode(NodeSpec::new(east[0], 0, "east", "a"))).unwrap();
    while tablet(&checked).phase() == Phase::Copying {
        let copied =
            checked.reports().into_iter().find(|report| matches!(report, Command::Copied { .. }));
        checked.apply(&copied.unwrap()).unwrap();
    }
    let epoch = checked.cluster.epoch();
    let adopted = |node| Command::Adopted { node, epoch };
    for node in old.iter().copied().filter(|node| node.0 > 4).chain([east[0]]) {
        checked.apply(&adopted(node)).unwrap();
    }
    assert_eq!(
        tablet(&checked).phase(),
        Phase::Switched,
        "2 old replicas in the east still form a local quorum"
    );
    checked.apply(&adopted(east[1])).unwrap();
    assert_eq!(tablet(&checked).phase(), Phase::Settled);
}

#[test]
fn zero_retry_window_is_rejected() {
    let Command::CreateKeyspace(settings) = create_keyspace("k", 1, 8) else { unreachable!() };
    let mut cluster = CheckedCluster::new(1, 1, 8).cluster;
    let zero_window = Settings { name: "hasty".to_owned(), retry_ms: 0, ..settings };
    let error = cluster.apply(&Command::CreateKeyspace(zero_window)).unwrap_err();
    assert!(error.to_string().contains("retry_ms"), "{error}");
}
