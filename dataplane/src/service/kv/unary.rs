//! The unary calls of the `Kv` service.
//!
//! A *direct read* is a get that the local replica serves from memory, without going through the
//! replication state machine.

use super::operation::{OperationExt, check_count};
use super::state::{CallState, KvService, draining_error};
use crate::admission::{Admission, Cost, Reservation};
use crate::base::task;
use crate::base::wire::v1::kv_server::Kv;
use crate::base::wire::v1::{
    DeleteRequest, Error, ErrorReason, GetRequest, GetResponse, MultiGetRequest, MultiGetResponse,
    PutRequest, ReadOptions, RouteRequest, RouteResponse, ScanRequest, ScanResponse, WriteRequest,
    WriteResponse,
    multi_get_response::{Outcome, outcome},
};
use crate::base::wire::{MESSAGE_BYTES_MAX, Operation};
use crate::driver::DeferredProcessing;
use crate::driver::Get;
use crate::keyspace_names::ResolvedKeyspace;
use crate::metrics::Method;
use crate::net::tokens::Right;
use crate::service::convert::request;
use crate::service::convert::response::{self, new_error, reject_overloaded, to_status};
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};
use treering_replication::request::Response as NodeResponse;
use treering_replication::version::RecordView;

/// Limit on the total size of the results of one `MultiGet`, which must fit in one message.
const MULTI_GET_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 2;

impl CallState {
    /// Reserves response memory for a read result. Drops the result and fails if the call's results
    /// would exceed `bytes_max`, or if no memory is available.
    fn reserve_result(
        &self,
        response: GetResponse,
        bytes_max: usize,
        admission: &Admission,
    ) -> Result<GetResponse, Error> {
        let (bytes, mut reserved) = (response.encoded_len(), self.reserved.lock());
        if reserved.as_ref().map_or(0, Reservation::bytes) + bytes > bytes_max {
            return Err(match bytes_max {
                MULTI_GET_BYTES_MAX => multi_get_too_large(),
                _ => response::too_many_siblings_error(bytes),
            });
        }
        let reservation = self.response_memory.try_reserve(bytes);
        let reservation =
            reservation.ok_or_else(|| reject_overloaded(admission, "unsent responses"))?;
        match &mut *reserved {
            Some(reserved) => reserved.merge(reservation),
            empty => *empty = Some(reservation),
        }
        Ok(response)
    }
}

impl KvService {
    fn get_directly(&self, request: &GetRequest) -> Option<GetResponse> {
        let started_at = self.metrics.begin();
        let level = request::read_level(request.options)?;
        let get = std::iter::once(Get { key: &request.key, sort: &request.sort, level });
        let mut response = None;
        let on_result =
            |_, view: &RecordView<'_>| response = Some(response::direct_get_response(view));
        self.driver.read_directly(self.direct_read_keyspace(&request.keyspace)?, get, on_result);
        response.inspect(|_| self.metrics.end(Method::Get, started_at, true))
    }

    /// Admits and executes one operation. `convert` runs as soon as the result exists.
    async fn execute<T: Send + 'static>(
        &self,
        operation: Operation,
        call: &CallState,
        convert: impl FnOnce(NodeResponse, ResolvedKeyspace) -> Result<T, Error> + Send + 'static,
    ) -> Result<Response<T>, Status> {
        let method = if operation.is_read() { Method::Get } else { Method::Write };
        let started_at = self.metrics.begin();
        let executing = async {
            let cost = self.cost(&operation)?;
            let keyspace = self.resolve_keyspace(operation.keyspace()).await?;
            let timeout_ms = operation.timeout_ms();
            let (permit, waited) = self.admit(cost, call.max_wait(timeout_ms)).await?;
            if self.driver.is_draining() {
                return Err(draining_error());
            }
            let request = self.build_request(operation, call.timing(timeout_ms, waited))?;
            let (sender, result) = oneshot::channel();
            // Sending fails only if the client has gone.
            let callback = move |response| drop(sender.send(convert(response, keyspace)));
            if self.submit(keyspace, request, (cost, permit), callback) {
                self.driver.process_inbox();
            }
            // The node may shut down before it responds.
            result.await.unwrap_or_else(|_| match method {
                Method::Get => Err(draining_error()),
                _ => Err(response::shutdown_error()),
            })
        };
        let result = executing.await;
        self.metrics.end_with(method, started_at, result.as_ref().err());
        result.map(Response::new).map_err(to_status)
    }

    /// Returns a function that converts the result of a read and reserves memory for it.
    fn read_converter(
        &self,
        call: &Arc<CallState>,
        bytes_max: usize,
    ) -> impl FnOnce(NodeResponse, ResolvedKeyspace) -> Result<GetResponse, Error> + Send + 'static
    {
        let (call, admission) = (Arc::clone(call), Arc::clone(self.admission()));
        move |response, keyspace| {
            call.reserve_result(
                response::into_get_response(response, keyspace)?,
                bytes_max,
                &admission,
            )
        }
    }
}

