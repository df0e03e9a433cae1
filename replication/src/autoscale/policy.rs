//! Derives the wanted node count from samples of CPU use, rejected requests and disk use.

use super::config::Config;
use super::view::{Inventory, Usage, View};
use super::{counted, percent, shrink};

/// The cluster grows above 1.1 times the target, and shrinks only to a size at which it stays below
/// 0.9 times the target. A steady load therefore never reverses a step.
pub(super) const GROW_RATIO: f64 = 1.1;
const SHRINK_RATIO: f64 = 0.9;
/// The cluster grows when its disks are this full on average. Compaction needs the rest.
pub(super) const DISK_GROW: f64 = 0.8;
/// Growth for space aims for this disk use, and shrinking fills no disk beyond it.
pub(super) const DISK_TARGET: f64 = 0.7;
/// The most nodes that one step adds or removes.
const STEP_NODE_COUNT_MAX: usize = 128;
/// A longer gap between two samples counts as this long, because the load in it is unknown.
const SAMPLE_GAP_MS_MAX: u64 = 10_000;

/// A rule that keeps the cluster from following the load.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Rule {
    /// The cluster has the maximum number of nodes.
    Maximum,
    /// The excess load belongs to single keys.
    HotKey,
    /// Fewer nodes could not hold all replicas of a keyspace.
    ReplicationFactor,
    /// A rack would lose its last node.
    Rack,
    /// A remaining disk would be too full.
    Disk,
    /// A keyspace has data that a drain does not move.
    LocalKeyspace,
    /// A node is down.
    NodeDown,
    /// A node has not reported its load.
    NoReport,
    /// The provisioner cannot release a machine that runs a data node.
    NotOwned,
}

/// What the cluster should do.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Verdict {
    /// No change is needed, or its delay has not passed.
    Hold,
    /// The load calls for a change that a rule forbids.
    Blocked(Rule),
    /// Add this many nodes.
    Grow(usize),
    /// Remove the nodes of this many of the provisioner's newest machines.
    Shrink(usize),
}

/// A verdict and its reason.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Decision {
    /// What to do.
    pub verdict: Verdict,
    /// The measurements and thresholds behind the verdict.
    pub explanation: String,
}

/// Measures how long the load has called for a change in one direction.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Streak {
    held_ms: u64,
    /// The smallest change that the samples in the second half of the delay called for. The first
    /// half is left out, because a trend has only just crossed the threshold there.
    change: Option<usize>,
}

impl Streak {
    /// Adds a sample that calls for a change of `count` nodes. Returns the change to make once the
    /// delay has passed, and then starts over.
    pub(super) fn extend(&mut self, gap_ms: u64, delay_s: u32, count: usize) -> Option<usize> {
        let delay_ms = 1000 * u64::from(delay_s);
        self.held_ms += gap_ms;
        self.change = (2 * self.held_ms >= delay_ms)
            .then(|| self.change.map_or(count, |change| change.min(count)));
        if self.held_ms < delay_ms {
            return None;
        }
        std::mem::take(self).change
    }

    /// Adds a sample that calls for no change. It subtracts twice its duration, so short dips do
    /// not hide an overload, and bursts add up only if they fill over 2/3 of the time.
    pub(super) fn decay(&mut self, gap_ms: u64) {
        self.held_ms = self.held_ms.saturating_sub(2 * gap_ms);
    }
}

/// The scaling policy. It remembers only how long the load has been high or low.
#[derive(Clone, Debug, Default)]
pub struct Policy {
    sampled_at_ms: Option<u64>,
    node_count: usize,
    high: Streak,
    low: Streak,
}

/// Returns the fewest nodes that keep `total` at or below `limit` per node.
fn nodes_for(total: f64, limit: f64) -> usize {
    // The tolerance absorbs rounding errors at exact multiples.
    (total / limit - 1e-9).ceil() as usize
}

impl Policy {
    /// Takes a sample at the monotonic time `now_ms`, and decides. It ignores `config.mode`.
    pub fn decide(
        &mut self,
        now_ms: u64,
        config: &Config,
        view: &View,
        inventory: Option<&Inventory>,
    ) -> Decision {
        let count = view.data_nodes().count();
        if count != self.node_count {
            *self = Policy { node_count: count, ..Policy::default() };
        }
        let previous_ms = self.sampled_at_ms.replace(now_ms).unwrap_or(now_ms);
        let gap_ms = now_ms.saturating_sub(previous_ms).min(SAMPLE_GAP_MS_MAX);
        let usage = Usage::of(view.data_nodes());
        let (verdict, reason) = self.judge(gap_ms, config, view, &usage, inventory);
        let summary = match verdict {
            Verdict::Hold => format!("keep {}", counted(count, "node")),
            Verdict::Blocked(_) => format!("blocked at {}", counted(count, "node")),
            Verdict::Grow(added) => format!("grow from {count} to {} nodes", count + added),
            Verdict::Shrink(removed) => {
                format!("shrink from {count} to {}", counted(count - removed, "node"))
            }
        };
        let explanation = format!(
            "{summary}: {reason} (CPU {}, target {}%, {} requests/s, {} rejected/s, disks {} full)",
            percent(usage.cpu),
            config.target_percent,
            usage.requests_per_s,
            usage.rejected_per_s,
            percent(usage.disk)
        );
        Decision { verdict, explanation }
    }

