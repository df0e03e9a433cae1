//! The `Watches` call: runs many watches on one stream.
//!
//! Each watch is a task that passes one event at a time to the task of the stream, which combines
//! them into responses. While the client is behind, the stream takes no events and reads no
//! requests.

use super::pipe::parse_request_id;
use super::polling::HEARTBEAT_INTERVAL;
use super::state::{KvService, draining_error};
use super::watch::{Polled, Watcher, first_poll};
use crate::admission::{Reservation, ResponseMemory};
use crate::base::semaphore::Permit;
use crate::base::task;
use crate::base::wire::v1::watches_response::{Event, event::Event as Kind};
use crate::base::wire::v1::{Error, WatchRequest, WatchesRequest, WatchesResponse};
use crate::keyspace_names::keyspace_name;
use crate::net::tokens::Right;
use crate::service::convert::request::{invalid_argument, parse_grpc_timeout};
use crate::service::convert::response::{denial_error, reject_overloaded, to_status};
use crate::service::stream::framing::{self, MessageReader, ReadItem};
use crate::service::stream::outbox::{Outbox, RESPONSE_OVERHEAD_BYTES};
use axum::body::Body;
use axum::http;
use axum::routing::{MethodRouter, post};
use prost::Message;
use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tonic::Status;
use tonic::metadata::MetadataMap;
use treering_replication::request::CHANGES_WAIT_MS_MAX;
use treering_replication::storage::KEY_BYTES_MAX;

/// No valid request is larger.
const REQUEST_BYTES_MAX: usize = KEY_BYTES_MAX + (4 << 10);
/// Memory of an open stream, including a partly received request and the queued events.
const STREAM_BYTES: usize = REQUEST_BYTES_MAX + (16 << 10);
/// Memory of a watch's task and its poll, and how many copies of its key they hold.
const WATCH_BYTES: usize = 4 << 10;
const KEY_COPY_COUNT: usize = 6;
const QUEUED_COUNT_MAX: usize = 64;
/// Events share a response up to this size.
const RESPONSE_BYTES: usize = 64 << 10;
const UNSENT_BYTES_MAX: usize = 4 << 20;
const IDLE_WAIT: Duration = Duration::from_millis(CHANGES_WAIT_MS_MAX as u64);

/// An event on its way to the client.
struct Report {
    id: u64,
    kind: Kind,
    reservation: Reservation,
    /// Mere progress waits for the next heartbeat.
    is_urgent: bool,
}

/// The state that the watches of a stream share.
struct Shared {
    service: KvService,
    headers: MetadataMap,
    memory: Arc<ResponseMemory>,
    reports: mpsc::Sender<Report>,
}

/// The task of an open watch. Dropping this cancels it.
struct OpenWatch {
    task: AbortHandle,
    _counted: Permit,
}

impl Drop for OpenWatch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Multiplexer<'a> {
    shared: &'a Arc<Shared>,
    outbox: &'a Outbox,
    watches: HashMap<u64, OpenWatch>,
    /// The next response, its memory, and whether it has an urgent event.
    events: Vec<Event>,
    reservation: Reservation,
    is_urgent: bool,
}

impl KvService {
    pub(super) fn watches_route(self) -> MethodRouter {
        post(move |request: http::Request<Body>| async move {
            self.open_watches(request).unwrap_or_else(Status::into_http)
        })
    }

    /// Admits and authenticates a stream, and spawns its task.
    fn open_watches(&self, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        let (head, body) = request.into_parts();
        let (slot, memory) = self.open_call(&head, STREAM_BYTES)?;
        let headers = MetadataMap::from_headers(head.headers);
        self.check_cluster(&headers)?;
        if let Some(tokens) = &self.tokens {
            tokens.grant(&headers).map_err(|denial| to_status(denial_error(&denial)))?;
        }
        let (outbox, response) = Outbox::open(Arc::clone(&memory), UNSENT_BYTES_MAX, slot);
        let (reports, receiver) = mpsc::channel(QUEUED_COUNT_MAX);
        let shared = Arc::new(Shared { service: self.clone(), headers, memory, reports });
        task::spawn(async move {
            let mut multiplexer = Multiplexer::new(&shared, &outbox);
            let input = MessageReader::new(body, REQUEST_BYTES_MAX);
            tokio::select! {
                biased;
                status = shared.aborted() => outbox.finish(Err(status)),
                () = outbox.closed() => {}
                result = multiplexer.run(input, receiver) => outbox.finish(result),
            }
        });
        Ok(response)
    }
}