fn multi_get_too_large() -> Error {
    let message = format!(
        "the values of the requested keys exceed {} MiB in total; request this key in a separate \
         call",
        MULTI_GET_BYTES_MAX >> 20
    );
    let error = new_error(Code::ResourceExhausted, ErrorReason::Overloaded, message);
    Error { retry_after_ms: 1, ..error }
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let (request, call) = self.authorize(request, Right::Read, |message| &message.keyspace)?;
        if let Some(response) = self.get_directly(&request) {
            return Ok(Response::new(response));
        }
        self.execute(Operation::Get(request), &call, self.read_converter(&call, MESSAGE_BYTES_MAX))
            .await
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<WriteResponse>, Status> {
        let (request, call) = self.authorize(request, Right::Write, |message| &message.keyspace)?;
        self.execute(Operation::Put(request), &call, response::into_write_response).await
    }

    async fn delete(
        &self,
        request: Request<DeleteRequest>,
    ) -> Result<Response<WriteResponse>, Status> {
        let (request, call) = self.authorize(request, Right::Write, |message| &message.keyspace)?;
        self.execute(Operation::Delete(request), &call, response::into_write_response).await
    }

    async fn write(
        &self,
        request: Request<WriteRequest>,
    ) -> Result<Response<WriteResponse>, Status> {
        let (request, call) = self.authorize(request, Right::Write, |message| &message.keyspace)?;
        self.execute(Operation::Write(request), &call, response::into_write_response).await
    }

    async fn multi_get(
        &self,
        request: Request<MultiGetRequest>,
    ) -> Result<Response<MultiGetResponse>, Status> {
        let (request, call) = self.authorize(request, Right::Read, |it| &it.keyspace)?;
        let started_at = self.metrics.begin();
        check_count(request.keys.len(), "keys").map_err(to_status)?;
        if request.options.is_some_and(|options| options.min_version != 0) {
            let message = "a session token belongs to one tablet; set min_version in each key";
            return Err(to_status(request::invalid_argument(message)));
        }
        let keyspace = self.resolve_keyspace(&request.keyspace).await.map_err(to_status)?;
        if self.driver.is_draining() {
            return Err(to_status(draining_error()));
        }
        let mut direct = vec![None; request.keys.len()];
        let needs_versions = keyspace.is_raft || request.keys.iter().any(|it| it.min_version != 0);
        if let Some(level) = request::read_level(request.options).filter(|_| !needs_versions) {
            let gets = request.keys.iter().map(|it| Get { key: &it.key, sort: &it.sort, level });
            self.driver.read_directly(keyspace.id, gets, |index, view| {
                let get_response = response::direct_get_response(view);
                direct[index] =
                    Some(call.reserve_result(get_response, MULTI_GET_BYTES_MAX, self.admission()));
            });
        }
        // Queue as many of the remaining keys as the in-flight window allows before stepping the
        // state machine, so that they form one batch.
        let (options, mut waited) = (request.options, Duration::ZERO);
        let timeout_ms = options.map_or(0, |it| it.timeout_ms);
        let mut deferred = DeferredProcessing::new(&self.driver);
        let mut receivers = Vec::with_capacity(direct.len());
        for (key, direct) in request.keys.into_iter().zip(direct) {
            let (sender, response) = oneshot::channel();
            receivers.push(response);
            // Sending fails only if the client has gone.
            if let Some(direct) = direct {
                drop(sender.send(direct));
                continue;
            }
            let max_wait = call.max_wait(timeout_ms).saturating_sub(waited);
            let cost = Cost::Get(key.key.len() + key.sort.len());
            let admitted = deferred.wait(self.admit(cost, max_wait)).await;
            waited += admitted.as_ref().map_or(max_wait, |(_, waited)| *waited);
            let options =
                Some(ReadOptions { min_version: key.min_version, ..options.unwrap_or_default() });
            let get = GetRequest { keyspace: String::new(), key: key.key, sort: key.sort, options };
            let timing = call.timing(timeout_ms, waited);
            match admitted
                .and_then(|it| Ok((it.0, self.build_request(Operation::Get(get), timing)?)))
            {
                Ok((permit, request)) => {
                    let convert = self.read_converter(&call, MULTI_GET_BYTES_MAX);
                    let callback = move |response| drop(sender.send(convert(response, keyspace)));
                    deferred.has_queued |= self.submit(keyspace, request, (cost, permit), callback);
                }
                Err(error) => drop(sender.send(Err(error))),
            }
        }
        drop(deferred);
        let mut outcomes = Vec::with_capacity(receivers.len());
        for response in receivers {
            let outcome = match response.await {
                Ok(Ok(get_response)) => outcome::Outcome::Found(get_response),
                Ok(Err(error)) => outcome::Outcome::Error(error),
                Err(_) => outcome::Outcome::Error(draining_error()),
            };
            outcomes.push(Outcome { outcome: Some(outcome) });
        }
        self.metrics.end(Method::MultiGet, started_at, true);
        self.metrics.count_error(outcomes.iter().find_map(|it| match &it.outcome {
            Some(outcome::Outcome::Error(error)) => Some(error),
            _ => None,
        }));
        Ok(Response::new(MultiGetResponse { outcomes }))
    }

    type ScanStream = ReceiverStream<Result<ScanResponse, Status>>;

    async fn scan(
        &self,
        request: Request<ScanRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        let (scanner, abort_conditions) = self.open_scan(request).await?;
        let (sender, pages) = mpsc::channel(1);
        task::spawn(scanner.send_to_channel(abort_conditions, sender));
        Ok(Response::new(ReceiverStream::new(pages)))
    }

    async fn route(
        &self,
        request: Request<RouteRequest>,
    ) -> Result<Response<RouteResponse>, Status> {
        let (request, _) = self.authorize(request, Right::Read, |message| &message.keyspace)?;
        let keyspace = self.resolve_keyspace(&request.keyspace).await.map_err(to_status)?;
        Ok(Response::new(self.routing_table(keyspace, request.knows_splits)))
    }
}
