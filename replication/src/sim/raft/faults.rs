//! The faults of a Raft run: the simulator's own, within what a Raft group must survive, and
//! targeted ones.
//!
//! | trigger | targeted fault | what it exposes |
//! | --- | --- | --- |
//! | a write is acknowledged | all replicas lose power | a missing sync |
//! | a write is acknowledged | the leader crashes | a new leader that lacks the write |
//! | a linearizable read | the leader is paused and deposed, then gets old messages | stale reads |
//! | a tablet switches | its old and new replicas are partitioned | unsafe changes of the voters |
//! | a snapshot starts | witnesses scan through its receiver | reads of incomplete data |
//! | a replacement | all replicas but a stale one are destroyed | unreported losses |

use super::commit_faults::CommitFaults;
use super::event::RaftEvent;
use super::history::{Call, Partition};
use super::keys::{EXPIRING, KEYSPACES, PARTITIONS, is_splitting, keyspace, tablet_of};
use crate::base::ids::{Epoch, KeyspaceId, NodeId, RangeId};
use crate::cluster::{Command, Feature, HealingCommand, Phase, Tablet};
use crate::node::Input;
use crate::placement::ReplicationFactor;
use crate::raft::inspect::group_key;
use crate::sim::Fault;
use crate::sim::run::{DATACENTERS, SimEvent, Simulation};
use crate::storage::{ColumnFamily, Keys, Span, StoreRequest};
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::LazyLock;

/// The number of delivered messages that are kept for replay.
const RECENT_MESSAGE_COUNT: usize = 200;
/// The time in which the other replicas replace a silent leader.
const ELECTION_US: u64 = 2_200_000;
/// The least time between targeted faults, in which the cluster makes progress.
const TARGETED_PAUSE_US: u64 = 1_500_000;

/// The names under which the faults are also counted while a keyspace splits.
static DURING_SPLIT: LazyLock<[String; Fault::ALL.len()]> =
    LazyLock::new(|| Fault::ALL.map(|fault| format!("{} during a split", fault.name())));

#[derive(Debug)]
pub(super) struct Faults {
    pub(super) commits: CommitFaults,
    /// The latest messages, as (delivery time, sender, receiver, payload).
    recent_messages: VecDeque<(u64, NodeId, NodeId, Bytes)>,
    /// The epoch up to which tablets have been inspected for switches.
    epoch: Epoch,
    next_targeted_us: u64,
    /// A node has a corrupt log or other corrupt state, which may make a replica unusable.
    has_corrupt_state: bool,
    pub(super) removes_majorities: bool,
}

pub(super) fn count(sim: &mut Simulation<'_>, name: &'static str) {
    sim.log_event(|| format!("fault: {name}"));
    *sim.fault_counts.entry(name).or_default() += 1;
}

fn others(sim: &Simulation<'_>, nodes: &[NodeId]) -> Vec<NodeId> {
    sim.machines.keys().copied().filter(|node| !nodes.contains(node)).collect()
}

fn tablets<'a>(sim: &'a Simulation<'_>) -> impl Iterator<Item = &'a Tablet> {
    sim.cluster.keyspaces().flat_map(|(_, it)| it.tablets()).map(|(_, tablet)| tablet)
}

impl Faults {
    pub(super) fn start(sim: &mut Simulation<'_>, removes_majorities: bool) -> Faults {
        sim.schedule(1_500_000, SimEvent::Raft(RaftEvent::InjectFault));
        sim.schedule(sim.plan.chaos_us, SimEvent::Heal);
        Faults {
            commits: CommitFaults::default(),
            recent_messages: VecDeque::new(),
            epoch: Epoch(0),
            next_targeted_us: 0,
            has_corrupt_state: false,
            removes_majorities,
        }
    }

    /// Injects a random fault from the plan, and schedules the next injection.
    pub(super) fn inject_random(&mut self, sim: &mut Simulation<'_>) {
        let pause_us = 100_000 + sim.random.below(1_400_000);
        sim.schedule(pause_us, SimEvent::Raft(RaftEvent::InjectFault));
        let node = sim.random_node();
        self.inject_any(sim, node);
    }

    /// Injects a random fault from the plan. A fault that affects one node affects `node`.
    pub(super) fn inject_any(&mut self, sim: &mut Simulation<'_>, node: NodeId) {
        let fault = sim.random.pick(&sim.plan.faults).filter(|_| sim.machines.contains_key(&node));
        let Some(&fault) = fault else { return };
        let fired = |sim: &Simulation<'_>| sim.fault_counts.get(fault.name()).copied();
        let (earlier, is_splitting) = (fired(sim), is_splitting(&sim.cluster));
        self.inject(sim, fault, node);
        if is_splitting && fired(sim) > earlier {
            count(sim, &DURING_SPLIT[fault as usize]);
        }
    }

