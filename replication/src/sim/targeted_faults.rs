//! Targeted fault injection: faults that are timed to hit the protocol at its most vulnerable
//! points.
//!
//! A random fault rarely falls between a premature response and the end of the work that the
//! response should have waited for, or between two phases of a tablet move. This module therefore
//! injects faults right after:
//!
//! - Some responses, especially those whose data is missing on some replicas. The fault removes a
//!   copy that the response relied on.
//! - Some switches of a tablet to its new replicas.
//!
//! [`Plan::ambushes`](super::Plan::ambushes) sets the rate of the first kind. Extra clients, the
//! *witnesses*, then access the same key through other nodes.
//!
//! The module also checks responses directly against the replicas' stores
//! ([`Simulation::check_replicas`]). A client could observe the same violations, but only if its
//! next request happened to reach the right replica.

use super::faults::Fault;
use super::history::{Operation, WorkloadKind};
use super::run::{DATACENTERS, SimEvent, Simulation};
use super::splits::Trigger;
use crate::base::ids::NodeId;
use crate::base::token::Token;
use crate::cluster::{Cluster, Phase};
use crate::quorum::level::is_reached;
use crate::storage::{ColumnFamily, StoreRequest, StoreResponse};
use crate::version::{CausalContext, Record};
use std::collections::BTreeSet;

/// A targeted fault drops the coordinator's messages that would arrive within this time.
const IN_FLIGHT_US: u64 = 1000;

/// The number of witnesses: extra clients that only verify the responses that other clients
/// received.
pub(super) const WITNESS_COUNT: usize = 2;

/// An operation that has just completed, and the state of its key's replicas.
#[derive(Clone, Debug)]
pub(super) struct CompletedOperation {
    /// The node that responded.
    pub(super) node: NodeId,
    pub(super) operation: Operation,
    /// Running replicas that have all writes in the response's causal context.
    pub(super) up_to_date_replicas: Vec<NodeId>,
    /// Running replicas that lack some of those writes.
    pub(super) stale_replicas: Vec<NodeId>,
    /// Whether to inject a fault after this response.
    pub(super) injects_fault: bool,
}

