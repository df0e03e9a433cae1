//! The kinds of faults, their random injection, and the end of the fault phase.

use super::network::NetworkConditions;
use super::run::{DATACENTERS, SimEvent, Simulation};
use super::splits::Trigger;
use crate::base::ids::{NodeId, RangeId};
use crate::cluster::{Command, ReplicaSwap};
use crate::placement::NodeSpec;
use crate::storage::{ColumnFamily, Key, Span};
use std::iter::successors;

/// A kind of fault that the simulator can inject.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Fault {
    /// The network splits the nodes into two groups.
    Partition,
    /// One node loses all of its outgoing or all of its incoming messages.
    OneWay,
    /// One link has high latency in one direction.
    SlowLink,
    /// Old messages are delivered again.
    Echo,
    /// A process crashes and later restarts.
    Kill,
    /// A node loses power, and possibly unsynced writes, and later restarts.
    PowerLoss,
    /// A process is suspended for up to 1 second.
    Pause,
    /// A wall clock jumps by up to 1 hour.
    ClockJump,
    /// A new node joins the cluster.
    Join,
    /// A node is drained.
    Leave,
    /// A node fails permanently and is replaced by a new one.
    Replace,
    /// A node's weight changes or it swaps replicas with another, which causes rebalancing.
    Reweigh,
    /// A stored record becomes corrupt.
    Damage,
    /// A disk is temporarily full.
    FullDisk,
    /// A disk is temporarily slow.
    SlowDisk,
}

impl Fault {
    /// All kinds of faults.
    pub const ALL: [Fault; 15] = [
        Fault::Partition,
        Fault::OneWay,
        Fault::SlowLink,
        Fault::Echo,
        Fault::Kill,
        Fault::PowerLoss,
        Fault::Pause,
        Fault::ClockJump,
        Fault::Join,
        Fault::Leave,
        Fault::Replace,
        Fault::Reweigh,
        Fault::Damage,
        Fault::FullDisk,
        Fault::SlowDisk,
    ];

    /// Returns the fault's name in [`Report::fired`](super::Report::fired). Recorded results use
    /// these names, so they must not change.
    pub fn name(self) -> &'static str {
        match self {
            Fault::Partition => "partition",
            Fault::OneWay => "one way",
            Fault::SlowLink => "slow link",
            Fault::Echo => "echo",
            Fault::Kill => "kill",
            Fault::PowerLoss => "power loss",
            Fault::Pause => "pause",
            Fault::ClockJump => "clock jump",
            Fault::Join => "join",
            Fault::Leave => "leave",
            Fault::Replace => "replace",
            Fault::Reweigh => "reweigh",
            Fault::Damage => "damage",
            Fault::FullDisk => "full disk",
            Fault::SlowDisk => "slow disk",
        }
    }
}

