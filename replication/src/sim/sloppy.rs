//! Runs with sloppy quorums: their plans, their extra faults, and their checks.
//!
//! In such a run, most operations use a second set of keys, which share tablets with the strict
//! ones. Most requests for those keys are sloppy. Their reads may be stale, so only the reads after
//! convergence are checked for lost and revived values. [`duplicates`](super::duplicates) defines
//! the one exception.

use super::Plan;
use super::SimRandom;
use super::check;
use super::faults::Fault;
use super::history::{Operation, Outcome, WorkloadKind};
use super::run::{SimEvent, Simulation};
use crate::base::ids::{NodeId, TabletId};
use crate::quorum::system_keys;
use crate::request::QuorumMode;
use crate::storage::{ColumnFamily, Span};

/// Keys from this number on are used with sloppy quorums.
const FIRST_SLOPPY_KEY: u64 = 100;

/// The prefix of the system keys of held records.
pub(super) const HELD_RECORD_PREFIX: &[u8] = &[system_keys::HELD_RECORD];

/// The name of an outage in [`Report::fired`](super::Report::fired).
const OUTAGE: &str = "replica outage";

impl Plan {
    /// Generates a random plan for [`simulate_sloppy`](super::simulate_sloppy). It has enough nodes
    /// for substitutes, and lasts long enough for sloppy writes to be purged.
    pub fn sloppy_from_seed(seed: u64) -> Plan {
        let (plan, mut random) = (Plan::from_seed(seed), SimRandom::new(!seed));
        let nodes = if plan.datacenters > 1 { 8 } else { (5 + random.below(3)).min(6) };
        let chaos_us = 5_000_000 + plan.chaos_us * 3 / 2;
        // Clients spend much of an outage waiting for timeouts.
        let clients = if plan.pause_us < 100_000 { plan.clients } else { 3 * plan.clients };
        Plan { nodes, clients, chaos_us, retry_ms: 1500 + random.below(500) as u32, ..plan }
    }
}

