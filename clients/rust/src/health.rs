//! Background health checks, which find the nodes that are running but should not be used.
//!
//! There is no timer. An operation starts a check of its candidate nodes if one is due, and does
//! not wait for it. An idle or short-lived client therefore sends no checks.

use crate::failover::within;
use crate::inner::Inner;
use crate::nodes::NodeHealth;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

/// The service name that is serving while a node is ready and not impaired.
pub(crate) const PREFERRED: &str = "preferred";
/// The minimum time between two checks of a node, and the client's age at the first. A node serves
/// for about this long after it has reported that it will stop.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout of a check, including the time to connect.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// The health of a node, from best to worst.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum HealthStatus {
    /// The node has passed its last check, or has had none.
    Healthy,
    /// The node has failed to respond to a request since then.
    Suspect,
    /// The node reports that it is cut off from its peers, stalled, slow or about to stop.
    Impaired,
    /// The last check returned no status.
    Unresponsive,
}

impl HealthStatus {
    /// Interprets the result of a check of [`PREFERRED`].
    fn from_check(is_serving: &Result<bool, Status>) -> HealthStatus {
        match is_serving.as_ref().map_err(Status::code) {
            // Nodes up to version 0.2.0 lack the name, and a proxy may lack the whole service.
            Ok(true) | Err(Code::NotFound | Code::Unimplemented) => HealthStatus::Healthy,
            Ok(false) => HealthStatus::Impaired,
            Err(_) => HealthStatus::Unresponsive,
        }
    }
}

/// The status of one node, and the schedule of its checks.
#[derive(Debug)]
pub(crate) struct HealthCheck {
    status: AtomicU8,
    /// The client clock time in microseconds of the next check.
    due_at_us: AtomicU64,
}

impl Default for HealthCheck {
    fn default() -> HealthCheck {
        let status = AtomicU8::new(HealthStatus::Healthy as u8);
        HealthCheck { status, due_at_us: AtomicU64::new(CHECK_INTERVAL.as_micros() as u64) }
    }
}

impl HealthCheck {
    pub(crate) fn status(&self) -> HealthStatus {
        use HealthStatus::{Healthy, Impaired, Suspect, Unresponsive};
        [Healthy, Suspect, Impaired, Unresponsive][usize::from(self.status.load(Relaxed))]
    }

    /// Makes the client avoid the node until it has passed a check.
    pub(crate) fn suspect(&self) {
        self.status.fetch_max(HealthStatus::Suspect as u8, Relaxed);
    }

    /// Returns true for one caller once a check is due. The claim expires, because a check ends
    /// without a result if its runtime shuts down.
    fn try_claim(&self, now: Duration) -> bool {
        let due_at_us = self.due_at_us.load(Relaxed);
        let expiry_us = || (now + CHECK_TIMEOUT + CHECK_INTERVAL).as_micros() as u64;
        now.as_micros() as u64 >= due_at_us
            && self.due_at_us.compare_exchange(due_at_us, expiry_us(), Relaxed, Relaxed).is_ok()
    }

    /// Stores the result of a check. Returns true if the node has recovered from a failed check.
    pub(crate) fn finish(&self, status: HealthStatus, now: Duration) -> bool {
        self.due_at_us.store((now + CHECK_INTERVAL).as_micros() as u64, Relaxed);
        let has_failed = self.status.swap(status as u8, Relaxed) >= HealthStatus::Impaired as u8;
        has_failed && status == HealthStatus::Healthy
    }
}

/// Starts a check of `node` on the current Tokio runtime, if one is due.
pub(crate) fn check_if_due(inner: &Inner, node: &Arc<NodeHealth>, now: Duration) {
    if node.check.try_claim(now) {
        spawn_check(inner, Arc::clone(node));
    }
}

#[cold]
fn spawn_check(inner: &Inner, node: Arc<NodeHealth>) {
    if node.check.status() == HealthStatus::Unresponsive {
        // The connection may have been dropped silently, or its certificate may have expired.
        inner.forget_channel(&node.address);
    }
    // Operations report an invalid address, certificate or token themselves.
    let (Ok(channel), Ok(headers)) = (inner.call_channel(&node.address), inner.request(())) else {
        return;
    };
    let clock = inner.clock;
    tokio::spawn(async move {
        let result = within(CHECK_TIMEOUT, is_serving(channel, &headers, PREFERRED)).await;
        node.record_check(HealthStatus::from_check(&result), clock.elapsed());
    });
}

/// Calls the gRPC health service, with the metadata of `headers`.
pub(crate) async fn is_serving(
    channel: Channel,
    headers: &Request<()>,
    service: &str,
) -> Result<bool, Status> {
    let mut request = Request::new(HealthCheckRequest { service: service.to_owned() });
    request.metadata_mut().clone_from(headers.metadata());
    let response = HealthClient::new(channel).check(request).await?;
    Ok(response.get_ref().status() == ServingStatus::Serving)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_start_late_and_do_not_overlap() {
        let check = HealthCheck::default();
        assert!(!check.try_claim(CHECK_INTERVAL / 2), "a short-lived client sends no check");
        assert!(check.try_claim(CHECK_INTERVAL));
        let timed_out_at = CHECK_INTERVAL + CHECK_TIMEOUT;
        assert!(!check.try_claim(timed_out_at));
        assert!(check.try_claim(timed_out_at + CHECK_INTERVAL), "an abandoned claim expires");
        let now = Duration::from_secs(60);
        check.finish(HealthStatus::Healthy, now);
        assert!(!check.try_claim(now + CHECK_INTERVAL / 2));
        assert!(check.try_claim(now + CHECK_INTERVAL));
    }
}
