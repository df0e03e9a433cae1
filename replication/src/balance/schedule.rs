//! Decides when the metadata leader fetches the load of every tablet and plans swaps.

use super::plan::Plan;
use super::spread::{Resource, levels};
use crate::base::ids::NodeId;
use crate::cluster::Cluster;
use crate::membership::NodeLoad;
use std::collections::BTreeMap;

/// The deviation, in tolerances, at which the tablets are examined. It is below the planner's
/// threshold because gossip omits small changes.
const SUSPECT_DEVIATION: f64 = 0.8;
/// How long an imbalance must last. The rates of the tablets take about as long to adjust.
const PERSISTENCE_US: u64 = 10_000_000;
/// The bounds on the pause after a plan. It doubles with each plan that finds nothing to do.
const PAUSE_MIN_US: u64 = 5_000_000;
const PAUSE_MAX_US: u64 = 120_000_000;
/// A plan must recur for 1 s per this many bytes that it moves, up to the limit. A short burst
/// then cannot start long moves.
const CONFIRMATION_BYTES_PER_S: u64 = 64 << 20;
const CONFIRMATION_MAX_S: u64 = 600;
/// Moves are followed by a pause of their own duration, up to this limit.
const REST_MAX_US: u64 = 3_600_000_000;

/// Returns whether the gossiped `loads` suggest that a node is much busier or fuller, or much less
/// so, than its weight warrants. Returns false if a node has not reported its load.
pub fn looks_unbalanced(cluster: &Cluster, loads: &BTreeMap<NodeId, NodeLoad>) -> bool {
    let is_unbalanced = |resource| {
        let measure = |node| {
            let load: &NodeLoad = &loads[&node];
            let amount = match resource {
                Resource::Requests => f64::from(load.requests_per_s),
                Resource::Data => load.disk_used_bytes as f64,
            };
            (amount, load.disk_capacity_bytes)
        };
        let levels = levels(cluster, resource, measure);
        levels.values().any(|level| level.deviation(0.0).abs() > SUSPECT_DEVIATION)
    };
    cluster.nodes().all(|node| loads.contains_key(&node.id))
        && Resource::ALL.into_iter().any(is_unbalanced)
}

/// The timing of the balancer. Times are monotonic microseconds.
#[derive(Debug, Default)]
pub struct Schedule {
    unbalanced_since_us: Option<u64>,
    moving_since_us: Option<u64>,
    paused_until_us: u64,
    pause_us: u64,
    /// The most loaded node of the latest plans, and when the first of them was made.
    planned: Option<(Resource, NodeId, u64)>,
}

impl Schedule {
    /// Records the state of the cluster, and returns whether to plan now. Call it about once a
    /// second. `is_unbalanced` is [`looks_unbalanced`], or false while a node is down.
    pub fn is_due(&mut self, now_us: u64, is_moving: bool, is_unbalanced: bool) -> bool {
        if is_moving {
            // Any move changes the loads, so the pause and the observation start again.
            let moving_us = now_us - *self.moving_since_us.get_or_insert(now_us);
            self.paused_until_us = now_us + moving_us.min(REST_MAX_US);
            (self.unbalanced_since_us, self.planned, self.pause_us) = (None, None, 0);
            return false;
        }
        self.moving_since_us = None;
        if !is_unbalanced {
            (self.unbalanced_since_us, self.planned) = (None, None);
            return false;
        }
        let since_us = *self.unbalanced_since_us.get_or_insert(now_us);
        if now_us < self.paused_until_us.max(since_us + PERSISTENCE_US) {
            return false;
        }
        self.pause_us = (2 * self.pause_us).clamp(PAUSE_MIN_US, PAUSE_MAX_US);
        self.paused_until_us = now_us + self.pause_us;
        true
    }

    /// Records the outcome of planning, and returns whether the imbalance has lasted long enough to
    /// justify the plan's moves.
    pub fn confirm(&mut self, now_us: u64, plan: Option<&Plan>) -> bool {
        let previous = self.planned.take();
        let Some(plan) = plan.filter(|plan| !plan.swaps.is_empty()) else { return false };
        let Some(node) = plan.corrections.first().map(|it| it.node) else { return false };
        let previous = previous.filter(|it| (it.0, it.1) == (plan.resource, node));
        let since_us = previous.map_or(now_us, |it| it.2);
        self.planned = Some((plan.resource, node, since_us));
        let required_s = (plan.moved_bytes / CONFIRMATION_BYTES_PER_S).min(CONFIRMATION_MAX_S);
        now_us >= since_us + required_s * 1_000_000
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which a plan is due, given (is moving, is unbalanced) at each second.
    fn due_s(end_s: u64, state_at: impl Fn(u64) -> (bool, bool)) -> Vec<u64> {
        let mut schedule = Schedule::default();
        let is_due = |now_s: &u64| {
            let (is_moving, is_unbalanced) = state_at(*now_s);
            schedule.is_due(now_s * 1_000_000, is_moving, is_unbalanced)
        };
        (0..end_s).filter(is_due).collect()
    }

    #[test]
    fn short_spikes_are_ignored() {
        assert_eq!(due_s(600, |now_s| (false, now_s % 12 < 10)), [0u64; 0]);
    }

    #[test]
    fn lasting_imbalance_is_examined_less_and_less_often() {
        assert_eq!(due_s(420, |_| (false, true)), [10, 15, 25, 45, 85, 165, 285, 405]);
    }

    #[test]
    fn moves_are_followed_by_a_pause_of_their_duration() {
        assert_eq!(due_s(202, |now_s| (now_s <= 100, true)), [200]);
        assert_eq!(due_s(14, |now_s| (now_s == 0, true)), [11]);
    }
}
