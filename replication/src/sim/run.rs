//! The simulator's event loop, which executes a [`Plan`] and produces a [`Report`].

use super::ambush::{Answered, WITNESSES};
use super::clients::Waiting;
use super::damage::Damage;
use super::faults::Fault;
use super::history::{Discipline, Operation, WriteId};
use super::network::{Network, Weather};
use super::{Chance, Stores, check};
use crate::base::ids::{Epoch, KeyspaceId, NodeId};
use crate::base::time::Timestamp;
use crate::base::token::Tablets;
use crate::cluster::{Cluster, Command, Settings};
use crate::engine::{Action, Now, RequestId, Ticket};
use crate::node::{Event, Node, make_engine};
use crate::placement::Factor;
use crate::store::{Call, Reply, Store, StoreError, are_held};
use crate::version::Conflict;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The wall clock at simulated time 0, a date in 2026.
const WALL_MS: u64 = 1_790_000_000_000;
/// How long the clients' last requests may remain in flight after the fault phase.
const STRAGGLERS_US: u64 = 4_000_000;
/// The simulated time within which the cluster must converge after the fault phase.
const REST_US: u64 = 120_000_000;

/// The datacenter names. A plan with 1 datacenter uses only the first.
pub(super) const DATACENTERS: [&str; 2] = ["east", "west"];

/// The parameters of one simulation run.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Plan {
    /// The seed for all random choices.
    pub seed: u64,
    /// The initial number of nodes, 3 to 8.
    pub nodes: u64,
    /// The number of datacenters, 1 or 2. With 2, each tablet has replicas in both.
    pub datacenters: usize,
    /// The number of clients.
    pub clients: usize,
    /// The duration of the fault phase, in simulated microseconds.
    pub chaos_us: u64,
    /// The kinds of faults to inject, in addition to message faults.
    pub faults: Vec<Fault>,
    /// The rates of message faults.
    pub weather: Weather,
    /// The maximum pause between a client's operations, in microseconds.
    pub pause_us: u64,
    /// The approximate maximum duration of a fault, in microseconds.
    pub fault_us: u64,
    /// The keyspaces' retry window. It is much shorter than in production, so that tombstones are
    /// purged during the fault phase.
    pub retry_ms: u32,
    /// The rate of targeted faults per 1000 responses. Such a fault immediately removes a copy that
    /// the response may have relied on. 0 disables targeted faults after responses.
    pub ambushes: u64,
    /// A key to trace. If the run fails, the error includes a log of the events for this key.
    pub watch: Option<(Discipline, u64)>,
}

impl Plan {
    /// Generates a random plan from `seed`, with a random set of fault kinds and message fault
    /// rates.
    pub fn of(seed: u64) -> Plan {
        let mut chance = Chance::new(seed);
        let datacenters = 1 + usize::from(chance.in_thousand(150));
        let nodes = 3 * datacenters as u64 + chance.below(if datacenters > 1 { 3 } else { 4 });
        let clients = 3 + chance.below(5) as usize;
        let chaos_us = 5_000_000 + chance.below(10_000_000);
        let mut faults = Fault::ALL.to_vec();
        let some = chance.in_thousand(700);
        faults.retain(|_| !some || chance.in_thousand(350));
        let mut share = |max| if chance.in_thousand(500) { chance.below(max) } else { 0 };
        let weather = Weather { lost: share(300), doubled: share(100), late: share(100) };
        // Choose between high and low contention per key.
        let pause_us = if chance.in_thousand(300) { 10_000 } else { 150_000 };
        let chaos_us = if pause_us < 100_000 { chaos_us / 3 } else { chaos_us };
        let fault_us = if chance.in_thousand(500) { 8_000_000 } else { 2_500_000 };
        let retry_ms = 1500 + chance.below(2500) as u32;
        let ambushes = if chance.in_thousand(600) { 10 + chance.below(50) } else { 0 };
        Plan {
            seed,
            nodes,
            datacenters,
            clients,
            chaos_us,
            faults,
            weather,
            pause_us,
            fault_us,
            retry_ms,
            ambushes,
            watch: None,
        }
    }

    pub(super) fn loses_nodes(&self) -> bool {
        self.faults.contains(&Fault::Replace) || self.faults.contains(&Fault::Damage)
    }
}

