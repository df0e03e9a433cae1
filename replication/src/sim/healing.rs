//! Runs with automatic rebuilds. Nodes stay down or cut off for longer than the rebuild delay, and
//! then return with their old data.

use super::run::{Protocol, SimEvent, Simulation};
use super::{NodeStores, Plan, Report, SimRandom, quorum_run, raft};
use crate::base::ids::NodeId;
use crate::cluster::HealingCommand;
use crate::healing::{self, Outages};
use crate::membership::NodeLoad;
use std::collections::BTreeSet;
use std::time::Duration;

const REBUILD_DELAY: Duration = Duration::from_millis(700);
const PLAN_INTERVAL_US: u64 = 200_000;

/// The state of the node that acts as the metadata leader.
#[derive(Debug)]
pub(super) struct Healer {
    /// That node and its process number.
    leader: Option<(NodeId, u64)>,
    outages: Outages,
    /// The excluded nodes that still have replicas.
    rebuilding: BTreeSet<NodeId>,
}

fn protocol_of(seed: u64) -> Protocol {
    // The modulus is coprime to those with which the seed selects other features of a run.
    match seed % 7 {
        0..3 => Protocol::StrictQuorums,
        3 => Protocol::SloppyQuorums,
        _ => Protocol::Raft,
    }
}

impl Plan {
    /// Generates a random plan for [`simulate_rebuilds`]. It has spare nodes, and lasts for several
    /// rebuilds.
    pub fn rebuilds_from_seed(seed: u64) -> Plan {
        let plan = match protocol_of(seed) {
            Protocol::StrictQuorums => Plan::from_seed(seed),
            Protocol::SloppyQuorums => Plan::sloppy_from_seed(seed),
            Protocol::Raft => Plan::raft_from_seed(seed),
        };
        let nodes = if plan.datacenters > 1 { 8 } else { 4 + SimRandom::new(seed).below(3) };
        let is_busy = plan.pause_us < 100_000;
        let chaos_us = plan.chaos_us.max(if is_busy { 9_000_000 } else { 15_000_000 });
        Plan { nodes, chaos_us, pause_us: plan.pause_us.max(40_000), ..plan }
    }
}

/// Like [`simulate`](super::simulate), with long outages and automatic rebuilds. The seed selects
/// strict quorums, sloppy quorums or Raft. See [`Plan::rebuilds_from_seed`].
///
/// # Errors
/// As for [`simulate`](super::simulate). Every node must also have been readmitted at the end.
pub fn simulate_rebuilds(plan: &Plan, stores: &mut dyn NodeStores) -> Result<Report, String> {
    let mut simulation = Simulation::new(plan, stores, protocol_of(plan.seed))?;
    let (outages, rebuilding) = (Outages::new(Some(REBUILD_DELAY)), BTreeSet::new());
    simulation.healer = Some(Healer { leader: None, outages, rebuilding });
    simulation.schedule(PLAN_INTERVAL_US, SimEvent::PlanHealing);
    simulation.schedule(1_000_000, SimEvent::StartLongOutage);
    match simulation.protocol {
        Protocol::Raft => raft::run_simulation(simulation, false),
        _ => quorum_run::run(simulation),
    }
}

impl Simulation<'_> {
    /// Crashes a node or cuts it off. Clients keep using a node that is cut off.
    pub(super) fn start_long_outage(&mut self) {
        if !self.is_fault_phase {
            return;
        }
        let (node, duration_us) = (self.random_node(), 4_500_000 + self.random.below(6_000_000));
        self.log_event(|| format!("{node} has an outage of {duration_us} us"));
        if self.random.per_mille(400) {
            let others: Vec<NodeId> =
                self.machines.keys().copied().filter(|it| *it != node).collect();
            self.network.partition(&[node], &others, false); // In both directions.
            self.network.cut_from_log.insert(node);
            self.outage_end_us = self.outage_end_us.max(self.now_us + duration_us);
            self.schedule(duration_us, SimEvent::RestoreNetwork);
        } else {
            let loses_power = self.random.per_mille(500);
            self.crash(node, loses_power);
            self.schedule(duration_us, SimEvent::Start(node));
        }
        let pause_us = 2_000_000 + self.random.below(8_000_000);
        self.schedule(pause_us, SimEvent::StartLongOutage);
    }

    /// Commits the plan of a running node that reaches the metadata log.
    pub(super) fn plan_healing(&mut self) {
        self.schedule(PLAN_INTERVAL_US, SimEvent::PlanHealing);
        let connected = Vec::from_iter(self.machines.keys().filter(|id| self.reaches_log(**id)));
        let mut candidates = self.machines.iter().filter_map(|(id, machine)| {
            let process = machine.node.as_ref().filter(|_| connected.contains(&id))?;
            Some(((*id, machine.process_number), process))
        });
        let Some(healer) = &mut self.healer else { return };
        let current = candidates.clone().find(|(id, _)| Some(*id) == healer.leader);
        let Some((leader, process)) = current.or_else(|| candidates.next()) else { return };
        if healer.leader.replace(leader) != Some(leader) {
            healer.outages = Outages::new(Some(REBUILD_DELAY));
        }
        let (cluster, down) = (&self.cluster, BTreeSet::from_iter(process.node().down()));
        healer
            .outages
            .observe(Duration::from_micros(self.now_us), cluster, |it| down.contains(&it));
        let load = NodeLoad { disk_capacity_bytes: 1, ..NodeLoad::default() };
        let loads = cluster.nodes().map(|node| (node.id, load)).collect();
        let command = healing::Plan::new(cluster, &healer.outages, &loads).command;

        let has_replicas = |node: &NodeId| cluster.keyspaces().any(|(_, it)| it.is_held_by(*node));
        let (rebuilding, empty): (_, BTreeSet<_>) =
            cluster.excluded().into_iter().partition(has_replicas);
        let previous = std::mem::replace(&mut healer.rebuilding, rebuilding);
        let finished_count = previous.intersection(&empty).count();
        self.count_healing("rebuild finished", finished_count);
        if let Some(command @ HealingCommand::Exclude { excluded, readmitted }) = &command {
            self.change_cluster(command, |cluster| cluster.apply_healing(command).is_ok());
            self.count_healing("rebuild started", excluded.len().min(1));
            self.count_healing("node readmitted", readmitted.len());
        }
    }

    fn count_healing(&mut self, name: &'static str, count: usize) {
        if count > 0 {
            *self.fault_counts.entry(name).or_default() += count as u64;
        }
    }

    /// Returns the nodes whose process is down.
    pub(super) fn stopped_nodes(&self) -> BTreeSet<NodeId> {
        self.machines.iter().filter(|(_, it)| it.node.is_none()).map(|(id, _)| *id).collect()
    }
}