impl Simulation<'_> {
    /// Determines which replicas have all writes in `causal_context`, and records a violation if
    /// they are too few for the operation's consistency level. A replica that is down or corrupt
    /// cannot be inspected, so it counts toward the level.
    fn check_replicas(
        &mut self,
        completed: &mut CompletedOperation,
        causal_context: &CausalContext,
    ) {
        let (workload, number) = (completed.operation.discipline, completed.operation.key);
        let key = super::clients::key(workload, number);
        let keyspace = self.siblings_keyspace;
        let Ok(state) = self.cluster.keyspace(keyspace) else { return };
        let replicas = state.tablet(state.tablet_of(key.token())).members();
        for node in replicas.all() {
            let store = self.machines.get(&node).and_then(|machine| machine.store.as_deref());
            let Some(store) = store.filter(|_| self.corrupted_node != Some(node)) else { continue };
            let request =
                StoreRequest::read(ColumnFamily::Records(keyspace), [key.stored().clone()].into());
            let Ok(StoreResponse::Values(values)) = store.execute(&request) else { continue };
            let record = values[0].as_ref().and_then(|value| Record::decode_stored(value).ok());
            match record.is_some_and(|record| record.context().covers_all(&causal_context.context))
            {
                true => completed.up_to_date_replicas.push(node),
                false => completed.stale_replicas.push(node),
            }
        }
        // A coordinator with an older cluster state legitimately counts the old replicas. Therefore
        // check only operations that began after all nodes reached the current epoch.
        let epoch = self.cluster.epoch();
        let nodes = self.machines.values().filter_map(|machine| machine.node.as_ref());
        let mut epochs = nodes.map(|node| node.epoch());
        self.agreed_epoch = match self.agreed_epoch {
            _ if epochs.any(|node_epoch| node_epoch != epoch) => None,
            Some((since, at_us)) if since == epoch => Some((since, at_us)),
            _ => Some((epoch, self.now_us)),
        };
        let is_epoch_agreed =
            self.agreed_epoch.is_some_and(|agreed| completed.operation.begin_us > agreed.1);
        let datacenter = |node| Some(DATACENTERS[self.datacenter(node)]);
        let (level, local_datacenter) = (completed.operation.level, datacenter(completed.node));
        let mut violation = None;
        for set in replicas.write_sets().filter(|_| is_epoch_agreed) {
            if !is_reached(level, set, datacenter, local_datacenter, |node| {
                !completed.stale_replicas.contains(&node)
            }) {
                let now_ms = self.now_us / 1000;
                let message = format!(
                    "{workload:?} {number}: the response of {} at {now_ms} ms ({:?}) is backed by \
                     too few of the replicas {set:?}: {:?} lack the data",
                    completed.node, completed.operation.outcome, completed.stale_replicas
                );
                violation = Some(message);
            }
        }
        self.violation = self.violation.take().or(violation);
    }

    /// Checks a response that returned or wrote a value, and may schedule a targeted fault.
    pub(super) fn inspect_response(
        &mut self,
        client: usize,
        mut completed: CompletedOperation,
        causal_context: &CausalContext,
    ) {
        if !self.is_fault_phase || self.plan.ambushes == 0 {
            return;
        }
        self.check_replicas(&mut completed, causal_context);
        let rate_multiplier = if completed.stale_replicas.is_empty() { 1 } else { 10 };
        completed.injects_fault = self.random.per_mille(rate_multiplier * self.plan.ambushes);
        // While the responding node is partitioned, the witnesses keep reading from alternate
        // sides.
        let is_cut = self.network.cut_links.iter().any(|(from, _)| *from == completed.node);
        let keeps_probing = client >= self.plan.clients && is_cut;
        if completed.injects_fault || keeps_probing {
            self.schedule(0, SimEvent::TargetedFault(Box::new(completed)));
        }
    }

    /// Injects the fault chosen for a response, if any, then has the idle witnesses read the key
    /// through other nodes.
    pub(super) fn inject_after_response(&mut self, completed: &CompletedOperation) {
        if !self.is_fault_phase {
            return;
        }
        if completed.injects_fault && self.inject_targeted_fault(completed) {
            *self.fault_counts.entry("ambush").or_default() += 1;
            self.trigger_split(Trigger::Fault);
        }
        let (workload, number) = (completed.operation.discipline, completed.operation.key);
        for witness in self.plan.clients..self.plan.clients + WITNESS_COUNT {
            if self.clients[witness].is_none() {
                let others = self.machines.keys().copied().filter(|node| *node != completed.node);
                let others: Vec<NodeId> = others.collect();
                let is_cut =
                    |node: &NodeId| self.network.cut_links.contains(&(completed.node, *node));
                let cut: Vec<NodeId> = others.iter().copied().filter(is_cut).collect();
                self.next_targets = if cut.is_empty() { others } else { cut };
                let level = self.read_level(workload);
                let operation = Operation::begin(workload, number, level, self.now_us);
                self.read(witness, operation, false);
            }
        }
    }

    fn inject_targeted_fault(&mut self, completed: &CompletedOperation) -> bool {
        let faults = [Fault::Kill, Fault::PowerLoss, Fault::OneWay, Fault::Damage];
        let faults = faults.into_iter().filter(|fault| self.plan.faults.contains(fault));
        let faults: Vec<Fault> = faults.collect();
        let Some(&fault) = self.random.pick(&faults) else { return false };
        let holding = &completed.up_to_date_replicas;
        let Some(&node) = self.random.pick(holding) else { return false };
        let duration_us = 5000 + self.random.below(self.plan.fault_us / 2);
        self.drop_in_flight_messages(completed.node);
        let stale_replica =
            completed.stale_replicas.first().copied().filter(|_| self.random.per_mille(500));
        if let (Fault::Kill | Fault::PowerLoss, Some(stale_replica)) = (fault, stale_replica) {
            // Keep a replica that missed the write down until tombstones can be purged. Also
            // restart the coordinator, so that it loses its in-memory record of what that replica
            // missed.
            let retry_us = u64::from(self.plan.retry_ms) * 1000;
            let downtime_us = retry_us + 2_000_000 + self.random.below(2_000_000);
            self.schedule(downtime_us, SimEvent::Start(stale_replica));
            self.schedule(20_000, SimEvent::Start(completed.node));
            self.crash(completed.node, false); // Without a power loss.
            return self.crash(stale_replica, fault == Fault::PowerLoss);
        }
        match fault {
            Fault::OneWay => {
                let others = self.machines.keys().copied().filter(|candidate| *candidate != node);
                let others: Vec<NodeId> = others.collect();
                self.network.partition(&[node], &others, false);
                self.schedule(duration_us, SimEvent::RestoreNetwork);
                true
            }
            // Corrupt the record on one replica, and crash another replica that has it.
            Fault::Damage => {
                let key =
                    super::clients::key(completed.operation.discipline, completed.operation.key);
                let other = holding.iter().copied().find(|candidate| *candidate != node);
                let was_injected = self.corrupt_record(node, Some(&key));
                if let Some(other) = other.filter(|_| was_injected) {
                    self.crash(other, false);
                    self.schedule(duration_us, SimEvent::Start(other));
                }
                was_injected
            }
            _ => {
                self.schedule(duration_us, SimEvent::Start(node));
                self.crash(node, fault == Fault::PowerLoss)
            }
        }
    }

    /// Drops the messages from `node` that are about to be delivered.
    fn drop_in_flight_messages(&mut self, node: NodeId) {
        let until = (self.now_us + IN_FLIGHT_US, 0);
        let lost = self.queue.range(..until);
        let lost =
            lost.filter(|(_, event)| matches!(event, SimEvent::Deliver(from, ..) if *from == node));
        let lost: Vec<(u64, u64)> = lost.map(|(queue_key, _)| *queue_key).collect();
        lost.iter().for_each(|queue_key| drop(self.queue.remove(queue_key)));
    }

    /// Replays the requests that `node` forwarded, after it rejected a write. A rejected write must
    /// not take effect later.
    pub(super) fn replay_rejected_write(&mut self, node: NodeId) {
        if self.is_fault_phase && self.plan.faults.contains(&Fault::Echo) {
            for (delay_us, (from, to, message)) in
                self.network.replays_from(node, self.now_us, &mut self.random)
            {
                self.schedule(delay_us, SimEvent::Deliver(from, to, message));
            }
        }
    }

    /// After a cluster change, replays old messages to each node that is joining a replica set.
    /// They may date from an earlier time when the node was a replica.
    pub(super) fn replay_to_joining_replicas(&mut self) {
        if !self.is_fault_phase || !self.plan.faults.contains(&Fault::Echo) {
            return;
        }
        let epoch = self.cluster.epoch();
        let tablets = self.cluster.keyspaces().flat_map(|(_, keyspace)| keyspace.tablets());
        let changed = tablets.filter(|(_, tablet)| tablet.members().since == epoch);
        let joining: BTreeSet<NodeId> = changed.flat_map(|(_, tablet)| tablet.copying()).collect();
        for node in joining {
            for (delay_us, (from, to, message)) in
                self.network.replays_to(node, self.now_us, &mut self.random)
            {
                self.schedule(delay_us, SimEvent::Deliver(from, to, message));
            }
        }
    }

    /// After a cluster change that switches a tablet to its new replicas, may partition the
    /// outgoing replicas and some other nodes away before they learn of the switch. One witness
    /// then writes on the up-to-date side, and the witnesses read on both sides.
    pub(super) fn partition_after_switch(&mut self, previous: &Cluster) {
        if !self.is_fault_phase || !self.plan.faults.contains(&Fault::Partition) {
            return;
        }
        let Ok(keyspace) = previous.keyspace(self.siblings_keyspace) else { return };
        let copying = keyspace.tablets().filter(|(_, current)| current.phase() == Phase::Copying);
        let switched = copying.filter(|(tablet, state)| {
            let token = Token(*keyspace.settings().tablets.tokens(*tablet).start());
            let read_replicas = self
                .cluster
                .keyspace(self.siblings_keyspace)
                .map(|current| current.tablet(current.tablet_of(token)).members().read);
            read_replicas.is_ok_and(|read_replicas| read_replicas == state.members().write[1])
        });
        let Some((tablet, state)) = switched.last() else { return };
        if !self.random.per_mille(700) {
            return;
        }
        let [old, new] = state.members().write;
        let mut staying_count = 0;
        let mut is_behind = |node: &NodeId| match (old.contains(node), new.contains(node)) {
            (true, false) => true,
            (false, true) => false,
            // Alternate the replicas that stay, so that both sides can have a majority.
            (true, true) => {
                staying_count += 1;
                staying_count % 2 == 1
            }
            _ => self.random.per_mille(500),
        };
        let nodes: Vec<NodeId> = self.machines.keys().copied().collect();
        let (behind, ahead): (Vec<NodeId>, Vec<NodeId>) =
            nodes.into_iter().partition(&mut is_behind);
        self.network.partition(&behind, &ahead, false); // In both directions.
        self.network.cut_from_log.extend(behind);
        let duration_us = 300_000 + self.random.below(self.plan.fault_us / 2);
        self.schedule(duration_us, SimEvent::RestoreNetwork);
        *self.fault_counts.entry("ambushed switch").or_default() += 1;
        let keys = (0..3).map(|key| (WorkloadKind::Values, key));
        let keys = keys.chain((0..2).map(|key| (WorkloadKind::Register, key)));
        let is_in_tablet = |key: &(WorkloadKind, u64)| {
            keyspace.tablet_of(super::clients::key(key.0, key.1).token()) == tablet
        };
        let keys: Vec<(WorkloadKind, u64)> = keys.filter(is_in_tablet).collect();
        if let Some(&key) = self.random.pick(&keys) {
            let delay_us = 20_000 + self.random.below(100_000);
            // Write the key, then read it.
            self.schedule(delay_us, SimEvent::Probe(key, ahead.clone(), true));
            self.schedule(delay_us + 5000, SimEvent::Probe(key, ahead, false));
        }
    }

    /// Has a witness write or read `key` through one of `nodes`.
    pub(super) fn probe(&mut self, key: (WorkloadKind, u64), nodes: Vec<NodeId>, writes: bool) {
        let witness = self.plan.clients + usize::from(!writes);
        if !self.is_fault_phase || self.clients[witness].is_some() {
            return;
        }
        self.next_targets = nodes;
        if writes {
            self.blind_write(witness, key);
        } else {
            let operation = Operation::begin(key.0, key.1, self.read_level(key.0), self.now_us);
            self.read(witness, operation, false);
        }
    }
}
