//! The background tasks that need only the core of a node. To add one, add a line here.
//!
//! `docs/operating/monitoring.md` lists the names, which are the values of a label.

use super::node::Node;
use super::rejoin_files;
use crate::node::balancing::balancer;
use crate::node::balancing::rebalance_progress::RebalanceProgress;
use crate::node::membership::detours::Detours;
use crate::node::monitoring::events::log_events;
use crate::node::{engine_format, healer, slowness};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;
use treering_dataplane::base::clock::Clock;
use treering_meta::{Meta, MetaState};

const PANIC_VISIBILITY: Duration = Duration::from_secs(60);

/// Spawns the tasks. They start before the node is ready.
pub(super) fn spawn_for_node(node: &Node) {
    let Node { supervisor: tasks, config, watchdog, .. } = node;
    let (id, clock, data) = (node.identity.node, node.clock, config.node.data.clone());
    let (meta, driver) = (|| node.meta.clone(), || Arc::downgrade(&node.driver));
    let detours = Detours { node: id, meta: meta(), dialer: config.node.dialer() };
    let progress = Arc::clone(&node.rebalance_progress);

    tasks.spawn("metadata-raft", wait_for_raft_exit(node.meta.watch()));
    tasks.spawn("state-sync", node.state_sync.clone().run(node.run_state.clone()));
    tasks.spawn("rebalance-progress", track_rebalancing(node.meta.watch(), progress, clock));
    tasks.spawn("voters", meta().maintain_voters());
    tasks.spawn("detours", detours.run(driver()));
    tasks.spawn("slowness", slowness::run(id, meta(), driver(), watchdog.clone(), clock));
    tasks.spawn("healer", healer::run(meta(), driver(), clock, config.scaling.rebuild_after));
    balancer::spawn(tasks, &node.meta, &node.driver, config);
    tasks.spawn("panics", show_panics(tasks.watch_caught_panics(), meta()));
    tasks.spawn("events", log_events(meta(), Arc::clone(&node.driver), clock));
    tasks.spawn_while_serving("rejoin-files", rejoin_files::maintain(meta(), node.identity, data));
    let db = node.driver.store().db().clone();
    tasks.spawn_while_serving("engine-format", engine_format::maintain(meta(), db));
    tasks.spawn_while_serving("progress-marks", meta().maintain_marks());
}

/// Represents the thread of the metadata group. Its state machine holds the sender, and is dropped
/// if Raft fails or panics, or if the thread exits.
async fn wait_for_raft_exit(mut states: watch::Receiver<Arc<MetaState>>) {
    while states.changed().await.is_ok() {}
}

/// Degrades the node until no task has caught a panic for a minute.
async fn show_panics(mut panics: watch::Receiver<&'static str>, meta: Meta) {
    loop {
        let task = match timeout(PANIC_VISIBILITY, panics.changed()).await {
            Ok(Ok(())) => Some(*panics.borrow_and_update()),
            Ok(Err(_)) => return,
            Err(_) => None,
        };
        meta.observations().panicked_task = task;
    }
}

/// Records the number of pending tablet moves after each metadata change.
async fn track_rebalancing(
    mut states: watch::Receiver<Arc<MetaState>>,
    rebalance_progress: Arc<RebalanceProgress>,
    clock: Clock,
) {
    states.mark_changed();
    while states.changed().await.is_ok() {
        let state = Arc::clone(&states.borrow_and_update());
        rebalance_progress.record(
            clock.elapsed(),
            state.cluster.keyspaces().map(|(id, keyspace)| (id, keyspace.moves_left())),
        );
    }
}
