//! Runs the [`SpacePolicy`] while this node is the metadata leader.

use super::reports::{self, PAUSED};
use crate::node::monitoring::events::{Event, publish};
use futures_util::StreamExt;
use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::supervisor::{report_error, run_pure};
use treering_dataplane::driver::Driver;
use treering_meta::Meta;
use treering_replication::balance::{SpacePlan, SpacePolicy};
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::{Cluster, Feature};
use treering_replication::node::Node;

/// A node that joins starts to copy at once, so its disk must be examined soon.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The pause after a sample is the longest of these.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_PER_NODE: Duration = Duration::from_millis(100);
const IDLE_FACTOR: u32 = 20;
/// Applies after a stall of a peer, but not to the time that planning takes.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Runs until the driver is dropped.
pub(super) async fn run(meta: Meta, driver: Weak<Driver>, clock: Clock) {
    let (mut policy, mut sample_due) = (SpacePolicy::default(), Duration::ZERO);
    let mut reporting_count = 0;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let state = meta.state();
        if meta.leading_term().is_none() || !state.cluster.allows(Feature::SpaceLimits) {
            continue;
        }
        let inspect = |node: &Node| nodes_to_ask(node, &state.cluster);
        let Some((nodes, count)) = driver.upgrade().map(|it| it.inspect(inspect)) else { return };
        let (start, mut pause_min) = (clock.elapsed(), PAUSE_PER_NODE * nodes.len() as u32);
        let has_new_node = std::mem::replace(&mut reporting_count, count) < count;
        if nodes.is_empty() || start < sample_due && !has_new_node {
            continue;
        }
        let reports: Vec<_> = reports::fetch(&meta, &state.cluster, nodes).collect().await;
        if reports.iter().all(|it| it.obstacle != Some(PAUSED)) {
            let reports = reports.into_iter().map(|it| (it.node, it.load.report)).collect();
            let (now_us, planned_from) = (clock.now().steady_us, clock.elapsed());
            let planning =
                run_pure(move || (policy.plan(now_us, &state.cluster, &reports), policy));
            let plan;
            (plan, policy) = planning.await.unwrap_or_default();
            pause_min = pause_min.max((clock.elapsed() - planned_from) * IDLE_FACTOR);
            if let Some(plan) = plan {
                commit(&meta, clock, plan).await;
            }
        }
        let pause = ((clock.elapsed() - start) * IDLE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
        sample_due = clock.elapsed() + pause.max(pause_min);
    }
}

/// Returns the live nodes if their reports are needed, and how many have gossiped their load.
fn nodes_to_ask(node: &Node, cluster: &Cluster) -> (Vec<NodeId>, usize) {
    let down: BTreeSet<_> = node.down().collect();
    let mut live: Vec<_> =
        cluster.nodes().map(|it| it.id).filter(|it| !down.contains(it)).collect();
    let loads: Vec<_> = live.iter().map(|id| node.load(*id)).collect();
    if !SpacePolicy::needs_reports(cluster, &loads) {
        live.clear();
    }
    (live, loads.iter().flatten().count())
}

async fn commit(meta: &Meta, clock: Clock, SpacePlan { command, reason, .. }: SpacePlan) {
    match meta.commit_feature(command).await {
        Ok(()) => publish(meta, clock, vec![Event::Info(reason)]),
        Err(error) => {
            tracing::info!(%error, reason, "a change of the limits on replicas is postponed");
            report_error(error);
        }
    }
}
