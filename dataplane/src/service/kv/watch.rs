//! The `Watch` call, and the polling of one watch, which `Watches` shares.
//!
//! A watch buffers nothing but its unsent responses. It stops polling while its client is behind,
//! and then continues from the tablet's log.

use super::polling::{HEARTBEAT_INTERVAL, PollRetries};
use super::state::KvService;
use super::streaming::AbortConditions;
use super::transaction::to_proto_value;
use crate::admission::{Reservation, ResponseMemory};
use crate::base::semaphore::Permit;
use crate::base::wire::v1::watch_response::Change;
use crate::base::wire::v1::{Error, WatchRequest, WatchResponse};
use crate::base::wire::{OLDEST_VERSION_KEY, WATCH_GAP_REASON};
use crate::keyspace_names::ResolvedKeyspace;
use crate::net::tokens::Right;
use crate::service::convert::request::{build_key, invalid_argument};
use crate::service::convert::response::{self, Access, DOMAIN, reject_overloaded, to_status};
use crate::service::stream::framing;
use crate::service::stream::outbox::{Outbox, RESPONSE_OVERHEAD_BYTES};
use bytes::Bytes;
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};
use treering_replication::request::{
    ChangesRequest, FeedChange, FeedPage, FeedRequest, KeyChange, LogHint, Response, Version,
    VersionedValue,
};
use treering_replication::storage::Span;

/// A progress report may come this much early, so that a poll that ends early is not repeated.
const PROGRESS_SLACK: Duration = Duration::from_millis(100);
/// How much longer than its wait a poll may take.
const POLL_TIMEOUT_MS: u32 = 2000;

/// The result of a poll.
pub(super) enum Polled {
    /// The response, its memory, and the hint for the next poll.
    Changes(WatchResponse, Reservation, LogHint),
    /// The oldest version that is still available.
    Gap(Version),
}

/// A watch in progress.
pub(super) struct Watcher {
    service: KvService,
    keyspace: ResolvedKeyspace,
    request: ChangesRequest,
    /// The watch's place under the node's limit.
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
        let poll = first_poll(&request).map_err(to_status)?;
        let keyspace = self.resolve_keyspace(&request.keyspace).await.map_err(to_status)?;
        let slot = self.admission().watches.try_acquire(1);
        let slot = slot.ok_or_else(|| to_status(reject_overloaded(self.admission(), "watches")))?;
        let watcher = Watcher::new(self, keyspace, poll, slot);
        Ok((watcher, AbortConditions::new(self, headers, (Right::Read, request.keyspace), &call)))
    }
}

/// Checks the keys of a request, and converts it.
pub(super) fn first_poll(request: &WatchRequest) -> Result<ChangesRequest, Error> {
    let span = match &request.sort {
        None => Span::prefix(build_key(&request.key, &request.sort_prefix)?.stored()),
        Some(sort) if request.sort_prefix.is_empty() => {
            let start = Bytes::from(build_key(&request.key, sort)?);
            Span { end: Some([&start[..], &[0]].concat().into()), start }
        }
        Some(_) => return Err(invalid_argument("set either sort or sort_prefix, not both")),
    };
    let mut poll = ChangesRequest::new(span, request.after_version.map(Version));
    poll.timeout_ms = POLL_TIMEOUT_MS;
    Ok(poll)
}

impl Watcher {
    pub(super) fn new(
        service: &KvService,
        keyspace: ResolvedKeyspace,
        request: ChangesRequest,
        slot: Permit,
    ) -> Watcher {
        Watcher { service: service.clone(), keyspace, request, slot: Arc::new(slot) }
    }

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
        let mut wait = Duration::ZERO;
        loop {
            let (response, reservation) = match self.next(wait, &outbox.response_memory).await? {
                Polled::Changes(response, reservation, _) => (response, reservation),
                Polled::Gap(oldest) => return Ok(oldest),
            };
            let mut encoded = Vec::new();
            framing::put_message(&mut encoded, &response);
            drop(response);
            outbox.send_encoded(encoded, reservation);
            outbox.await_capacity().await;
            wait = HEARTBEAT_INTERVAL;
        }
    }

    /// Returns the next changes, or the watch's progress if there are none within `wait`.
    pub(super) async fn next(
        &mut self,
        wait: Duration,
        memory: &Arc<ResponseMemory>,
    ) -> Result<Polled, Error> {
        let clock = self.service.clock;
        let report_at = clock.elapsed() + wait;
        loop {
            self.request.wait_ms = report_at.saturating_sub(clock.elapsed()).as_millis() as u32;
            let mut retries = PollRetries::new(&self.service, self.request.wait_ms);
            let polled = loop {
                match self.poll(Arc::clone(memory)).await {
                    Ok(polled) => break polled,
                    Err(error) => retries.pause(error).await?,
                }
                self.request.wait_ms = 0;
            };
            let Polled::Changes(response, _, hint) = &polled else { return Ok(polled) };
            (self.request.after, self.request.hint) = (Some(Version(response.version)), *hint);
            if !response.changes.is_empty() || clock.elapsed() + PROGRESS_SLACK >= report_at {
                return Ok(polled);
            }
        }
    }

    async fn poll(&self, memory: Arc<ResponseMemory>) -> Result<Polled, Error> {
        let admission = Arc::clone(self.service.admission());
        let convert = move |response| {
            let page: FeedPage = match response {
                Response::Feed(page) => page,
                Response::Changes(page) => page.into(),
                Response::Gap { oldest } => return Ok(Polled::Gap(oldest)),
                Response::Error(it) => return Err(response::from_raft_error(&it, Access::Watch)),
                _ => return Err(response::mismatched_response_error()),
            };
            let changes = page.changes.into_iter().map(to_proto_change).collect();
            let response = WatchResponse { changes, version: page.position.0 };
            match memory.try_reserve_for_stream(RESPONSE_OVERHEAD_BYTES + response.encoded_len()) {
                Some(reservation) => Ok(Polled::Changes(response, reservation, page.hint)),
                None => Err(reject_overloaded(&admission, "unsent responses")),
            }
        };
        // Custom engines know only the released request.
        let request = match self.keyspace.is_raft {
            true => FeedRequest::of_log(self.request.clone()).into(),
            false => self.request.clone().into(),
        };
        self.service.poll(self.keyspace.id, request, Arc::clone(&self.slot), convert).await
    }
}

/// Copies the bytes, because an unsent response would otherwise pin whole log entries.
fn to_proto_change(FeedChange { change, position, .. }: FeedChange) -> Change {
    let KeyChange { key, version, value, expires } = change;
    let (_, sort) = key.parts().unwrap_or_default();
    let value = value.as_deref().map(Bytes::copy_from_slice);
    let value = value.map(|value| to_proto_value(VersionedValue { value, version, expires }));
    Change { sort: Bytes::copy_from_slice(sort), value, version: position.0 }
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