impl Simulation<'_> {
    /// Chooses the key of a new operation, given its number among the strict keys.
    pub(super) fn choose_key(&mut self, workload: WorkloadKind, key: u64) -> u64 {
        let is_sloppy =
            self.is_sloppy() && workload != WorkloadKind::Register && self.random.per_mille(700);
        if is_sloppy { FIRST_SLOPPY_KEY + key } else { key }
    }

    /// Chooses the mode of a request. A write keeps its mode when it is retried.
    pub(super) fn quorum_mode(&self, operation: &Operation) -> QuorumMode {
        let number = operation.write.unwrap_or(self.last_request);
        match is_sloppy_key(operation) && self.is_fault_phase && !number.is_multiple_of(5) {
            true => QuorumMode::Sloppy,
            false => QuorumMode::Strict,
        }
    }

    /// Makes the next request avoid the nodes that are down, as a client with failover would.
    pub(super) fn prefer_running_nodes(&mut self) {
        if self.is_sloppy() && self.next_targets.is_empty() {
            let running = self.machines.iter().filter(|(_, machine)| machine.node.is_some());
            self.next_targets = running.map(|(id, _)| *id).collect();
        }
    }

    /// Takes some or all replicas of a tablet down, or cuts them off, for long enough to be
    /// noticed.
    pub(super) fn start_outage(&mut self) {
        let Ok(keyspace) = self.cluster.keyspace(self.siblings_keyspace) else { return };
        if !self.is_fault_phase {
            return;
        }
        let tablet = self.random.below(keyspace.settings().tablets.count().into());
        let mut replicas = keyspace.tablet(TabletId(tablet as u32)).members().read.to_vec();
        let mut survivor = None;
        for _ in 0..self.random.below(2) + u64::from(self.random.per_mille(100)) {
            survivor = Some(replicas.remove(self.random.below(replicas.len() as u64) as usize));
        }
        let duration_us = 3_500_000 + self.random.below(3_000_000);
        self.outage_end_us = self.now_us + duration_us;
        if self.random.per_mille(500) {
            let others = self.machines.keys().filter(|node| !replicas.contains(node));
            self.network.partition(&replicas, &others.copied().collect::<Vec<_>>(), false);
        } else {
            for node in replicas {
                let (loses_power, delay_us) =
                    (self.random.per_mille(500), self.random.below(800_000));
                self.crash(node, loses_power);
                self.schedule(duration_us + delay_us, SimEvent::Start(node));
            }
        }
        *self.fault_counts.entry(OUTAGE).or_default() += 1;
        self.schedule(duration_us, SimEvent::RestoreNetwork);
        self.schedule(duration_us - 600_000, SimEvent::EndOutage(survivor));
    }

    /// Just before the replicas return, removes copies that sloppy writes rely on: cuts the power
    /// of substitutes, and corrupts or destroys the `survivor` among the replicas if the plan
    /// allows.
    pub(super) fn end_outage(&mut self, survivor: Option<NodeId>) {
        if !self.is_fault_phase {
            return;
        }
        let survivor = survivor.filter(|node| self.machines.contains_key(node));
        if let Some(node) = survivor
            && self.plan.faults.contains(&Fault::Damage)
            && (0..4).all(|_| self.corrupt_record(node, None))
        {
            *self.fault_counts.entry(Fault::Damage.name()).or_default() += 1;
        }
        let absence_us = self.random.below(12_000_000);
        if self.random.per_mille(600) {
            let holders = self.machines.keys().copied().filter(|node| self.holds_records(*node));
            for node in holders.collect::<Vec<NodeId>>() {
                if self.random.per_mille(800) && self.crash(node, true) {
                    self.schedule(absence_us, SimEvent::Start(node));
                }
            }
        }
        if let Some(node) = survivor
            && self.plan.faults.contains(&Fault::Replace)
            && self.replace_node(node)
        {
            *self.fault_counts.entry(Fault::Replace.name()).or_default() += 1;
        }
        let pause_us = 900_000 + self.random.below(10_000_000);
        self.schedule(pause_us, SimEvent::StartOutage);
    }

    /// Returns true if the running node holds records as a substitute.
    pub(super) fn holds_records(&self, node: NodeId) -> bool {
        // The keys of their summaries start with 'u'.
        !self.scan_store(node, ColumnFamily::System, &Span::prefix(HELD_RECORD_PREFIX)).is_empty()
            || self.has_tablet_entry(node, b'u', |summary| !summary.is_empty())
    }

    /// Returns true if a write may have only 1 copy left, because a node has lost its data and a
    /// substitute has not handed back yet.
    pub(super) fn awaits_handback(&self) -> bool {
        let has_lost_data = self.fault_counts.contains_key(Fault::Replace.name());
        let may_hold = |(id, machine): (&NodeId, &super::run::Machine)| {
            machine.store.is_none() || self.holds_records(*id)
        };
        self.is_sloppy() && has_lost_data && self.machines.iter().any(may_hold)
    }

    /// Checks the history. The operations from `converged_us` on are the final reads.
    pub(super) fn check_history(&self, converged_us: u64) -> Result<(), String> {
        let (sloppy, strict): (Vec<Operation>, Vec<Operation>) =
            self.history.iter().cloned().partition(is_sloppy_key);
        check::check(&strict)?;
        let has_correct_clocks = !self.plan.faults.contains(&Fault::ClockJump);
        check::check_each_key(&sloppy, |workload, operations| {
            let is_final = |it: &&Operation| it.write.is_some() || it.begin_us >= converged_us;
            let operations: Vec<&Operation> = operations.iter().copied().filter(is_final).collect();
            match workload {
                WorkloadKind::Values | WorkloadKind::Local | WorkloadKind::Each => {
                    self.check_sloppy_values(&operations)
                }
                // Timestamps order these writes.
                WorkloadKind::Over if has_correct_clocks => check::overwrites(&operations),
                WorkloadKind::Last if has_correct_clocks => check::last_writer_wins(&operations),
                _ => Ok(()),
            }
        })
    }

    /// Removes the values that may return from each read, and applies [`check::values`]. That check
    /// still requires a write that has replaced each of them.
    fn check_sloppy_values(&self, operations: &[&Operation]) -> Result<(), String> {
        let mut operations: Vec<Operation> = operations.iter().copied().cloned().collect();
        for operation in &mut operations {
            if let Outcome::Read(values) = &mut operation.outcome {
                values.retain(|value| !self.duplicates.may_return(*value));
            }
        }
        check::values(&Vec::from_iter(&operations))
    }
}

pub(super) fn is_sloppy_key(operation: &Operation) -> bool {
    operation.key >= FIRST_SLOPPY_KEY
}
