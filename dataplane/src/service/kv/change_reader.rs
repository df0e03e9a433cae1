//! Executes the requests of a change stream, with admission control and retries.

use super::polling::PollRetries;
use super::state::KvService;
use crate::admission::{Cost, Reservation, ResponseMemory, feed_bytes, page_bytes};
use crate::base::semaphore::Permit;
use crate::base::wire::v1::{Error, ErrorReason};
use crate::keyspace_names::ResolvedKeyspace;
use crate::metrics::MethodLabel;
use crate::service::convert::request::invalid_argument;
use crate::service::convert::response::{
    Access, from_raft_error, is_split, new_error, reject_overloaded,
};
use futures_util::{StreamExt, stream};
use std::sync::Arc;
use std::time::Duration;
use tonic::Code;
use treering_replication::base::token::Tablets;
use treering_replication::bulk::StreamChange;
use treering_replication::request::{
    BoundsRequest, Request, RequestError, Response, StreamBounds, Version,
};

/// A call waits for a version that is at most this far ahead of the cluster time.
const AHEAD_MS_MAX: u64 = 5000;
/// The number of tablets whose versions are requested at once.
const SURVEY_DEPTH: usize = 16;
/// The pause before a tablet is asked again for a stream that its leader does not know of yet.
const METADATA_RETRY_MS: u32 = 50;

/// Reads one keyspace for one call.
#[derive(Clone)]
pub(super) struct ChangeReader {
    pub(super) service: KvService,
    pub(super) keyspace: ResolvedKeyspace,
    pub(super) memory: Arc<ResponseMemory>,
    /// The memory of the stream's state and its probes.
    pub(super) slot: Arc<Permit>,
}

impl ChangeReader {
    pub(super) fn tablets(&self) -> Tablets {
        self.service.current_tablets(self.keyspace)
    }

    /// Returns whether the keyspace has a change stream, or `None` if it was dropped.
    pub(super) fn keeps_changes(&self) -> Option<bool> {
        let state = self.service.names.state();
        Some(state.cluster().keyspace(self.keyspace.id).ok()?.change_retention().is_some())
    }

    /// Returns the response to `request`, and the memory of its changes. The response is
    /// [`RequestError::Split`] only once this node has more tablets than the reader.
    pub(super) async fn execute(
        &self,
        mut request: Request,
    ) -> Result<(Response, Reservation), Error> {
        let wait_ms = if let Request::Feed(it) = &request { it.poll.wait_ms } else { 0 };
        let mut retries = PollRetries::new(&self.service, wait_ms);
        loop {
            let error = match (self.attempt(request.clone()).await, self.keeps_changes()) {
                (_, None) => {
                    return Ok((Response::Error(RequestError::dropped()), self.memory.reserve(0)));
                }
                (Ok((Response::Bounds(StreamBounds { oldest: None, .. }), _)), Some(true)) => {
                    let message = "the change stream is being turned on or off; retry";
                    let error = new_error(Code::Unavailable, ErrorReason::Unavailable, message);
                    Error { retry_after_ms: METADATA_RETRY_MS, ..error }
                }
                (Ok(result), _) => return Ok(result),
                (Err(error), _) if is_split(&error) && self.tablets() > self.keyspace.tablets => {
                    return Ok((Response::Error(RequestError::Split), self.memory.reserve(0)));
                }
                (Err(error), _) => error,
            };
            retries.pause(error).await?;
            if let Request::Feed(it) = &mut request {
                it.poll.wait_ms = 0;
            }
        }
    }

    async fn attempt(&self, request: Request) -> Result<(Response, Reservation), Error> {
        let ChangeReader { service, keyspace, slot, .. } = self;
        let (memory, admission) = (Arc::clone(&self.memory), Arc::clone(service.admission()));
        let reserve = move |response| {
            let (bytes, count) = match &response {
                Response::Feed(page) => (feed_bytes(page), page.changes.len()),
                Response::Read(page) => (page_bytes(page), page.entries.len()),
                Response::Error(cause) if *cause != RequestError::dropped() => {
                    return Err(from_raft_error(cause, Access::Changes));
                }
                _ => (0, 0),
            };
            match memory.try_reserve_for_stream(bytes + count * size_of::<StreamChange>()) {
                Some(reservation) => Ok((response, reservation)),
                None => Err(reject_overloaded(&admission, "unsent responses")),
            }
        };
        let cost = match &request {
            Request::Feed(it) if it.is_probe => {
                return service.poll(keyspace.id, request, Arc::clone(slot), reserve).await;
            }
            Request::Bounds(_) => Cost::Write(0),
            _ => Cost::Scan,
        };
        let started_at = service.metrics.begin();
        let submitting =
            service.submit_when_admitted(*keyspace, request, cost, move |it, _| reserve(it));
        let result = async { submitting.await?.result().await }.await;
        service.metrics.end_with(MethodLabel::CHANGES, started_at, result.as_ref().err());
        result
    }

    /// Checks that tablets may be raised to `version`. After a clock has been ahead, a legitimate
    /// version can be far in the future, and can come from any keyspace of a backup.
    pub(super) async fn check_version(&self, version: Version) -> Result<(), Error> {
        let KvService { driver, clock, names, .. } = &self.service;
        let now_ms = driver.cluster_time_ms().unwrap_or_else(|| clock.now().wall_us / 1000);
        let ahead_ms = (version.0 / 1000).saturating_sub(now_ms);
        if ahead_ms <= AHEAD_MS_MAX {
            // Versions that ran ahead of the time could recur in a later history of the tablet.
            tokio::time::sleep(Duration::from_millis(ahead_ms)).await;
            return Ok(());
        }
        let state = names.state();
        let all = state.cluster().keyspaces().filter_map(|it| names.resolve(&it.1.settings().name));
        let others = all.filter(|it| it.is_raft && it.id != self.keyspace.id);
        let keyspaces: Vec<_> = [self.keyspace].into_iter().chain(others).collect();
        let mut error = invalid_argument(format!(
            "version {} is in the future; pass the latest_version or the cursor of a response",
            version.0
        ));
        for keyspace in keyspaces {
            match (ChangeReader { keyspace, ..self.clone() }).has_reached(version).await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(cause) => error = cause,
            }
        }
        Err(error)
    }

    async fn has_reached(mut self, version: Version) -> Result<bool, Error> {
        'survey: loop {
            let tablets = self.tablets();
            self.keyspace.tablets = tablets;
            let mut results = stream::iter(tablets.all())
                .map(|it| self.execute(BoundsRequest::of_range(tablets.tokens(it)).into()))
                .buffer_unordered(SURVEY_DEPTH);
            while let Some(result) = results.next().await {
                match result?.0 {
                    Response::Bounds(it) if it.latest >= version => return Ok(true),
                    Response::Error(RequestError::Split) => continue 'survey,
                    _ => {}
                }
            }
            return Ok(false);
        }
    }
}
