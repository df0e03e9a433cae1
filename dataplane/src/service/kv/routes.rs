//! HTTP routes for the `Kv` calls that have a single request message: the unary calls, `Scan`,
//! `DeleteRange`, `Watch` and `Changes`.
//!
//! They replace tonic's generated server, which allocates a message buffer as soon as it has read
//! the length prefix, and does not report when a response has been sent. These routes reserve
//! memory for both the request and the response.

use super::pipe::PIPE_PATH;
use super::state::{CallState, KvService};
use super::{operation, scan};
use crate::admission::{ADMISSION_WAIT_MAX, Admission, ResponseMemory};
use crate::base::semaphore::{Permit, attach_guard};
use crate::base::task;
use crate::base::wire::v1::Error;
use crate::base::wire::v1::kv_server::{Kv, SERVICE_NAME};
use crate::service::convert::request;
use crate::service::convert::response::{denial_error, reject_overloaded, to_status};
use crate::service::stream::framing::{self, MessageReader, ReadItem};
use crate::service::stream::outbox::Outbox;
use axum::Router;
use axum::body::Body;
use axum::http::{self, HeaderMap};
use axum::routing::post;
use bytes::Bytes;
use http_body::Frame;
use prost::Message;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Response, Status};

/// Memory of an open call, including a message of up to [`SMALL_BYTES_MAX`].
const CALL_BYTES: usize = 8 << 10;
/// A message of up to this size needs no reservation of its own.
const SMALL_BYTES_MAX: usize = 2 << 10;

/// Checks an encoded message before it is decoded.
type Check = fn(&[u8]) -> Result<(), Error>;

/// A decoded request with the memory reserved for it.
struct Received<T> {
    request: Request<T>,
    state: Arc<CallState>,
    /// The call's permit under the limit on open calls.
    slot: Permit,
    /// The memory reserved for the request message, if it is large.
    message: Option<Permit>,
}

impl KvService {
    /// Returns the routes of the whole `Kv` service, under admission control.
    pub fn routes(self) -> Router {
        let service = Arc::new(self.clone());
        let path = |method: &str| format!("/{SERVICE_NAME}/{method}");
        macro_rules! unary {
            ($method:ident, $check:expr) => {{
                let service = Arc::clone(&service);
                post(move |request: http::Request<Body>| async move {
                    let calling = async {
                        let Received { request, state, slot, message: _message } =
                            service.receive(request, $check).await?;
                        Ok(respond(service.$method(request).await?, &state, slot))
                    };
                    calling.await.unwrap_or_else(Status::into_http)
                })
            }};
        }
        macro_rules! streaming {
            ($open:ident, $run:ident) => {{
                let service = Arc::clone(&service);
                post(move |request: http::Request<Body>| async move {
                    let calling = async {
                        let (request, outbox, response) =
                            service.receive_for_stream(request).await?;
                        let (sender, abort_conditions) = service.$open(request).await?;
                        task::spawn(sender.$run(abort_conditions, outbox));
                        Ok(response)
                    };
                    calling.await.unwrap_or_else(Status::into_http)
                })
            }};
        }
        let unchecked: Check = |_| Ok(());
        Router::new()
            .route(&path("Get"), unary!(get, unchecked))
            .route(&path("Put"), unary!(put, unchecked))
            .route(&path("Delete"), unary!(delete, unchecked))
            .route(&path("Write"), unary!(write, operation::check_write))
            .route(&path("BatchWrite"), unary!(batch_write, operation::check_batch_write))
            .route(&path("BulkLoad"), unary!(bulk_load, operation::check_bulk_load))
            .route(&path("MultiGet"), unary!(multi_get, operation::check_multi_get))
            .route(&path("Transact"), unary!(transact, operation::check_transaction))
            .route(&path("Route"), unary!(route, unchecked))
            .route(&path("Scan"), streaming!(open_scan, send_to_outbox))
            .route(&path("DeleteRange"), streaming!(open_delete_range, run))
            .route(&path("Watch"), streaming!(open_watch, run))
            .route(&path("Changes"), streaming!(open_changes, run))
            .route(&path("Watches"), self.clone().watches_route())
            .route(PIPE_PATH, self.pipe_route())
    }

    /// Admits a call that needs `bytes` of memory in addition to its headers. Returns its permit
    /// and the response memory tracker of its connection.
    pub(super) fn open_call(
        &self,
        head: &http::request::Parts,
        bytes: usize,
    ) -> Result<(Permit, Arc<ResponseMemory>), Status> {
        let admission = self.admission();
        let slot = admission.calls.try_acquire(bytes + Admission::header_bytes(&head.headers));
        let slot = slot.ok_or_else(|| to_status(reject_overloaded(admission, "open calls")))?;
        let response_memory =
            head.extensions.get::<Option<Arc<ResponseMemory>>>().cloned().flatten();
        Ok((slot, response_memory.unwrap_or_else(|| admission.new_response_memory())))
    }

