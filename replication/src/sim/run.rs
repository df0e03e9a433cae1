//! The simulator's event loop, which executes a [`Plan`] and produces a [`Report`].

use super::binaries::Binary;
use super::bulk::BulkClients;
use super::clients::PendingRequest;
use super::corruption::CorruptRecords;
use super::duplicates::Duplicates;
use super::faults::Fault;
use super::healing::Healer;
use super::history::{Operation, WorkloadKind, WriteId};
use super::network::Network;
use super::process::Process;
use super::raft::{self, RaftEvent};
use super::splits::{SplitEvent, Splits};
use super::targeted_faults::{CompletedOperation, WITNESS_COUNT};
use super::upgrades::{UpgradeEvent, Upgrades};
use super::{NodeStores, Plan, Report, SimRandom, heads};
use crate::balance::MoveLimit;
use crate::base::ids::{Epoch, KeyspaceId, NodeId};
use crate::base::time::Timestamp;
use crate::cluster::{Cluster, Command};
use crate::node::{Input, Node};
use crate::protocol::{Now, Output, RequestId, Ticket};
use crate::request::Response;
use crate::storage::{
    Change, ReadLimit, Store, StoreError, StoreRequest, StoreResponse, matches_hashes,
};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The wall clock at simulated time 0, a date in 2026.
const WALL_MS: u64 = 1_790_000_000_000;
/// The simulated time within which the cluster must converge after the fault phase.
pub(super) const CONVERGENCE_TIMEOUT_US: u64 = 120_000_000;

/// The datacenter names. A plan with 1 datacenter uses only the first.
pub(super) const DATACENTERS: [&str; 2] = ["east", "west"];

/// An entry in the event queue.
#[derive(Debug)]
pub(super) enum SimEvent {
    /// A message arrives: (sender, receiver, payload).
    Deliver(NodeId, NodeId, Bytes),
    /// A shard receives a store response, or an event from another shard: (node, process number,
    /// shard, event).
    Internal(NodeId, u64, usize, Input),
    /// A sync completes, and a shard then receives its response. The fields are as for `Internal`.
    Sync(NodeId, u64, usize, Input),
    /// A load takes effect, later than the requests that followed it: (node, process number, shard,
    /// ticket, request).
    BulkLoad(NodeId, u64, usize, Ticket, StoreRequest),
    /// A node's timer expires: (node, process number).
    Wake(NodeId, u64),
    /// The client with this index starts its next operation.
    StartOperation(usize),
    /// The bulk client with this index continues its task, if it can.
    PollBulk(usize),
    TargetedFault(Box<CompletedOperation>),
    /// A witness client accesses a key: (key, nodes to choose from, whether to write).
    Probe((WorkloadKind, u64), Vec<NodeId>, bool),
    ClientTimeout(usize, RequestId),
    InjectFault,
    StartOutage,
    /// An outage is about to end. Holds a replica that was not part of it.
    EndOutage(Option<NodeId>),
    StartLongOutage,
    PlanHealing,
    RestoreNetwork,
    Start(NodeId),
    Propose(Command),
    /// A node receives a cluster state from the metadata log.
    Announce(NodeId, Box<Cluster>),
    /// The fault phase ends.
    Heal,
    Raft(RaftEvent),
    Split(SplitEvent),
    Upgrade(UpgradeEvent),
}

/// A simulated host. `node` and `store` are `None` while its process is down.
pub(super) struct Machine {
    pub(super) node: Option<Process>,
    pub(super) store: Option<Box<dyn Store>>,
    pub(super) binary: Binary,
    pub(super) corrupt_records: CorruptRecords,
    /// Incremented on every start and crash, so that events for an earlier process are dropped.
    pub(super) process_number: u64,
    pub(super) paused_until_us: u64,
    /// When the first input arrived that still waits for the end of a pause.
    deferred_since_us: Option<u64>,
    pub(super) disk_full_until_us: u64,
    pub(super) disk_slow_until_us: u64,
    pub(super) wall_offset_ms: i64,
    /// The offset of the process's monotonic clock from simulated time. It is random for each
    /// process.
    monotonic_offset_us: u64,
    /// The time of the scheduled wakeup, or `u64::MAX` if there is none.
    wake_us: u64,
}

/// The replication protocol that a run tests.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Protocol {
    StrictQuorums,
    /// Sloppy quorums beside strict ones.
    SloppyQuorums,
    Raft,
}

