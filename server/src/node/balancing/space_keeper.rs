//! Runs the [`SpacePolicy`] while this node is the metadata leader.

use super::decisions::commit;
use super::reports::{self, PAUSED, live_loads};
use futures_util::StreamExt;
use std::sync::{Arc, Weak};
use std::time::Duration;
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::supervisor::run_pure;
use treering_dataplane::driver::Driver;
use treering_meta::Meta;
use treering_replication::balance::{SpacePlan, SpacePolicy};
use treering_replication::cluster::{Cluster, Feature};

/// A node that joins starts to copy at once, so its disk must be examined soon.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The least pause between two samples: for each node, and as a multiple of a sample's duration.
const PAUSE_PER_NODE: Duration = Duration::from_millis(100);
const IDLE_FACTOR: u32 = 20;
/// A fetch that takes longer has waited for a stalled peer, which costs nothing.
const FETCH_COST_MAX: Duration = Duration::from_secs(1);

/// Limits the share of the time that samples take.
#[derive(Default)]
struct Pace {
    sampled_at: Duration,
    /// The durations of the last 2 samples.
    costs: [Duration; 2],
}

impl Pace {
    fn record(&mut self, now: Duration, cost: Duration) {
        (self.sampled_at, self.costs) = (now, [self.costs[1], cost]);
    }

    /// Returns the least time between the last sample and the next.
    fn pause(&self, node_count: usize, is_growing_fast: bool) -> Duration {
        // One slow sample has only waited for busy nodes. So have all slow samples during fast
        // growth, because only a small cluster can grow that fast.
        let idle_factor = if is_growing_fast { 1 } else { IDLE_FACTOR };
        (self.costs[0].min(self.costs[1]) * idle_factor).max(PAUSE_PER_NODE * node_count as u32)
    }
}

/// Runs until the driver is dropped.
pub(super) async fn run(meta: Meta, driver: Weak<Driver>, clock: Clock) {
    let (mut policy, mut pace, mut reporting_count) = (SpacePolicy::default(), Pace::default(), 0);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let state = meta.state();
        if meta.leading_term().is_none() || !state.cluster.allows(Feature::SpaceLimits) {
            continue;
        }
        let Some(loads) = driver.upgrade().map(|it| it.inspect(live_loads)) else { return };
        let (start, count) = (clock.elapsed(), loads.values().flatten().count());
        let has_new_node = std::mem::replace(&mut reporting_count, count) < count;
        let interval = policy.observe(clock.now().steady_us, &state.cluster, &loads);
        let pause = pace.pause(count, policy.is_growing_fast());
        if !interval.is_some_and(|it| has_new_node || start >= pace.sampled_at + it.max(pause)) {
            continue;
        }
        let nodes = loads.into_keys().collect();
        let reports: Vec<_> = reports::fetch(&meta, &state.cluster, nodes).collect().await;
        let fetched_at = clock.elapsed();
        let mut cost = (fetched_at - start).min(FETCH_COST_MAX);
        if reports.iter().all(|it| it.obstacle != Some(PAUSED)) {
            let reports = reports.into_iter().map(|it| (it.node, it.without_reserve())).collect();
            let (now_us, base) = (clock.now().steady_us, Arc::clone(&state));
            let planning = run_pure(move || (policy.plan(now_us, &base.cluster, &reports), policy));
            let plan;
            (plan, policy) = planning.await.unwrap_or_default();
            cost += clock.elapsed() - fetched_at;
            // A stale plan could resume the moves that an operator has just stopped.
            if let Some(SpacePlan { command, reason, .. }) =
                plan.filter(|_| has_same_goals(&meta.state().cluster, &state.cluster))
            {
                commit(&meta, clock, command, reason).await;
            }
        }
        pace.record(clock.elapsed(), cost);
    }
}

fn has_same_goals(one: &Cluster, other: &Cluster) -> bool {
    one.keyspaces().map(|it| it.1.goal()).eq(other.keyspaces().map(|it| it.1.goal()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_slow_samples_without_fast_growth_cause_a_long_pause() {
        let mut pace = Pace::default();
        let pauses_ms = [10, 900, 800, 10].map(|cost_ms| {
            pace.record(Duration::ZERO, Duration::from_millis(cost_ms));
            [false, true].map(|is_growing_fast| pace.pause(5, is_growing_fast).as_millis())
        });
        assert_eq!(pauses_ms, [[500, 500], [500, 500], [16_000, 800], [500, 500]]);
    }
}
