//! Draws the faults of a run from its seed.
//!
//! A run begins with *trials*, which inject one fault at a time into a cluster of three nodes. It
//! continues with *rounds*. A round has one machine fault, which may overlap with a network fault,
//! a change that moves data, a split, and the check of a statement.

use std::collections::BTreeSet;
use std::fmt::Debug;
use treering_random::Random;

/// A fault of one of three nodes, during which the cluster must stay available.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Impairment {
    Deaf,
    Mute,
    CutLink,
    FrozenDisk,
    OneFullDisk,
    Crash,
    Hang,
    Sigterm,
    SlowDisk,
    SlowNetwork,
}

/// A fault that overlaps with no other.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Trial {
    Impairment(Impairment),
    AllDisksFull,
    LowerFactor,
    Growth,
}

impl Trial {
    pub(crate) fn name(self) -> String {
        match self {
            Trial::Impairment(impairment) => name(impairment),
            Trial::AllDisksFull | Trial::LowerFactor | Trial::Growth => name(self),
        }
    }
}

/// A fault of the network or a clock, during which all processes keep running.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum NetworkFault {
    Partition,
    OneWayPartition,
    Delay,
    ClockSkew,
}

/// A temporary fault of processes or disks, which destroys no synced data.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum MachineFault {
    Kill,
    Pause,
    FullDisk,
    PowerCut,
    TotalPowerCut,
    DatacenterLoss,
    LeaderLoss,
}

/// An event after which the cluster has to copy tablets.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Change {
    Join,
    Drain,
    Replacement,
    Corruption,
    FileCorruption,
    Rebuild,
    SmallDisk,
    FullNode,
    Neighbor,
    ScaleUp,
    ScaleDown,
}

/// A prediction of a command, on which the suite acts during the faults.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Statement {
    CanStop,
    Restore,
}

/// A doubling of the tablets of all workloads.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Split;

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Round {
    pub(crate) network: Option<NetworkFault>,
    pub(crate) change: Option<Change>,
    pub(crate) split: Option<Split>,
    pub(crate) machine: Option<MachineFault>,
    pub(crate) statement: Option<Statement>,
}

impl Round {
    /// Returns the names of the round's faults.
    pub(crate) fn names(self) -> impl Iterator<Item = String> {
        let (network, change) = (self.network.map(name), self.change.map(name));
        let (machine, statement) = (self.machine.map(name), self.statement.map(name));
        [network, change, self.split.map(name), machine, statement].into_iter().flatten()
    }

    /// Returns the round without the faults that `kinds` lacks.
    pub(crate) fn restricted(self, kinds: &Kinds) -> Round {
        Round {
            network: self.network.filter(|it| kinds.contains(&name(it))),
            change: self.change.filter(|it| kinds.contains(&name(it))),
            split: self.split.filter(|it| kinds.contains(&name(it))),
            machine: self.machine.filter(|it| kinds.contains(&name(it))),
            statement: self.statement.filter(|it| kinds.contains(&name(it))),
        }
    }
}

/// The names of some kinds of fault.
pub(crate) type Kinds = BTreeSet<String>;

pub(crate) fn trial_kinds() -> Kinds {
    draw_trials(&mut Random::new(1)).into_iter().map(Trial::name).collect()
}

pub(crate) fn round_kinds() -> Kinds {
    draw_rounds(&mut Random::new(1)).into_iter().flat_map(Round::names).collect()
}

/// Returns the kinds of a full run. To keep it short, the seed selects one of the 3 impairments
/// whose faults the rounds inject too.
pub(crate) fn full_kinds(seed: u64) -> Kinds {
    let mut omitted =
        [Impairment::Crash, Impairment::Hang, Impairment::OneFullDisk].map(name).to_vec();
    omitted.remove(seed as usize % omitted.len());
    if !has_every_feature(seed) {
        omitted.extend(scaling_kinds());
    }
    &(&trial_kinds() | &round_kinds()) - &Kinds::from_iter(omitted)
}

/// Returns true if a run also has TLS, tokens and the autoscaler, which are off by default.
pub(crate) fn has_every_feature(seed: u64) -> bool {
    seed % 2 == 1
}

/// The changes that need the autoscaler.
const SCALING: [Change; 2] = [Change::ScaleUp, Change::ScaleDown];
/// The changes that leave a disk too little space.
const FILLING: [Change; 3] = [Change::SmallDisk, Change::FullNode, Change::Neighbor];

