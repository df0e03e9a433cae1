//! Injects faults, ends them, and verifies that each took effect. The submodules have the faults.

mod changes;
mod corruption;
mod full_disks;
mod growth;
mod impairments;
mod lower_factor;
mod machines;
mod network;
mod rebuild;
mod splits;

use crate::cluster::Cluster;
use crate::network::Network;
use crate::schedule::{Change, NetworkFault, Round, Trial, name, shuffled};
use crate::system::Result;
use crate::tally::Tally;
use std::time::Duration;
use treering_random::Random;

/// How long a fault may take to show its effect. After that it does not count as fired.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Injector<'a> {
    pub(crate) cluster: &'a mut Cluster,
    pub(crate) network: Network,
    pub(crate) random: Random,
    pub(crate) tally: &'a mut Tally,
    /// The change in progress, and the machine that it affects.
    pub(crate) change: Option<(Change, usize)>,
    /// The number of tablets after the split in progress.
    pub(crate) split: Option<u32>,
}

impl Injector<'_> {
    /// Runs one trial on a cluster of three nodes.
    pub(crate) fn run_trial(&mut self, trial: Trial) -> Result<()> {
        match trial {
            Trial::Impairment(impairment) => impairments::run(self, impairment),
            Trial::AllDisksFull => full_disks::run(self),
            Trial::LowerFactor => lower_factor::run(self),
            Trial::Growth => growth::run(self),
        }
    }

    /// Runs one round. Its change continues during later rounds, until the next change begins or
    /// [`Injector::finish_change`] is called. At most one replica of a tablet is thus destroyed at
    /// any time.
    pub(crate) fn run_round(&mut self, round: Round) -> Result<()> {
        if round.change.is_some() {
            self.finish_change()?;
        } else if round.split.is_some() {
            splits::finish(self)?;
        }
        if let Some(fault) = round.network {
            network::disturb(self, fault)?;
        }
        if let Some(change) = round.change {
            self.change = Some(changes::begin(self, change)?);
        }
        self.idle(0, 400)?;
        if round.split.is_some() {
            splits::begin(self);
            self.idle(0, 200)?;
        }
        let victims = round.machine.map(|fault| machines::disrupt(self, fault)).transpose()?;
        if round.machine.is_some() || round.network.is_some() {
            // The failure detector takes 1.8 s, so some faults end before it reacts.
            self.idle(600, 2600)?;
        }
        let is_network_effective = self.network.heal()?;
        self.cluster.note("network healed");
        if let Some(fault) = round.network.filter(|fault| *fault != NetworkFault::ClockSkew) {
            self.count(fault, is_network_effective);
        }
        if let Some((fault, victims)) = round.machine.zip(victims) {
            machines::repair(self, fault, &victims)?;
        }
        self.cluster.await_serving()?;
        self.cluster.machines.iter().try_for_each(|machine| machine.set_clock_skew(0))?;
        self.cluster.note("all nodes serve");
        splits::request(self);
        self.idle(200, 500)
    }

    /// Completes the change and the split in progress, if any, and waits for full redundancy.
    pub(crate) fn finish_change(&mut self) -> Result<()> {
        splits::finish(self)?;
        self.change.take().map_or(Ok(()), |(change, index)| changes::finish(self, change, index))
    }

    fn count(&mut self, fault: impl std::fmt::Debug, has_fired: bool) {
        let name = name(fault);
        if !has_fired {
            self.cluster.note(format!("{name} had no verifiable effect"));
        }
        self.tally.count(name, has_fired);
    }

    fn idle(&mut self, min_ms: u64, max_ms: u64) -> Result<()> {
        let duration = Duration::from_millis(min_ms + self.random.below(max_ms - min_ms));
        self.cluster.watch(duration, |_| false).map(drop)
    }

    /// Returns the members in random order, and the size of a random nonempty subset that leaves
    /// at least one out.
    fn draw_members(&mut self) -> (Vec<usize>, usize) {
        let members = shuffled(self.cluster.members(), &mut self.random);
        let count = 1 + self.random.below(members.len() as u64 - 1) as usize;
        (members, count)
    }
}
