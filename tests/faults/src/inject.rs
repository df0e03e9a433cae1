//! Injects faults, ends them, and verifies that each took effect. The submodules have the faults.

mod bulk;
mod can_stop;
mod changes;
mod corruption;
mod full_disks;
mod growth;
mod impairments;
mod lower_factor;
mod machines;
mod network;
mod rebuild;
mod scaling;
mod space;
mod splits;

use crate::archive::Archive;
use crate::cluster::Cluster;
use crate::network::Network;
use crate::schedule::{
    Change, MachineFault, NetworkFault, Round, Statement, Trial, name, shuffled,
};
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
    /// Set once the archive has started.
    pub(crate) archive: Option<Archive>,
}

impl Injector<'_> {
    /// Runs one trial on a cluster of three nodes.
    pub(crate) fn run_trial(&mut self, trial: Trial) -> Result<()> {
        // The archive would distort the measurements of the growth, which comes first.
        if trial != Trial::Growth {
            self.start_archive()?;
        }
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
        self.start_archive()?;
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
        if let Some(statement) = round.statement {
            let is_stuck =
                matches!(round.machine, Some(MachineFault::Pause | MachineFault::FullDisk));
            let (mut members, _) = self.draw_members();
            members.retain(|it| !is_stuck || victims.iter().flatten().all(|victim| victim != it));
            if statement == Statement::CanStop {
                self.cluster.watch(can_stop::DETECTION_TIME, |_| false)?;
            }
            self.check(statement, &members)?;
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
        match self.change.take() {
            Some((change, index)) => changes::finish(self, change, index),
            None => self.reset_autoscaler(),
        }
    }

    /// Ends the autoscaler's step, and leaves it on. Does nothing in a run without the autoscaler.
    pub(crate) fn reset_autoscaler(&mut self) -> Result<()> {
        match self.cluster.program.scales {
            true => scaling::reset(self.cluster),
            false => Ok(()),
        }
    }

    fn start_archive(&mut self) -> Result<()> {
        if self.archive.is_none() && self.tally.includes(&name(Statement::Restore)) {
            self.archive = Some(Archive::start(self.cluster, &mut self.random)?);
        }
        Ok(())
    }

    /// Acts on a statement of the cluster. It asks and stops only the nodes on `machines`.
    fn check(&mut self, statement: Statement, machines: &[usize]) -> Result<()> {
        if !self.tally.includes(&name(statement)) {
            return Ok(());
        }
        if statement == Statement::CanStop {
            return can_stop::check(self, machines);
        }
        let serving = self.cluster.supervise()?;
        let machine = machines.iter().find(|it| serving.contains(it));
        let Some((archive, machine)) = self.archive.as_ref().zip(machine) else { return Ok(()) };
        match archive.check(self.cluster, *machine, &mut self.random) {
            Ok(write_count) => self.count(statement, write_count > 0),
            Err(reason) => self.tally.violations.push(format!("FalseStatement: {reason}")),
        }
        Ok(())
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
