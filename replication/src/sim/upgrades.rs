//! The operator of a run that mixes [`binaries`](super::binaries).
//!
//! Such a cluster starts on an earlier release. During the faults, the operator upgrades nodes,
//! rolls them back, adds nodes of any release, and tries to finalize. A raise is often followed by
//! the rollback of a node that may not have stored it yet. After the faults, the operator upgrades
//! the remaining nodes one at a time, and finalizing must succeed.

use super::binaries::Binary;
use super::run::{Protocol, SimEvent, Simulation};
use super::{Fault, NetworkConditions, Plan};
use crate::base::ids::NodeId;
use crate::cluster::ClusterVersion;
use std::collections::BTreeMap;

const NEWEST: ClusterVersion = ClusterVersion::NEWEST;

/// The seeds with these remainders mix versions. The modulus is coprime to those that select other
/// features of a run, and the recorded seeds of past failures have other remainders.
const SEED_REMAINDERS: [u64; 3] = [0, 2, 9];
const SEED_MODULUS: u64 = 13;

/// The delay after which a command that needs cluster version 3 is tried again.
pub(super) const FEATURE_RETRY_US: u64 = 300_000;
/// The pause between the upgrades of nodes after the faults.
const ROLLOUT_PAUSE_US: u64 = 200_000;

impl Plan {
    /// Returns the seed number `index` among those whose runs mix versions, which are 3 of 13.
    pub fn upgrade_seed(index: u64) -> u64 {
        let count = SEED_REMAINDERS.len() as u64;
        index / count % (u64::MAX / SEED_MODULUS) * SEED_MODULUS
            + SEED_REMAINDERS[(index % count) as usize]
    }

    fn mixes_versions(&self) -> bool {
        let is_faultless = self.faults.is_empty()
            && self.weather == NetworkConditions::RELIABLE
            && self.ambushes == 0;
        !is_faultless && SEED_REMAINDERS.contains(&(self.seed % SEED_MODULUS))
    }
}

/// An entry in the event queue.
#[derive(Debug)]
pub(super) enum UpgradeEvent {
    /// The operator takes the next step.
    Operate,
    RollBack(NodeId),
}

/// The state of a run that mixes versions.
#[derive(Debug)]
pub(super) struct Upgrades {
    /// The oldest binary for rollbacks and joins. It is never 0.1.0, which could purge the sloppy
    /// writes that the other nodes have made without it.
    oldest: ClusterVersion,
    /// The counters for [`Report::gauges`](super::Report::gauges).
    pub(super) counts: BTreeMap<&'static str, u64>,
}

