//! The `Pipe` call: pipelines many operations on one stream, and responds in order of completion.
//!
//! The stream's reader task takes all available operations at once, as a burst. It serves the
//! cached reads among them immediately, as one batch, and submits the other gets and puts as
//! another (`pipe_batch`). Reads from disk or from other nodes do not block later operations. The
//! task stops reading while the node is at capacity or the client is not reading its responses, so
//! HTTP/2 flow control applies backpressure to the client.

use super::operation::{self, OperationExt};
use super::pipe_batch::{BatchBuilder, Parsed};
use super::pipe_encoder::ResponseEncoder;
use super::pipe_operation::{PendingOperation, Stream};
use super::pipe_parser::{PipeGet, is_same_name};
use super::state::KvService;
use super::transaction::named_keyspaces;
use crate::admission::Cost;
use crate::base::semaphore::Permit;
use crate::base::task;
use crate::base::wire::v1::{Error, ErrorReason};
use crate::base::wire::{Operation, PipeRequest, REQUEST_ID_TAG};
use crate::driver::DeferredProcessing;
use crate::keyspace_names::keyspace_name;
use crate::metrics::{Method, MethodLabel};
use crate::net::tokens::{Denial, Grant, Right, Tokens};
use crate::service::convert::request;
use crate::service::convert::response::{self, new_error, reject_overloaded, to_status};
use crate::service::stream::framing::{self, BURST_COUNT_MAX, MessageReader, ReadItem};
use crate::service::stream::outbox::Outbox;
use axum::body::Body;
use axum::http;
use axum::routing::MethodRouter;
use bytes::Bytes;
use prost::Message;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};
use treering_replication::base::coding::take_varint;

/// The HTTP path of the `Pipe` call.
pub const PIPE_PATH: &str = "/treering.v1.Kv/Pipe";

/// Memory of an open stream, including a partly received small message.
const STREAM_BYTES: usize = 24 << 10;
/// Larger messages are read only once memory has been reserved for them.
const SMALL_BYTES_MAX: usize = 16 << 10;
/// Upper bound on the unsent response bytes at which the reader pauses.
const UNSENT_BYTES_MAX: usize = 32 << 20;
/// A stream reserves up to this much of the in-flight window at once, so that its operations stay
/// batched when several streams compete for the window.
const CREDIT_BYTES_MAX: usize = 256 << 10;
/// A large message waits this long for memory, which slow senders may hold, before it is rejected.
const MEMORY_WAIT_MAX: Duration = Duration::from_secs(20);
/// A practical lower bound on the encoded size of a get, for preallocation.
const GET_BYTES_MIN: usize = 16;

/// The credentials of a stream's client, and its cached permissions. They are refreshed after the
/// token file is reloaded.
struct Caller {
    tokens: Option<Arc<Tokens>>,
    headers: MetadataMap,
    version: u64,
    grant: Option<Grant>,
}

impl Caller {
    fn new(tokens: Option<Arc<Tokens>>, headers: &MetadataMap) -> Result<Caller, Denial> {
        let version = tokens.as_ref().map_or(0, |tokens| tokens.version());
        let grant = tokens.as_ref().map(|tokens| tokens.grant(headers)).transpose()?;
        Ok(Caller { tokens, headers: headers.clone(), version, grant })
    }

    #[inline]
    fn check(&mut self, is_read: bool, keyspace: &str) -> Result<(), Denial> {
        let Some(tokens) = &self.tokens else { return Ok(()) };
        if tokens.version() != self.version {
            self.version = tokens.version();
            self.grant = None;
            self.grant = Some(tokens.grant(&self.headers)?);
        }
        let right = if is_read { Right::Read } else { Right::Write };
        let grant = self.grant.as_ref().ok_or(Denial::Unknown)?;
        grant.check(right, Some(keyspace_name(keyspace)))
    }

    fn check_operation(&mut self, is_read: bool, operation: &Operation) -> Result<(), Denial> {
        if let Operation::Transact(request) = operation
            && let Some(mut keyspaces) = named_keyspaces(request)
        {
            return keyspaces.try_for_each(|(name, right)| self.check(right == Right::Read, name));
        }
        self.check(is_read, operation.keyspace())
    }
}

impl KvService {
    /// Returns the handler for [`PIPE_PATH`].
    pub fn pipe_route(self) -> MethodRouter {
        axum::routing::post(move |request: http::Request<Body>| async move {
            open(self, request).unwrap_or_else(Status::into_http)
        })
    }
}