    fn inject(&mut self, sim: &mut Simulation<'_>, fault: Fault, node: NodeId) {
        sim.log_event(|| format!("fault: {} may hit {node}", fault.name()));
        let (name, was_injected) = match fault {
            Fault::Replace if self.removes_majorities && sim.random.per_mille(300) => {
                return Faults::leave_stale_survivor(sim, 1_200_000);
            }
            Fault::Replace => {
                (fault.name(), sim.corrupted_node.is_none() && self.replace(sim, node))
            }
            Fault::Damage => (fault.name(), self.damage(sim, node)),
            Fault::Reweigh | Fault::Join if sim.random.per_mille(400) => {
                let keyspace = KEYSPACES[usize::from(sim.random.per_mille(300))];
                ("factor change", Faults::change_factor(sim, keyspace))
            }
            Fault::Leave if Faults::remove_drained(sim) => ("drained node removed", true),
            _ => return sim.inject_fault(fault, node),
        };
        if was_injected {
            count(sim, name);
        }
    }

    /// Does nothing after damage, because the damaged replica could become the only one.
    fn change_factor(sim: &mut Simulation<'_>, id: KeyspaceId) -> bool {
        let factor = ReplicationFactor::Total(1 + sim.random.below(5) as u16);
        if sim.corrupted_node.is_some() || keyspace(&sim.cluster, id).settings().factor == factor {
            return false;
        }
        if sim.healer.is_none() {
            return sim.apply_command(&Command::SetFactor { keyspace: id, factor });
        }
        let command = HealingCommand::SetFactor { keyspace: id, factor, down: sim.stopped_nodes() };
        sim.change_cluster(&command, |cluster| cluster.apply_healing(&command).is_ok())
    }

    /// Destroys `node` and adds a replacement, unless a tablet would lose a required majority.
    fn replace(&self, sim: &mut Simulation<'_>, node: NodeId) -> bool {
        let remains = |other| other != node && sim.cluster.node(other).is_some();
        let is_fatal = tablets(sim).any(|it| it.has_lost_majority(remains));
        if is_fatal && !self.removes_majorities {
            return false;
        }
        let datacenter = DATACENTERS[sim.datacenter(node)];
        // The replication factor may leave no node to spare.
        let remove = Command::RemoveNode { node, is_dead: true };
        let joins_first = sim.cluster.clone().apply(&remove).is_err();
        if joins_first {
            sim.join(datacenter);
        }
        if !sim.apply_command(&remove) {
            return false;
        }
        sim.crash(node, true); // With a power loss.
        sim.machines.remove(&node);
        joins_first || sim.join(datacenter).is_some()
    }

    /// Lets a replica fall behind, and then destroys the others, so that a recovery loses writes.
    pub(super) fn leave_stale_survivor(sim: &mut Simulation<'_>, lag_us_max: u64) {
        let (id, tablet) = tablet_of(&sim.cluster, PARTITIONS[0]);
        let mut doomed = keyspace(&sim.cluster, id).tablet(tablet).members().read.to_vec();
        Faults::isolate(sim, doomed.pop().as_slice());
        let delay_us = 300_000 + sim.random.below(lag_us_max);
        sim.schedule(delay_us, SimEvent::Raft(RaftEvent::Destroy(doomed)));
        sim.schedule(delay_us, SimEvent::RestoreNetwork);
    }

    pub(super) fn destroy(&self, sim: &mut Simulation<'_>, nodes: Vec<NodeId>) {
        for node in nodes {
            if sim.corrupted_node.is_none()
                && sim.machines.contains_key(&node)
                && self.replace(sim, node)
            {
                count(sim, "current replica destroyed");
            }
        }
    }

    /// Replaces the corrupted node if it has restarted with an unusable replica, as an operator
    /// must. Corruption that is found while a replica runs is repaired without help.
    pub(super) fn replace_unusable(&self, sim: &mut Simulation<'_>) {
        let Some(node) = sim.corrupted_node.filter(|_| self.has_corrupt_state) else { return };
        let process = sim.machines.get(&node).and_then(|machine| machine.node.as_ref());
        let Some(process) = process else { return };
        let expected = tablets(sim).filter(|it| it.members().contains(node)).count() as u64;
        if process.gauge("raft unusable") > 0
            && process.gauge("raft replicas") < expected
            && self.replace(sim, node)
        {
            count(sim, "unusable node replaced");
        }
    }

