//! Draws the faults of a run from its seed.
//!
//! A run is a sequence of rounds. A round has one machine fault, which may overlap with a network
//! fault and with a change that moves data.

use treering_random::Random;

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
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub(crate) enum Change {
    Join,
    Drain,
    Replacement,
    Corruption,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Round {
    pub(crate) network: Option<NetworkFault>,
    pub(crate) change: Option<Change>,
    pub(crate) machine: MachineFault,
}

impl Round {
    /// Returns the names of the round's faults.
    pub(crate) fn names(self) -> impl Iterator<Item = String> {
        let (network, change) = (self.network.map(name), self.change.map(name));
        [network, change, Some(name(self.machine))].into_iter().flatten()
    }
}

/// Returns the name under which a fault is counted.
pub(crate) fn name(fault: impl std::fmt::Debug) -> String {
    format!("{fault:?}")
}

pub(crate) fn shuffled<T>(items: impl Into<Vec<T>>, random: &mut Random) -> Vec<T> {
    let mut items = items.into();
    for index in 1..items.len() {
        items.swap(index, random.below(index as u64 + 1) as usize);
    }
    items
}

/// Returns rounds that contain every kind of fault once.
pub(crate) fn draw_cycle(random: &mut Random) -> Vec<Round> {
    use {Change::*, MachineFault::*, NetworkFault::*};
    let machine = [Kill, Pause, FullDisk, PowerCut, TotalPowerCut, DatacenterLoss, LeaderLoss];
    let network = spread(&[Partition, OneWayPartition, Delay, ClockSkew], machine.len(), random);
    loop {
        let changes = spread(&[Join, Drain, Replacement, Corruption], machine.len(), random);
        let rounds = shuffled(machine, random).into_iter().zip(&network).zip(changes);
        let rounds: Vec<Round> = rounds
            .map(|((machine, &network), change)| Round { network, change, machine })
            .collect();
        // With one voter destroyed and another down, 3 voters might not elect a new leader.
        if !rounds.iter().any(|it| it.machine == LeaderLoss && it.change == Some(Replacement)) {
            return rounds;
        }
    }
}

/// Places the items at random among `count` positions.
fn spread<T: Copy>(items: &[T], count: usize, random: &mut Random) -> Vec<Option<T>> {
    shuffled((0..count).map(|index| items.get(index).copied()).collect::<Vec<_>>(), random)
}
