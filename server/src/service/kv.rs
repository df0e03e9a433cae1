//! The `Kv` service: checks permissions, admits operations and passes them to the [`Driver`].

use super::answer::{self, error, overloaded, status};
use super::operation::{DeferredTurn, OperationExt, Timing, check_count};
use super::peer::number;
use super::question;
use crate::admission::{Admission, Cost, Reservation, Responses};
use crate::base::clock::Clock;
use crate::base::wire::MESSAGE_BYTES_MAX;
use crate::base::wire::v1::kv_server::Kv;
use crate::base::wire::v1::pipe_request::Operation;
use crate::base::wire::v1::{
    DeleteRequest, Error, ErrorReason, GetRequest, GetResponse, MultiGetRequest, MultiGetResponse,
    PutRequest, RouteRequest, RouteResponse, ScanRequest, ScanResponse, WriteRequest,
    WriteResponse,
    multi_get_response::{Outcome, outcome},
    route_response,
};
use crate::driver::{Driver, Get};
use crate::meta::keyspace_name;
use crate::net::links::CLUSTER_HEADER;
use crate::net::tokens::{Right, Tokens};
use crate::node::metrics::{Method, Metrics};
use crate::node::names::Names;
use parking_lot::Mutex;
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status};
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::base::token::Tablets;
use treering_replication::engine::{Answer, Refusal};
use treering_replication::version::{Glance, OperationId};

/// Limit on the total size of the results of one `MultiGet`, which must fit in one message.
const FOUND_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 2;
/// The longest that a unary call waits for admission. It also waits no more than half of its
/// timeout.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(2);
/// Errors quote at most this many characters of a keyspace name.
const QUOTED_NAME_LENGTH_MAX: usize = 256;

/// The timing and the response memory of a unary call.
pub(super) struct CallState {
    pub(super) responses: Arc<Responses>,
    /// The call's `grpc-timeout`.
    pub(super) timeout: Option<Duration>,
    /// How long the call has waited for memory for its message.
    pub(super) waited: Duration,
    reserved: Mutex<Option<Reservation>>,
}

impl CallState {
    pub(super) fn new(
        responses: Arc<Responses>,
        timeout: Option<Duration>,
        waited: Duration,
    ) -> CallState {
        CallState { responses, timeout, waited, reserved: Mutex::new(None) }
    }

    /// Returns the reservation for a response of `bytes`.
    pub(super) fn take_reservation(&self, bytes: usize) -> Reservation {
        self.reserved.lock().take().unwrap_or_else(|| self.responses.reserve(bytes))
    }

    /// Returns how much longer an operation with this timeout option may wait for admission.
    fn patience(&self, timeout_ms: u32) -> Duration {
        let timeout = Duration::from_millis(question::timeout_ms(timeout_ms, self.timeout).into());
        WAIT_MAX.min(timeout / 2).saturating_sub(self.waited)
    }

    /// Returns the timing of an operation that has waited `waited` for the in-flight window.
    fn timing(&self, timeout_ms: u32, waited: Duration) -> Timing {
        let waited = self.waited + waited;
        let timeout_ms = question::timeout_ms(timeout_ms, self.timeout);
        Timing { waited, timeout_ms: timeout_ms.saturating_sub(waited.as_millis() as u32).max(1) }
    }

    /// Reserves response memory for a read result. Drops the result and fails if the call's results
    /// would exceed `bytes_max`, or if no memory is available.
    fn keep(
        &self,
        found: GetResponse,
        bytes_max: usize,
        admission: &Admission,
    ) -> Result<GetResponse, Error> {
        let (bytes, mut reserved) = (found.encoded_len(), self.reserved.lock());
        if reserved.as_ref().map_or(0, Reservation::bytes) + bytes > bytes_max {
            return Err(match bytes_max {
                FOUND_BYTES_MAX => multi_get_too_large(),
                _ => answer::too_many_siblings(bytes),
            });
        }
        let more = self.responses.try_reserve(bytes);
        let more = more.ok_or_else(|| overloaded(admission, "unsent responses"))?;
        match &mut *reserved {
            Some(reserved) => reserved.merge(more),
            none => *none = Some(more),
        }
        Ok(found)
    }
}

