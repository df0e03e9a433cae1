//! `Pipe`: many operations on one stream, answered in the order in which they are ready.
//!
//! The task that reads the stream takes all operations that are there at once. Reads of memory among them are answered there and then, together; what must be read from the device, or from other nodes, holds up nothing behind it. A stream has
//! a [`Window`] of operations in work: then it is not read on, so a client that does not take its answers is held up by HTTP/2 itself.

use super::answer::{self, error};
use super::framing::{self, BURST_COUNT_MAX, Bursts};
use super::get_bytes::{FoundBytes, PipeGet};
use super::kv::{KvService, draining};
use super::question;
use super::window::{Hold, OPERATION_BYTES_MIN, Window};
use crate::base::wire::MESSAGE_BYTES_MAX;
use crate::base::wire::v1::pipe_request::Operation;
use crate::base::wire::v1::pipe_response::Outcome;
use crate::base::wire::v1::{Error, ErrorReason, PipeRequest, PipeResponse};
use crate::driver::{DIRECT_BYTES_MAX, Driver};
use crate::meta::keyspace_name;
use crate::net::tokens::{Denial, Grant, Right, Tokens};
use crate::node::metrics::{Method, Metrics};
use axum::body::Body;
use axum::http::{self, HeaderMap, HeaderValue, header};
use axum::routing::MethodRouter;
use bytes::Bytes;
use http_body::Frame;
use prost::Message;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::mpsc;
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap};
use tonic::{Code, Status};
use treering_replication::base::ids::KeyspaceId;
use treering_replication::engine::Request;

/// Where it is served.
pub const PIPE_PATH: &str = "/treering.v1.Kv/Pipe";

/// When to ask again for what was not taken.
const RETRY_MS: u32 = 20;
/// Answers that are ready leave together, until they have so many bytes.
const PACKET_BYTES: usize = 32 << 10;
/// Hardly any read takes fewer bytes on the wire.
const GET_BYTES_MIN: usize = 16;

// What is answered at once has its room in the window, even in a vector that has just doubled.
const _: () = assert!(2 * DIRECT_BYTES_MAX <= OPERATION_BYTES_MIN as usize);

/// Who sends the operations, and what they may do.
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
}

/// What is ready for the client.
enum Ready {
    Answer(PipeResponse, Hold),
    /// Several of them, as they go on the wire.
    Encoded(Vec<u8>, Hold),
    /// How the stream of requests has ended. That is told last, behind the answers to all that came before.
    End(Status),
}

/// Answers on their way to the client.
struct Answers {
    ready: mpsc::UnboundedReceiver<Ready>,
    /// What the stream ends with; `None` once it has.
    status: Option<Status>,
}

impl http_body::Body for Answers {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut bytes = Vec::new();
        while bytes.len() < PACKET_BYTES {
            match self.ready.poll_recv(context) {
                Poll::Ready(Some(ready)) => match ready {
                    Ready::Answer(response, _hold) => framing::put(&mut bytes, &response),
                    Ready::Encoded(encoded, _hold) if bytes.is_empty() => bytes = encoded,
                    Ready::Encoded(encoded, _hold) => bytes.extend_from_slice(&encoded),
                    Ready::End(status) => self.status = Some(status),
                },
                _ if !bytes.is_empty() => break,
                Poll::Pending => return Poll::Pending,
                Poll::Ready(None) => {
                    let mut trailers = HeaderMap::new();
                    let Some(status) = self.status.take() else { return Poll::Ready(None) };
                    status.add_header(&mut trailers)?;
                    return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
                }
            }
        }
        Poll::Ready(Some(Ok(Frame::data(bytes.into()))))
    }
}

impl KvService {
    /// What serves [`PIPE_PATH`].
    pub fn pipe_route(self) -> MethodRouter {
        axum::routing::post(move |request: http::Request<Body>| async move {
            open(self, request).unwrap_or_else(Status::into_http)
        })
    }
}

