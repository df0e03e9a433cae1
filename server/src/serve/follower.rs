//! Propagates the cluster metadata from the Raft log to the replication layer, the peer links and
//! the keyspace name cache.

use super::Fate;
use crate::driver::Driver;
use crate::meta::Meta;
use crate::net::links::Links;
use crate::node::names::Names;
use crate::node::neighbours::{Neighbours, Removed};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use treering_replication::base::ids::{Epoch, NodeId};
use treering_replication::node::Event;

/// The initial polling interval while the replication layer is applying a new state. It doubles up
/// to [`IDLE_INTERVAL`].
const BUSY_INTERVAL: Duration = Duration::from_millis(1);
/// The polling interval for addresses and states that arrive from peers instead of the log.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);
/// A starting node that is still behind after this long polls its peers again.
const SURVEY_INTERVAL: Duration = Duration::from_secs(5);
/// How long a starting node waits for the replication engines of all keyspaces. An engine that
/// cannot read its state must not keep the others from serving.
const ENGINE_START_TIMEOUT: Duration = Duration::from_secs(10);

/// Keeps this node up to date with the cluster state.
#[derive(Clone)]
pub(super) struct Follower {
    pub(super) node: NodeId,
    pub(super) meta: Meta,
    pub(super) driver: Arc<Driver>,
    pub(super) links: Arc<Links>,
    pub(super) names: Arc<Names>,
}

impl Follower {
    /// Runs until the metadata log fails. Reports that failure, and this node's removal from the
    /// cluster, to `run_state`.
    pub(super) async fn run(self, fate: watch::Sender<Fate>) {
        let Follower { node, meta, driver, links, names } = self;
        let mut states = meta.watch();
        let (mut was_member, mut is_news, mut interval) = (false, true, BUSY_INTERVAL);
        let clock = driver.admission().clock;
        let mut ready_at = clock.elapsed();
        meta.report_served(Epoch(0));
        loop {
            let state = match is_news {
                true => states.borrow_and_update().clone(),
                false => states.borrow().clone(),
            };
            if is_news {
                driver.tell(Event::Cluster(state.cluster.clone()));
            }
            // The replication layer may be ahead of the log: peers send it newer states directly.
            let (cluster, is_ready) = driver.look(|node| (node.cluster().clone(), node.is_ready()));
            // A node may have moved, or joined, without this node's log knowing it yet.
            let mut addresses = meta.addresses();
            addresses
                .retain(|id, _| state.addresses.contains_key(id) || cluster.node(*id).is_some());
            links.set(addresses.into_iter().map(|(node, address)| (node, address.peer)));
            names.set_cluster(&cluster);
            if is_ready {
                ready_at = clock.elapsed();
            }
            // An engine that cannot start must not delay every later keyspace change.
            if is_ready || clock.elapsed() - ready_at > ENGINE_START_TIMEOUT {
                meta.report_served(cluster.epoch());
            }
            let is_member = cluster.node(node).is_some();
            was_member |= is_member;
            if was_member && !is_member {
                fate.send_replace(Fate::Removed);
            }
            interval = match is_ready && cluster.epoch() >= state.cluster.epoch() {
                true => IDLE_INTERVAL,
                false if is_news => BUSY_INTERVAL,
                false => (2 * interval).min(IDLE_INTERVAL),
            };
            is_news = match timeout(interval, states.changed()).await {
                Ok(Ok(())) => true,
                Err(_) => false,
                Ok(Err(_)) => {
                    fate.send_replace(Fate::Failed);
                    return;
                }
            };
        }
    }

    /// Waits until this node has reached `newest`, the newest epoch among its reachable peers, and
    /// then admits client requests. If those peers become unreachable, it stops waiting for them.
    pub(super) async fn catch_up(
        &self,
        neighbours: &Neighbours,
        mut newest: Epoch,
    ) -> Result<(), Removed> {
        let logged = self.meta.state().cluster.epoch();
        let epoch = || self.driver.look(|node| node.cluster().epoch());
        while timeout(SURVEY_INTERVAL, until(|| epoch() >= newest.max(logged))).await.is_err() {
            tracing::warn!(
                epoch = epoch().0,
                wanted = newest.max(logged).0,
                "not serving yet: waiting for the current cluster metadata"
            );
            newest = newest.min(neighbours.survey().await?);
        }
        let started = until(|| self.driver.look(|node| node.is_ready()));
        if timeout(ENGINE_START_TIMEOUT, started).await.is_err() {
            tracing::warn!("some keyspaces cannot read their local state and reject requests");
        }
        self.names.set_cluster(&self.driver.look(|node| node.cluster().clone()));
        self.names.open();
        Ok(())
    }
}

async fn until(holds: impl Fn() -> bool) {
    while !holds() {
        sleep(Duration::from_millis(5)).await;
    }
}