    fn remove_drained(sim: &mut Simulation<'_>) -> bool {
        let drained = sim.cluster.nodes().filter(|it| it.weight == 0).map(|it| it.id);
        let node = drained
            .filter(|node| !sim.cluster.keyspaces().any(|(_, it)| it.is_held_by(*node)))
            .min();
        let Some(node) = node else { return false };
        let is_removed = sim.apply_command(&Command::RemoveNode { node, is_dead: false });
        if is_removed {
            sim.crash(node, false);
            sim.machines.remove(&node);
        }
        is_removed
    }

    /// Corrupts a record, a log entry or other state on `node`, if every tablet has 2 other
    /// replicas. Only one node per run is corrupted.
    fn damage(&mut self, sim: &mut Simulation<'_>, node: NodeId) -> bool {
        let id = KEYSPACES[usize::from(sim.random.per_mille(300))];
        if sim.has_pending_moves()
            || tablets(sim).any(|it| it.members().read.len() < 3)
            || sim.corrupted_node.is_some_and(|corrupted| corrupted != node)
        {
            return false;
        }
        let family = match sim.random.per_mille(400) {
            true => ColumnFamily::EngineState(id),
            false => ColumnFamily::Records(id),
        };
        // The first key of a tablet's state holds its votes, which are read only by a restart.
        let hits_votes = family != ColumnFamily::Records(id) && sim.random.per_mille(400);
        let keyspace = keyspace(&sim.cluster, id);
        let group_count =
            2 * keyspace.settings().tablets.count() - keyspace.first_tablets().count();
        let votes_key =
            hits_votes.then(|| group_key(RangeId(sim.random.below(group_count.into()) as u32)));
        let (seed, delay_us) = (sim.random.next_u64(), sim.random.below(4_000_000));
        let key = sim.machines.get_mut(&node).and_then(|machine| {
            let store = machine.store.as_deref()?;
            machine.corrupt_records.corrupt_random_record(
                store,
                &[family],
                votes_key.as_ref(),
                seed,
            )
        });
        let Some(key) = key else { return false };
        sim.corrupted_node = Some(node);
        if hits_votes {
            sim.crash(node, false);
            sim.schedule(10_000, SimEvent::Start(node));
        }
        self.has_corrupt_state |= family != ColumnFamily::Records(id);
        sim.schedule(delay_us, SimEvent::Raft(RaftEvent::Scrub(node, family, key)));
        true
    }

    /// Reports a key that is still corrupt to all shards of its node, as a server's scrub does.
    pub(super) fn scrub(sim: &mut Simulation<'_>, node: NodeId, family: ColumnFamily, key: Bytes) {
        let read = StoreRequest::read(family, Keys::from([key.clone()]));
        let machine = sim.machines.get(&node);
        let Some(machine) = machine.filter(|it| it.corrupt_records.reads_corrupt_record(&read))
        else {
            return;
        };
        let process = machine.node.as_ref().filter(|_| machine.paused_until_us <= sim.now_us);
        let span = Span::prefix(&key);
        for index in 0..process.map_or(0, |process| process.shards.len()) {
            sim.step_shard(node, Some(index), Input::Corruption { family, span: span.clone() });
        }
        sim.schedule(2_000_000, SimEvent::Raft(RaftEvent::Scrub(node, family, key)));
    }

    /// Called before each event. Remembers messages, and may partition a tablet that has switched.
    pub(super) fn observe(&mut self, sim: &mut Simulation<'_>) {
        while sim.is_fault_phase && self.commits.intercept(sim) {}
        if !sim.is_fault_phase || sim.plan.ambushes == 0 {
            return;
        }
        if let Some(((at_us, _), SimEvent::Deliver(from, to, message))) =
            sim.queue.first_key_value()
        {
            if self.recent_messages.len() == RECENT_MESSAGE_COUNT {
                self.recent_messages.pop_front();
            }
            self.recent_messages.push_back((*at_us, *from, *to, message.clone()));
        }
        let previous = std::mem::replace(&mut self.epoch, sim.cluster.epoch());
        if previous != self.epoch && sim.plan.faults.contains(&Fault::Partition) {
            let old = tablets(sim)
                .filter(|it| it.phase() == Phase::Switched)
                .find(|it| it.members().since > previous)
                .map(|it| it.sources().to_vec());
            if let Some(old) = old.filter(|_| sim.random.per_mille(400)) {
                Faults::partition_after_switch(sim, old);
            }
        }
    }

    /// Soon cuts some of the `old` replicas off from the other nodes and from the metadata log.
    fn partition_after_switch(sim: &mut Simulation<'_>, mut old: Vec<NodeId>) {
        old.retain(|_| sim.random.per_mille(600));
        let (delay_us, duration_us) = (1000 << sim.random.below(8), sim.random.below(3_000_000));
        sim.schedule(delay_us, SimEvent::Raft(RaftEvent::Isolate(old)));
        sim.schedule(delay_us + duration_us, SimEvent::RestoreNetwork);
        count(sim, "partition after switch");
    }

