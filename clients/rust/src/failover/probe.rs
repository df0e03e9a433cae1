//! The checks of a node before it receives a request.

use super::{is_connection_error, within};
use crate::health::{CHECK_TIMEOUT, PREFERRED, is_serving};
use crate::inner::Inner;
use crate::nodes::NodeHealth;
use crate::proto::ScanRequest;
use crate::single_flight::{SingleFlight, find_or_create};
use crate::wire::kv_client;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

/// The result of a health check.
pub(super) enum Health {
    Serving,
    /// The node is serving, but advises clients to use the others.
    Impaired,
    /// The node is starting, shutting down, or cut off by a fault of its own network.
    NotServing,
    Unreachable(Status),
}

pub(super) async fn check_health(
    channel: &Channel,
    headers: &Request<()>,
    timeout: Duration,
) -> Health {
    let check = |service| within(timeout, is_serving(channel.clone(), headers, service));
    match tokio::join!(check(""), check(PREFERRED)) {
        (Err(status), _) if is_connection_error(&status) => Health::Unreachable(status),
        (Ok(true), Ok(false)) => Health::Impaired,
        (Ok(true), _) => Health::Serving,
        // A peer port or a proxy may have no health service and still handle the request.
        _ => Health::NotServing,
    }
}

/// Checks `nodes` concurrently. Returns the first that is healthy, or else any that responds.
pub(super) async fn first_responsive(
    inner: &Inner,
    nodes: Vec<Arc<NodeHealth>>,
) -> Option<Arc<NodeHealth>> {
    let (mut checks, mut impaired) = (JoinSet::new(), None);
    let timeout = CHECK_TIMEOUT.min(inner.options.timeout);
    for node in nodes {
        if let (Ok(channel), Ok(headers)) = (inner.call_channel(&node.address), inner.request(())) {
            checks.spawn(async move { (check_health(&channel, &headers, timeout).await, node) });
        }
    }
    while let Some(Ok((health, node))) = checks.join_next().await {
        match health {
            Health::Serving => return Some(node),
            Health::Impaired | Health::NotServing => impaired = Some(node),
            Health::Unreachable(_) => {}
        }
    }
    impaired
}

/// Whether a node runs a version later than 0.1.0, once that is known.
#[derive(Debug, Default)]
pub(crate) struct VersionCheck {
    is_supported: Mutex<Option<bool>>,
    flight: SingleFlight<Status>,
}

impl VersionCheck {
    pub(super) fn forget(&self) {
        *self.is_supported.lock() = None;
    }
}

/// Returns a channel to `node`. Fails with `UNIMPLEMENTED` if the node runs version 0.1.0.
pub(super) async fn check_version(
    inner: &Inner,
    node: &NodeHealth,
    keyspace: &str,
    timeout: Duration,
) -> Result<Channel, Status> {
    let (channel, check) = (inner.call_channel(&node.address)?, &node.version);
    let probe = async {
        // Only a node that knows the field rejects a malformed cursor.
        let (keyspace, cursor) = (keyspace.to_owned(), "probe".into());
        let request = inner.request(ScanRequest { keyspace, cursor, limit: 1, ..<_>::default() });
        let request = request.map_err(|error| Status::unauthenticated(error.to_string()))?;
        let scan =
            async { kv_client(channel.clone()).scan(request).await?.get_mut().message().await };
        let is_supported = match within(timeout, scan).await {
            Ok(_) => false,
            Err(status) if status.code() == Code::InvalidArgument => true,
            Err(status) => return Err(status),
        };
        Ok(*check.is_supported.lock().insert(is_supported))
    };
    let find = || *check.is_supported.lock();
    match find_or_create(&check.flight, inner.clock, Duration::ZERO, find, probe).await? {
        true => Ok(channel),
        false => Err(Status::unimplemented("the node runs an older version")),
    }
}