impl Simulation<'_> {
    /// Injects a random fault from the plan, and schedules the next injection.
    pub(super) fn inject_random_fault(&mut self) {
        if !self.is_fault_phase {
            return;
        }
        let pause_us = 100_000 + self.random.below(900_000);
        // Outages need healthy nodes as substitutes.
        let pause_us = if self.is_sloppy() { 3 * pause_us } else { pause_us };
        self.schedule(pause_us, SimEvent::InjectFault);
        let Some(&fault) = self.random.pick(&self.plan.faults) else { return };
        let node = self.random_node();
        self.inject_fault(fault, node);
    }

    pub(super) fn random_node(&mut self) -> NodeId {
        let nodes: Vec<NodeId> = self.machines.keys().copied().collect();
        *self.random.pick(&nodes).expect("the cluster has at least 1 node")
    }

    /// Injects `fault` if it is possible now. A fault that affects one node affects `node`.
    pub(super) fn inject_fault(&mut self, fault: Fault, node: NodeId) {
        let nodes: Vec<NodeId> = self.machines.keys().copied().collect();
        let duration_us = 50_000 + self.random.below(self.plan.fault_us);
        let was_injected = match fault {
            Fault::Partition => {
                let splits_datacenters = self.random.per_mille(500);
                let is_on_first_side =
                    |node: &NodeId| match splits_datacenters && self.plan.datacenters > 1 {
                        true => self.datacenter(*node) == 0,
                        false => self.random.below(2) == node.0 % 2,
                    };
                let (one, other): (Vec<NodeId>, Vec<NodeId>) =
                    nodes.into_iter().partition(is_on_first_side);
                self.network.partition(&one, &other, false); // In both directions.
                if self.random.per_mille(500) {
                    // This side also loses access to the metadata log.
                    self.network.cut_from_log.extend(&one);
                }
                self.schedule(duration_us, SimEvent::RestoreNetwork);
                !one.is_empty() && !other.is_empty()
            }
            Fault::OneWay => {
                let others: Vec<NodeId> =
                    nodes.into_iter().filter(|other| *other != node).collect();
                match self.random.below(2) {
                    0 => self.network.partition(&[node], &others, true),
                    _ => self.network.partition(&others, &[node], true),
                }
                self.schedule(duration_us, SimEvent::RestoreNetwork);
                true
            }
            Fault::SlowLink => {
                let other = self.random.pick(&nodes).copied().filter(|it| *it != node);
                let latency_max_us = 1000 << self.random.below(10);
                self.network.slow_links.extend(other.map(|other| ((node, other), latency_max_us)));
                self.schedule(duration_us, SimEvent::RestoreNetwork);
                other.is_some()
            }
            Fault::Echo => {
                let replays = self.network.random_replays(self.now_us, &mut self.random);
                let has_messages = !replays.is_empty();
                for (delay_us, (from, to, message)) in replays {
                    self.schedule(delay_us, SimEvent::Deliver(from, to, message));
                }
                has_messages
            }
            Fault::Kill | Fault::PowerLoss => {
                let was_up = self.crash(node, fault == Fault::PowerLoss);
                self.schedule(duration_us, SimEvent::Start(node));
                was_up
            }
            Fault::Pause => {
                let until_us = self.now_us + duration_us.min(1_000_000);
                self.machines.get_mut(&node).is_some_and(|machine| {
                    machine.paused_until_us = until_us;
                    machine.node.is_some()
                })
            }
            Fault::ClockJump => {
                let hour_ms = 3_600_000i64;
                let offset_ms = self.random.below(2 * hour_ms as u64) as i64 - hour_ms;
                // The cluster time corrects large jumps, but tolerated ones reach the timestamps.
                let offset_ms = if offset_ms % 2 == 0 { offset_ms % 480 } else { offset_ms };
                self.log_event(|| {
                    format!(
                        "the clock of {node} jumps by {offset_ms} ms, or is corrected if it was \
                         wrong"
                    )
                });
                self.machines.get_mut(&node).is_some_and(|machine| {
                    machine.wall_offset_ms =
                        if machine.wall_offset_ms == 0 { offset_ms } else { 0 };
                    true
                })
            }
            Fault::Join => {
                let datacenter =
                    DATACENTERS[self.random.below(self.plan.datacenters as u64) as usize];
                let has_room = self.machines.len() < 6 + self.plan.datacenters;
                has_room && self.join(datacenter).is_some()
            }
            Fault::Leave => {
                let node_info = self.cluster.node(node).cloned();
                let is_draining = self.change_weight(node, 0);
                if let Some(node_info) =
                    node_info.filter(|_| is_draining && self.random.per_mille(500))
                {
                    // Cancel the drain later by restoring the weight.
                    let delay_us = 300_000 + self.random.below(2_500_000);
                    self.schedule(delay_us, SimEvent::Propose(Command::ChangeNode(node_info)));
                }
                is_draining
            }
            Fault::Reweigh => {
                let weight = 50 + self.random.below(200) as u32;
                weight.is_multiple_of(2) && self.swap_replicas(node)
                    || self.change_weight(node, weight)
            }
            Fault::Replace => self.replace_node(node),
            Fault::Damage => self.corrupt_record(node, None),
            Fault::FullDisk => {
                let until_us = self.now_us + duration_us;
                self.machines.get_mut(&node).is_some_and(|machine| {
                    machine.disk_full_until_us = until_us;
                    true
                })
            }
            Fault::SlowDisk => {
                let until_us = self.now_us + duration_us;
                self.machines.get_mut(&node).is_some_and(|machine| {
                    machine.disk_slow_until_us = until_us;
                    true
                })
            }
        };
        if was_injected {
            *self.fault_counts.entry(fault.name()).or_default() += 1;
            self.trigger_split(Trigger::Fault);
        }
    }

    /// Swaps a random replica of `node` in each keyspace that allows it, as the balancer would.
    fn swap_replicas(&mut self, node: NodeId) -> bool {
        let nodes: Vec<NodeId> = self.cluster.nodes().map(|node| node.id).collect();
        let mut swaps = Vec::new();
        for (id, keyspace) in self.cluster.keyspaces() {
            let mut pick = |from, to| {
                let is_movable = |it: &_| self.cluster.move_obstacle(id, *it, from, to).is_none();
                let movable: Vec<_> =
                    keyspace.settings().tablets.all().filter(is_movable).collect();
                self.random.pick(&movable).map(|tablet| (*tablet, from))
            };
            let pair = nodes.iter().find_map(|it| Some([pick(node, *it)?, pick(*it, node)?]));
            swaps.extend(pair.map(|replicas| ReplicaSwap { keyspace: id, replicas }));
        }
        let has_swapped = !swaps.is_empty()
            && self.change_cluster(&swaps, |cluster| cluster.apply_swaps(&swaps).is_ok());
        if has_swapped {
            *self.fault_counts.entry("replica swap").or_default() += 1;
        }
        has_swapped
    }

    fn change_weight(&mut self, node: NodeId, weight: u32) -> bool {
        let Some(node_info) = self.cluster.node(node).cloned() else { return false };
        self.apply_command(&Command::ChangeNode(NodeSpec { weight, ..node_info }))
    }

    /// Corrupts a record on `node`: that of `key` if given, otherwise a random one. Returns whether
    /// it did. Only one node per run is corrupted, because nothing is guaranteed for a record that
    /// is corrupt on all replicas.
    pub(super) fn corrupt_record(&mut self, node: NodeId, key: Option<&Key>) -> bool {
        let is_cluster_stable = self.lost_node.is_none() && !self.has_pending_moves();
        let others_are_healthy = self.machines.iter().all(|(id, machine)| {
            *id == node || machine.store.is_some() && !self.is_recovering(*id)
        });
        if !is_cluster_stable
            || self.awaits_handback()
            || !others_are_healthy
            || self.corrupted_node.is_some_and(|corrupted| corrupted != node)
        {
            return false;
        }
        self.corrupted_node = Some(node);
        self.log_event(|| format!("{node} has a corrupt record"));
        let column_families = [
            ColumnFamily::Records(self.siblings_keyspace),
            ColumnFamily::Records(self.lww_keyspace),
        ];
        let seed = self.random.next_u64();
        self.machines.get_mut(&node).is_some_and(|machine| match machine.store.as_deref() {
            Some(store) => machine
                .corrupt_records
                .corrupt_random_record(store, &column_families, key.map(Key::stored), seed)
                .is_some(),
            None => false,
        })
    }

    /// Returns true if the node is rebuilding a tablet after corruption.
    pub(super) fn is_recovering(&self, node: NodeId) -> bool {
        // A marker with a value ends an inherited rebuild.
        self.has_tablet_entry(node, b'r', <[u8]>::is_empty)
    }

    /// Returns true if a tablet on `node` has or inherits a matching system entry of `kind`.
    pub(super) fn has_tablet_entry(
        &self,
        node: NodeId,
        kind: u8,
        matches: fn(&[u8]) -> bool,
    ) -> bool {
        let entries = self.scan_store(node, ColumnFamily::System, &Span::prefix(&[kind]));
        !entries.is_empty()
            && self.cluster.keyspaces().any(|(id, keyspace)| {
                let (ranges, tablets) = (keyspace.ranges(), keyspace.settings().tablets);
                let entry_of = |range: RangeId| {
                    let key = [&[kind][..], &id.0.to_be_bytes(), &range.0.to_be_bytes()].concat();
                    entries.iter().find(|entry| entry.0 == key)
                };
                tablets.all().any(|tablet| {
                    let mut path =
                        successors(Some(ranges.id(tablets, tablet)), |it| ranges.parent(*it));
                    path.find_map(entry_of).is_some_and(|(_, value)| matches(value))
                })
            })
    }

    /// Destroys `node` and adds a replacement. Does nothing during rebalancing, because nothing is
    /// guaranteed if 2 replicas are lost at once.
    pub(super) fn replace_node(&mut self, node: NodeId) -> bool {
        let has_weight = |node_info: &&NodeSpec| node_info.weight > 0;
        let has_spare_node = self.cluster.nodes().filter(has_weight).count() > 3;
        if self.has_pending_moves()
            || !has_spare_node
            || self.lost_node.is_some()
            || self.awaits_handback()
            || self.corrupted_node.is_some()
        {
            return false;
        }
        let datacenter = DATACENTERS[self.datacenter(node)];
        if !self.apply_command(&Command::RemoveNode { node, is_dead: true }) {
            return false;
        }
        self.crash(node, true); // With a power loss.
        self.machines.remove(&node);
        self.lost_node = Some(node);
        self.join(datacenter).is_some()
    }

    /// Adds a node with an empty disk to the cluster.
    pub(super) fn join(&mut self, datacenter: &str) -> Option<NodeId> {
        let rack = format!("r{}", self.random.below(3));
        let command = Command::AddNode { weight: 100, datacenter: datacenter.to_owned(), rack };
        let old_nodes: Vec<NodeId> = self.cluster.nodes().map(|node| node.id).collect();
        if !self.apply_command(&command) {
            return None;
        }
        let new_node =
            self.cluster.nodes().map(|node| node.id).find(|id| !old_nodes.contains(id))?;
        self.add_machine(new_node);
        Some(new_node)
    }

    /// Returns the index of the node's datacenter in [`DATACENTERS`].
    pub(super) fn datacenter(&self, node: NodeId) -> usize {
        let name = self.cluster.node(node).map_or("", |node| &node.datacenter);
        DATACENTERS.iter().position(|datacenter| *datacenter == name).unwrap_or(0)
    }

    /// Ends the fault phase: repairs the network, clocks and disks, and restarts crashed nodes.
    pub(super) fn heal(&mut self) {
        self.is_fault_phase = false;
        self.network.restore();
        self.network.conditions = NetworkConditions::RELIABLE;
        let nodes: Vec<NodeId> = self.machines.keys().copied().collect();
        for node in nodes {
            if let Some(machine) = self.machines.get_mut(&node) {
                machine.wall_offset_ms = 0;
                machine.paused_until_us = 0;
                machine.disk_full_until_us = 0;
                machine.disk_slow_until_us = 0;
            }
            self.start(node);
            // Resend the cluster state, in case the node missed an update.
            let cluster = Box::new(self.cluster.clone());
            self.schedule(50_000, SimEvent::Announce(node, cluster));
        }
    }
}
