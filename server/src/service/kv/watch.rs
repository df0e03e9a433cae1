//! The `Watch` call: polls a tablet for changes, and streams them with regular progress reports.
//!
//! A watch buffers nothing but its unsent responses. It stops polling while its client is behind,
//! and then continues from the tablet's log.

use super::state::{KvService, draining_error};
use super::streaming::AbortConditions;
use super::transaction::to_proto_value;
use crate::admission::{Reservation, ResponseMemory};
use crate::base::semaphore::Permit;
use crate::base::wire::v1::watch_response::Change;
use crate::base::wire::v1::{Error, ErrorReason, WatchRequest, WatchResponse};
use crate::base::wire::{OLDEST_VERSION_KEY, WATCH_GAP_REASON};
use crate::net::tokens::Right;
use crate::service::convert::request::{build_key, invalid_argument};
use crate::service::convert::response::{self, Access, DOMAIN, reject_overloaded, to_status};
use crate::service::stream::framing;
use crate::service::stream::outbox::{Outbox, RESPONSE_OVERHEAD_BYTES};
use bytes::Bytes;
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};
use treering_replication::base::ids::KeyspaceId;
use treering_replication::request::{
    ChangePage, ChangesRequest, KeyChange, Request, Response, Version, VersionedValue,
};
use treering_replication::storage::Span;

/// A watch without changes reports its progress this often.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// A progress report may come this much early, so that a poll that ends early is not repeated.
const PROGRESS_SLACK: Duration = Duration::from_millis(100);
/// How much longer than its wait a poll may take.
const POLL_TIMEOUT_MS: u32 = 2000;
/// Temporary errors, as during an election, are retried for this long before the call fails.
const RETRY_TIME_MAX: Duration = Duration::from_secs(3);

/// The result of a poll.
enum Polled {
    /// The response, its memory, and the page that it came from, without its changes.
    Changes(WatchResponse, Reservation, ChangePage),
    /// The oldest version that is still available.
    Gap(Version),
}

/// A watch in progress.
pub(super) struct Watcher {
    service: KvService,
    keyspace: KeyspaceId,
    request: ChangesRequest,
    /// The watch's place under the node's limit. A poll that outlives the call keeps it.
    slot: Arc<Permit>,
}

impl KvService {
    /// Checks a request and prepares its watch.
    pub(super) async fn open_watch(
        &self,
        request: tonic::Request<WatchRequest>,
    ) -> Result<(Watcher, AbortConditions), Status> {
        let headers = request.metadata().clone();
        let (request, call) = self.authorize(request, Right::Read, |it| &it.keyspace)?;
        let span = watched_span(&request).map_err(to_status)?;
        let keyspace = self.resolve_keyspace(&request.keyspace).await.map_err(to_status)?;
        let slot = self.admission().watches.try_acquire(1);
        let slot = slot.ok_or_else(|| to_status(reject_overloaded(self.admission(), "watches")))?;
        let mut changes = ChangesRequest::new(span, request.after_version.map(Version));
        changes.timeout_ms = POLL_TIMEOUT_MS;
        let (service, slot) = (self.clone(), Arc::new(slot));
        let watcher = Watcher { service, keyspace: keyspace.id, request: changes, slot };
        Ok((watcher, AbortConditions::new(self, headers, (Right::Read, request.keyspace), &call)))
    }
}

fn watched_span(request: &WatchRequest) -> Result<Span, Error> {
    match &request.sort {
        None => Ok(Span::prefix(build_key(&request.key, &request.sort_prefix)?.stored())),
        Some(sort) if request.sort_prefix.is_empty() => {
            let start = Bytes::from(build_key(&request.key, sort)?);
            Ok(Span { end: Some([&start[..], &[0]].concat().into()), start })
        }
        Some(_) => Err(invalid_argument("set either sort or sort_prefix, not both")),
    }
}

impl Watcher {
    /// Sends changes until the watch fails or the client goes away.
    pub(super) async fn run(mut self, abort_conditions: AbortConditions, outbox: Outbox) {
        tokio::select! {
            result = abort_conditions.run(self.send_until_gap(&outbox)) => {
                outbox.finish(Err(result.map_or_else(|status| status, gap_status)));
            }
            () = outbox.closed() => {}
        }
    }

