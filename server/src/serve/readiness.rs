//! Maintains the health status that `/readyz` and the gRPC health service report.
//!
//! A node without a quorum is not ready if its own network is at fault. If the other nodes may
//! instead be down, it stays ready: a load balancer would otherwise drop all survivors, which can
//! still serve level `ONE`.
//!
//! The status of the name [`PREFERRED`] is stricter. It is only advice for clients, which use the
//! other nodes while they have a choice.

use crate::node::watchdog::Watchdog;
use crate::service::KvService;
use futures_util::future::join_all;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tonic::server::NamedService;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use treering_dataplane::base::poll::poll_until;
use treering_dataplane::base::wire::v1::kv_server::KvServer;
use treering_dataplane::driver::Driver;
use treering_meta::Meta;

const READY_INTERVAL: Duration = Duration::from_millis(500);
const PREFERRED_INTERVAL: Duration = Duration::from_millis(100);

/// The names of the whole server and of the `Kv` service, whose status is the readiness.
const READY: [&str; 2] = ["", KvServer::<KvService>::NAME];
/// The name that is serving while the node is ready, is not isolated, and is not impaired.
const PREFERRED: &str = "preferred";

async fn set_status(health: &HealthReporter, names: &[&str], is_serving: bool) {
    let status = if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing };
    for name in names {
        health.set_service_status(name, status).await;
    }
}

/// Sets the status of all names.
pub(super) async fn set_ready(health: &HealthReporter, is_ready: bool) {
    set_status(health, &[PREFERRED], is_ready).await;
    set_status(health, &READY, is_ready).await;
}

/// Updates the status of a node that has started and is ready.
pub(super) async fn maintain(
    health: HealthReporter,
    meta: Meta,
    driver: Arc<Driver>,
    watchdog: Watchdog,
) -> Infallible {
    tokio::select! {
        never = maintain_ready(&health, &meta, &driver) => never,
        never = maintain_preferred(&health, &meta, &watchdog) => never,
    }
}

async fn maintain_preferred(
    health: &HealthReporter,
    meta: &Meta,
    watchdog: &Watchdog,
) -> Infallible {
    let is_preferred = || !meta.is_isolated() && !watchdog.is_impaired();
    let mut was_preferred = true;
    loop {
        poll_until(PREFERRED_INTERVAL, || is_preferred() != was_preferred).await;
        was_preferred = !was_preferred;
        set_status(health, &[PREFERRED], was_preferred).await;
    }
}

async fn maintain_ready(health: &HealthReporter, meta: &Meta, driver: &Driver) -> Infallible {
    let mut was_ready = true;
    loop {
        tokio::time::sleep(READY_INTERVAL).await;
        let is_cut_off = meta.is_isolated() && (driver.is_mute() || is_deaf(meta).await);
        // The isolation may have ended while the voters were asked.
        let is_ready = !(is_cut_off && meta.is_isolated());
        if std::mem::replace(&mut was_ready, is_ready) != is_ready {
            set_status(health, &READY, is_ready).await;
        }
    }
}

/// Returns whether a voter still responds to this isolated node's calls, and has a leader.
async fn is_deaf(meta: &Meta) -> bool {
    let (_, voters) = meta.leader_and_voters();
    let others = meta.unreachable().into_iter().filter(|node| voters.contains(node));
    let responses = join_all(others.map(|voter| meta.greet(voter))).await;
    responses.into_iter().flatten().any(|response| response.leader != 0)
}