/// The statistics of a run that passed all checks.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Report {
    /// The number of client operations.
    pub operations: u64,
    /// The number of operations that succeeded.
    pub done: u64,
    /// The number of messages sent.
    pub messages: u64,
    /// The total size of those messages.
    pub message_bytes: u64,
    /// The number of injected faults, by name.
    pub fired: BTreeMap<&'static str, u64>,
    /// The number of request errors, by variant name.
    pub refusals: BTreeMap<String, u64>,
    /// The replication engines' gauges and counters, summed over all nodes.
    pub gauges: BTreeMap<&'static str, u64>,
    /// The time from the end of the fault phase to convergence, in simulated microseconds.
    pub rest_us: u64,
    /// A hash of all node actions in order, for checking determinism.
    pub trace: u64,
}

/// An entry in the event queue.
#[derive(Debug)]
pub(super) enum Happening {
    Deliver(NodeId, NodeId, Bytes),
    Stored(NodeId, u64, Ticket, Result<Reply, StoreError>),
    Wake(NodeId, u64),
    Client(usize),
    Ambush(Box<Answered>),
    Probe((Discipline, u64), Vec<NodeId>, bool),
    GivesUp(usize, RequestId),
    Strike,
    Mend,
    Start(NodeId),
    Propose(Command),
    Announce(NodeId, Box<Cluster>),
    Heal,
}

/// A simulated host. `node` and `store` are `None` while its process is down.
pub(super) struct Machine {
    pub(super) node: Option<Node>,
    pub(super) store: Option<Box<dyn Store>>,
    pub(super) damage: Damage,
    /// Incremented on every start and crash, so that events for an earlier process are dropped.
    life: u64,
    pub(super) paused_until_us: u64,
    pub(super) full_until_us: u64,
    pub(super) slow_until_us: u64,
    pub(super) wall_offset_ms: i64,
    /// The offset of the process's monotonic clock from simulated time. It is random for each
    /// process.
    steady_offset_us: u64,
    /// The time of the scheduled wakeup, or `u64::MAX` if there is none.
    wake_us: u64,
}

/// The state of one run.
pub(super) struct Simulation<'a> {
    pub(super) plan: Plan,
    stores: &'a mut dyn Stores,
    pub(super) chance: Chance,
    pub(super) now_us: u64,
    pub(super) queue: BTreeMap<(u64, u64), Happening>,
    queued: u64,
    pub(super) machines: BTreeMap<NodeId, Machine>,
    pub(super) network: Network,
    /// The cluster state after all commands in the metadata log.
    pub(super) cluster: Cluster,
    pub(super) values: KeyspaceId,
    pub(super) last: KeyspaceId,
    pub(super) clients: Vec<Option<Waiting>>,
    /// The latest timestamp that each client has received, per keyspace.
    pub(super) told: BTreeMap<(usize, KeyspaceId), Timestamp>,
    pub(super) requests: BTreeMap<RequestId, usize>,
    pub(super) last_request: u64,
    pub(super) last_write: WriteId,
    pub(super) history: Vec<Operation>,
    pub(super) bags: BTreeMap<u64, BTreeSet<WriteId>>,
    pub(super) refusals: BTreeMap<String, u64>,
    pub(super) fired: BTreeMap<&'static str, u64>,
    /// A node that was destroyed, until its tablets have been re-replicated.
    pub(super) lost: Option<NodeId>,
    /// The only node on which this run corrupts records.
    pub(super) damaged: Option<NodeId>,
    pub(super) is_chaos: bool,
    /// If not empty, the next request goes to one of these nodes.
    pub(super) asked_next: Vec<NodeId>,
    /// The epoch of all running nodes and the time at which they were first seen to agree, or
    /// `None` if they disagree.
    pub(super) agreed: Option<(Epoch, u64)>,
    /// A violation that was detected during the fault phase.
    pub(super) broken: Option<String>,
    /// The event log of the key in [`Plan::watch`].
    pub(super) story: Vec<String>,
    messages: u64,
    message_bytes: u64,
    trace: u64,
}

/// Runs a simulation and checks its results.
///
/// # Errors
/// Describes the guarantee that was violated, with the history of the affected key.
pub fn run(plan: &Plan, stores: &mut dyn Stores) -> Result<Report, String> {
    let mut simulation = Simulation::new(plan, stores)?;
    let result = live(&mut simulation);
    result.map_err(|what| match simulation.story.is_empty() {
        true => what,
        false => format!("{what}\nevent log:\n{}", simulation.story.join("\n")),
    })
}

