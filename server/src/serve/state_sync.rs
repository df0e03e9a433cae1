//! Propagates the cluster metadata from the Raft log to the replication layer, the peer links and
//! the keyspace name cache. The epoch is the version of that metadata.

use super::RunState;
use crate::node::membership::peer_discovery::{Eviction, PeerDiscovery};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;
use treering_dataplane::base::poll::poll_until;
use treering_dataplane::driver::Driver;
use treering_dataplane::keyspace_names::KeyspaceNames;
use treering_dataplane::net::links::Links;
use treering_meta::Meta;
use treering_replication::base::ids::{Epoch, NodeId};
use treering_replication::node::Input;

/// The initial polling interval while the replication layer is applying a new state. It doubles up
/// to [`IDLE_INTERVAL`].
const BUSY_INTERVAL: Duration = Duration::from_millis(1);
/// The polling interval for addresses and states that arrive from peers instead of the log.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);
/// The polling interval while a starting node catches up.
const STARTUP_INTERVAL: Duration = Duration::from_millis(5);
/// The interval at which broken links are reopened.
const REOPEN_INTERVAL: Duration = Duration::from_secs(5);
/// A starting node that is still behind after this long polls its peers again.
const PEER_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long a starting node waits for the replication engines of all keyspaces. An engine that
/// cannot read its state must not keep the others from serving.
const ENGINE_START_TIMEOUT: Duration = Duration::from_secs(10);

/// Keeps this node up to date with the cluster state.
#[derive(Clone)]
pub(super) struct StateSync {
    pub(super) node: NodeId,
    pub(super) meta: Meta,
    pub(super) driver: Arc<Driver>,
    pub(super) links: Arc<Links>,
    pub(super) names: Arc<KeyspaceNames>,
}

impl StateSync {
    /// Runs until the metadata log fails. Reports that failure, and this node's removal from the
    /// cluster, to `run_state`.
    pub(super) async fn run(self, run_state: watch::Sender<RunState>) {
        let StateSync { node, meta, driver, links, names } = self;
        let mut states = meta.watch();
        let (mut was_member, mut has_changed, mut interval) = (false, true, BUSY_INTERVAL);
        let clock = driver.admission().clock;
        let (mut ready_at, mut reopened_at) = (clock.elapsed(), clock.elapsed());
        meta.report_served(Epoch(0));
        loop {
            let state = match has_changed {
                true => states.borrow_and_update().clone(),
                false => states.borrow().clone(),
            };
            if has_changed {
                driver.deliver(Input::Cluster(state.cluster.clone()));
            }
            // The replication layer may be ahead of the log: peers send it newer states directly.
            let (cluster, is_ready) =
                driver.inspect(|node| (node.cluster().clone(), node.is_ready()));
            // Include gossiped addresses: a node may have joined or changed its address before the
            // change reaches this node's log.
            let peers = meta.addresses().into_keys();
            let peers =
                peers.filter(|id| state.addresses.contains_key(id) || cluster.node(*id).is_some());
            links.set_routes(peers.filter_map(|id| Some((id, meta.route(id)?))));
            if clock.elapsed() - reopened_at >= REOPEN_INTERVAL {
                reopened_at = clock.elapsed();
                links.reopen(&Vec::from_iter(meta.unreachable()));
            }
            names.set_cluster(&cluster);
            if is_ready {
                ready_at = clock.elapsed();
            }
            // A replication engine that cannot start must not delay every later keyspace change.
            if is_ready || clock.elapsed() - ready_at > ENGINE_START_TIMEOUT {
                meta.report_served(cluster.epoch());
            }
            let is_member = cluster.node(node).is_some();
            was_member |= is_member;
            if was_member && !is_member {
                run_state.send_replace(RunState::Evicted(Eviction::Removed));
            }
            // The replication layer ignores such a state, because its data has other tablets.
            if state.cluster.epoch() > cluster.epoch() && !state.cluster.keeps_splits_of(&cluster) {
                run_state.send_replace(RunState::Evicted(Eviction::LostSplit));
            }
            interval = match is_ready && cluster.epoch() >= state.cluster.epoch() {
                true => IDLE_INTERVAL,
                false if has_changed => BUSY_INTERVAL,
                false => (2 * interval).min(IDLE_INTERVAL),
            };
            has_changed = match timeout(interval, states.changed()).await {
                Ok(Ok(())) => true,
                Err(_) => false,
                Ok(Err(_)) => {
                    run_state.send_replace(RunState::Failed);
                    return;
                }
            };
        }
    }

    /// Waits until this node has reached `newest_epoch`, the newest epoch among its reachable
    /// peers, and then admits client requests. If those peers become unreachable, it stops waiting
    /// for them.
    pub(super) async fn catch_up(
        &self,
        discovery: &PeerDiscovery,
        mut newest_epoch: Epoch,
    ) -> Result<(), Eviction> {
        let log_epoch = self.meta.state().cluster.epoch();
        let epoch = || self.driver.inspect(|node| node.cluster().epoch());
        let reach =
            |newest: Epoch| poll_until(STARTUP_INTERVAL, move || epoch() >= newest.max(log_epoch));
        while timeout(PEER_POLL_INTERVAL, reach(newest_epoch)).await.is_err() {
            tracing::warn!(
                epoch = epoch().0,
                wanted = newest_epoch.max(log_epoch).0,
                "not serving yet: waiting for the current cluster metadata"
            );
            newest_epoch = newest_epoch.min(discovery.poll_peers().await?);
        }
        let engines_ready =
            poll_until(STARTUP_INTERVAL, || self.driver.inspect(|node| node.is_ready()));
        if timeout(ENGINE_START_TIMEOUT, engines_ready).await.is_err() {
            tracing::warn!("some keyspaces cannot read their local state and reject requests");
        }
        self.names.set_cluster(&self.driver.inspect(|node| node.cluster().clone()));
        self.names.open();
        Ok(())
    }
}