impl<'a> Multiplexer<'a> {
    fn new(shared: &'a Arc<Shared>, outbox: &'a Outbox) -> Multiplexer<'a> {
        let reservation = shared.memory.reserve(RESPONSE_OVERHEAD_BYTES);
        let (watches, events) = (HashMap::new(), Vec::new());
        Multiplexer { shared, outbox, watches, events, reservation, is_urgent: false }
    }

    async fn run(
        &mut self,
        mut input: MessageReader<Body>,
        mut reports: mpsc::Receiver<Report>,
    ) -> Result<(), Status> {
        let service = &self.shared.service;
        let mut heartbeat = tokio::time::interval(HEARTBEAT_INTERVAL);
        loop {
            tokio::select! {
                item = poll_fn(|context| input.poll_next(context)) => match item? {
                    ReadItem::End => return Ok(()),
                    ReadItem::Burst(burst) => {
                        framing::messages(&burst).try_for_each(|it| self.apply(it))?;
                    }
                    ReadItem::Large(bytes) => self.refuse(&input.skip_large(bytes).await?, bytes)?,
                },
                Some(report) = reports.recv() => self.add(report),
                _ = heartbeat.tick() => self.is_urgent = true,
            }
            if service.driver.is_draining() {
                return Err(to_status(draining_error()));
            }
            if self.is_urgent && reports.is_empty() {
                self.flush();
                heartbeat.reset();
            }
            if !self.outbox.has_capacity() {
                let rejected = || reject_overloaded(service.admission(), "unsent responses");
                let waiting = service.admission().reserve_for_waiting(usize::MAX);
                let _waiting = waiting.ok_or_else(|| to_status(rejected()))?;
                self.outbox.await_capacity().await;
            }
        }
    }

    /// Starts or cancels a watch.
    fn apply(&mut self, message: &[u8]) -> Result<(), Status> {
        let WatchesRequest { id, watch } =
            WatchesRequest::decode(message).map_err(|error| Status::internal(error.to_string()))?;
        // An error event would not show which of the two watches it refers to.
        if self.watches.remove(&id).is_some() && watch.is_some() {
            let message = format!("the watch ID {id} is in use; choose a new ID for each watch");
            return Err(to_status(invalid_argument(message)));
        }
        let Some(request) = watch else { return Ok(()) };
        let (shared, admission) = (self.shared, self.shared.service.admission());
        match admission.polls.try_acquire(WATCH_BYTES + KEY_COPY_COUNT * message.len()) {
            Some(slot) => {
                let task = task::spawn(Arc::clone(shared).run_watch(id, request, slot));
                let _counted = admission.shared_watches.force_acquire(1);
                self.watches.insert(id, OpenWatch { task: task.abort_handle(), _counted });
            }
            None => self.add(shared.last_report(id, Err(reject_overloaded(admission, "watches")))),
        }
        Ok(())
    }

    /// Refuses a request of this many `bytes` that starts with `head`.
    fn refuse(&mut self, head: &[u8], bytes: usize) -> Result<(), Status> {
        let error = invalid_argument(format!(
            "the request has {bytes} bytes; a key and its sort key may have {KEY_BYTES_MAX} bytes"
        ));
        let Some(id) = parse_request_id(head, bytes) else { return Err(to_status(error)) };
        self.add(self.shared.last_report(id, Err(error)));
        Ok(())
    }

    fn add(&mut self, Report { id, kind, reservation, is_urgent }: Report) {
        if !matches!(kind, Kind::Changed(_)) {
            self.watches.remove(&id);
        }
        self.events.push(Event { id, event: Some(kind) });
        self.reservation.merge(reservation);
        self.is_urgent |= is_urgent;
        if self.reservation.bytes() >= RESPONSE_BYTES {
            self.flush();
        }
    }

    fn flush(&mut self) {
        let response = WatchesResponse { events: std::mem::take(&mut self.events) };
        let mut encoded = Vec::new();
        framing::put_message(&mut encoded, &response);
        let next = self.shared.memory.reserve(RESPONSE_OVERHEAD_BYTES);
        self.outbox.send_encoded(encoded, std::mem::replace(&mut self.reservation, next));
        self.is_urgent = false;
    }
}

impl Shared {
    /// Resolves once the caller's token is removed, or the deadline has passed.
    async fn aborted(&self) -> Status {
        let Shared { service, headers, .. } = self;
        let timeout = parse_grpc_timeout(headers);
        let deadline = timeout.map(|timeout| service.clock.elapsed().saturating_add(timeout));
        let removed = async {
            let Some(tokens) = &service.tokens else { return std::future::pending().await };
            tokens.removed(headers).await
        };
        tokio::select! {
            denial = removed => to_status(denial_error(&denial)),
            expired = service.await_deadline(deadline) => expired,
        }
    }

    async fn run_watch(self: Arc<Self>, id: u64, request: WatchRequest, slot: Permit) {
        let denied = async {
            let Some(tokens) = &self.service.tokens else { return std::future::pending().await };
            tokens.revoked(&self.headers, Right::Read, Some(keyspace_name(&request.keyspace))).await
        };
        // The first poll of `denied` authorizes the watch, so it must precede the other branch.
        let end = tokio::select! {
            biased;
            denial = denied => Err(denial_error(&denial)),
            end = self.report_until_gap(id, &request, slot) => end,
        };
        self.send(self.last_report(id, end)).await;
    }

    /// Reports changes, and returns the oldest available version once there is a gap.
    async fn report_until_gap(
        &self,
        id: u64,
        request: &WatchRequest,
        slot: Permit,
    ) -> Result<u64, Error> {
        let poll = first_poll(request)?;
        let keyspace = self.service.resolve_keyspace(&request.keyspace).await?;
        let (mut watcher, mut reported) = (Watcher::new(&self.service, keyspace, poll, slot), None);
        loop {
            let wait = if reported.is_some() { IDLE_WAIT } else { Duration::ZERO };
            let (response, reservation) = match watcher.next(wait, &self.memory).await? {
                Polled::Changes(response, reservation, _) => (response, reservation),
                Polled::Gap(oldest) => return Ok(oldest.0),
            };
            let is_urgent = reported.is_none() || !response.changes.is_empty();
            if reported.replace(response.version) != Some(response.version) || is_urgent {
                self.send(Report { id, kind: Kind::Changed(response), reservation, is_urgent })
                    .await;
            }
        }
    }

    /// Returns the event for a watch that ends with a gap up to a version, or with an error.
    fn last_report(&self, id: u64, end: Result<u64, Error>) -> Report {
        let kind = end.map_or_else(Kind::Error, Kind::OldestVersion);
        let reservation = self.memory.reserve(RESPONSE_OVERHEAD_BYTES + kind.encoded_len());
        Report { id, kind, reservation, is_urgent: true }
    }

    async fn send(&self, report: Report) {
        // Fails only if the stream has ended, which cancels the watch.
        let _ = self.reports.send(report).await;
    }
}
