//! The splits of a quorum run, and the faults around them.
//!
//! A split at a random time rarely meets a short-lived state. Each one therefore waits for a
//! [`Trigger`], and is requested right after it. The doubling is in turn followed by a fault or a
//! move, which some node may learn of together with the split.

use super::Fault;
use super::run::{Machine, SimEvent, Simulation};
use super::upgrades::FEATURE_RETRY_US;
use crate::base::ids::{KeyspaceId, NodeId};
use crate::base::token::Tablets;
use crate::cluster::FeatureCommand;
use crate::storage::{Change, ColumnFamily, StoreRequest};
use std::collections::BTreeMap;

/// An event after which a split is requested.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Trigger {
    Fault,
    Move,
    Drop,
    Rebuild,
    Purge,
    Hold,
    BulkLoad,
    Refinement,
}

impl Trigger {
    fn of(request: &StoreRequest) -> Option<Trigger> {
        match request {
            StoreRequest::BulkLoad(_) => Some(Trigger::BulkLoad),
            StoreRequest::SumRecords { .. } => Some(Trigger::Refinement),
            StoreRequest::Write { changes, is_synced } => {
                changes.iter().find_map(|change| match change {
                    Change::DeleteSpan(ColumnFamily::Records(_), _) if *is_synced => {
                        Some(Trigger::Rebuild)
                    }
                    Change::DeleteSpan(ColumnFamily::Records(_), _) => Some(Trigger::Drop),
                    Change::Delete(ColumnFamily::Records(_), _) => Some(Trigger::Purge),
                    Change::Put(ColumnFamily::System, key, _) if key[0] == b'x' => {
                        Some(Trigger::Hold)
                    }
                    _ => None,
                })
            }
            _ => None,
        }
    }
}

/// An entry in the event queue. A number identifies a planned split.
#[derive(Debug)]
pub(super) enum SplitEvent {
    /// The split starts to wait for its trigger.
    Arm(usize, Trigger),
    /// The split is requested, unless it already was.
    Request(usize),
    Follow(Fault),
    /// A node that may not have stored the split restarts, without access to the metadata log.
    Restart(NodeId),
}

/// The state of the splits of a quorum run. It is empty in a Raft run.
#[derive(Debug, Default)]
pub(super) struct Splits {
    /// The number of doublings of each split that is not requested yet.
    planned: BTreeMap<usize, u64>,
    armed: BTreeMap<usize, Trigger>,
    /// The count of each keyspace in the latest epoch.
    counts: BTreeMap<KeyspaceId, Tablets>,
}