    fn judge(
        &mut self,
        gap_ms: u64,
        config: &Config,
        view: &View,
        usage: &Usage,
        inventory: Option<&Inventory>,
    ) -> (Verdict, String) {
        let (count, min, max) =
            (self.node_count, config.min_nodes as usize, config.max_nodes as usize);
        // Moves are throttled and can take long, so growth does not wait while requests fail.
        let is_urgent =
            usage.is_saturated && count < max && shortage(config, view, usage).is_some();
        if view.is_moving && !is_urgent {
            return (Verdict::Hold, "tablets are moving, which distorts the load".to_owned());
        }
        if count < min {
            let added = (min - count).min(STEP_NODE_COUNT_MAX);
            return (Verdict::Grow(added), format!("the minimum is {min}"));
        }
        if count > max {
            let reason = format!("the maximum is {max}");
            let excess = (count - max).min(STEP_NODE_COUNT_MAX);
            return match shrink::removable_count(view, inventory, excess) {
                Ok(removed) => (Verdict::Shrink(removed), reason),
                Err((rule, why)) => (Verdict::Blocked(rule), format!("{reason}, but {why}")),
            };
        }
        if usage.reporting_count == 0 {
            return (Verdict::Blocked(Rule::NoReport), "no node has reported its load".to_owned());
        }
        // A shrink requires an unbroken streak, so every other outcome discards it.
        let low = std::mem::take(&mut self.low);
        match shortage(config, view, usage) {
            Some((_, reason)) if count == max => {
                (Verdict::Blocked(Rule::Maximum), format!("{reason}, but the maximum is {max}"))
            }
            Some((missing, reason)) => {
                // At most doubling limits the cost of a wrong measurement.
                let added = missing.min(max - count).min(count).min(STEP_NODE_COUNT_MAX);
                let delay_s = config.grow_delay_s;
                match self.high.extend(gap_ms, delay_s, added) {
                    Some(added) => {
                        (Verdict::Grow(added.min(max - count)), format!("{reason} for {delay_s} s"))
                    }
                    None => (Verdict::Hold, waiting(&reason, &self.high, delay_s)),
                }
            }
            None => {
                self.high.decay(gap_ms);
                self.judge_surplus(low, gap_ms, config, view, usage, inventory)
            }
        }
    }

    /// Decides for a cluster that needs no more nodes. `low` is the streak so far.
    fn judge_surplus(
        &mut self,
        mut low: Streak,
        gap_ms: u64,
        config: &Config,
        view: &View,
        usage: &Usage,
        inventory: Option<&Inventory>,
    ) -> (Verdict, String) {
        let (count, load) = (self.node_count, percent(usage.demand));
        let [upper, lower] = [GROW_RATIO, SHRINK_RATIO].map(|ratio| ratio * config.target());
        if usage.demand > upper {
            let reason = format!(
                "the load of {load} is only {} without each node's busiest key, which more nodes \
                 would not relieve",
                percent(usage.spreadable)
            );
            return (Verdict::Blocked(Rule::HotKey), reason);
        }
        let total = usage.demand * count as f64;
        let floor = view.replica_count().max(config.min_nodes as usize);
        let wanted = nodes_for(total, lower).max(floor).max(count.div_ceil(2));
        if wanted >= count {
            let limit = if count <= config.min_nodes as usize {
                format!("the minimum is {}", config.min_nodes)
            } else if count <= floor {
                format!("the replication factor is {floor}")
            } else {
                let smaller = percent(total / (count - 1) as f64);
                format!("would be {smaller} on one node fewer, above {}", percent(lower))
            };
            let reason = format!("the load of {load} is not above {}, and {limit}", percent(upper));
            return (Verdict::Hold, reason);
        }
        let surplus = (count - wanted).min(STEP_NODE_COUNT_MAX);
        let reason = format!("the load of {load} fits on fewer nodes below {}", percent(lower));
        let delay_s = config.shrink_delay_s;
        let due = low.extend(gap_ms, delay_s, surplus);
        match (shrink::removable_count(view, inventory, due.unwrap_or(1).min(surplus)), due) {
            (Err((rule, why)), _) => (Verdict::Blocked(rule), format!("{reason}, but {why}")),
            (Ok(removed), Some(_)) => {
                (Verdict::Shrink(removed), format!("{reason} for {delay_s} s"))
            }
            (Ok(_), None) => {
                self.low = low;
                (Verdict::Hold, waiting(&reason, &low, delay_s))
            }
        }
    }
}

fn waiting(reason: &str, streak: &Streak, delay_s: u32) -> String {
    format!("{reason}, so far for {} of {delay_s} s", streak.held_ms / 1000)
}

/// Returns how many nodes are missing for the load or for the data, and why.
fn shortage(config: &Config, view: &View, usage: &Usage) -> Option<(usize, String)> {
    let live_count = view.data_nodes().filter(|it| !it.is_down).count();
    let missing = |subject: &str, mean: f64, threshold: f64, target: f64| {
        (mean > threshold).then(|| {
            let count = nodes_for(mean * live_count as f64, target) - live_count;
            (count, format!("the {subject} of {} is above {}", percent(mean), percent(threshold)))
        })
    };
    let for_load = missing("load", usage.spreadable, GROW_RATIO * config.target(), config.target());
    for_load.max(missing("disk use", usage.disk, DISK_GROW, DISK_TARGET))
}
