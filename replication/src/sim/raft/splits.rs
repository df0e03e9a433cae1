//! The splits of a Raft run, and the faults that are aimed at them.
//!
//! | trigger | targeted fault | what it exposes |
//! | --- | --- | --- |
//! | a split is due | any fault of the plan, which may start a move | splits that do not wait |
//! | a split is due | a node misses it, and the moves after it | replicas that cannot catch up |
//! | a split is due | all replicas but one that misses it are destroyed | losses in a sibling |
//! | a replica logs or applies the end | any fault of the plan hits it | half-finished splits |
//! | the same | all replicas lose power, or the leader is deposed | lost votes, stale reads |
//! | the same | many transactions start | participants of different counts |
//! | a shard sends to another | the message is lost, as if the inbox were full | missing retries |

use super::event::RaftEvent;
use super::faults::{Faults, count};
use super::keys::{KEYSPACES, PARTITIONS, is_splitting, keyspace, tablet_of};
use crate::base::ids::{KeyspaceId, NodeId, RangeId};
use crate::base::token::Tablets;
use crate::cluster::FeatureCommand;
use crate::node::Input;
use crate::raft::inspect::SplitStep;
use crate::sim::Fault;
use crate::sim::run::{SimEvent, Simulation};

const TABLET_COUNT_MAX: u32 = 32;
/// The least time between the faults at the ends of groups.
const FAULT_PAUSE_US: u64 = 1_000_000;

#[derive(Debug, Default)]
pub(super) struct Splits {
    next_fault_us: u64,
    next_rush_us: u64,
    /// A tablet has moved while another of its keyspace was splitting.
    has_overlapped_move: bool,
}

/// Schedules 1 to 3 doublings of each keyspace, in 9 of 10 runs.
pub(super) fn schedule(sim: &mut Simulation<'_>) {
    if sim.random.per_mille(100) {
        return;
    }
    for id in KEYSPACES {
        let mut left_count = 1 + sim.random.below(3);
        while left_count > 0 {
            let times = if sim.random.per_mille(300) { left_count } else { 1 };
            let (delay_us, event) = match sim.random.per_mille(50) {
                // The groups are not founded yet.
                true => (0, RaftEvent::Split(id, times as u32)),
                false => {
                    let delay_us = 1_000_000 + sim.random.below(sim.plan.chaos_us * 2 / 3);
                    (delay_us, RaftEvent::PlanSplit(id, times as u32))
                }
            };
            sim.schedule(delay_us, SimEvent::Raft(event));
            left_count -= times;
        }
    }
}

/// May inject a fault, and lets the split follow.
pub(super) fn plan(sim: &mut Simulation<'_>, faults: &mut Faults, id: KeyspaceId, times: u32) {
    let node = sim.random_node();
    let has = |fault| sim.plan.faults.contains(&fault);
    let (has_kill, has_partition) = (has(Fault::Kill), has(Fault::Partition));
    let mut delay_us = sim.random.below(100_000);
    match sim.random.below(8) {
        0 | 1 => faults.inject_any(sim, node),
        2 | 3 if has_kill || has_partition => {
            let duration_us = 3_000_000 + sim.random.below(5_000_000);
            if has_kill {
                sim.crash(node, true);
                sim.schedule(duration_us, SimEvent::Start(node));
            } else {
                Faults::isolate(sim, &[node]);
                sim.schedule(duration_us, SimEvent::RestoreNetwork);
            }
            // A leader waits for a voter that seems alive.
            delay_us += sim.random.below(1_500_000);
            count(sim, "node away during a split");
        }
        4 | 5 if faults.removes_majorities => Faults::leave_stale_survivor(sim, 3_000_000),
        _ => {}
    }
    sim.schedule(delay_us, SimEvent::Raft(RaftEvent::Split(id, times)));
}