    /// Sends changes, and returns the oldest available version once there is a gap.
    async fn send_until_gap(&mut self, outbox: &Outbox) -> Result<Version, Error> {
        let clock = self.service.clock;
        let mut report_at = clock.elapsed();
        loop {
            self.request.wait_ms = report_at.saturating_sub(clock.elapsed()).as_millis() as u32;
            let (response, reservation, page) = match self.poll_with_retries(outbox).await? {
                Polled::Changes(response, reservation, page) => (response, reservation, page),
                Polled::Gap(oldest) => return Ok(oldest),
            };
            self.request.continue_after(&page);
            if response.changes.is_empty() && clock.elapsed() + PROGRESS_SLACK < report_at {
                continue;
            }
            let mut encoded = Vec::new();
            framing::put_message(&mut encoded, &response);
            drop(response);
            outbox.send_encoded(encoded, reservation);
            outbox.await_capacity().await;
            report_at = clock.elapsed() + PROGRESS_INTERVAL;
        }
    }

    async fn poll_with_retries(&mut self, outbox: &Outbox) -> Result<Polled, Error> {
        let clock = self.service.clock;
        let give_up_at = clock.elapsed() + RETRY_TIME_MAX;
        loop {
            let error = match self.poll(Arc::clone(&outbox.response_memory)).await {
                Ok(polled) => return Ok(polled),
                Err(error) => error,
            };
            let is_temporary = error.retry_after_ms > 0 && error.reason() != ErrorReason::Draining;
            if !is_temporary || clock.elapsed() >= give_up_at {
                return Err(error);
            }
            tokio::time::sleep(Duration::from_millis(error.retry_after_ms.into())).await;
            self.request.wait_ms = 0;
        }
    }

    async fn poll(&self, memory: Arc<ResponseMemory>) -> Result<Polled, Error> {
        let driver = &self.service.driver;
        if driver.is_draining() {
            return Err(draining_error());
        }
        let (admission, slot) = (Arc::clone(self.service.admission()), Arc::clone(&self.slot));
        let convert = move |response| match response {
            Response::Changes(mut page) => {
                let changes = page.changes.drain(..).map(to_proto_change).collect();
                let response = WatchResponse { changes, version: page.version.0 };
                let bytes = RESPONSE_OVERHEAD_BYTES + response.encoded_len();
                match memory.try_reserve_for_stream(bytes) {
                    Some(reservation) => Ok(Polled::Changes(response, reservation, page)),
                    None => Err(reject_overloaded(&admission, "unsent responses")),
                }
            }
            Response::Gap { oldest } => Ok(Polled::Gap(oldest)),
            Response::Error(cause) => Err(response::from_raft_error(&cause, Access::Watch)),
            _ => Err(response::mismatched_response_error()),
        };
        let (sender, result) = oneshot::channel();
        // Sending fails only if the call has ended.
        let callback = move |response| drop((sender.send(convert(response)), slot));
        let request = Request::Changes(self.request.clone());
        if driver.enqueue(self.keyspace, request, callback) {
            driver.process_inbox();
        }
        result.await.unwrap_or_else(|_| Err(draining_error()))
    }
}

fn to_proto_change(change: KeyChange) -> Change {
    let KeyChange { key, version, value, expires } = change;
    let (_, sort) = key.parts().unwrap_or_default();
    let value = value.map(|value| to_proto_value(VersionedValue { value, version, expires }));
    Change { sort: key.stored().slice_ref(sort), value, version: version.0 }
}

fn gap_status(Version(oldest): Version) -> Status {
    let message = format!(
        "the changes up to version {oldest} are no longer retained; read the current state and \
         watch from its tablet version"
    );
    let metadata = [(OLDEST_VERSION_KEY.to_owned(), oldest.to_string())];
    let details = ErrorDetails::with_error_info(WATCH_GAP_REASON, DOMAIN, metadata);
    Status::with_error_details(Code::OutOfRange, message, details)
}