    async fn receive<T: Message + Default>(
        &self,
        request: http::Request<Body>,
        check: Check,
    ) -> Result<Received<T>, Status> {
        let (head, body) = request.into_parts();
        let (slot, response_memory) = self.open_call(&head, CALL_BYTES)?;
        let headers = MetadataMap::from_headers(head.headers);
        let mut reader = MessageReader::new(body, SMALL_BYTES_MAX);
        let (mut permit, mut waited) = (None, Duration::ZERO);
        let wrong_message_count =
            || Status::internal("this call requires exactly one request message");
        let message = match reader.next_with_timeout().await? {
            ReadItem::End => return Err(wrong_message_count()),
            ReadItem::Burst(burst) if framing::messages(&burst).count() > 1 => {
                return Err(wrong_message_count());
            }
            ReadItem::Burst(burst) => burst.slice(framing::PREFIX_BYTES..),
            ReadItem::Large(bytes) => {
                let reserved;
                (reserved, waited) = Box::pin(self.reserve_message(bytes, &headers)).await?;
                permit = Some(reserved);
                reader.read_large(bytes).await?
            }
        };
        if !matches!(reader.next_with_timeout().await?, ReadItem::End) {
            return Err(wrong_message_count());
        }
        check(&message).map_err(to_status)?;
        let message = T::decode(message).map_err(|error| Status::internal(error.to_string()))?;
        let state = Arc::new(CallState::new(
            response_memory,
            request::parse_grpc_timeout(&headers),
            waited,
        ));
        let mut extensions = Extensions::new();
        extensions.insert(Arc::clone(&state));
        let request = Request::from_parts(headers, extensions, message);
        Ok(Received { request, state, slot, message: permit })
    }

    /// Reserves memory for a message of `bytes`. Returns the permit and the time spent waiting.
    async fn reserve_message(
        &self,
        bytes: usize,
        headers: &MetadataMap,
    ) -> Result<(Permit, Duration), Status> {
        // A caller without a valid token must not be able to occupy the pool.
        if let Some(tokens) = &self.tokens {
            tokens.grant(headers).map_err(|denial| to_status(denial_error(&denial)))?;
        }
        let admission = self.admission();
        if bytes > admission.plan.request_bytes_max {
            return Err(to_status(operation::too_large_error(
                bytes,
                admission.plan.request_bytes_max,
            )));
        }
        let pool = admission.client_messages.for_size(bytes);
        if let Some(permit) = pool.try_acquire(bytes) {
            return Ok((permit, Duration::ZERO));
        }
        let rejected = || to_status(reject_overloaded(admission, "request memory"));
        let _waiting = admission.reserve_for_waiting(bytes).ok_or_else(rejected)?;
        let max_wait = request::parse_grpc_timeout(headers)
            .map_or(ADMISSION_WAIT_MAX, |timeout| ADMISSION_WAIT_MAX.min(timeout / 2));
        let started_at = self.clock.elapsed();
        let permit = tokio::time::timeout(max_wait, pool.acquire(bytes)).await;
        Ok((permit.map_err(|_| rejected())?, self.clock.elapsed() - started_at))
    }

    /// Receives the request of a call that streams its responses, and opens that stream.
    async fn receive_for_stream<T: Message + Default>(
        &self,
        request: http::Request<Body>,
    ) -> Result<(Request<T>, Outbox, http::Response<Body>), Status> {
        let Received::<T> { request, state, mut slot, message } =
            self.receive(request, |_| Ok(())).await?;
        if message.is_some() {
            // A long-running call must not hold memory from the message pool, which writes need.
            // Charge its key bounds to the call instead.
            let bounds = self.admission().calls.try_acquire(request.get_ref().encoded_len());
            slot.merge(
                bounds
                    .ok_or_else(|| to_status(reject_overloaded(self.admission(), "open calls")))?,
            );
        }
        let (outbox, response) =
            Outbox::open(Arc::clone(&state.response_memory), scan::UNSENT_BYTES_MAX, slot);
        Ok((request, outbox, response))
    }
}

/// Encodes a response. Its bytes keep the call's memory reserved until they have been sent.
fn respond<U: Message>(
    response: Response<U>,
    state: &CallState,
    slot: Permit,
) -> http::Response<Body> {
    let mut encoded = Vec::new();
    framing::put_message(&mut encoded, response.get_ref());
    let guard = (state.take_reservation(encoded.len()), slot);
    let body = UnaryBody { message: Some(attach_guard(encoded, guard)), is_done: false };
    framing::response(Body::new(body))
}

/// A response body that consists of one message followed by an OK status.
struct UnaryBody {
    message: Option<Bytes>,
    is_done: bool,
}

impl http_body::Body for UnaryBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(message) = self.message.take() {
            return Poll::Ready(Some(Ok(Frame::data(message))));
        }
        if std::mem::replace(&mut self.is_done, true) {
            return Poll::Ready(None);
        }
        let mut trailers = HeaderMap::new();
        Status::ok("").add_header(&mut trailers)?;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.is_done
    }
}