/// Doubles the target count of a keyspace `times` times.
pub(super) fn split(sim: &mut Simulation<'_>, id: KeyspaceId, times: u32) -> Result<(), String> {
    let keyspace = keyspace(&sim.cluster, id);
    let tablets = Tablets::new(TABLET_COUNT_MAX.min(keyspace.target_tablets().count() << times));
    let tablets = tablets.map_err(|error| error.to_string())?;
    if tablets == keyspace.target_tablets() {
        return Ok(());
    }
    if keyspace.moves_left() > 0 {
        count(sim, "split requested during a move");
    }
    let command = FeatureCommand::SetTablets { id, count: tablets, is_fixed: None };
    let is_accepted = sim.change_cluster(&command, |it| it.apply_feature(&command).is_ok());
    is_accepted.then_some(()).ok_or_else(|| format!("{command:?} was rejected"))
}

/// May lose the next event, if it is a message that a node has sent to itself.
pub(super) fn intercept(sim: &mut Simulation<'_>) {
    if let Some((_, SimEvent::Internal(node, _, _, Input::Message { from, .. }))) =
        sim.queue.first_key_value()
        && node == from
        && sim.is_fault_phase
        && is_splitting(&sim.cluster)
        && sim.random.per_mille(sim.plan.ambushes)
    {
        sim.queue.pop_first();
        count(sim, "message between shards lost");
    }
}

impl Splits {
    pub(super) fn on_cluster_changed(&mut self, sim: &Simulation<'_>) {
        let splitting = sim.cluster.keyspaces().filter(|(_, it)| it.splits_left() > 0);
        let mut tablets = splitting.flat_map(|(_, it)| it.tablets());
        self.has_overlapped_move |= tablets.any(|(_, it)| !it.members().write[1].is_empty());
    }

    /// May inject a fault after `node` has written a step of a group that has a partition.
    pub(super) fn after_step(
        &mut self,
        sim: &mut Simulation<'_>,
        faults: &mut Faults,
        (node, id): (NodeId, KeyspaceId),
        (range, step): (RangeId, SplitStep),
    ) {
        let keyspace = keyspace(&sim.cluster, id);
        let (ranges, tablets) = (keyspace.ranges(), keyspace.settings().tablets);
        let partition = PARTITIONS.into_iter().find(|partition| {
            let (owner, tablet) = tablet_of(&sim.cluster, *partition);
            owner == id
                && keyspace.awaits_split(tablet)
                && ranges.parent(ranges.id(tablets, tablet)) == Some(range)
        });
        sim.log_event(|| format!("{node}: {step:?} in {range:?} of {id}"));
        let Some(partition) = partition else { return };
        if sim.now_us >= self.next_rush_us {
            self.next_rush_us = sim.now_us + 200_000;
            let delay_us = sim.random.below(30_000);
            sim.schedule(delay_us, SimEvent::Raft(RaftEvent::RushOnce));
        }
        if sim.now_us < self.next_fault_us || !sim.random.per_mille(120) {
            return;
        }
        self.next_fault_us = sim.now_us + FAULT_PAUSE_US;
        let has_written = sim.random.per_mille(500);
        if sim.random.per_mille(400) && faults.hit_group(sim, partition, has_written) {
            count(sim, "group hit at its end");
        } else {
            let delay_us = sim.random.below(8000).saturating_sub(3000);
            sim.schedule(delay_us, SimEvent::Raft(RaftEvent::Hit(node)));
        }
    }

    /// Returns how often the run met the cases that it is meant to reach.
    pub(super) fn counts(&self, sim: &Simulation<'_>) -> [(&'static str, u64); 3] {
        let keyspaces = KEYSPACES.map(|id| keyspace(&sim.cluster, id));
        let growth = keyspaces.map(|it| it.settings().tablets.count() / it.first_tablets().count());
        let doubling_count = growth.iter().map(|it| u64::from(it.ilog2())).sum();
        [
            ("clusters that split", u64::from(doubling_count > 0)),
            ("clusters that moved during a split", self.has_overlapped_move.into()),
            ("doublings", doubling_count),
        ]
    }
}
