//! The state that all calls of the `Kv` service share, and the checks that start every call.

use crate::admission::{ADMISSION_WAIT_MAX, Admission, Reservation, ResponseMemory};
use crate::base::clock::Clock;
use crate::base::planted::{Bug, planted};
use crate::base::wire::v1::{Error, ErrorReason};
use crate::driver::Driver;
use crate::keyspace_names::{DEFAULT_KEYSPACE, KeyspaceNames, ResolvedKeyspace, keyspace_name};
use crate::metrics::CallMetrics;
use crate::net::links::CLUSTER_HEADER;
use crate::net::tokens::{Denial, Grant, Right, Tokens};
use crate::service::convert::request;
use crate::service::convert::response::{self, new_error, to_status};
use crate::service::stream::framing::header_u64;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Status};
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::request::Write;
use treering_replication::version::OperationId;

/// Errors quote at most this many characters of a keyspace name.
const QUOTED_NAME_LENGTH_MAX: usize = 256;

/// How long a request has waited for admission, and how long it may still take.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timing {
    pub(super) waited: Duration,
    pub(super) timeout_ms: u32,
}

impl Timing {
    /// Adds the wait to the age of a retry, on which its deduplication relies.
    #[inline]
    pub(super) fn adjust(self, write: &mut Write) {
        if planted(Bug::OperationIdDropped) {
            (write.operation, write.age_ms) = (OperationId::NONE, None);
        }
        if let Some(age_ms) = &mut write.age_ms {
            *age_ms = age_ms.saturating_add(self.waited.as_millis() as u32);
        }
    }
}

/// The timing and the response memory of a unary call.
pub(super) struct CallState {
    pub(super) response_memory: Arc<ResponseMemory>,
    /// The call's `grpc-timeout`.
    pub(super) timeout: Option<Duration>,
    /// How long the call has waited for memory for its message.
    pub(super) waited: Duration,
    pub(super) reserved: Mutex<Option<Reservation>>,
}

impl CallState {
    pub(super) fn new(
        response_memory: Arc<ResponseMemory>,
        timeout: Option<Duration>,
        waited: Duration,
    ) -> CallState {
        CallState { response_memory, timeout, waited, reserved: Mutex::new(None) }
    }

    /// Returns the reservation for a response of `bytes`.
    pub(super) fn take_reservation(&self, bytes: usize) -> Reservation {
        self.reserved.lock().take().unwrap_or_else(|| self.response_memory.reserve(bytes))
    }

    /// Sets the reservation for the call's only result.
    pub(super) fn keep_reservation(&self, reservation: Reservation) {
        *self.reserved.lock() = Some(reservation);
    }

    /// Returns how much longer an operation with this timeout option may wait for admission.
    pub(super) fn max_wait(&self, timeout_ms: u32) -> Duration {
        let timeout = Duration::from_millis(request::timeout_ms(timeout_ms, self.timeout).into());
        ADMISSION_WAIT_MAX.min(timeout / 2).saturating_sub(self.waited)
    }

    /// Returns the timing of an operation that has waited `waited` for the in-flight window.
    pub(super) fn timing(&self, timeout_ms: u32, waited: Duration) -> Timing {
        let waited = self.waited + waited;
        let timeout_ms = request::timeout_ms(timeout_ms, self.timeout);
        Timing { waited, timeout_ms: timeout_ms.saturating_sub(waited.as_millis() as u32).max(1) }
    }
}

/// A node's implementation of the `Kv` service.
#[derive(Clone)]
pub struct KvService {
    pub(super) driver: Arc<Driver>,
    pub(super) names: Arc<KeyspaceNames>,
    pub(super) clock: Clock,
    pub(super) tokens: Option<Arc<Tokens>>,
    pub(super) metrics: Arc<CallMetrics>,
    /// The cluster id.
    pub(super) cluster: u64,
    pub(super) node: NodeId,
}

impl KvService {
    /// Creates the service. If `tokens` is `None`, calls need no token.
    pub fn with_parts(
        driver: Arc<Driver>,
        names: Arc<KeyspaceNames>,
        clock: Clock,
        tokens: Option<Arc<Tokens>>,
        metrics: Arc<CallMetrics>,
        cluster: u64,
    ) -> KvService {
        let node = driver.inspect(|node| node.id());
        KvService { driver, names, clock, tokens, metrics, cluster, node }
    }

    pub(super) fn admission(&self) -> &Arc<Admission> {
        self.driver.admission()
    }