/// The state of one run.
pub(super) struct Simulation<'a> {
    pub(super) plan: Plan,
    pub(super) protocol: Protocol,
    /// The events that are due for the clients and faults of a Raft run.
    pub(super) raft_events: VecDeque<RaftEvent>,
    /// Set in a run with automatic rebuilds.
    pub(super) healer: Option<Healer>,
    pub(super) splits: Splits,
    /// Set in a run that mixes versions.
    pub(super) upgrades: Option<Upgrades>,
    /// The network is not restored before this time.
    pub(super) outage_end_us: u64,
    stores: &'a mut dyn NodeStores,
    pub(super) random: SimRandom,
    pub(super) now_us: u64,
    /// Pending events, by (time, event id).
    pub(super) queue: BTreeMap<(u64, u64), SimEvent>,
    last_event_id: u64,
    pub(super) machines: BTreeMap<NodeId, Machine>,
    pub(super) network: Network,
    /// The cluster state after all commands in the metadata log.
    pub(super) cluster: Cluster,
    pub(super) siblings_keyspace: KeyspaceId,
    pub(super) lww_keyspace: KeyspaceId,
    pub(super) clients: Vec<Option<PendingRequest>>,
    pub(super) bulk: BulkClients,
    /// The latest timestamp that each client has received, per keyspace.
    pub(super) latest_timestamps: BTreeMap<(usize, KeyspaceId), Timestamp>,
    /// The client that sent each request in flight.
    pub(super) requests: BTreeMap<RequestId, usize>,
    /// The latest response that a node gave in the same step as it received the request.
    pub(super) immediate_response: Option<Response>,
    pub(super) last_request: u64,
    pub(super) last_write: WriteId,
    pub(super) history: Vec<Operation>,
    /// Empty unless the run uses sloppy quorums.
    pub(super) duplicates: Duplicates,
    /// The values of each [`WorkloadKind::Bag`] key after convergence.
    pub(super) final_bag_values: BTreeMap<u64, BTreeSet<WriteId>>,
    pub(super) error_counts: BTreeMap<String, u64>,
    pub(super) fault_counts: BTreeMap<&'static str, u64>,
    /// A node that was destroyed, until its tablets have been re-replicated.
    pub(super) lost_node: Option<NodeId>,
    /// The only node on which this run corrupts records.
    pub(super) corrupted_node: Option<NodeId>,
    /// By how much the cluster time of a process was ever behind its wall clock.
    pub(super) time_lags_ms: BTreeMap<(NodeId, u64), u64>,
    /// The longest time for which pauses have delayed an input.
    pub(super) deferral_max_us: u64,
    pub(super) is_fault_phase: bool,
    /// If not empty, the next request goes to one of these nodes.
    pub(super) next_targets: Vec<NodeId>,
    /// The epoch of all running nodes and the time at which they were first seen to agree, or
    /// `None` if they disagree.
    pub(super) agreed_epoch: Option<(Epoch, u64)>,
    /// A violation that was detected while an event was handled.
    pub(super) violation: Option<String>,
    /// The event log of the key in [`Plan::watch`].
    pub(super) key_log: Vec<String>,
    /// The number of responses that counted substitutes.
    substituted_count: u64,
    message_count: u64,
    message_bytes: u64,
    trace_hash: u64,
}

fn may_use_reserve(request: &StoreRequest) -> bool {
    let (StoreRequest::Write { changes, .. } | StoreRequest::WriteIf { changes, .. }) = request
    else {
        return false;
    };
    changes.is_empty() || changes.contains(&Change::AllowReserve)
}

pub(super) fn wall_ms(now_us: u64) -> u64 {
    WALL_MS + now_us / 1000
}

