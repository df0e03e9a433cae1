//! Tracks and queries the epoch (the version of the cluster metadata) that each node serves.
//!
//! Creating or dropping a keyspace uses this to wait until the change is visible on all live nodes.
//! It does not wait for an impaired node, which clients avoid, and only briefly for an unreachable
//! one.

use crate::group::handle::Meta;
use crate::net::fitness::Fitness;
use crate::net::peers::Peers;
use crate::net::protocol::version_of;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use treering_dataplane::base::poll::poll_until;
use treering_dataplane::base::wire::peer::{HelloRequest, HelloResponse};
use treering_dataplane::base::wire::v1::StatusRequest;
use treering_dataplane::net::status::fetch_status;
use treering_replication::base::ids::{Epoch, NodeId};
use treering_replication::cluster::Feature;

/// How long a node delays its response to a `Hello` that waits for an epoch.
const EPOCH_WAIT_MAX: Duration = Duration::from_secs(1);
/// A node that does not respond within this time is treated as down. It allows for
/// [`EPOCH_WAIT_MAX`], a TLS handshake and the request at round trips of 500 ms.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The shorter timeout for a node that seems unreachable, and is asked to respond at once. It may
/// have just restarted.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a node that stays unreachable may take to catch up. With a stalled disk, it responds to
/// a `Hello`, but sends no heartbeats and never serves the epoch.
const UNREACHABLE_WAIT_MAX: Duration = Duration::from_secs(1);
/// Pause between two requests to a node that is still behind.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Meta {
    /// Records that this node serves client requests under `epoch`.
    pub fn report_served(&self, epoch: Epoch) {
        self.served_epoch.send_if_modified(|served| served.replace(epoch) != Some(epoch));
    }

    /// Waits briefly until this node serves `epoch`. Returns the epoch that it serves.
    pub async fn await_served(&self, epoch: Epoch) -> Epoch {
        let mut served = self.served_epoch.subscribe();
        // After a timeout, the older epoch is returned.
        let _ = timeout(
            EPOCH_WAIT_MAX,
            served.wait_for(|served_epoch| {
                served_epoch.is_none_or(|served_epoch| served_epoch >= epoch)
            }),
        )
        .await;
        let served = *served.borrow();
        served.unwrap_or_else(|| self.state().cluster.epoch())
    }

    /// Returns the newest epoch that the sender of `hello` knows.
    pub async fn epoch_of(&self, hello: &HelloResponse) -> Option<Epoch> {
        match version_of(hello.protocol).allows(Feature::ServedEpochs) {
            false => status_epoch(&self.peers, NodeId(hello.node)).await,
            true => Some(Epoch(hello.epoch)),
        }
    }

    /// Waits until this node and every healthy peer serve the current epoch.
    pub(crate) async fn await_all_nodes(&self) {
        let state = self.state();
        let epoch = state.cluster.epoch();
        let others = state.addresses.keys().filter(|node| **node != self.node);
        let others = others.map(|node| await_node(Arc::clone(&self.peers), *node, epoch));
        let others: JoinSet<()> = others.collect();
        while self.await_served(epoch).await < epoch {}
        others.join_all().await;
    }
}

async fn await_node(peers: Arc<Peers>, node: NodeId, epoch: Epoch) {
    let serving = async {
        while served_epoch(&peers, node, epoch).await.is_some_and(|served| served < epoch) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = serving => {}
        () = await_failure(&peers.fitness, node) => {}
    }
}

/// Returns when `node` is impaired, becomes unreachable, or has stayed unreachable for too long.
async fn await_failure(fitness: &Fitness, node: NodeId) {
    let grace = if fitness.is_unreachable(node) { UNREACHABLE_WAIT_MAX } else { Duration::ZERO };
    let start = Instant::now();
    let has_failed = || {
        fitness.impaired.lock().contains(&node)
            || fitness.is_unreachable(node) && start.elapsed() >= grace
    };
    poll_until(POLL_INTERVAL, has_failed).await;
}

/// Returns the epoch that `node` serves after a short wait for `target`, or `None` if it is down.
async fn served_epoch(peers: &Peers, node: NodeId, target: Epoch) -> Option<Epoch> {
    let (await_epoch, limit) = match peers.fitness.is_unreachable(node) {
        true => (0, UNREACHABLE_TIMEOUT),
        false => (target.0, RESPONSE_TIMEOUT),
    };
    let request = HelloRequest { await_epoch, ..HelloRequest::default() };
    let hello = peers.hello(node, request, limit).await.filter(|it| it.node == node.0)?;
    match version_of(hello.protocol).allows(Feature::ServedEpochs) {
        false => status_epoch(peers, node).await,
        true => Some(Epoch(hello.served_epoch)),
    }
}

/// Returns the epoch of a node of 0.1.0, which reports it only in its status.
async fn status_epoch(peers: &Peers, node: NodeId) -> Option<Epoch> {
    let request = StatusRequest { is_local: true, ..StatusRequest::default() };
    let status = fetch_status(peers.channel(node, None).ok()?, request);
    let status = timeout(RESPONSE_TIMEOUT, status).await.ok()?.ok()?;
    (status.node == node.0).then_some(Epoch(status.epoch))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn wait_for_a_node_that_stays_unreachable_ends_after_the_grace_period() {
        let (fitness, start) = (Fitness::default(), Instant::now());
        fitness.unreachable.lock().insert(NodeId(2));
        timeout(Duration::from_secs(60), await_failure(&fitness, NodeId(2))).await.unwrap();
        assert!(start.elapsed() >= UNREACHABLE_WAIT_MAX);
    }

    #[tokio::test]
    async fn wait_for_a_reachable_node_ends_as_soon_as_it_becomes_unreachable() {
        let fitness = Fitness::default();
        let mut failure = std::pin::pin!(await_failure(&fitness, NodeId(2)));
        assert!(timeout(3 * POLL_INTERVAL, &mut failure).await.is_err());
        fitness.unreachable.lock().insert(NodeId(2));
        // The next poll is due before this timeout, however slow the machine is.
        timeout(2 * POLL_INTERVAL, failure).await.unwrap();
    }
}