/// Begins to serve a stream.
fn open(service: KvService, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
    let (head, body) = request.into_parts();
    let headers = MetadataMap::from_headers(head.headers);
    service.check_cluster(&headers)?;
    let caller = Caller::new(service.tokens.clone(), &headers);
    let caller = caller.map_err(|denial| answer::status(answer::denied(&denial)))?;
    let (answers, ready) = mpsc::unbounded_channel();
    let asking = Asking { driver: Arc::clone(&service.driver), is_owed: false };
    let mut reader = Reader { service, caller, window: Window::new(), asking, answers };
    tokio::spawn(async move {
        let status = reader.read(Bursts::new(body)).await.err().unwrap_or(Status::ok(""));
        // Who has gone away needs no answer.
        let _ = reader.answers.send(Ready::End(status));
    });
    let status = Some(Status::internal("the node has not read this stream to its end"));
    let answers = Answers { ready, status };
    let mut response = http::Response::new(Body::new(answers));
    response.headers_mut().insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response.headers_mut().insert("grpc-accept-encoding", HeaderValue::from_static("identity"));
    Ok(response)
}

/// An operation that waits for its answer.
struct Asked {
    id: u64,
    is_read: bool,
    hold: Hold,
    answers: mpsc::UnboundedSender<Ready>,
    metrics: Arc<Metrics>,
    began: Duration,
}

impl Asked {
    fn answer(mut self, outcome: Result<Outcome, Error>) {
        let outcome = Some(outcome.unwrap_or_else(Outcome::Error));
        let mut response = PipeResponse { id: self.id, outcome };
        let bytes = response.encoded_len();
        if bytes > MESSAGE_BYTES_MAX {
            // It would break the stream, and so all that is on it.
            let message = format!(
                "the values of this key take {bytes} bytes, which is more than an answer can hold: write one in place of all of them"
            );
            let error = error(Code::FailedPrecondition, ErrorReason::TooManySiblings, message);
            response.outcome = Some(Outcome::Error(error));
        } else if self.is_read && !self.hold.has_room(bytes) {
            // A receipt is of the size of its request, which counts; and nobody may hear that a write that was made was refused.
            let message = "too many large answers of this stream wait for being taken";
            let error = error(Code::ResourceExhausted, ErrorReason::Overloaded, message);
            response.outcome = Some(Outcome::Error(Error { retry_after_ms: RETRY_MS, ..error }));
        }
        let method = if self.is_read { Method::Get } else { Method::Write };
        self.metrics.end(method, self.began, !matches!(response.outcome, Some(Outcome::Error(_))));
        // Who has gone away needs no answer.
        let _ = self.answers.send(Ready::Answer(response, self.hold));
    }

    /// True if the node is owed a turn.
    #[must_use]
    fn ask(self, service: &KvService, keyspace: KeyspaceId, question: Request) -> bool {
        let react = move |answer| {
            let outcome = match self.is_read {
                true => answer::get(answer).map(Outcome::Found),
                false => answer::write(answer).map(Outcome::Written),
            };
            self.answer(outcome);
        };
        service.driver.put_request(keyspace, question, react)
    }
}

/// The node, as a stream asks it: what is there at once is put to it together, so that what it says of that to other nodes leaves together, too.
struct Asking {
    driver: Arc<Driver>,
    is_owed: bool,
}

impl Asking {
    /// Waits for something, but not before the node has worked on what it was asked.
    async fn wait<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let wait = |context: &mut Context<'_>| {
            let done = work.as_mut().poll(context);
            if done.is_pending() {
                self.take_turn();
            }
            done
        };
        poll_fn(wait).await
    }

    fn take_turn(&mut self) {
        if std::mem::take(&mut self.is_owed) {
            self.driver.take_turn();
        }
    }
}

impl Drop for Asking {
    fn drop(&mut self) {
        self.take_turn();
    }
}

/// The task that reads a stream.
struct Reader {
    service: KvService,
    caller: Caller,
    window: Arc<Window>,
    asking: Asking,
    answers: mpsc::UnboundedSender<Ready>,
}

impl Reader {
    /// A stream that breaks off takes nothing with it: what was asked for is done.
    async fn read(&mut self, mut bursts: Bursts<Body>) -> Result<(), Status> {
        while let Some(burst) = self.asking.wait(poll_fn(|it| bursts.poll_next(it))).await? {
            let is_left = self.read_directly(&burst).await;
            if is_left == [false; BURST_COUNT_MAX] {
                continue;
            }
            let began = self.service.metrics.begin();
            for (message, _) in framing::messages(&burst).zip(is_left).filter(|it| it.1) {
                let hold = self.asking.wait(self.window.enter(message.len())).await;
                if self.answers.is_closed() {
                    return Ok(());
                }
                let request = PipeRequest::decode(burst.slice_ref(message));
                self.ask_node(request.map_err(|it| Status::internal(it.to_string()))?, hold, began);
            }
        }
        Ok(())
    }