fn live(simulation: &mut Simulation<'_>) -> Result<Report, String> {
    while simulation.is_chaos {
        simulation.next();
        if let Some(what) = simulation.broken.take() {
            return Err(what);
        }
    }
    let healed_us = simulation.now_us;
    loop {
        let until = simulation.now_us + 200_000;
        while simulation.now_us < until {
            simulation.next();
        }
        let Some(why) = simulation.unrest() else {
            if simulation.now_us > healed_us + STRAGGLERS_US {
                break;
            }
            continue;
        };
        if simulation.now_us > healed_us + REST_US {
            simulation.tell_state();
            return Err(format!("the cluster did not converge: {why}"));
        }
    }
    let rest_us = simulation.now_us - healed_us;
    simulation.abandon();
    simulation.read_all()?;
    if let Some(wrong) = simulation.wrong_sums(&[simulation.values, simulation.last]) {
        return Err(wrong);
    }
    check::check(&simulation.history)?;
    check::bags(&simulation.history, &simulation.bags)?;
    Ok(simulation.report(rest_us))
}

fn wall_ms(now_us: u64) -> u64 {
    WALL_MS + now_us / 1000
}

impl<'a> Simulation<'a> {
    fn new(plan: &Plan, stores: &'a mut dyn Stores) -> Result<Simulation<'a>, String> {
        let mut simulation = Simulation {
            plan: plan.clone(),
            stores,
            chance: Chance::new(plan.seed ^ 0x5eed),
            now_us: 1_000_000,
            queue: BTreeMap::new(),
            queued: 0,
            machines: BTreeMap::new(),
            network: Network::new(plan.weather, u64::from(plan.retry_ms) * 900),
            cluster: Cluster::default(),
            values: KeyspaceId(0),
            last: KeyspaceId(0),
            clients: vec![None; plan.clients + WITNESSES],
            told: BTreeMap::new(),
            requests: BTreeMap::new(),
            last_request: 0,
            last_write: 0,
            history: Vec::new(),
            bags: BTreeMap::new(),
            refusals: BTreeMap::new(),
            fired: BTreeMap::new(),
            lost: None,
            damaged: None,
            is_chaos: true,
            asked_next: Vec::new(),
            agreed: None,
            broken: None,
            story: Vec::new(),
            messages: 0,
            message_bytes: 0,
            trace: 0,
        };
        for number in 0..plan.nodes as usize {
            let datacenter = DATACENTERS[number % plan.datacenters];
            simulation.join(datacenter).ok_or("failed to add a node")?;
        }
        simulation.values = simulation.create("values", Conflict::Siblings)?;
        simulation.last = simulation.create("last", Conflict::LastWriterWins)?;
        for client in 0..plan.clients {
            simulation.happen(1_000_000 + 1000 * client as u64, Happening::Client(client));
        }
        simulation.happen(1_500_000, Happening::Strike);
        simulation.happen(plan.chaos_us, Happening::Heal);
        Ok(simulation)
    }

    fn create(&mut self, name: &str, conflict: Conflict) -> Result<KeyspaceId, String> {
        let factor = match (self.plan.datacenters, conflict) {
            (2, Conflict::Siblings) => {
                let counts = DATACENTERS.map(|name| (name.to_owned(), 3));
                Factor::PerDatacenter(counts.into())
            }
            _ => Factor::Total(3),
        };
        let settings = Settings {
            name: name.to_owned(),
            engine: "quorum".to_owned(),
            factor,
            tablets: Tablets::new(2).map_err(|error| error.to_string())?,
            conflict,
            retry_ms: self.plan.retry_ms,
        };
        if !self.command(&Command::CreateKeyspace(settings)) {
            return Err("failed to create a keyspace".to_owned());
        }
        self.cluster.find_keyspace(name).map_err(|error| error.to_string())
    }

    /// Schedules an event `after_us` microseconds from now.
    pub(super) fn happen(&mut self, after_us: u64, happening: Happening) {
        self.queued += 1;
        self.queue.insert((self.now_us + after_us, self.queued), happening);
    }

    /// Advances time to the next event and handles it.
    pub(super) fn next(&mut self) {
        let ((at_us, _), happening) = self.queue.pop_first().expect("node timers keep the event queue non-empty");
        self.now_us = at_us;
        match happening {
            Happening::Deliver(from, to, message) => {
                self.step(to, Event::Message { from, message })
            }
            Happening::Stored(node, life, ticket, reply) => {
                if self.machines.get(&node).is_some_and(|machine| machine.life == life) {
                    self.step(node, Event::Stored { ticket, reply });
                }
            }
            Happening::Wake(node, life) => {
                let machine = self.machines.get_mut(&node).filter(|it| it.life == life);
                if let Some(machine) = machine {
                    machine.wake_us = u64::MAX;
                    self.step(node, Event::Time);
                }
            }
            Happening::Client(client) => self.client_acts(client),
            Happening::Ambush(answered) => self.ambush(&answered),
            Happening::Probe(key, nodes, writes) => self.probe(key, nodes, writes),
            Happening::GivesUp(client, request) => self.gives_up(client, request),
            Happening::Strike => self.strike(),
            Happening::Mend => self.network.mend(),
            Happening::Start(node) => self.start(node),
            Happening::Propose(command) => {
                self.command(&command);
            }
            Happening::Announce(node, cluster) => self.step(node, Event::Cluster(*cluster)),
            Happening::Heal => self.heal(),
        }
    }

    /// Steps a node, if it is running. A paused node receives the event when it resumes, except
    /// that client requests are dropped.
    pub(super) fn step(&mut self, id: NodeId, event: Event) {
        let Some(machine) = self.machines.get_mut(&id) else { return };
        if machine.paused_until_us > self.now_us {
            let after = machine.paused_until_us - self.now_us;
            let life = machine.life;
            let later = match event {
                Event::Message { from, message } => Happening::Deliver(from, id, message),
                Event::Stored { ticket, reply } => Happening::Stored(id, life, ticket, reply),
                Event::Time => Happening::Wake(id, life),
                Event::Cluster(cluster) => Happening::Announce(id, Box::new(cluster)),
                Event::Request { .. } => return,
            };
            return self.happen(after, later);
        }
        let Some(node) = &mut machine.node else { return };
        let wall_ms = wall_ms(self.now_us).saturating_add_signed(machine.wall_offset_ms);
        let offset_us = machine.steady_offset_us;
        let wall_us = wall_ms * 1000 + self.now_us % 1000;
        let now = Now { steady_us: self.now_us + offset_us, wall_us };
        let actions = node.step(now, event);
        let next_us = node.next_us().map(|next_us| next_us.saturating_sub(offset_us));
        let life = machine.life;
        if let Some(next_us) = next_us.filter(|next_us| *next_us < machine.wake_us) {
            machine.wake_us = next_us;
            self.happen(next_us.saturating_sub(self.now_us), Happening::Wake(id, life));
        }
        for action in actions {
            self.carry_out(id, life, action);
        }
    }

    /// Returns the true wall clock time in milliseconds.
    pub(super) fn wall_ms(&self) -> u64 {
        wall_ms(self.now_us)
    }

    fn carry_out(&mut self, id: NodeId, life: u64, action: Action) {
        self.note(id, &action);
        match action {
            Action::Send { to, message } => {
                self.messages += 1;
                self.message_bytes += message.len() as u64;
                if self.plan.faults.contains(&Fault::Echo) {
                    self.network.remember(self.now_us, id, to, &message, &mut self.chance);
                }
                for after in self.network.carry(id, to, &mut self.chance) {
                    self.happen(after, Happening::Deliver(id, to, message.clone()));
                }
            }
            Action::Store { ticket, call } => {
                self.watch_call(id, &call);
                let Some(machine) = self.machines.get_mut(&id) else { return };
                let Some(store) = machine.store.as_deref() else { return };
                let is_full = machine.full_until_us > self.now_us;
                let is_slow = machine.slow_until_us > self.now_us;
                let is_cold = self.chance.in_thousand(100);
                let (reply, usual_us) = match &call {
                    Call::Write { .. } if is_full => (Err(StoreError::NoSpace), 20),
                    // With a full disk, the storage engine still evaluates the condition before it
                    // fails the write. If the keys are not cached, it returns their values instead
                    // of writing.
                    Call::WriteIf { table, keys, hashes, .. } if is_full || is_cold => {
                        match machine.damage.carry_out(store, &Call::Read(*table, keys.clone())) {
                            Ok(Reply::Values(values)) if is_full && are_held(&values, hashes) => {
                                (Err(StoreError::NoSpace), 20)
                            }
                            reply => (reply, 200),
                        }
                    }
                    Call::Write { is_synced: true, .. } => {
                        (machine.damage.carry_out(store, &call), 1000)
                    }
                    _ => (machine.damage.carry_out(store, &call), 20),
                };
                let after = self.chance.below(if is_slow { 400_000 } else { usual_us });
                self.happen(after, Happening::Stored(id, life, ticket, reply));
            }
            Action::Answer { request, answer } => self.answered(request, answer),
            Action::Propose(command) => {
                // Proposals travel over the network, so they can be lost or delayed too.
                let is_lost = self.chance.in_thousand(self.network.weather.lost);
                if !is_lost && !self.network.unlogged.contains(&id) {
                    let after = 1000 + self.chance.below(20_000);
                    self.happen(after, Happening::Propose(command));
                }
            }
        }
    }

    fn note(&mut self, id: NodeId, action: &Action) {
        let (kind, bytes): (u64, &[u8]) = match action {
            Action::Send { to, message } => (to.0, message),
            Action::Store { ticket, .. } => (ticket.token, &[]),
            Action::Answer { request, .. } => (request.0, &[]),
            Action::Propose(_) => (0, &[]),
        };
        let words = [self.trace, self.now_us, id.0, kind].map(u64::to_le_bytes).concat();
        self.trace = xxh3_64_with_seed(bytes, xxh3_64_with_seed(&words, 0));
    }

    /// Applies a command to the metadata log and announces the new state to the nodes, subject to
    /// delay and loss. Returns false if the command was rejected.
    pub(super) fn command(&mut self, command: &Command) -> bool {
        let before =
            (self.plan.ambushes > 0 && self.cluster.is_moving()).then(|| self.cluster.clone());
        let epoch = self.cluster.epoch();
        if self.cluster.apply(command).is_err() {
            return false;
        }
        if self.cluster.epoch() != epoch {
            self.watch_command(command);
            self.ambush_join();
            if let Some(before) = before {
                self.ambush_switch(&before);
            }
            let nodes: Vec<NodeId> = self.machines.keys().copied().collect();
            for node in nodes {
                let is_lost = self.chance.in_thousand(self.network.weather.lost);
                if !is_lost && !self.network.unlogged.contains(&node) {
                    let is_late = self.is_chaos && self.chance.in_thousand(200);
                    let after = 100 + self.chance.below(if is_late { 3_000_000 } else { 30_000 });
                    let cluster = Box::new(self.cluster.clone());
                    self.happen(after, Happening::Announce(node, cluster));
                }
            }
        }
        if !self.cluster.is_moving() {
            self.lost = None;
        }
        true
    }

    pub(super) fn add_machine(&mut self, id: NodeId) {
        let (life, wake_us) = (0, u64::MAX);
        let machine = Machine {
            node: None,
            store: None,
            damage: Damage::default(),
            life,
            paused_until_us: 0,
            full_until_us: 0,
            slow_until_us: 0,
            wall_offset_ms: 0,
            steady_offset_us: 0,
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
        machine.life += 1;
        machine.wake_us = u64::MAX;
        machine.paused_until_us = 0;
        machine.steady_offset_us = self.chance.below(1 << 40);
        machine.store = Some(self.stores.open(id));
        machine.node = Some(Node::new(id, self.chance.next_u64(), make_engine));
        let cluster = Box::new(self.cluster.clone());
        self.step(id, Event::Time);
        self.happen(20_000, Happening::Announce(id, cluster));
    }

    /// Crashes the process of a node. Returns whether it was running.
    pub(super) fn crash(&mut self, id: NodeId, loses_power: bool) -> bool {
        let Some(machine) = self.machines.get_mut(&id) else { return false };
        let was_up = machine.node.take().is_some();
        machine.store = None;
        machine.life += 1;
        if was_up {
            self.tell(|| format!("{id} crashes (power loss: {loses_power})"));
            self.stores.crash(id, loses_power, self.chance.next_u64());
        }
        was_up
    }

    fn report(&self, rest_us: u64) -> Report {
        let mut gauges: BTreeMap<&'static str, u64> = BTreeMap::new();
        let nodes = self.machines.values().filter_map(|machine| machine.node.as_ref());
        for (name, value) in nodes.flat_map(|node| node.gauges()).flat_map(|(_, list)| list) {
            *gauges.entry(name).or_default() += value;
        }
        let done = self.history.iter().filter(|it| it.is_acknowledged() || it.found().is_some());
        Report {
            operations: self.history.len() as u64,
            done: done.count() as u64,
            messages: self.messages,
            message_bytes: self.message_bytes,
            fired: self.fired.clone(),
            refusals: self.refusals.clone(),
            gauges,
            rest_us,
            trace: self.trace,
        }
    }
}