    pub(super) fn scan_during_snapshot(sim: &mut Simulation<'_>, node: NodeId) {
        for partition in PARTITIONS {
            let delay_us = 500 << sim.random.below(6);
            sim.schedule(delay_us, SimEvent::Raft(RaftEvent::ScanThrough(partition, node)));
        }
    }

    pub(super) fn isolate(sim: &mut Simulation<'_>, nodes: &[NodeId]) {
        sim.network.partition(nodes, &others(sim, nodes), false); // In both directions.
        sim.network.cut_from_log.extend(nodes);
    }

    /// May inject a targeted fault after `call`, which has just ended.
    pub(super) fn after_call(&mut self, sim: &mut Simulation<'_>, call: &Call) {
        if call.response().is_none()
            || call.is_session_read()
            || call.partition == EXPIRING
            || !sim.random.per_mille(sim.plan.ambushes)
        {
            return;
        }
        self.hit_group(sim, call.partition, call.committed_version().is_some());
    }

    /// Crashes replicas of a partition that `has_written`, or else deposes its leader. Returns
    /// false if the plan lacks such faults, or if the last one is too recent.
    pub(super) fn hit_group(
        &mut self,
        sim: &mut Simulation<'_>,
        partition: Partition,
        has_written: bool,
    ) -> bool {
        let (id, tablet) = tablet_of(&sim.cluster, partition);
        let replicas: Vec<NodeId> =
            keyspace(&sim.cluster, id).tablet(tablet).members().all().collect();
        let has = |fault| sim.plan.faults.contains(&fault);
        let (has_power_loss, has_kill) = (has(Fault::PowerLoss), has(Fault::Kill));
        let has_partition = has(Fault::Partition) || has(Fault::Pause);
        match has_written {
            _ if sim.now_us < self.next_targeted_us => return false,
            true if has_power_loss => {
                // The replicas that restart first elect a leader without the others.
                for node in replicas {
                    sim.crash(node, true);
                    let delay_max_us = if sim.random.per_mille(400) { 3_000_000 } else { 100_000 };
                    let delay_us = sim.random.below(delay_max_us);
                    sim.schedule(delay_us, SimEvent::Start(node));
                }
                count(sim, "power loss of all replicas");
            }
            true if has_kill => {
                sim.crash(replicas[0], false);
                let delay_us = sim.random.below(3_000_000);
                sim.schedule(delay_us, SimEvent::Start(replicas[0]));
                count(sim, "leader killed");
            }
            false if has_partition && replicas.len() > 2 => {
                self.depose(sim, replicas[0], partition);
            }
            _ => return false,
        }
        self.next_targeted_us = sim.now_us + ELECTION_US + TARGETED_PAUSE_US;
        true
    }

    /// Pauses and isolates `leader` until its successor has accepted a write. When it resumes, it
    /// receives a read, and duplicates of the messages that it received last.
    fn depose(&mut self, sim: &mut Simulation<'_>, leader: NodeId, partition: Partition) {
        let Some(machine) = sim.machines.get_mut(&leader) else { return };
        let resume_us = ELECTION_US + 100_000;
        machine.paused_until_us = sim.now_us + resume_us;
        Faults::isolate(sim, &[leader]);
        sim.outage_end_us = sim.now_us + resume_us + 100_000;
        sim.schedule(resume_us + 100_000, SimEvent::RestoreNetwork);
        for delay_us in [ELECTION_US - 700_000, ELECTION_US] {
            let event = RaftEvent::WriteThrough(partition, others(sim, &[leader]));
            sim.schedule(delay_us, SimEvent::Raft(event));
        }
        if sim.cluster.allows(Feature::RaftRepair) {
            self.commits.await_deposed(sim.now_us + resume_us);
            let event = RaftEvent::TransactThrough(partition, others(sim, &[leader]));
            sim.schedule(ELECTION_US - 100_000, SimEvent::Raft(event));
        }
        // Scheduled now, the read precedes the timers that expire during the pause.
        sim.schedule(resume_us, SimEvent::Raft(RaftEvent::ReadThrough(partition, leader)));
        for (at_us, from, to, message) in &self.recent_messages {
            if *to == leader && sim.now_us + resume_us < at_us + sim.network.message_age_max_us {
                let delay_us = resume_us + sim.random.below(2000).saturating_sub(1000);
                sim.schedule(delay_us, SimEvent::Deliver(*from, leader, message.clone()));
            }
        }
        count(sim, "leader deposed");
    }
}