/// Admits and authenticates a stream, and spawns its reader task.
fn open(service: KvService, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
    let (head, body) = request.into_parts();
    let (slot, response_memory) = service.open_call(&head, STREAM_BYTES)?;
    let headers = MetadataMap::from_headers(head.headers);
    service.check_cluster(&headers)?;
    let caller = Caller::new(service.tokens.clone(), &headers);
    let caller = caller.map_err(|denial| to_status(response::denial_error(&denial)))?;
    let deadline = request::parse_grpc_timeout(&headers)
        .map(|timeout| service.clock.elapsed().saturating_add(timeout));
    let unsent_bytes_max = UNSENT_BYTES_MAX.min(service.admission().plan.response_bytes / 4);
    let (outbox, response) = Outbox::open(response_memory, unsent_bytes_max, slot);
    let stream = Arc::new(Stream { service, outbox, deadline });
    task::spawn(async move {
        let Stream { service, outbox, .. } = &*stream;
        let token_removed = async {
            let Some(tokens) = &service.tokens else { return std::future::pending().await };
            tokens.removed(&headers).await
        };
        let deferred = DeferredProcessing::new(&service.driver);
        let mut reader = Reader { stream: &stream, caller, deferred, credit: None };
        // However the stream ends, operations in flight still complete and get a response.
        tokio::select! {
            biased;
            denial = token_removed => {
                outbox.finish(Err(to_status(response::denial_error(&denial))))
            }
            expired = service.await_deadline(deadline) => outbox.finish(Err(expired)),
            () = outbox.closed() => {}
            result = reader.read(MessageReader::new(body, SMALL_BYTES_MAX).sharing_frames()) => {
                outbox.finish(result)
            }
        }
    });
    Ok(response)
}

/// The task that reads a stream.
struct Reader<'a> {
    stream: &'a Arc<Stream>,
    caller: Caller,
    deferred: DeferredProcessing<'a>,
    /// The part of the in-flight window that is reserved for the rest of the current burst.
    credit: Option<Permit>,
}