pub(crate) fn scaling_kinds() -> Kinds {
    SCALING.map(name).into()
}

/// Returns the kinds that take only seconds, and have no time limit that a busy machine could miss.
pub(crate) fn quick_kinds() -> Kinds {
    use {Change::*, Statement::*};
    let changes = [FileCorruption, Rebuild].into_iter().chain(FILLING).chain(SCALING).map(name);
    &round_kinds() - &changes.chain([CanStop, Restore].map(name)).collect()
}

/// Returns the name under which a fault is counted.
pub(crate) fn name(fault: impl Debug) -> String {
    format!("{fault:?}")
}

pub(crate) fn shuffled<T>(items: impl Into<Vec<T>>, random: &mut Random) -> Vec<T> {
    let mut items = items.into();
    for index in 1..items.len() {
        items.swap(index, random.below(index as u64 + 1) as usize);
    }
    items
}

/// Returns every trial once.
pub(crate) fn draw_trials(random: &mut Random) -> Vec<Trial> {
    use Impairment::*;
    let brief = [Deaf, Mute, CutLink, FrozenDisk, OneFullDisk, Crash, Hang, Sigterm];
    // The growth measures latencies, which the recovery from another trial would distort.
    let mut trials = vec![Trial::Growth];
    trials.extend(shuffled(brief.map(Trial::Impairment), random));
    // A slow node is avoided for 10 s after its fault. Only an impairment has to wait for that.
    let slow = shuffled([SlowDisk, SlowNetwork].map(Trial::Impairment), random);
    let others = shuffled([Trial::AllDisksFull, Trial::LowerFactor], random);
    trials.extend([slow[0], others[0], others[1], slow[1]]);
    trials
}

/// Returns rounds that contain 3 splits, 4 statements, and every other kind of their faults.
pub(crate) fn draw_rounds(random: &mut Random) -> Vec<Round> {
    use {Change::*, MachineFault::*, NetworkFault::*, Statement::*};
    let machine = [Kill, Pause, FullDisk, PowerCut, TotalPowerCut, DatacenterLoss, LeaderLoss];
    let network = spread(&[Partition, OneWayPartition, Delay, ClockSkew], machine.len(), random);
    loop {
        let changes = spread(&[Join, Drain, Replacement, Corruption], machine.len(), random);
        let rounds = shuffled(machine, random).into_iter().zip(&network).zip(changes);
        let mut rounds: Vec<Round> = rounds
            .map(|((machine, &network), change)| Round {
                network,
                change,
                machine: Some(machine),
                ..Round::default()
            })
            .collect();
        // With one voter destroyed and another down, 3 voters might not elect a new leader.
        let loses_leader = |round: &Round| round.machine == Some(LeaderLoss);
        if rounds.iter().any(|it| loses_leader(it) && it.change == Some(Replacement)) {
            continue;
        }
        let free = rounds.iter_mut().find(|it| it.change.is_none() && !loses_leader(it));
        free.expect("3 rounds have no change").change = Some(FileCorruption);
        // A split waits for the moves of a change, so only 1 of the 3 shares its round with one.
        let shared = *random.pick(&[Join, Drain, Replacement, Corruption]);
        for round in rounds.iter_mut().filter(|it| it.change.is_none_or(|it| it == shared)) {
            round.split = Some(Split);
        }
        // Other faults would postpone the rebuild, so they overlap only with the node's return.
        let free = rounds.iter().position(|it| it.change.is_none());
        let alone = |change| Round { change: Some(change), ..Round::default() };
        let statements = spread(&[CanStop, CanStop, Restore, Restore], rounds.len(), random);
        rounds.iter_mut().zip(statements).for_each(|(round, it)| round.statement = it);
        rounds.insert(free.expect("2 rounds have no change"), alone(Rebuild));
        for change in FILLING {
            rounds.insert(random.below(rounds.len() as u64) as usize, alone(change));
        }
        for change in SCALING {
            let round = Round { machine: Some(*random.pick(&machine)), ..alone(change) };
            rounds.insert(random.below(rounds.len() as u64) as usize, round);
        }
        return rounds;
    }
}

/// Places the items at random among `count` positions.
fn spread<T: Copy>(items: &[T], count: usize, random: &mut Random) -> Vec<Option<T>> {
    shuffled((0..count).map(|index| items.get(index).copied()).collect::<Vec<_>>(), random)
}