/// A node's implementation of the `Kv` service.
#[derive(Clone)]
pub struct KvService {
    pub(super) driver: Arc<Driver>,
    pub(super) names: Arc<Names>,
    pub(super) clock: Clock,
    pub(super) tokens: Option<Arc<Tokens>>,
    pub(super) metrics: Arc<Metrics>,
    /// The cluster id.
    cluster: u64,
}

impl KvService {
    /// Creates the service. If `tokens` is `None`, calls need no token.
    pub fn new(
        driver: Arc<Driver>,
        names: Arc<Names>,
        clock: Clock,
        tokens: Option<Arc<Tokens>>,
        metrics: Arc<Metrics>,
        cluster: u64,
    ) -> KvService {
        KvService { driver, names, clock, tokens, metrics, cluster }
    }

    pub(super) fn admission(&self) -> &Arc<Admission> {
        self.driver.admission()
    }

    /// Resolves to a `DEADLINE_EXCEEDED` status at `deadline`, a reading of the node's clock. Never
    /// resolves for `None`.
    pub(super) async fn expire(&self, deadline: Option<Duration>) -> Status {
        let Some(deadline) = deadline else { return std::future::pending().await };
        tokio::time::sleep(deadline.saturating_sub(self.clock.elapsed())).await;
        Status::deadline_exceeded("the stream's deadline was exceeded")
    }

    /// Rejects a request that is addressed to another cluster, such as one that used this address
    /// before.
    pub(super) fn check_cluster(&self, headers: &MetadataMap) -> Result<(), Status> {
        if number(headers, CLUSTER_HEADER).is_none_or(|meant| meant == self.cluster) {
            return Ok(());
        }
        let message = "this node belongs to a different cluster; refresh the routing table from another node";
        Err(status(error(Code::FailedPrecondition, ErrorReason::OtherCluster, message)))
    }

    /// Checks that the caller has `right` in the request's keyspace, and unwraps the request.
    pub(super) fn open<T>(
        &self,
        request: Request<T>,
        right: Right,
        keyspace: impl FnOnce(&T) -> &str,
    ) -> Result<(T, Arc<CallState>), Status> {
        self.check_cluster(request.metadata())?;
        if let Some(tokens) = &self.tokens {
            let keyspace = keyspace_name(keyspace(request.get_ref()));
            let grant = tokens.grant(request.metadata());
            let allowed = grant.and_then(|it| it.check(right, Some(keyspace)));
            allowed.map_err(|denial| status(answer::denied(&denial)))?;
        }
        // The state is missing if the call did not come through `KvService::routes`.
        let call = request.extensions().get().cloned().unwrap_or_else(|| {
            let timeout = question::deadline(request.metadata());
            Arc::new(CallState::new(self.admission().new_responses(), timeout, Duration::ZERO))
        });
        Ok((request.into_inner(), call))
    }

    pub(super) async fn keyspace(&self, name: &str) -> Result<(KeyspaceId, Tablets), Error> {
        if let Some(found) = self.names.find(name) {
            return Ok(found);
        }
        let was_open = self.names.is_open();
        self.names.await_name(name).await.ok_or_else(|| {
            if !was_open || self.names.state().id == 0 {
                let message = "this node is catching up with the cluster; try another node";
                let error = error(Code::Unavailable, ErrorReason::Unavailable, message);
                return Error { retry_after_ms: 200, ..error };
            }
            let name: String = name.chars().take(QUOTED_NAME_LENGTH_MAX).collect();
            let message = format!(
                "keyspace {name:?} does not exist; check the name, or run `treering keyspace create`"
            );
            error(Code::NotFound, ErrorReason::NoSuchKeyspace, message)
        })
    }

    /// Returns the id of the keyspace `name` for direct reads. Returns `None` if the name is
    /// unknown or the node is draining.
    pub(super) fn readable(&self, name: &str) -> Option<KeyspaceId> {
        self.names.find(name).filter(|_| !self.driver.is_draining()).map(|(id, _)| id)
    }