impl Reader<'_> {
    async fn read(&mut self, mut input: MessageReader<Body>) -> Result<(), Status> {
        let Stream { service, outbox, .. } = &**self.stream;
        loop {
            if !outbox.has_capacity() && self.pause(outbox.await_capacity()).await.is_none() {
                return Err(to_status(reject_overloaded(service.admission(), "unsent responses")));
            }
            match self.deferred.wait(poll_fn(|context| input.poll_next(context))).await? {
                ReadItem::End => return Ok(()),
                ReadItem::Burst(burst) => self.read_burst(burst).await?,
                ReadItem::Large(bytes) => self.read_large(&mut input, bytes).await?,
            }
            self.credit = None;
        }
    }

    /// Stops reading until `future` is ready. Returns `None` if too many streams are paused
    /// already.
    async fn pause<T>(&mut self, future: impl Future<Output = T>) -> Option<T> {
        let _waiting = self.stream.service.admission().reserve_for_waiting(usize::MAX)?;
        Some(self.deferred.wait(future).await)
    }

    async fn read_burst(&mut self, burst: Bytes) -> Result<(), Status> {
        let is_pending = self.read_directly(&burst);
        let mut pending_count = is_pending.iter().filter(|it| **it).count();
        if pending_count == 0 {
            return Ok(());
        }
        let started_at = self.stream.service.metrics.begin();
        let mut batch = None;
        for (message, _) in framing::messages(&burst).zip(&is_pending).filter(|it| *it.1) {
            if !self.add_to_batch(&mut batch, message, started_at, pending_count) {
                self.submit_batch(batch.take());
                // Copied, because a slice would keep the whole burst in memory.
                let message = Bytes::copy_from_slice(message);
                self.execute(message, None, started_at, pending_count).await?;
            }
            pending_count -= 1;
        }
        self.submit_batch(batch);
        Ok(())
    }

    /// Adds a get or a put to `batch`, or to a new batch after it. Returns false if `message` is
    /// anything else, must wait, or is rejected. [`Reader::execute`] handles all of these.
    fn add_to_batch<'m>(
        &mut self,
        batch: &mut Option<BatchBuilder<'m>>,
        message: &'m [u8],
        started_at: Duration,
        pending_count: usize,
    ) -> bool {
        let service = &self.stream.service;
        let Some(parsed) = Parsed::of(message) else { return false };
        let (cost, window) = (parsed.cost(), &service.admission().window);
        let bytes = window.bytes_of(cost);
        if !batch.as_ref().is_some_and(|batch| batch.accepts(parsed.keyspace(), bytes)) {
            self.submit_batch(batch.take());
            let name = str::from_utf8(parsed.keyspace()).ok();
            let Some((name, keyspace)) = name.and_then(|it| Some((it, service.names.resolve(it)?)))
            else {
                return false;
            };
            if self.credit.as_ref().is_none_or(|credit| credit.bytes() < bytes) {
                self.credit = None;
                self.credit = window.try_admit(credit_bytes(bytes, pending_count));
            }
            let Some(credit) = self.credit.take_if(|_| !service.driver.is_draining()) else {
                return false;
            };
            let target = (name, keyspace);
            *batch =
                Some(BatchBuilder::new(self.stream, target, credit, started_at, pending_count));
        }
        let Some(batch) = batch else { return false };
        self.caller.check(parsed.is_get(), batch.name).is_ok() && batch.add(parsed, (cost, bytes))
    }

    fn submit_batch(&mut self, batch: Option<BatchBuilder<'_>>) {
        if let Some(batch) = batch {
            self.credit = Some(batch.submit());
            self.deferred.has_queued = true;
        }
    }

    async fn read_large(
        &mut self,
        input: &mut MessageReader<Body>,
        bytes: usize,
    ) -> Result<(), Status> {
        let service = &self.stream.service;
        let (admission, started_at) = (service.admission(), service.metrics.begin());
        let pool = admission.client_messages.for_size(bytes);
        let rejection = if bytes > admission.plan.request_bytes_max {
            operation::too_large_error(bytes, admission.plan.request_bytes_max)
        } else {
            let permit = match pool.try_acquire(bytes) {
                None => {
                    let waiting = tokio::time::timeout(MEMORY_WAIT_MAX, pool.acquire(bytes));
                    self.pause(waiting).await.and_then(Result::ok)
                }
                permit => permit,
            };
            if permit.is_some() {
                let message = self.deferred.wait(input.read_large(bytes)).await?;
                return self.execute(message, permit, started_at, 1).await;
            }
            reject_overloaded(admission, "request memory")
        };
        let head = self.deferred.wait(input.skip_large(bytes)).await?;
        match parse_request_id(&head, bytes) {
            Some(id) => self
                .new_pending(id, Method::Write.into(), started_at, None)
                .complete(Err(rejection)),
            None => return Err(to_status(rejection)),
        }
        Ok(())
    }

    /// Serves the gets in `burst` that the local replica can serve from memory, bypassing the
    /// replication state machine. Returns, for each message, whether it still has to be executed.
    fn read_directly(&mut self, burst: &[u8]) -> [bool; BURST_COUNT_MAX] {
        let Stream { service, outbox, .. } = &**self.stream;
        let mut is_pending = [false; BURST_COUNT_MAX];
        let mut gets = Vec::with_capacity(BURST_COUNT_MAX.min(burst.len() / GET_BYTES_MIN));
        for (index, message) in framing::messages(burst).enumerate() {
            is_pending[index] = true;
            if let Some(get) = PipeGet::parse(message) {
                gets.push((get, index));
            }
        }
        for gets in gets.chunk_by(|one, next| is_same_name(one.0.keyspace, next.0.keyspace)) {
            let name = str::from_utf8(gets[0].0.keyspace).ok();
            let name = name.filter(|name| self.caller.check(true, name).is_ok());
            let Some(keyspace) = name.and_then(|name| service.direct_read_keyspace(name)) else {
                continue;
            };
            // Gets whose responses find no memory stay pending, and are executed individually.
            let mut send = |encoder: ResponseEncoder, indexes: &[usize]| {
                let bytes = encoder.finish();
                if let Some(memory) =
                    outbox.response_memory.try_reserve_for_stream(bytes.capacity())
                {
                    indexes.iter().for_each(|index| is_pending[*index] = false);
                    service.metrics.count_direct_reads(indexes.len());
                    outbox.send_encoded(bytes, memory);
                }
            };
            let (mut encoder, mut encoded) =
                (ResponseEncoder::new(gets.len()), Vec::with_capacity(gets.len()));
            let mut remaining_count = gets.len();
            let reads = gets.iter().map(|(pipe_get, _)| pipe_get.get);
            service.driver.read_directly(keyspace, reads, |position, view| {
                let (pipe_get, index) = &gets[position];
                encoder.put_view(pipe_get.id, view);
                encoded.push(*index);
                if encoder.is_full() {
                    remaining_count -= encoded.len();
                    send(
                        std::mem::replace(&mut encoder, ResponseEncoder::new(remaining_count)),
                        &encoded,
                    );
                    encoded.clear();
                }
            });
            if !encoded.is_empty() {
                send(encoder, &encoded);
            }
        }
        is_pending
    }

    fn new_pending(
        &self,
        id: u64,
        method: MethodLabel,
        started_at: Duration,
        memory: Option<Permit>,
    ) -> PendingOperation {
        PendingOperation {
            stream: Arc::clone(self.stream),
            id,
            method,
            started_at,
            _memory: memory,
        }
    }

    /// Decodes, admits and submits one message. `pending_count` counts it and the unexecuted rest
    /// of its burst.
    async fn execute(
        &mut self,
        message: Bytes,
        memory: Option<Permit>,
        started_at: Duration,
        pending_count: usize,
    ) -> Result<(), Status> {
        let service = &self.stream.service;
        if let Err((id, error)) = operation::check_pipe_request(&message) {
            self.new_pending(id, Method::Write.into(), started_at, None).complete(Err(error));
            return Ok(());
        }
        let PipeRequest { id, operation } =
            PipeRequest::decode(message).map_err(|error| Status::internal(error.to_string()))?;
        let is_read = operation.as_ref().is_some_and(Operation::is_read);
        let method = match &operation {
            Some(Operation::Scan(_)) => Method::Scan.into(),
            Some(Operation::Transact(_)) => MethodLabel::TRANSACT,
            _ if is_read => Method::Get.into(),
            _ => Method::Write.into(),
        };
        let pending = self.new_pending(id, method, started_at, memory);
        let checked = operation.ok_or_else(unknown_operation).and_then(|operation| {
            self.caller
                .check_operation(is_read, &operation)
                .map_err(|denial| response::denial_error(&denial))?;
            Ok((service.cost(&operation)?, operation))
        });
        match checked {
            Err(error) => pending.complete(Err(error)),
            Ok((cost, Operation::Transact(it)))
                if service.unknown_named_keyspace(&it).is_some() =>
            {
                pending.await_keyspace(Operation::Transact(it), cost);
            }
            Ok((cost, operation)) => match service.names.resolve(operation.keyspace()) {
                None => pending.await_keyspace(operation, cost),
                Some(keyspace) => match self.admit(cost, pending_count).await {
                    Some(permit) => {
                        self.deferred.has_queued |=
                            pending.submit(keyspace, operation, (cost, permit));
                    }
                    None => pending.complete(Err(reject_overloaded(
                        service.admission(),
                        "requests in flight",
                    ))),
                },
            },
        }
        Ok(())
    }

    /// Takes an in-flight permit for one operation from the stream's credit. If the credit is too
    /// small, first reserves enough for up to `count` such operations.
    async fn admit(&mut self, cost: Cost, count: usize) -> Option<Permit> {
        let window = &self.stream.service.admission().window;
        if self.credit.as_ref().is_none_or(|credit| credit.bytes() < window.bytes_of(cost)) {
            self.credit = None;
            let credit_bytes = || credit_bytes(window.bytes_of(cost), count);
            self.credit = match window.try_admit(credit_bytes()) {
                None => self.pause(window.admit(credit_bytes)).await,
                credit => credit,
            };
        }
        Some(self.credit.as_mut()?.split(window.bytes_of(cost)))
    }
}

/// Returns how much of the in-flight window to reserve for `count` operations of `bytes` each.
fn credit_bytes(bytes: usize, count: usize) -> usize {
    (bytes * count).min(CREDIT_BYTES_MAX).max(bytes)
}

/// Extracts the id of a `PipeRequest` of length `bytes` from its first bytes. Encoders write the id
/// first, and may omit it if it is 0. Returns `None` for any other layout, in which case the caller
/// can only fail the whole stream.
pub(super) fn parse_request_id(head: &[u8], bytes: usize) -> Option<u64> {
    let (tag, mut rest) = head.split_first()?;
    let number = take_varint(&mut rest)?;
    let is_only_field = number == (bytes - (head.len() - rest.len())) as u64;
    if *tag == REQUEST_ID_TAG { Some(number) } else { is_only_field.then_some(0) }
}

fn unknown_operation() -> Error {
    let message = "the request has no operation that this node supports; the client may be newer \
        than the server";
    new_error(Code::InvalidArgument, ErrorReason::Invalid, message)
}
