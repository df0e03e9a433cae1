//! Measures this node's load, and balances tablets by load while it is the metadata leader.
//!
//! The leader watches the node loads that gossip delivers. Only if they stay unbalanced does it
//! fetch the load of every tablet, plan replica swaps and commit them.

use super::load_sampler::LoadSampler;
use super::splitter::Splitter;
use super::{reports, space_keeper, space_reclaimer, tablet_sizes};
use crate::settings::Config;
use futures_util::{StreamExt, TryStreamExt};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::supervisor::{Supervisor, report_error, run_pure};
use treering_dataplane::driver::Driver;
use treering_meta::Meta;
use treering_replication::balance::{self, Plan, Schedule};
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::Cluster;
use treering_replication::membership::NodeLoad;
use treering_replication::node::Node;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of nodes that a log message lists.
const LOGGED_NODE_COUNT_MAX: usize = 8;

/// Spawns the background tasks. They hold no strong reference to `driver` between samples.
pub(crate) fn spawn(supervisor: &Supervisor, meta: &Meta, driver: &Arc<Driver>, config: &Config) {
    let (clock, weak) = (driver.admission().clock, || Arc::downgrade(driver));
    let Config { node: settings, scaling, .. } = config;
    let sampler = LoadSampler::new(driver, settings, scaling);
    supervisor.spawn("load-sampler", sampler.run(meta.clone(), weak()));
    supervisor.spawn("space-reclaimer", space_reclaimer::run(meta.clone(), weak(), clock));
    supervisor.spawn("tablet-sizes", tablet_sizes::run(meta.clone(), weak(), clock));
    let splitter = Splitter {
        meta: meta.clone(),
        driver: weak(),
        clock,
        tablet_bytes: scaling.tablet_size,
        threads: settings.threads,
        may_balance: scaling.balance,
    };
    meta.observations().is_auto_split_off = !scaling.auto_split;
    if scaling.auto_split {
        supervisor.spawn("splitter", splitter.run());
    }
    if scaling.balance {
        let balancer = Balancer { meta: meta.clone(), clock };
        supervisor.spawn("balancer", balancer.run(weak()));
        supervisor.spawn("space-keeper", space_keeper::run(meta.clone(), weak(), clock));
    }
}

struct Balancer {
    meta: Meta,
    clock: Clock,
}

impl Balancer {
    async fn run(self, driver: Weak<Driver>) {
        let mut schedule = Schedule::default();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let (leader, _) = self.meta.leader_and_voters();
            let inspect = |node: &Node| (Some(node.id()) == leader).then(|| all_loads(node))?;
            let Some(loads) = driver.upgrade().map(|it| it.inspect(inspect)) else { return };
            let state = self.meta.state();
            let is_unbalanced = loads.is_some_and(|loads| needs_balancing(&state.cluster, &loads));
            // Followers track the moves too, so that a new leader pauses after them.
            let is_moving = state.is_rebalancing();
            if schedule.is_due(self.clock.now().steady_us, is_moving, is_unbalanced)
                && let Err(reason) = self.balance(&mut schedule).await
            {
                tracing::info!(reason, "the load is unbalanced, but balancing is postponed");
            }
        }
    }

    /// Plans and commits one set of swaps. An error is the reason for not doing so now.
    async fn balance(&self, schedule: &mut Schedule) -> Result<(), String> {
        let state = self.meta.state();
        let nodes: Vec<NodeId> = state.cluster.nodes().map(|node| node.id).collect();
        let reports =
            reports::fetch(&self.meta, &state.cluster, nodes).map(|it| match it.obstacle {
                None => Ok((it.node, it.load.report)),
                Some(cause) => Err(format!("node {} {cause}", it.node.0)),
            });
        let reports: BTreeMap<_, _> = reports.try_collect().await?;
        let epoch = state.cluster.epoch();
        let plan = run_pure(move || balance::plan(&state.cluster, &reports)).await;
        let plan = plan.ok_or("planning has panicked")?;
        let is_confirmed = schedule.confirm(self.clock.now().steady_us, plan.as_ref());
        let Some(plan) = plan else {
            tracing::debug!("the tablets are balanced; the nodes differ for other reasons");
            return Ok(());
        };
        let (unit, nodes) = (plan.resource.to_string(), describe_nodes(&plan));
        if plan.swaps.is_empty() {
            tracing::info!(unit, nodes, "the load is unbalanced, but no replica swap would help");
            return Ok(());
        }
        if !is_confirmed {
            return Err(format!("moving {} bytes requires a longer imbalance", plan.moved_bytes));
        }
        if self.meta.state().cluster.epoch() != epoch {
            return Err("the cluster changed during planning".to_owned());
        }
        let Plan { swaps, moved_bytes, .. } = plan;
        let swap_count = swaps.len();
        let swapped = self.meta.swap_replicas(swaps).await.map_err(|error| error.to_string());
        swapped.inspect_err(|error| report_error(error))?;
        tracing::info!(unit, nodes, swap_count, moved_bytes, "swapping replicas to balance load");
        Ok(())
    }
}

/// Returns the gossiped loads, or `None` while a node is down.
fn all_loads(node: &Node) -> Option<BTreeMap<NodeId, NodeLoad>> {
    let loads = reports::live_loads(node).into_iter().filter_map(|(id, load)| Some((id, load?)));
    node.down().next().is_none().then(|| loads.collect())
}

fn needs_balancing(cluster: &Cluster, loads: &BTreeMap<NodeId, NodeLoad>) -> bool {
    // Nothing can move if every node holds every tablet.
    let has_choice = cluster.keyspaces().any(|(_, keyspace)| {
        usize::from(keyspace.goal().replica_count()) < cluster.nodes().count()
    });
    has_choice && balance::looks_unbalanced(cluster, loads)
}

/// Describes the unbalanced nodes, for example as "node 1: 2000 -> 1040 (share 1000)".
fn describe_nodes(plan: &Plan) -> String {
    let nodes = plan.corrections.iter().take(LOGGED_NODE_COUNT_MAX).map(|it| {
        format!("node {}: {:.0} -> {:.0} (share {:.0})", it.node.0, it.before, it.after, it.share)
    });
    nodes.collect::<Vec<_>>().join(", ")
}