    fn get_directly(&self, request: &GetRequest) -> Option<GetResponse> {
        let began = self.metrics.begin();
        let level = question::read_level(request.options)?;
        let get = std::iter::once(Get { key: &request.key, sort: &request.sort, level });
        let mut found = None;
        let answer = |_, glance: &Glance<'_>| found = Some(answer::glanced(glance));
        self.driver.read_directly(self.readable(&request.keyspace)?, get, answer);
        found.inspect(|_| self.metrics.end(Method::Get, began, true))
    }

    /// Admits and executes one operation. `convert` runs as soon as the result exists.
    async fn execute<T: Send + 'static>(
        &self,
        operation: Operation,
        call: &CallState,
        convert: impl FnOnce(Answer) -> Result<T, Error> + Send + 'static,
    ) -> Result<Response<T>, Status> {
        let method = if operation.is_read() { Method::Get } else { Method::Write };
        let began = self.metrics.begin();
        let executing = async {
            let cost = self.cost(&operation)?;
            let (keyspace, _) = self.keyspace(operation.keyspace()).await?;
            let timeout_ms = operation.timeout_ms();
            let (permit, waited) = self.admit(cost, call.patience(timeout_ms)).await?;
            if self.driver.is_draining() {
                return Err(draining());
            }
            let request = self.request(operation, call.timing(timeout_ms, waited))?;
            let (sender, result) = oneshot::channel();
            // Sending fails only if the client has gone.
            let react = move |answer| drop(sender.send(convert(answer)));
            if self.submit(keyspace, request, (cost, permit), react) {
                self.driver.take_turn();
            }
            // The node may shut down before it responds.
            result.await.unwrap_or_else(|_| match method {
                Method::Get => Err(draining()),
                _ => Err(answer::refused(&Refusal::Unknown {
                    operation: OperationId::NONE,
                    acknowledged: 0,
                })),
            })
        };
        let result = executing.await;
        self.metrics.end(method, began, result.is_ok());
        result.map(Response::new).map_err(status)
    }

    /// Returns a function that converts the result of a read and reserves memory for it.
    fn keeper(
        &self,
        call: &Arc<CallState>,
        bytes_max: usize,
    ) -> impl FnOnce(Answer) -> Result<GetResponse, Error> + Send + 'static {
        let (call, admission) = (Arc::clone(call), Arc::clone(self.admission()));
        move |answer| call.keep(answer::get(answer)?, bytes_max, &admission)
    }
}

fn multi_get_too_large() -> Error {
    let message = format!(
        "the values of the requested keys exceed {} MiB in total; request this key in a separate call",
        FOUND_BYTES_MAX >> 20
    );
    let error = error(Code::ResourceExhausted, ErrorReason::Overloaded, message);
    Error { retry_after_ms: 1, ..error }
}

