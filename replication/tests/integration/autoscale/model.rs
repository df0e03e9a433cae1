//! A cluster and a provisioner with delays, driven by the real controller. The model panics on an
//! action that would lose data.

use std::collections::{BTreeMap, BTreeSet};
use treering_replication::autoscale::{
    Action, Config, Controller, Event, Inventory, Machine, Mode, NodeView, Phase, Record, Time,
    View,
};
use treering_replication::base::ids::NodeId;
use treering_replication::membership::NodeLoad;
use treering_replication::placement::{NodeSpec, ReplicationFactor};

/// Moves add this much to the utilization of every node.
const MOVE_UTILIZATION: f64 = 0.1;
/// The requests per second that a node can serve.
const REQUESTS_PER_S_MAX: f64 = 10_000.0;

pub(crate) fn machine(number: usize) -> Machine {
    Machine { name: format!("m{number}"), peer_address: format!("m{number}:4201") }
}

/// Returns the load of a node to which `utilization` times its capacity is offered.
pub(crate) fn load(utilization: f64) -> NodeLoad {
    let mut load = NodeLoad::default();
    load.cpu_permille = (1000.0 * utilization.min(1.0)).round() as u32;
    load.requests_per_s = (REQUESTS_PER_S_MAX * utilization.min(1.0)) as u32;
    load.rejected_per_s = (REQUESTS_PER_S_MAX * (utilization - 1.0).max(0.0)) as u32;
    (load.disk_used_bytes, load.disk_capacity_bytes) = (100, 1000);
    load
}

pub(crate) fn node(id: u64, machine: &Machine, weight: u32) -> NodeView {
    NodeView {
        node: NodeSpec::new(NodeId(id), weight, "dc1", "rack1"),
        peer_address: machine.peer_address.clone(),
        load: None,
        is_down: false,
        holds_data: weight > 0,
    }
}

pub(crate) fn config(min_nodes: u32, max_nodes: u32) -> Config {
    let mut config = Config::default();
    (config.mode, config.min_nodes, config.max_nodes) = (Mode::On, min_nodes, max_nodes);
    config
}

pub(crate) struct Model {
    pub(crate) now_s: u64,
    pub(crate) controller: Controller,
    pub(crate) record: Record,
    pub(crate) view: View,
    pub(crate) dead: BTreeSet<NodeId>,
    /// Machines 0 to `machine_count - 1` exist.
    pub(crate) machine_count: usize,
    /// When the node of each starting machine joins.
    pub(crate) starting: BTreeMap<usize, u64>,
    pub(crate) boot_s: u64,
    pub(crate) move_s: u64,
    moves_end_s: u64,
    /// Whether tablets move or split, whatever `move_s` is.
    pub(crate) has_other_moves: bool,
    last_node: u64,
    pub(crate) is_provisioner_broken: bool,
    pub(crate) is_release_broken: bool,
    pub(crate) holds_substitute_records: bool,
    /// The leader is replaced after the action with this index, before it learns the outcome.
    pub(crate) crash_after: Option<usize>,
    /// Every action so far, with its time.
    pub(crate) actions: Vec<(u64, Action)>,
    pub(crate) events: Vec<Event>,
}

impl Model {
    pub(crate) fn new(node_count: usize, config: Config) -> Model {
        let nodes = (0..node_count).map(|number| node(number as u64 + 1, &machine(number), 100));
        let factors = vec![ReplicationFactor::Total(3)];
        let mut record = Record::default();
        record.config = config;
        Model {
            now_s: 0,
            controller: Controller::default(),
            record,
            view: View { nodes: nodes.collect(), factors, ..View::default() },
            dead: BTreeSet::new(),
            machine_count: node_count,
            starting: BTreeMap::new(),
            boot_s: 90,
            move_s: 300,
            moves_end_s: 0,
            has_other_moves: false,
            last_node: node_count as u64,
            is_provisioner_broken: false,
            is_release_broken: false,
            holds_substitute_records: false,
            crash_after: None,
            actions: Vec::new(),
            events: Vec::new(),
        }
    }

    pub(crate) fn data_node_count(&self) -> usize {
        self.view.data_nodes().count()
    }

    pub(crate) fn holder_count(&self) -> usize {
        self.view.nodes.iter().filter(|it| it.holds_data).count()
    }

    pub(crate) fn phase(&self) -> Option<Phase> {
        self.record.step.as_ref().map(|step| step.phase)
    }

