//! Observes outages, and starts and ends rebuilds while this node is the metadata leader.
//!
//! The decisions come from [`Plan`]. Every node derives one, so that it can explain an outage in
//! its status, and so that a new leader knows for how long a node has been down.

use std::sync::Weak;
use std::time::Duration;
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::supervisor::{report_error, run_pure};
use treering_dataplane::driver::Driver;
use treering_meta::{Meta, MetaError, Outage};
use treering_replication::healing::{Outages, Plan};

const INTERVAL: Duration = Duration::from_millis(500);
/// A plan that an obstacle blocks is derived again and again, so it gets a small share of the time.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Runs until the driver is dropped. `delay` is the setting `rebuild-after`.
pub(crate) async fn run(meta: Meta, driver: Weak<Driver>, clock: Clock, delay: Option<Duration>) {
    let (mut outages, mut pause) = (Outages::new(delay), INTERVAL);
    // Why the metadata log has refused the last command.
    let mut refusal = None;
    loop {
        tokio::time::sleep(pause).await;
        let state = meta.state();
        let Some(driver) = driver.upgrade() else { return };
        let down = driver.down_nodes();
        let loads = driver.inspect(|node| {
            state.cluster.nodes().filter_map(|it| Some((it.id, node.load(it.id)?))).collect()
        });
        drop(driver);
        let now = clock.elapsed();
        outages.observe(now, &state.cluster, |node| down.contains(&node));
        let mut plan = Plan::default();
        if !down.is_empty() || !state.cluster.excluded().is_empty() {
            let observed = outages.clone();
            let planning = move || Plan::new(&state.cluster, &observed, &loads);
            plan = run_pure(planning).await.unwrap_or_default();
        }
        pause = ((clock.elapsed() - now) * PAUSE_FACTOR).clamp(INTERVAL, PAUSE_MAX);
        let describe = |node| {
            let duration = outages.down_for(node)?;
            let refusal = refusal.clone().filter(|_| plan.dead.contains(&node));
            let obstacle = plan.obstacles.remove(&node).or(refusal);
            let rebuild_in =
                delay.filter(|_| obstacle.is_none()).map(|it| it.saturating_sub(duration));
            Some((node, Outage { duration, rebuild_in, obstacle }))
        };
        meta.observations().outages = down.into_iter().filter_map(describe).collect();
        meta.observations().dead = plan.dead;
        refusal = match plan.command.filter(|_| meta.leading_term().is_some()) {
            Some(command) => match meta.heal(command).await {
                Err(MetaError::Refused(reason)) => Some(reason).inspect(|it| report_error(it)),
                // Without a leader, the next one decides again.
                Ok(()) | Err(MetaError::NoLeader) => None,
            },
            None => None,
        };
    }
}