    /// Answers the reads that need no step of the node, and says by message whether it is left to the node.
    async fn read_directly(&mut self, burst: &[u8]) -> [bool; BURST_COUNT_MAX] {
        let mut is_left = [false; BURST_COUNT_MAX];
        let mut gets = Vec::with_capacity(BURST_COUNT_MAX.min(burst.len() / GET_BYTES_MIN));
        for (at, message) in framing::messages(burst).enumerate() {
            is_left[at] = true;
            if let Some(get) = PipeGet::take(message) {
                gets.push((get, at));
            }
        }
        for gets in gets.chunk_by(|one, next| one.0.has_keyspace_of(&next.0)) {
            let room = self.window.enter(gets.len() * OPERATION_BYTES_MIN as usize);
            let mut hold = self.asking.wait(room).await;
            let name = str::from_utf8(gets[0].0.keyspace).ok();
            let name = name.filter(|name| self.caller.check(true, name).is_ok());
            let Some(keyspace) = name.and_then(|it| self.service.readable(it)) else { continue };
            let (mut bytes, mut count) = (FoundBytes::new(gets.len()), 0);
            let asked = gets.iter().map(|(read, _)| read.get);
            self.service.driver.read_directly(keyspace, asked, |place, glance| {
                let (read, at) = &gets[place];
                bytes.put(read.id, glance);
                is_left[*at] = false;
                count += 1;
            });
            if count > 0 {
                let bytes = bytes.finish();
                hold.shrink_to(bytes.capacity().max(count * OPERATION_BYTES_MIN as usize));
                self.service.metrics.count_direct_reads(count);
                // Who has gone away needs no answer.
                let _ = self.answers.send(Ready::Encoded(bytes, hold));
            }
        }
        is_left
    }

    fn ask_node(&mut self, request: PipeRequest, hold: Hold, began: Duration) {
        let Reader { service, caller, asking, answers, .. } = self;
        let PipeRequest { id, operation } = request;
        let (keyspace, is_read, question) = ask(service, operation);
        let (answers, metrics) = (answers.clone(), Arc::clone(&service.metrics));
        let asked = Asked { id, is_read, hold, answers, metrics, began };
        if service.driver.is_draining() {
            return asked.answer(Err(draining()));
        }
        let allowed = caller.check(is_read, &keyspace).map_err(|denial| answer::denied(&denial));
        match allowed.and(question) {
            Err(error) => asked.answer(Err(error)),
            Ok(question) => match service.names.find(&keyspace) {
                Some((keyspace, _)) => asking.is_owed |= asked.ask(service, keyspace, question),
                None => {
                    // It may be about to come; nothing behind it waits for that.
                    let service = service.clone();
                    tokio::spawn(async move {
                        match service.keyspace(&keyspace).await {
                            Ok((keyspace, _)) => {
                                if asked.ask(&service, keyspace, question) {
                                    service.driver.take_turn();
                                }
                            }
                            Err(error) => asked.answer(Err(error)),
                        }
                    });
                }
            },
        }
    }
}

/// The keyspace of an operation, whether it reads, and what it asks of the node.
fn ask(
    service: &KvService,
    operation: Option<Operation>,
) -> (String, bool, Result<Request, Error>) {
    let driver = &service.driver;
    match operation {
        Some(Operation::Get(mut get)) => {
            (std::mem::take(&mut get.keyspace), true, question::get(&get, None))
        }
        Some(Operation::Put(mut put)) => {
            (std::mem::take(&mut put.keyspace), false, question::put(put, driver, None))
        }
        Some(Operation::Delete(mut delete)) => {
            (std::mem::take(&mut delete.keyspace), false, question::delete(&delete, None))
        }
        Some(Operation::Write(mut write)) => {
            (std::mem::take(&mut write.keyspace), false, question::batch(write, driver, None))
        }
        None => {
            let message = "the message names no operation that this node knows; it may be older than the client";
            let error = error(Code::InvalidArgument, ErrorReason::Invalid, message);
            (String::new(), false, Err(error))
        }
    }
}