    /// Advances the time by `seconds`, with a total load of `demand` nodes.
    pub(crate) fn tick(&mut self, seconds: u64, demand: f64) {
        self.now_s += seconds;
        self.join_started_nodes();
        self.view.is_moving = self.now_s < self.moves_end_s || self.has_other_moves;
        if !self.view.is_moving {
            self.view.nodes.iter_mut().for_each(|it| it.holds_data = it.node.weight > 0);
        }
        let share = demand / self.holder_count() as f64;
        for node in &mut self.view.nodes {
            let mut load = load(if node.holds_data { share } else { 0.0 });
            load.cpu_permille +=
                u32::from(self.view.is_moving) * (1000.0 * MOVE_UTILIZATION) as u32;
            node.load = Some(load);
        }
        let now = Time { steady_ms: 1000 * self.now_s, wall_ms: 1000 * self.now_s };
        let earlier_count = self.actions.len();
        while let Some(action) =
            self.controller.next_with_dead(now, &self.record, &self.view, &self.dead)
        {
            assert!(self.actions.len() < earlier_count + 1000, "{action:?} repeats endlessly");
            let result = self.perform(&action);
            match (result, &action) {
                _ if self.crash_after == Some(self.actions.len()) => {
                    self.controller = Controller::default();
                }
                (Err(message), _) => self.controller.failed(now, message.to_owned()),
                (Ok(()), Action::Commit(_)) => {}
                (Ok(()), Action::List) => {
                    let machines = (0..self.machine_count).map(machine).collect();
                    let next = machine(self.machine_count);
                    self.controller.listed(now, Inventory { machines, next });
                }
                (Ok(()), _) => self.controller.succeeded(&action),
            }
            self.actions.push((self.now_s, action));
        }
    }

    fn join_started_nodes(&mut self) {
        let started = self.starting.iter().filter(|(_, time_s)| **time_s <= self.now_s);
        for number in Vec::from_iter(started.map(|(number, _)| *number)) {
            self.starting.remove(&number);
            // The leader records the requested weight, and admits the node without one.
            let members = &mut self.record.step.as_mut().unwrap().members;
            members.iter_mut().find(|it| it.machine == machine(number)).unwrap().weight = 100;
            self.last_node += 1;
            self.view.nodes.push(node(self.last_node, &machine(number), 0));
        }
    }

    fn perform(&mut self, action: &Action) -> Result<(), &'static str> {
        let is_recorded = |name: &String| {
            self.record.step.iter().flat_map(|it| &it.members).any(|it| it.machine.name == *name)
        };
        match action {
            Action::List | Action::Add(_) | Action::Release(_) if self.is_provisioner_broken => {
                return Err("out of quota");
            }
            Action::Release(_) if self.is_release_broken => return Err("cannot release"),
            Action::CheckHandedBack(_) if self.holds_substitute_records => {
                return Err("records are held");
            }
            Action::List | Action::CheckHandedBack(_) => {}
            Action::Add(name) => {
                assert!(is_recorded(name));
                if *name == machine(self.machine_count).name {
                    self.starting.insert(self.machine_count, self.now_s + self.boot_s);
                    self.machine_count += 1;
                }
            }
            Action::Release(name) => {
                assert!(is_recorded(name));
                let number: usize = name[1..].parse().unwrap();
                let address = machine(number).peer_address;
                assert!(self.view.nodes.iter().all(|it| it.peer_address != address));
                assert!(number + 1 >= self.machine_count, "only the last machine can be released");
                self.machine_count = self.machine_count.min(number);
                self.starting.remove(&number);
            }
            Action::RemoveNode(id) => {
                assert_eq!(self.phase(), Some(Phase::Release));
                let index = self.view.nodes.iter().position(|it| it.node.id == *id).unwrap();
                assert!(!self.view.nodes.remove(index).holds_data);
            }
            Action::Commit(update) => {
                assert_eq!(update.record.revision, self.record.revision + 1);
                if update.record.history != self.record.history {
                    self.events.extend(update.record.history.last().cloned());
                }
                self.record = update.record.clone();
                for (id, weight) in &update.weights {
                    let node = self.view.nodes.iter_mut().find(|it| it.node.id == *id).unwrap();
                    node.node.weight = *weight;
                    (self.view.is_moving, self.moves_end_s) = (true, self.now_s + self.move_s);
                }
            }
        }
        Ok(())
    }
}
