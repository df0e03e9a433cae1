//! Routes the traffic to a peer through a third node while the direct connection to it fails.
//!
//! Gossip also probes indirectly, so a peer that is up although its link is broken has a path
//! through another node. That node relays all calls to the peer until a direct one succeeds again.

use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use treering_dataplane::base::wire::peer::HelloRequest;
use treering_dataplane::driver::Driver;
use treering_dataplane::net::dial::{Dialer, Route};
use treering_dataplane::net::hello::hello_on;
use treering_meta::Meta;
use treering_replication::base::ids::NodeId;

const INTERVAL: Duration = Duration::from_millis(200);
/// A direct route that does not respond within this time is replaced by one that does.
const DIRECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for a relayed probe, which may need two new TLS connections.
const RELAYED_TIMEOUT: Duration = Duration::from_secs(2);
/// A detour is checked every this many rounds.
const CHECK_ROUND_COUNT: usize = 10;

/// Maintains the relays in the address book.
pub(crate) struct Detours {
    pub(crate) node: NodeId,
    pub(crate) meta: Meta,
    pub(crate) dialer: Dialer,
}

impl Detours {
    /// Runs until the driver is dropped.
    pub(crate) async fn run(self, driver: Weak<Driver>) {
        for round in 0.. {
            sleep(INTERVAL).await;
            let Some(driver) = driver.upgrade() else { return };
            let (broken, down) = (driver.broken_links(), driver.down_nodes());
            drop(driver);
            let state = self.meta.state();
            let is_live =
                |node: &NodeId| state.addresses.contains_key(node) && !down.contains(node);
            self.meta.relays().retain(|node, relay| is_live(node) && is_live(relay));
            let relayed: BTreeSet<NodeId> = self.meta.relays().keys().copied().collect();
            let is_direct = |it: &NodeId| !broken.contains(it) && !relayed.contains(it);
            let candidates = state.addresses.keys().copied().filter(|it| *it != self.node);
            let candidates: Vec<NodeId> = candidates.filter(is_direct).filter(is_live).collect();
            let due = relayed.iter().filter(|_| round % CHECK_ROUND_COUNT == 0);
            let targets: BTreeSet<NodeId> =
                broken.iter().chain(due).copied().filter(is_live).collect();
            let updates = targets.into_iter().map(|target| {
                // Successive rounds try other relays.
                let index = (round + target.0 as usize).checked_rem(candidates.len());
                self.update(target, index.map(|index| candidates[index]))
            });
            join_all(updates).await;
        }
    }

    /// Chooses the first route to `target` that works: directly, through its current relay, or
    /// through `candidate`.
    async fn update(&self, target: NodeId, candidate: Option<NodeId>) {
        let current = self.meta.relays().get(&target).copied();
        if current.or(candidate).is_none() {
            return;
        }
        if self.responds(target, None).await {
            self.meta.relays().remove(&target);
            return;
        }
        for relay in [current, candidate].into_iter().flatten() {
            if self.responds(target, Some(relay)).await {
                self.meta.relays().insert(target, relay);
                return;
            }
        }
    }

    /// Returns whether `target` responds. A relay of an earlier version responds in its place.
    async fn responds(&self, target: NodeId, relay: Option<NodeId>) -> bool {
        let probe = async {
            let address = self.meta.peer_address(relay.unwrap_or(target))?;
            let route = relay.map_or(Route::direct(&address), |_| Route::relayed(&address, target));
            let channel = self.dialer.endpoint_of(&route).ok()?.connect_lazy();
            hello_on(channel, HelloRequest::default()).await.ok()
        };
        let has_relay = relay.is_some() || self.meta.relays().contains_key(&target);
        let response =
            timeout(if has_relay { RELAYED_TIMEOUT } else { DIRECT_TIMEOUT }, probe).await;
        let expected = (self.meta.cluster(), target.0);
        response.ok().flatten().is_some_and(|it| (it.cluster, it.node) == expected)
    }
}