impl Simulation<'_> {
    /// Installs an earlier release on the first nodes, if the plan mixes versions. It must precede
    /// the first event.
    pub(super) fn plan_upgrades(&mut self) {
        if !self.plan.mixes_versions() {
            return;
        }
        let (first, name) = match self.random.below(10) {
            // Rebuilds require 0.3.0, and Raft requires 0.2.0.
            0..2 if self.healer.is_none() && self.protocol != Protocol::Raft => {
                (ClusterVersion::V1, "upgrades from 0.1.0")
            }
            2..5 if self.healer.is_none() => (ClusterVersion::V2, "upgrades from 0.2.0"),
            _ => (ClusterVersion::V3, "upgrades from 0.3.0"),
        };
        let oldest = first.max(ClusterVersion::V2);
        self.upgrades = Some(Upgrades { oldest, counts: BTreeMap::from([(name, 1)]) });
        // Some runs start half-way, so that they finalize early in the faults.
        let upgraded_rate = if first == oldest { 400 * self.random.below(2) } else { 0 };
        for machine in self.machines.values_mut() {
            let is_upgraded = self.random.per_mille(upgraded_rate);
            machine.binary = Binary::new(if is_upgraded { NEWEST } else { first });
        }
        self.commit_raise(first);
        self.schedule(1_000_000, SimEvent::Upgrade(UpgradeEvent::Operate));
    }

    /// Returns whether a command that implies cluster version 3 must wait for older nodes.
    pub(super) fn awaits_features(&self) -> bool {
        self.upgrades.is_some() && self.cluster.version() < ClusterVersion::V3
    }

    /// Chooses the binary of a joining node. If the cluster refuses it, the operator upgrades it.
    pub(super) fn joining_binary(&mut self) -> Binary {
        let Some(Upgrades { oldest, .. }) = self.upgrades else { return Binary::new(NEWEST) };
        let (mut binary, version) = (self.random_binary(oldest, NEWEST), self.cluster.version());
        if version.check_join(binary).is_err() {
            self.count_upgrade_fault("join refused");
            binary = NEWEST;
        } else if binary < version {
            let release = binary.release();
            self.report_violation(format!("release {release} has joined at version {version}"));
        } else if binary < NEWEST {
            self.count_upgrade_fault("old binary joined");
        }
        Binary::new(binary)
    }

    pub(super) fn on_upgrade_event(&mut self, event: UpgradeEvent) {
        match event {
            UpgradeEvent::Operate if self.is_fault_phase => self.operate(),
            UpgradeEvent::Operate => self.finish_upgrade(),
            UpgradeEvent::RollBack(node) if self.is_fault_phase => self.roll_back(node),
            UpgradeEvent::RollBack(_) => {}
        }
    }

    fn operate(&mut self) {
        let version = self.cluster.version();
        if self.awaits_features() && self.raise(ClusterVersion::V3).is_ok() {
            self.count_upgrade_fault("automatic raise");
        } else {
            self.take_random_step();
        }
        // After a raise, a node on its old binary must have time to fall behind.
        let step_count = if self.cluster.version() > version { 3 } else { 4 * self.plan.nodes };
        let pause_us = 1000 + self.random.below(self.plan.chaos_us / step_count);
        self.schedule(pause_us, SimEvent::Upgrade(UpgradeEvent::Operate));
    }

    fn take_random_step(&mut self) {
        let (node, old_nodes) = (self.random_node(), self.old_nodes());
        match (self.random.below(20), self.random.pick(&old_nodes)) {
            (0..12, Some(&old)) => {
                let next = ClusterVersion::nearest(self.binary_of(old).number() + 1);
                let binary = if self.random.per_mille(200) { next } else { NEWEST };
                self.install(old, binary);
                self.count_upgrade_fault("upgrade");
            }
            (12 | 13, _) => self.roll_back(node),
            (14, _) if self.random.per_mille(500) => self.inject_fault(Fault::Join, node),
            _ if self.cluster.version() < NEWEST => match self.raise(NEWEST) {
                Ok(()) => self.count_upgrade_fault("finalized during faults"),
                Err(_) => self.count_upgrade_fault("finalize refused"),
            },
            _ => {}
        }
    }

    fn finish_upgrade(&mut self) {
        if let Some(&node) = self.old_nodes().first() {
            self.install(node, NEWEST);
            self.schedule(ROLLOUT_PAUSE_US, SimEvent::Upgrade(UpgradeEvent::Operate));
        } else if let Err(refusal) = self.raise(NEWEST) {
            self.report_violation(format!("after the faults, finalizing failed: {refusal}"));
        }
    }

    /// Returns why the upgrade is not complete, if this run has one.
    pub(super) fn unfinished_upgrade(&self) -> Option<String> {
        self.upgrades.as_ref()?;
        self.machines.iter().find_map(|(&node, machine)| {
            let adopted = machine.node.as_ref().map(|it| it.node().cluster().version());
            let stored = self.stored_version(node);
            (adopted != Some(NEWEST) || stored != NEWEST)
                .then(|| format!("{node} has adopted version {adopted:?}, and stored {stored}"))
        })
    }

    fn old_nodes(&self) -> Vec<NodeId> {
        self.machines.keys().copied().filter(|node| self.binary_of(*node) < NEWEST).collect()
    }

    fn random_binary(&mut self, first: ClusterVersion, last: ClusterVersion) -> ClusterVersion {
        let offset = self.random.below((last.number() + 1 - first.number()).into());
        ClusterVersion::nearest(first.number() + offset as u32)
    }

    /// Installs an earlier binary. It may be 1 version too old, as if the operator had missed the
    /// latest raise.
    fn roll_back(&mut self, node: NodeId) {
        let Some(Upgrades { oldest, .. }) = self.upgrades else { return };
        let previous = |version: ClusterVersion| ClusterVersion::nearest(version.number() - 1);
        let version = self.cluster.version();
        let (first, last) = (oldest.max(previous(version)), previous(self.binary_of(node)));
        if first <= last && self.machines.contains_key(&node) {
            let binary = self.random_binary(first, last);
            self.install(node, binary);
            if binary >= version {
                self.count_upgrade_fault("rollback");
            }
        }
    }

    /// Restarts `node` on another binary. A node that is down stays down.
    fn install(&mut self, node: NodeId, binary: ClusterVersion) {
        self.log_event(|| format!("{node} gets release {}", binary.release()));
        let may_lose_power = self.is_fault_phase && self.plan.faults.contains(&Fault::PowerLoss);
        let loses_power = may_lose_power && self.random.per_mille(300);
        if self.crash(node, loses_power) {
            let delay_us = 2000 << self.random.below(if self.is_fault_phase { 9 } else { 5 });
            self.schedule(delay_us, SimEvent::Start(node));
        }
        self.machines.entry(node).and_modify(|machine| machine.binary.version = binary);
    }

    /// Raises the cluster version as the metadata leader does, which a random node stands in for.
    fn raise(&mut self, version: ClusterVersion) -> Result<(), String> {
        let (leader, cut_links) = (self.random_node(), &self.network.cut_links);
        version.check_raise(self.machines.iter().map(|(&node, machine)| {
            let is_cut_off = self.network.cut_from_log.contains(&node)
                || cut_links.contains(&(leader, node))
                || cut_links.contains(&(node, leader));
            (node, (machine.node.is_some() && !is_cut_off).then_some(machine.binary.version))
        }))?;
        if let Some(node) = self.machines.keys().find(|node| self.binary_of(**node) < version) {
            self.report_violation(format!("version {version} was committed, which {node} lacks"));
        }
        self.commit_raise(version);
        if self.random.per_mille(700) {
            let (node, delay_us) = (self.random_node(), 200 << self.random.below(9));
            self.schedule(delay_us, SimEvent::Upgrade(UpgradeEvent::RollBack(node)));
        }
        Ok(())
    }

    fn commit_raise(&mut self, version: ClusterVersion) {
        self.change_cluster(&version, |cluster| {
            cluster.raise(version);
            true
        });
    }

    pub(super) fn count_upgrade_fault(&mut self, name: &'static str) {
        *self.fault_counts.entry(name).or_default() += 1;
    }

    pub(super) fn count_upgrade_event(&mut self, name: &'static str) {
        if let Some(upgrades) = &mut self.upgrades {
            *upgrades.counts.entry(name).or_default() += 1;
        }
    }
}
