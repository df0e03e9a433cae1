//! Maintains the health status that `/readyz` and the gRPC health service report.
//!
//! A node without a quorum is not ready if its own network is at fault. If the other nodes may
//! instead be down, it stays ready: a load balancer would otherwise drop all survivors, which can
//! still serve level `ONE`.

use crate::base::wire::v1::kv_server::KvServer;
use crate::driver::Driver;
use crate::meta::Meta;
use crate::service::KvService;
use futures_util::future::join_all;
use std::convert::Infallible;
use std::time::Duration;
use tonic::server::NamedService;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

const INTERVAL: Duration = Duration::from_millis(500);

/// Sets the gRPC health status of the `Kv` service and of the whole server (the empty name).
pub(super) async fn set_ready(health: &HealthReporter, is_ready: bool) {
    let status = if is_ready { ServingStatus::Serving } else { ServingStatus::NotServing };
    for service in ["", KvServer::<KvService>::NAME] {
        health.set_service_status(service, status).await;
    }
}

/// Updates the status of a node that has started and is ready.
pub(super) async fn maintain(health: &HealthReporter, meta: &Meta, driver: &Driver) -> Infallible {
    let mut was_ready = true;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let is_cut_off = meta.is_isolated() && (is_mute(driver) || is_deaf(meta).await);
        // The isolation may have ended while the voters were asked.
        let is_ready = !(is_cut_off && meta.is_isolated());
        if std::mem::replace(&mut was_ready, is_ready) != is_ready {
            set_ready(health, is_ready).await;
        }
    }
}

/// Returns whether a peer's heartbeats arrive, and report that it receives none from this node.
fn is_mute(driver: &Driver) -> bool {
    let (broken, now_us) = (driver.broken_links(), driver.admission().clock.now().steady_us);
    driver.inspect(|node| broken.iter().any(|peer| node.peers().is_reachable(*peer, now_us)))
}

/// Returns whether a voter still responds to this isolated node's calls, and has a leader.
async fn is_deaf(meta: &Meta) -> bool {
    let (_, voters) = meta.leader_and_voters();
    let others = voters.into_iter().filter(|voter| meta.is_unreachable(*voter));
    let responses = join_all(others.map(|voter| meta.greet(voter))).await;
    responses.into_iter().flatten().any(|response| response.leader != 0)
}