    /// Resolves to a `DEADLINE_EXCEEDED` status at `deadline`, a reading of the node's clock. Never
    /// resolves for `None`.
    pub(super) async fn await_deadline(&self, deadline: Option<Duration>) -> Status {
        let Some(deadline) = deadline else { return std::future::pending().await };
        tokio::time::sleep(deadline.saturating_sub(self.clock.elapsed())).await;
        Status::deadline_exceeded("the stream's deadline was exceeded")
    }

    /// Rejects a request that is addressed to another cluster, such as one that used this address
    /// before.
    pub(super) fn check_cluster(&self, headers: &MetadataMap) -> Result<(), Status> {
        if header_u64(headers, CLUSTER_HEADER).is_none_or(|expected| expected == self.cluster) {
            return Ok(());
        }
        let message =
            "this node belongs to a different cluster; refresh the routing table from another node";
        Err(to_status(new_error(Code::FailedPrecondition, ErrorReason::OtherCluster, message)))
    }

    /// Checks that the caller has `right` in the request's keyspace, and unwraps the request.
    pub(super) fn authorize<T>(
        &self,
        request: Request<T>,
        right: Right,
        keyspace: impl FnOnce(&T) -> &str,
    ) -> Result<(T, Arc<CallState>), Status> {
        self.authorize_with(request, |it, grant| {
            grant.check(right, Some(keyspace_name(keyspace(it))))
        })
    }

    /// Like [`KvService::authorize`], with any `check` of the caller's permissions.
    pub(super) fn authorize_with<T>(
        &self,
        request: Request<T>,
        check: impl FnOnce(&T, &Grant) -> Result<(), Denial>,
    ) -> Result<(T, Arc<CallState>), Status> {
        self.check_cluster(request.metadata())?;
        if let Some(tokens) = &self.tokens {
            let grant = tokens.grant(request.metadata());
            let allowed = grant.and_then(|grant| check(request.get_ref(), &grant));
            allowed.map_err(|denial| to_status(response::denial_error(&denial)))?;
        }
        // The state is missing if the call did not come through `KvService::routes`.
        let call = request.extensions().get().cloned().unwrap_or_else(|| {
            let timeout = request::parse_grpc_timeout(request.metadata());
            Arc::new(CallState::new(
                self.admission().new_response_memory(),
                timeout,
                Duration::ZERO,
            ))
        });
        Ok((request.into_inner(), call))
    }

    pub(super) async fn resolve_keyspace(&self, name: &str) -> Result<ResolvedKeyspace, Error> {
        if let Some(keyspace) = self.names.resolve(name) {
            return Ok(keyspace);
        }
        let was_open = self.names.is_open();
        let is_found = self.names.await_name(name).await.is_some();
        // Clients probe the default keyspace to connect, which must work without a majority.
        let is_probe = keyspace_name(name) == DEFAULT_KEYSPACE;
        let is_current = was_open && (is_found || self.names.catch_up().await || is_probe);
        self.names.resolve(name).ok_or_else(|| {
            if !is_current || !self.names.state().is_founded() {
                return catching_up_error();
            }
            no_such_keyspace_error(name)
        })
    }

    /// Returns the id of the keyspace `name` for direct reads. Returns `None` if the name is
    /// unknown, the node is draining, or the results need versions.
    pub(super) fn direct_read_keyspace(&self, name: &str) -> Option<KeyspaceId> {
        self.names
            .resolve(name)
            .filter(|it| !it.is_raft && !self.driver.is_draining())
            .map(|it| it.id)
    }
}

/// Returns the error of a node whose metadata may be stale.
pub(super) fn catching_up_error() -> Error {
    let message = "this node is catching up with the cluster; try another node";
    Error { retry_after_ms: 200, ..new_error(Code::Unavailable, ErrorReason::Unavailable, message) }
}

pub(super) fn no_such_keyspace_error(name: &str) -> Error {
    let name: String = name.chars().take(QUOTED_NAME_LENGTH_MAX).collect();
    let message = format!(
        "keyspace {name:?} does not exist; check the name, or run `treering keyspace create`"
    );
    new_error(Code::NotFound, ErrorReason::NoSuchKeyspace, message)
}

/// Returns the error for a request that arrives while the node is shutting down.
pub(super) fn draining_error() -> Error {
    let message = "the node is shutting down; retry on another node";
    let error = new_error(Code::Unavailable, ErrorReason::Draining, message);
    Error { retry_after_ms: 1, ..error }
}