/// Returns the error for a request that arrives while the node is shutting down.
pub(super) fn draining() -> Error {
    let message = "the node is shutting down; retry on another node";
    let error = error(Code::Unavailable, ErrorReason::Draining, message);
    Error { retry_after_ms: 1, ..error }
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let (request, call) = self.open(request, Right::Read, |it| &it.keyspace)?;
        if let Some(found) = self.get_directly(&request) {
            return Ok(Response::new(found));
        }
        self.execute(Operation::Get(request), &call, self.keeper(&call, MESSAGE_BYTES_MAX)).await
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<WriteResponse>, Status> {
        let (request, call) = self.open(request, Right::Write, |it| &it.keyspace)?;
        self.execute(Operation::Put(request), &call, answer::write).await
    }

    async fn delete(
        &self,
        request: Request<DeleteRequest>,
    ) -> Result<Response<WriteResponse>, Status> {
        let (request, call) = self.open(request, Right::Write, |it| &it.keyspace)?;
        self.execute(Operation::Delete(request), &call, answer::write).await
    }

    async fn write(
        &self,
        request: Request<WriteRequest>,
    ) -> Result<Response<WriteResponse>, Status> {
        let (request, call) = self.open(request, Right::Write, |it| &it.keyspace)?;
        self.execute(Operation::Write(request), &call, answer::write).await
    }

    async fn multi_get(
        &self,
        request: Request<MultiGetRequest>,
    ) -> Result<Response<MultiGetResponse>, Status> {
        let (request, call) = self.open(request, Right::Read, |it| &it.keyspace)?;
        let began = self.metrics.begin();
        check_count(request.keys.len(), "keys").map_err(status)?;
        let (keyspace, _) = self.keyspace(&request.keyspace).await.map_err(status)?;
        if self.driver.is_draining() {
            return Err(status(draining()));
        }
        let mut known = vec![None; request.keys.len()];
        if let Some(level) = question::read_level(request.options) {
            let gets = request.keys.iter().map(|it| Get { key: &it.key, sort: &it.sort, level });
            self.driver.read_directly(keyspace, gets, |at, glance| {
                let found = answer::glanced(glance);
                known[at] = Some(call.keep(found, FOUND_BYTES_MAX, self.admission()));
            });
        }
        // Queue as many of the remaining keys as the in-flight window allows before stepping the
        // state machine, so that they form one batch.
        let (options, mut waited) = (request.options, Duration::ZERO);
        let timeout_ms = options.map_or(0, |it| it.timeout_ms);
        let mut turns = DeferredTurn::new(&self.driver);
        let mut answers = Vec::with_capacity(known.len());
        for (key, known) in request.keys.into_iter().zip(known) {
            let (sender, answer) = oneshot::channel();
            answers.push(answer);
            // Sending fails only if the client has gone.
            if let Some(known) = known {
                drop(sender.send(known));
                continue;
            }
            let patience = call.patience(timeout_ms).saturating_sub(waited);
            let cost = Cost::Get(key.key.len() + key.sort.len());
            let admitted = turns.wait(self.admit(cost, patience)).await;
            waited += admitted.as_ref().map_or(patience, |(_, waited)| *waited);
            let get = GetRequest { keyspace: String::new(), key: key.key, sort: key.sort, options };
            let timing = call.timing(timeout_ms, waited);
            match admitted.and_then(|it| Ok((it.0, self.request(Operation::Get(get), timing)?))) {
                Ok((permit, request)) => {
                    let keep = self.keeper(&call, FOUND_BYTES_MAX);
                    let react = move |answer| drop(sender.send(keep(answer)));
                    turns.is_owed |= self.submit(keyspace, request, (cost, permit), react);
                }
                Err(error) => drop(sender.send(Err(error))),
            }
        }
        drop(turns);
        let mut outcomes = Vec::with_capacity(answers.len());
        for answer in answers {
            let outcome = match answer.await {
                Ok(Ok(found)) => outcome::Outcome::Found(found),
                Ok(Err(error)) => outcome::Outcome::Error(error),
                Err(_) => outcome::Outcome::Error(draining()),
            };
            outcomes.push(Outcome { outcome: Some(outcome) });
        }
        self.metrics.end(Method::MultiGet, began, true);
        Ok(Response::new(MultiGetResponse { outcomes }))
    }

    type ScanStream = ReceiverStream<Result<ScanResponse, Status>>;

    async fn scan(
        &self,
        request: Request<ScanRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        let (scanner, expiry) = self.open_scan(request).await?;
        let (sender, pages) = mpsc::channel(1);
        tokio::spawn(scanner.send_to_channel(expiry, sender));
        Ok(Response::new(ReceiverStream::new(pages)))
    }

    async fn route(
        &self,
        request: Request<RouteRequest>,
    ) -> Result<Response<RouteResponse>, Status> {
        let (request, _) = self.open(request, Right::Read, |it| &it.keyspace)?;
        let (id, _) = self.keyspace(&request.keyspace).await.map_err(status)?;
        let state = self.names.state();
        let addresses = state.addresses.iter();
        let addresses = addresses.map(|(node, address)| (node.0, address.client.clone())).collect();
        let tablets = state.cluster.keyspace(id).map(|keyspace| {
            let members = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
            let tablets = keyspace.tablets().map(|(_, tablet)| tablet.members().read);
            tablets.map(|read| route_response::Tablet { members: members(read) }).collect()
        });
        let (epoch, tablets) = (state.cluster.epoch().0, tablets.unwrap_or_default());
        Ok(Response::new(RouteResponse { epoch, addresses, tablets, cluster: self.cluster }))
    }
}