impl<'a> Simulation<'a> {
    /// Starts the nodes of a cluster that has no keyspaces or clients yet.
    pub(super) fn new(
        plan: &Plan,
        stores: &'a mut dyn NodeStores,
        protocol: Protocol,
    ) -> Result<Simulation<'a>, String> {
        let mut simulation = Simulation {
            plan: plan.clone(),
            protocol,
            raft_events: VecDeque::new(),
            healer: None,
            splits: Splits::default(),
            upgrades: None,
            outage_end_us: 0,
            stores,
            random: SimRandom::new(plan.seed ^ 0x5eed),
            now_us: 1_000_000,
            queue: BTreeMap::new(),
            last_event_id: 0,
            machines: BTreeMap::new(),
            network: Network::new(
                plan.weather,
                u64::from(plan.retry_ms) * 900,
                protocol == Protocol::Raft,
            ),
            cluster: Cluster::default(),
            siblings_keyspace: KeyspaceId(0),
            lww_keyspace: KeyspaceId(0),
            clients: vec![None; plan.clients + WITNESS_COUNT],
            bulk: BulkClients::default(),
            latest_timestamps: BTreeMap::new(),
            requests: BTreeMap::new(),
            immediate_response: None,
            last_request: 0,
            last_write: 0,
            history: Vec::new(),
            duplicates: Duplicates::default(),
            final_bag_values: BTreeMap::new(),
            error_counts: BTreeMap::new(),
            fault_counts: BTreeMap::new(),
            lost_node: None,
            corrupted_node: None,
            is_fault_phase: true,
            next_targets: Vec::new(),
            agreed_epoch: None,
            violation: None,
            key_log: Vec::new(),
            substituted_count: 0,
            time_lags_ms: BTreeMap::new(),
            deferral_max_us: 0,
            message_count: 0,
            message_bytes: 0,
            trace_hash: 0,
        };
        for number in 0..plan.nodes as usize {
            let datacenter = DATACENTERS[number % plan.datacenters];
            simulation.join(datacenter).ok_or("failed to add a node")?;
        }
        Ok(simulation)
    }

    /// Unlike [`Cluster::is_moving`], this includes the tablets that wait for an excluded node.
    pub(super) fn has_pending_moves(&self) -> bool {
        self.cluster.keyspaces().any(|(_, keyspace)| keyspace.moves_left() > 0)
    }

    pub(super) fn is_sloppy(&self) -> bool {
        self.protocol == Protocol::SloppyQuorums
    }

    /// Fails the run, unless an earlier violation does.
    pub(super) fn report_violation(&mut self, violation: String) {
        self.violation.get_or_insert(violation);
    }

    /// Schedules an event `after_us` microseconds from now.
    pub(super) fn schedule(&mut self, after_us: u64, event: SimEvent) {
        self.last_event_id += 1;
        self.queue.insert((self.now_us + after_us, self.last_event_id), event);
    }

    /// Advances time to the next event and handles it.
    pub(super) fn process_next_event(&mut self) {
        let ((at_us, _), event) =
            self.queue.pop_first().expect("node timers keep the event queue non-empty");
        self.now_us = at_us;
        match event {
            SimEvent::Deliver(from, to, message) => {
                if let Some(message) = self.receive_as_binary(to, message) {
                    self.step(to, Input::Message { from, message });
                }
            }
            SimEvent::Internal(node, process_number, shard, event) => {
                if self
                    .machines
                    .get(&node)
                    .is_some_and(|machine| machine.process_number == process_number)
                {
                    self.step_shard(node, Some(shard), event);
                }
            }
            SimEvent::Sync(node, process_number, shard, event) => {
                let machine =
                    self.machines.get(&node).filter(|it| it.process_number == process_number);
                if let Some(store) = machine.and_then(|machine| machine.store.as_deref()) {
                    let sync = StoreRequest::sync();
                    store.execute(&sync).expect("a simulated sync succeeds");
                    self.step_shard(node, Some(shard), event);
                }
            }
            SimEvent::BulkLoad(node, process_number, shard, ticket, request) => {
                let machine =
                    self.machines.get_mut(&node).filter(|it| it.process_number == process_number);
                let Some(machine) = machine else { return };
                let Some(store) = machine.store.as_deref() else { return };
                let result = match machine.disk_full_until_us > self.now_us {
                    true => Err(StoreError::NoSpace),
                    false => machine.corrupt_records.execute(store, &request),
                };
                *self.fault_counts.entry("late bulk load").or_default() += 1;
                let (delay_us, event) = (self.random.below(1000), Input::Stored { ticket, result });
                self.schedule(delay_us, SimEvent::Internal(node, process_number, shard, event));
            }
            SimEvent::Wake(node, process_number) => {
                let machine =
                    self.machines.get_mut(&node).filter(|it| it.process_number == process_number);
                if let Some(machine) = machine {
                    machine.wake_us = u64::MAX;
                    let timer = machine.node.as_ref().and_then(Process::next_timer);
                    let shard = timer.map(|(_, shard)| shard);
                    self.step_shard(node, shard, Input::Time);
                }
            }
            SimEvent::StartOperation(client) => self.start_operation(client),
            SimEvent::PollBulk(client) => self.poll_bulk_client(client),
            SimEvent::TargetedFault(completed) => self.inject_after_response(&completed),
            SimEvent::Probe(key, nodes, writes) => self.probe(key, nodes, writes),
            SimEvent::ClientTimeout(client, request) => self.on_client_timeout(client, request),
            SimEvent::InjectFault => self.inject_random_fault(),
            SimEvent::StartOutage => self.start_outage(),
            SimEvent::EndOutage(survivor) => self.end_outage(survivor),
            SimEvent::StartLongOutage => self.start_long_outage(),
            SimEvent::PlanHealing => self.plan_healing(),
            SimEvent::RestoreNetwork if self.now_us < self.outage_end_us => {}
            SimEvent::RestoreNetwork => self.network.restore(),
            SimEvent::Start(node) => self.start(node),
            SimEvent::Propose(command) => {
                self.apply_command(&command);
            }
            SimEvent::Announce(node, cluster) if self.binary_of(node) < cluster.version() => {}
            SimEvent::Announce(node, cluster) => self.step(node, Input::Cluster(*cluster)),
            SimEvent::Heal => self.heal(),
            SimEvent::Split(event) => self.on_split_event(event),
            SimEvent::Upgrade(event) => self.on_upgrade_event(event),
            SimEvent::Raft(event) => self.raft_events.push_back(event),
        }
    }

    /// Steps a node, if it is running. A paused node receives the event when it resumes, except
    /// that client requests are dropped.
    pub(super) fn step(&mut self, id: NodeId, event: Input) {
        self.step_shard(id, None, event);
    }

    /// Steps `shard`, or the shard that the node's routes select, and performs the outputs.
    pub(super) fn step_shard(&mut self, id: NodeId, shard: Option<usize>, event: Input) {
        let Some(machine) = self.machines.get_mut(&id) else { return };
        if machine.paused_until_us > self.now_us {
            let delay_us = machine.paused_until_us - self.now_us;
            let since_us = *machine.deferred_since_us.get_or_insert(self.now_us);
            self.deferral_max_us = self.deferral_max_us.max(machine.paused_until_us - since_us);
            let process_number = machine.process_number;
            let deferred_event = match (event, shard) {
                (event, Some(shard)) => SimEvent::Internal(id, process_number, shard, event),
                (Input::Time, None) => SimEvent::Wake(id, process_number),
                (Input::Message { from, message }, None) => SimEvent::Deliver(from, id, message),
                (Input::Cluster(cluster), None) => SimEvent::Announce(id, Box::new(cluster)),
                (_, None) => return,
            };
            return self.schedule(delay_us, deferred_event);
        }
        machine.deferred_since_us = None;
        let Some(process) = &mut machine.node else { return };
        let index = shard.unwrap_or_else(|| process.shard_of(&event, self.is_fault_phase));
        let waits = self.is_fault_phase && index > 0 && !matches!(event, Input::Time);
        let (process_number, burst_us) = (machine.process_number, process.burst_us);
        process.inboxes[index].push(event);
        if waits && burst_us > 0 {
            if process.inboxes[index].len() == 1 {
                self.schedule(burst_us, SimEvent::Internal(id, process_number, index, Input::Time));
            }
            return;
        }
        let wall_ms = wall_ms(self.now_us).saturating_add_signed(machine.wall_offset_ms);
        let offset_us = machine.monotonic_offset_us;
        let wall_us = wall_ms * 1000 + self.now_us % 1000;
        let now = Now { steady_us: self.now_us + offset_us, wall_us };
        let shard = &mut process.shards[index];
        if let Some(node) = shard.node_mut() {
            // A server detects a stalled disk outside of the state machine.
            node.set_impaired(machine.disk_slow_until_us > self.now_us);
        }
        let mut outputs =
            Vec::from_iter(shard.process(now, process.inboxes[index].drain(..)).drain());
        if let Some(node) = shard.node() {
            let lag_us = wall_us.saturating_sub(node.peers().wall_us(now.steady_us, wall_us));
            if lag_us > 0 {
                let lag_ms = self.time_lags_ms.entry((id, process_number)).or_default();
                *lag_ms = (lag_us / 1000).max(*lag_ms);
            }
        }
        let next_us = process.next_timer().map(|(next_us, _)| next_us.saturating_sub(offset_us));
        if let Some(next_us) = next_us.filter(|next_us| *next_us < machine.wake_us) {
            machine.wake_us = next_us;
            self.schedule(next_us.saturating_sub(self.now_us), SimEvent::Wake(id, process_number));
        }
        if index == 0 && self.upgrades.is_some() {
            self.check_adopted_version(id);
        }
        // Like the server, pass inputs to other shards after the store requests and messages.
        outputs.sort_by_key(|output| match output {
            Output::Wake(_) => 1,
            Output::Redirect { .. } => 2,
            _ => 0,
        });
        for output in outputs {
            self.perform((id, process_number, index), output);
        }
    }

    /// Passes an input to a shard of the same process. The thread of that shard may be busy.
    fn transfer(&mut self, (id, process_number): (NodeId, u64), shard: usize, input: Input) {
        let is_busy = self.is_fault_phase && self.random.per_mille(50);
        let delay_us = self.random.below(if is_busy { 50_000 } else { 50 });
        self.schedule(delay_us, SimEvent::Internal(id, process_number, shard, input));
    }

    /// Returns the true wall clock time in milliseconds.
    pub(super) fn wall_ms(&self) -> u64 {
        wall_ms(self.now_us)
    }

    fn perform(&mut self, (id, process_number, shard): (NodeId, u64, usize), output: Output) {
        self.update_trace(id, &output);
        if let Output::Store { request, .. } = &output {
            self.trigger_split_by(request);
            self.check_replaced_digests(id, request);
            self.check_stored_version(id, request);
        }
        match output {
            Output::Send { to, message } => {
                self.message_count += 1;
                self.message_bytes += message.len() as u64;
                let Some(message) = self.send_as_binary((id, to), message) else { return };
                if self.plan.faults.contains(&Fault::Echo) {
                    self.network.record_sample(self.now_us, id, to, &message, &mut self.random);
                }
                for delay_us in self.network.delivery_delays(id, to, &mut self.random) {
                    self.schedule(delay_us, SimEvent::Deliver(id, to, message.clone()));
                }
            }
            Output::Store { ticket, request: request @ StoreRequest::BulkLoad(_) } => {
                self.log_store_request(id, &request);
                let is_slow = self.is_fault_phase && self.random.per_mille(200);
                let delay_us = self.random.below(if is_slow { 400_000 } else { 10_000 });
                self.schedule(
                    delay_us,
                    SimEvent::BulkLoad(id, process_number, shard, ticket, request),
                );
            }
            Output::Store { ticket, request: mut call } => {
                self.log_store_request(id, &call);
                if self.protocol == Protocol::Raft {
                    self.raft_events.extend(RaftEvent::of_store_request(id, &call));
                }
                // In a Raft run, a synced write becomes durable only just before its response. The
                // recorded seeds of the other runs depend on an immediate sync.
                let syncs_later = match &mut call {
                    StoreRequest::Write { is_synced, .. } if self.protocol == Protocol::Raft => {
                        std::mem::take(is_synced)
                    }
                    _ => false,
                };
                let Some(machine) = self.machines.get_mut(&id) else { return };
                let Some(store) = machine.store.as_deref() else { return };
                // In half of the runs with rebuilds, a full disk still has its reserve.
                let has_reserve = self.healer.is_some() && self.plan.seed % 2 == 1;
                let is_full = machine.disk_full_until_us > self.now_us
                    && !(has_reserve && may_use_reserve(&call));
                let is_slow = machine.disk_slow_until_us > self.now_us;
                let is_uncached = self.random.per_mille(100);
                let (mut reply, latency_max_us) = match &call {
                    StoreRequest::Write { .. } if is_full => (Err(StoreError::NoSpace), 20),
                    // With a full disk, the storage engine still evaluates the condition before it
                    // fails the write. If the keys are not cached, it returns their values instead
                    // of writing.
                    StoreRequest::WriteIf { family: table, keys, hashes, .. }
                        if is_full || is_uncached =>
                    {
                        match machine
                            .corrupt_records
                            .execute(store, &StoreRequest::read(*table, keys.clone()))
                        {
                            Ok(StoreResponse::Values(values))
                                if is_full && matches_hashes(&values, hashes) =>
                            {
                                (Err(StoreError::NoSpace), 20)
                            }
                            reply => (reply, 200),
                        }
                    }
                    StoreRequest::Read(_, keys, ReadLimit::Heads)
                        if !keys.is_empty() && (is_full || is_uncached) =>
                    {
                        (machine.corrupt_records.execute(store, &call), 200)
                    }
                    StoreRequest::Write { is_synced: true, .. } => {
                        (machine.corrupt_records.execute(store, &call), 1000)
                    }
                    // Refining a real tablet takes long enough to meet moves and further faults.
                    StoreRequest::SumRecords { .. }
                        if self.is_fault_phase && (self.plan.seed / 2 + id.0) % 5 < 3 =>
                    {
                        (
                            machine.corrupt_records.execute(store, &call),
                            1000 << (self.plan.seed % 7 + 7),
                        )
                    }
                    _ if syncs_later => (machine.corrupt_records.execute(store, &call), 3000),
                    _ => (machine.corrupt_records.execute(store, &call), 20),
                };
                if self.is_sloppy() && matches!(reply, Ok(StoreResponse::Written)) {
                    self.duplicates.observe_request(&call);
                }
                heads::cut_short(self.plan.seed, ticket.token, &call, &mut reply);
                let delay_us = self.random.below(if is_slow { 400_000 } else { latency_max_us });
                let wrap =
                    if syncs_later && reply.is_ok() { SimEvent::Sync } else { SimEvent::Internal };
                let event = Input::Stored { ticket, result: reply };
                self.schedule(delay_us, wrap(id, process_number, shard, event));
            }
            Output::Respond { id, response } if self.protocol == Protocol::Raft => {
                self.raft_events.push_back(RaftEvent::Response(id, response));
            }
            Output::Respond { id, response } => {
                self.substituted_count += u64::from(response.substitute_count() > 0);
                self.on_response(id, response);
            }
            Output::Redirect { shard, from, message } => {
                self.transfer((id, process_number), shard, Input::Message { from, message });
            }
            Output::Wake(shard) => self.transfer((id, process_number), shard, Input::Time),
            Output::Propose(command) => {
                // Proposals travel over the network, so they can be lost or delayed too.
                let is_lost = self.random.per_mille(self.network.conditions.lost);
                if !is_lost && self.reaches_log(id) {
                    let delay_us = 1000 + self.random.below(20_000);
                    self.schedule(delay_us, SimEvent::Propose(command));
                }
            }
        }
    }

    fn update_trace(&mut self, id: NodeId, output: &Output) {
        let (kind, bytes): (u64, &[u8]) = match output {
            Output::Send { to, message } => (to.0, message),
            Output::Store { ticket, .. } => (ticket.token, &[]),
            Output::Respond { id: request, .. } => (request.0, &[]),
            Output::Propose(_) => (0, &[]),
            Output::Redirect { .. } | Output::Wake(_) => return,
        };
        let words = [self.trace_hash, self.now_us, id.0, kind].map(u64::to_le_bytes).concat();
        self.trace_hash = xxh3_64_with_seed(bytes, xxh3_64_with_seed(&words, 0));
    }

    /// Applies a command to the metadata log and announces the new state to the nodes, subject to
    /// delay and loss. Returns false if the command was rejected.
    pub(super) fn apply_command(&mut self, command: &Command) -> bool {
        self.change_cluster(command, |cluster| cluster.apply(command).is_ok())
    }

    /// Like [`Simulation::apply_command`], for any `change`. `entry` describes it in the log.
    pub(super) fn change_cluster(
        &mut self,
        entry: &dyn std::fmt::Debug,
        change: impl FnOnce(&mut Cluster) -> bool,
    ) -> bool {
        let previous =
            (self.plan.ambushes > 0 && self.cluster.is_moving()).then(|| self.cluster.clone());
        let (epoch, version) = (self.cluster.epoch(), self.cluster.version());
        if !change(&mut self.cluster) {
            return false;
        }
        if self.cluster.version() < version {
            self.report_violation(format!("{entry:?} has lowered cluster version {version}"));
        }
        if self.cluster.epoch() != epoch {
            self.log_command(entry);
            self.observe_splits();
            self.replay_to_joining_replicas();
            if let Some(previous) = previous {
                self.partition_after_switch(&previous);
            }
            let nodes: Vec<NodeId> = self.machines.keys().copied().collect();
            for node in nodes {
                let is_lost = self.random.per_mille(self.network.conditions.lost);
                if !is_lost && !self.network.cut_from_log.contains(&node) {
                    let is_late = self.is_fault_phase && self.random.per_mille(200);
                    let delay_us =
                        100 + self.random.below(if is_late { 3_000_000 } else { 30_000 });
                    let cluster = Box::new(self.cluster.clone());
                    self.schedule(delay_us, SimEvent::Announce(node, cluster));
                }
            }
        }
        if !self.has_pending_moves() {
            self.lost_node = None;
        }
        true
    }

    pub(super) fn add_machine(&mut self, id: NodeId) {
        let (process_number, wake_us) = (0, u64::MAX);
        let machine = Machine {
            node: None,
            store: None,
            binary: self.joining_binary(),
            corrupt_records: CorruptRecords::default(),
            process_number,
            paused_until_us: 0,
            deferred_since_us: None,
            disk_full_until_us: 0,
            disk_slow_until_us: 0,
            wall_offset_ms: 0,
            monotonic_offset_us: 0,
            wake_us,
        };
        self.machines.insert(id, machine);
        self.start(id);
    }

    /// Starts the process of a node, unless it is already running.
    pub(super) fn start(&mut self, id: NodeId) {
        let Some(machine) = self.machines.get_mut(&id) else { return };
        if machine.node.is_some() {
            return;
        }
        machine.process_number += 1;
        machine.wake_us = u64::MAX;
        (machine.paused_until_us, machine.deferred_since_us) = (0, None);
        machine.monotonic_offset_us = self.random.below(1 << 40);
        machine.store = Some(self.stores.open_store(id));
        let (seed, number) = (self.plan.seed, id.0 + machine.process_number);
        let create = match self.protocol {
            Protocol::Raft => raft::create_engine,
            _ => heads::create_engine,
        };
        let mut node =
            Node::with_engines(id, self.random.next_u64(), move |name| create(seed, number, name));
        if self.protocol == Protocol::SloppyQuorums && self.random.per_mille(100) {
            // Room for a few records.
            node.limit_substitute_space(1000);
        }
        if self.plan.seed % 4 == 3 {
            // Slow enough that copies and exchanges have to wait.
            node.limit_moves(MoveLimit::Work(2 << 20));
        }
        machine.node = Some(Process::new(node, self.plan.seed, machine.process_number));
        self.start_binary(id);
        let cluster = Box::new(self.cluster.clone());
        self.step(id, Input::Time);
        self.schedule(20_000, SimEvent::Announce(id, cluster));
    }

    /// Crashes the process of a node. Returns whether it was running.
    pub(super) fn crash(&mut self, id: NodeId, loses_power: bool) -> bool {
        let Some(machine) = self.machines.get_mut(&id) else { return false };
        let was_up = machine.node.take().is_some();
        machine.store = None;
        machine.process_number += 1;
        if was_up {
            self.log_event(|| format!("{id} crashes (power loss: {loses_power})"));
            self.stores.crash_node(id, loses_power, self.random.next_u64());
        }
        was_up
    }

    pub(super) fn report(&self, convergence_us: u64) -> Report {
        let mut gauges = self.bulk.counts.clone();
        gauges.extend(self.upgrades.iter().flat_map(|it| &it.counts));
        let nodes = self.machines.values().filter_map(|machine| machine.node.as_ref());
        for (name, value) in nodes.flat_map(|node| node.gauges()).flat_map(|(_, list)| list) {
            *gauges.entry(name).or_default() += value;
        }
        if self.is_sloppy() {
            gauges.insert("responses with substitutes", self.substituted_count);
            gauges.insert("retries past the limit", self.duplicates.count());
        }
        let succeeded = self
            .history
            .iter()
            .filter(|operation| operation.is_acknowledged() || operation.found().is_some());
        Report {
            operations: self.history.len() as u64,
            done: succeeded.count() as u64,
            messages: self.message_count,
            message_bytes: self.message_bytes,
            fired: self.fault_counts.clone(),
            refusals: self.error_counts.clone(),
            gauges,
            rest_us: convergence_us,
            trace: self.trace_hash,
        }
    }
}