impl Simulation<'_> {
    /// Plans 1 to 3 doublings of both keyspaces, in 9 of 10 runs.
    pub(super) fn plan_splits(&mut self) {
        use Trigger::*;
        let counts = self.cluster.keyspaces().map(|(id, it)| (id, it.settings().tablets));
        self.splits.counts = counts.collect();
        let mut triggers = vec![Fault, Fault, Move, Drop, Drop, Purge, BulkLoad, Refinement];
        if self.plan.faults.contains(&super::Fault::Damage) {
            triggers.extend([Rebuild; 4]);
        }
        if self.is_sloppy() {
            triggers.extend([Hold; 4]);
        }
        let mut left_count = if self.random.per_mille(900) { 1 + self.random.below(3) } else { 0 };
        while left_count > 0 {
            let (number, end_us) = (self.splits.planned.len(), self.plan.chaos_us * 9 / 10);
            let times = if self.random.per_mille(300) { left_count } else { 1 };
            self.splits.planned.insert(number, times);
            left_count -= times;
            let trigger = triggers[self.random.below(triggers.len() as u64) as usize];
            // A few splits reach nodes that are still starting.
            let latest_us = match self.random.per_mille(30) {
                true => self.random.below(50_000),
                false => end_us - self.random.below(end_us * 2 / 3),
            };
            let earliest_us = self.random.below(latest_us);
            self.schedule(earliest_us, SimEvent::Split(SplitEvent::Arm(number, trigger)));
            self.schedule(latest_us, SimEvent::Split(SplitEvent::Request(number)));
        }
    }

    /// Schedules a split that waits for `trigger`, if there is one.
    pub(super) fn trigger_split(&mut self, trigger: Trigger) {
        if let Some((&number, _)) = self.splits.armed.iter().find(|(_, it)| **it == trigger) {
            self.splits.armed.remove(&number);
            let delay_us = 100 << self.random.below(12);
            self.schedule(delay_us, SimEvent::Split(SplitEvent::Request(number)));
        }
    }

    pub(super) fn trigger_split_by(&mut self, request: &StoreRequest) {
        if !self.splits.armed.is_empty()
            && let Some(trigger) = Trigger::of(request)
        {
            self.trigger_split(trigger);
        }
    }

    pub(super) fn on_split_event(&mut self, event: SplitEvent) {
        match event {
            _ if !self.is_fault_phase => {}
            SplitEvent::Arm(number, trigger) => {
                self.splits.armed.insert(number, trigger);
                if trigger == Trigger::Rebuild {
                    let node = self.random_node();
                    self.inject_fault(Fault::Damage, self.corrupted_node.unwrap_or(node));
                }
            }
            SplitEvent::Request(_) if self.awaits_features() => {
                self.schedule(FEATURE_RETRY_US, SimEvent::Split(event));
            }
            SplitEvent::Request(number) => {
                self.splits.armed.remove(&number);
                if let Some(times) = self.splits.planned.remove(&number) {
                    self.request_split(self.siblings_keyspace, times);
                    self.request_split(self.lww_keyspace, times);
                }
            }
            SplitEvent::Follow(fault) => {
                let node = self.random_node();
                self.inject_fault(fault, node);
            }
            SplitEvent::Restart(node) => {
                if self.crash(node, self.plan.faults.contains(&Fault::PowerLoss)) {
                    self.count_split("restart after a split");
                    self.start(node);
                    let is_state =
                        |it: &SimEvent| matches!(it, SimEvent::Announce(to, _) if *to == node);
                    self.queue.retain(|_, event| !is_state(event));
                }
            }
        }
    }

    fn request_split(&mut self, id: KeyspaceId, times: u64) {
        let keyspace = self.cluster.keyspace(id).expect("the keyspace is never dropped");
        let count = Tablets::new(keyspace.target_tablets().count() << times);
        let count = count.expect("a run has few doublings");
        if keyspace.moves_left() > 0 {
            self.count_split("split requested during a move");
        }
        let command = FeatureCommand::SetTablets { id, count, is_fixed: None };
        let is_accepted = self.change_cluster(&command, |it| it.apply_feature(&command).is_ok());
        assert!(is_accepted, "{command:?} was rejected");
    }

    /// Counts the doublings of a new epoch, and schedules the faults that follow them.
    pub(super) fn observe_splits(&mut self) {
        if !self.splits.armed.is_empty() && self.has_pending_moves() {
            self.trigger_split(Trigger::Move);
        }
        let mut has_split = false;
        for (id, keyspace) in self.cluster.keyspaces() {
            let tablets = keyspace.settings().tablets;
            let old = self.splits.counts.get_mut(&id).map(|it| std::mem::replace(it, tablets));
            has_split |= old.is_some_and(|old| old != tablets);
        }
        if !has_split || !self.is_fault_phase {
            return;
        }
        self.count_active_faults();
        let mut faults = self.plan.faults.clone();
        if self.random.per_mille(500) {
            faults.retain(|it| matches!(it, Fault::Join | Fault::Leave | Fault::Reweigh));
        }
        if self.random.per_mille(400)
            && let Some(&fault) = self.random.pick(&faults)
        {
            let delay_us = 200 << self.random.below(12);
            self.schedule(delay_us, SimEvent::Split(SplitEvent::Follow(fault)));
        }
        if self.plan.faults.contains(&Fault::Kill) && self.random.per_mille(300) {
            let (node, delay_us) = (self.random_node(), 5000 << self.random.below(9));
            if let Some(machine) = self.machines.get_mut(&node)
                && self.plan.faults.contains(&Fault::FullDisk)
            {
                machine.disk_full_until_us = machine.disk_full_until_us.max(self.now_us + 30_000);
            }
            self.schedule(delay_us, SimEvent::Split(SplitEvent::Restart(node)));
        }
    }

    fn count_active_faults(&mut self) {
        let now_us = self.now_us;
        let any = |is_affected: &dyn Fn(&Machine) -> bool| self.machines.values().any(is_affected);
        let nodes = || self.machines.keys().copied();
        let faults = [
            ("split with a cut link", !self.network.cut_links.is_empty()),
            ("split with a slow link", !self.network.slow_links.is_empty()),
            ("split with a node down", any(&|it| it.node.is_none())),
            ("split with a paused node", any(&|it| it.paused_until_us > now_us)),
            ("split with a wrong clock", any(&|it| it.wall_offset_ms != 0)),
            ("split with a full disk", any(&|it| it.disk_full_until_us > now_us)),
            ("split with a slow disk", any(&|it| it.disk_slow_until_us > now_us)),
            ("split with a corrupt record", any(&|it| !it.corrupt_records.is_empty())),
            ("split with a rebuild", nodes().any(|node| self.is_recovering(node))),
            ("split with held records", nodes().any(|node| self.holds_records(node))),
            ("split with an excluded node", !self.cluster.excluded().is_empty()),
            ("split with a move", self.has_pending_moves()),
        ];
        faults.into_iter().filter(|fault| fault.1).for_each(|fault| self.count_split(fault.0));
    }

    fn count_split(&mut self, name: &'static str) {
        *self.fault_counts.entry(name).or_default() += 1;
    }

    /// Returns the counters of [`Report::gauges`](super::Report::gauges) that describe the splits.
    pub(super) fn split_counts(&self) -> [(&'static str, u64); 3] {
        let keyspaces = self.cluster.keyspaces().map(|(_, keyspace)| keyspace);
        let growth = keyspaces.map(|it| it.settings().tablets.count() / it.first_tablets().count());
        let processes = self.machines.values().filter_map(|machine| machine.node.as_ref());
        let doubling_count = growth.map(|it| u64::from(it.ilog2())).sum();
        [
            ("clusters that split", u64::from(doubling_count > 0)),
            ("doublings", doubling_count),
            ("reshardings", processes.map(|it| it.node().reshard_count()).sum()),
        ]
    }
}
