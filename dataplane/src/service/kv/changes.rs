//! The `Changes` call: drives a [`ChangeStream`], and sends its pages.
//!
//! Each request is a task, so that none holds its place in the admission queue while the call waits
//! for its client. No request starts during that wait.

use super::change_reader::ChangeReader;
use super::polling::HEARTBEAT_INTERVAL;
use super::state::{KvService, catching_up_error};
use super::streaming::AbortConditions;
use super::transaction::to_proto_value;
use crate::admission::Reservation;
use crate::base::semaphore::Permit;
use crate::base::wire::CHANGES_GAP_REASON;
use crate::base::wire::v1::changes_request::Start;
use crate::base::wire::v1::changes_response::Change;
use crate::base::wire::v1::{ChangesRequest, ChangesResponse, Error};
use crate::net::tokens::Right;
use crate::service::convert::request::invalid_argument;
use crate::service::convert::response::{DOMAIN, from_request_error, reject_overloaded, to_status};
use crate::service::stream::framing;
use crate::service::stream::outbox::{Outbox, RESPONSE_OVERHEAD_BYTES};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tonic::{Code, Request, Status};
use tonic_types::{ErrorDetails, StatusExt};
use treering_replication::bulk::{
    ChangeStream, GapCause, Segment, StreamChange, StreamError, StreamOptions, StreamPage,
    StreamStart,
};
use treering_replication::cluster::Feature;
use treering_replication::request::{
    ChangeHold, KeyChange, RequestError, Response, Version, VersionedValue,
};

/// The number of pages that a call reads at once, while memory is plentiful.
const READ_DEPTH: usize = 4;
/// Memory of a tablet's position, of a request's task, and of the tasks that any call can have.
const TABLET_BYTES: usize = 128;
const TASK_BYTES: usize = 4 << 10;
const TASK_COUNT: usize = 64;
/// Each response has a cursor for all tablets, so smaller responses are at least this far apart.
const RESPONSE_BYTES: usize = 64 << 10;
const RESPONSE_INTERVAL: Duration = Duration::from_millis(5);
/// With its cursor and earlier changes, a page stays within the 4 MiB that gRPC clients accept.
const PAGE_BYTES_MAX: usize = 3 << 20;
/// A scan fails this soon after the changes since its start are deleted.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);

/// A call in progress.
pub(super) struct ChangeSender {
    reader: Arc<ChangeReader>,
    stream: ChangeStream,
    follows: bool,
    /// The slots from before its splits. That of the reader covers only the rest.
    earlier_slots: Vec<Arc<Permit>>,
}

impl KvService {
    /// Checks a request and prepares its stream.
    pub(super) async fn open_changes(
        &self,
        request: Request<ChangesRequest>,
    ) -> Result<(ChangeSender, AbortConditions), Status> {
        let headers = request.metadata().clone();
        let (mut request, call) = self.authorize(request, Right::Read, |it| &it.keyspace)?;
        let name = std::mem::take(&mut request.keyspace);
        let mut keyspace = self.resolve_keyspace(&name).await.map_err(to_status)?;
        // The replicas can learn of a new keyspace before the metadata log has it.
        if self.names.state().cluster().keyspace(keyspace.id).is_err()
            && !self.names.catch_up().await
        {
            return Err(to_status(catching_up_error()));
        }
        let mut options = to_options(request).map_err(to_status)?;
        let needs_stream = options.cursor.is_empty() && options.hold.is_none();
        let (follows, cluster) = (options.follows, self.driver.cluster());
        options.page_bytes_max = cluster.allows(Feature::DividedWrites).then_some(PAGE_BYTES_MAX);
        let Ok(settings) = cluster.keyspace(keyspace.id).map(|it| it.settings()) else {
            return Err(to_stream_status(StreamError::Gap(GapCause::Replaced)));
        };
        let stream = ChangeStream::new(self.cursor_scope(keyspace.id), settings, options);
        let stream = stream.map_err(to_stream_status)?;
        let slot = self.reserve_stream(&stream, follows, 0).map_err(to_status)?;
        keyspace.tablets = settings.tablets;
        let memory = Arc::clone(&call.response_memory);
        let reader = Arc::new(ChangeReader { service: self.clone(), keyspace, memory, slot });
        // The tablets alone would accept the call during any other client's hold.
        if !keyspace.is_raft || needs_stream && !has_stream(&reader).await.map_err(to_status)? {
            return Err(to_stream_status(StreamError::NotKept(settings.name.clone())));
        }
        let abort_conditions = AbortConditions::new(self, headers, (Right::Read, name), &call);
        abort_conditions.run(reader.check_version(stream.requested_version())).await?;
        Ok((ChangeSender { reader, stream, follows, earlier_slots: Vec::new() }, abort_conditions))
    }

    /// Reserves the memory of a stream's state and its probes, of which it has `held_bytes`.
    fn reserve_stream(
        &self,
        stream: &ChangeStream,
        follows: bool,
        held_bytes: usize,
    ) -> Result<Arc<Permit>, Error> {
        let (count, admission) = (stream.tablet_count(), self.admission());
        let task_count = if follows { count } else { count.min(TASK_COUNT) };
        let bytes = count * TABLET_BYTES + task_count * TASK_BYTES;
        if bytes > admission.polls.limit() {
            return Err(invalid_argument(format!(
                "this node has too little memory to follow {count} tablets; follow segments \
                 through several nodes, or raise --memory"
            )));
        }
        let slot = admission.polls.try_acquire(bytes - held_bytes).map(Arc::new);
        slot.ok_or_else(|| reject_overloaded(admission, "change streams"))
    }
}

/// Returns whether the keyspace has a change stream, which another node may just have turned on.
async fn has_stream(reader: &ChangeReader) -> Result<bool, Error> {
    if reader.keeps_changes() != Some(true) && !reader.service.names.catch_up().await {
        return Err(catching_up_error());
    }
    Ok(reader.keeps_changes() == Some(true))
}

impl ChangeSender {
    /// Sends pages until the stream ends or the client goes away.
    pub(super) async fn run(mut self, abort_conditions: AbortConditions, outbox: Outbox) {
        let sending = abort_conditions.run(async { Ok(self.send_all(&outbox).await) });
        tokio::select! {
            result = sending => outbox.finish(result.unwrap_or_else(Err)),
            () = outbox.closed() => {}
        }
    }

    /// Continues with the current tablets. This abandons the outstanding requests.
    fn follow_split(&mut self) -> Result<(), Error> {
        let reader = Arc::make_mut(&mut self.reader);
        reader.keyspace.tablets = reader.tablets();
        self.stream.set_tablets(reader.keyspace.tablets);
        self.earlier_slots.push(Arc::clone(&reader.slot));
        let held_bytes = self.earlier_slots.iter().map(|slot| slot.bytes()).sum();
        reader.slot = reader.service.reserve_stream(&self.stream, self.follows, held_bytes)?;
        Ok(())
    }

    async fn send_all(&mut self, outbox: &Outbox) -> Result<(), Status> {
        let (clock, memory) = (self.reader.service.clock, &outbox.response_memory);
        let (mut tasks, mut unsent, mut sent_at) =
            (JoinSet::new(), memory.reserve(0), clock.elapsed());
        let mut checked_at = sent_at;
        while !self.stream.is_done() {
            if sent_at >= checked_at + RECHECK_INTERVAL {
                checked_at = sent_at;
                self.stream.recheck();
            }
            let depth = if memory.allows_read_ahead() { READ_DEPTH } else { 1 };
            while let Some((id, request)) = self.stream.next_request(depth) {
                let reader = Arc::clone(&self.reader);
                tasks.spawn(async move { (id, reader.execute(request).await) });
            }
            let interval = match self.stream.has_page() {
                _ if tasks.is_empty() || unsent.bytes() >= RESPONSE_BYTES => Duration::ZERO,
                true => RESPONSE_INTERVAL,
                false => HEARTBEAT_INTERVAL,
            };
            let wait = (sent_at + interval).saturating_sub(clock.elapsed());
            if wait.is_zero() {
                if let Some(page) = self.stream.take_page() {
                    send(outbox, page, std::mem::replace(&mut unsent, memory.reserve(0)));
                    outbox.await_capacity().await;
                }
                sent_at = clock.elapsed();
            } else if let Ok(Some(joined)) = tokio::time::timeout(wait, tasks.join_next()).await {
                let (id, result) = joined.map_err(|it| Status::unavailable(it.to_string()))?;
                let (response, reservation) = result.map_err(to_status)?;
                if matches!(response, Response::Error(RequestError::Split)) {
                    tasks = JoinSet::new();
                    self.follow_split().map_err(to_status)?;
                    continue;
                }
                self.stream.consume(id, response).map_err(to_stream_status)?;
                if self.stream.has_page() {
                    unsent.merge(reservation);
                }
            }
        }
        Ok(())
    }
}

/// Queues a page. `reservation` covers its changes.
fn send(outbox: &Outbox, page: StreamPage, mut reservation: Reservation) {
    reservation.merge(outbox.response_memory.reserve(RESPONSE_OVERHEAD_BYTES + page.cursor.len()));
    let response = ChangesResponse {
        changes: page.changes.into_iter().map(to_proto_change).collect(),
        cursor: page.cursor,
        is_consistent: page.is_consistent,
        latest_version: page.latest.unwrap_or_default().0,
    };
    let mut encoded = Vec::new();
    framing::put_message(&mut encoded, &response);
    outbox.send_encoded(encoded, reservation);
}

fn to_options(request: ChangesRequest) -> Result<StreamOptions, Error> {
    let mut options = StreamOptions::default();
    options.start = match Start::try_from(request.start) {
        Ok(Start::Oldest) => StreamStart::Oldest,
        Ok(Start::Now) => StreamStart::Now,
        Ok(Start::Scan) => StreamStart::Scan,
        Err(_) => return Err(invalid_argument(format!("start {} is not known", request.start))),
    };
    (options.prefix, options.cursor) = (request.key_prefix, request.cursor);
    options.segment = request.segment.map(|it| Segment { index: it.index, count: it.count });
    (options.follows, options.until) = (request.follow, request.until_version.map(Version));
    options.hold = request.hold.map(|it| ChangeHold::new(it.id, it.ttl_ms));
    Ok(options)
}

fn to_proto_change(StreamChange { change, old, is_scanned, .. }: StreamChange) -> Change {
    let KeyChange { key, version, value, expires } = change;
    let (partition, sort) = key.parts().unwrap_or_default();
    Change {
        key: key.stored().slice_ref(partition),
        sort: key.stored().slice_ref(sort),
        is_expired: value.is_none() && expires.is_some(),
        value: value.map(|value| to_proto_value(VersionedValue { value, version, expires })),
        version: version.0,
        is_old_value_known: old.is_some(),
        old_value: old.flatten().map(to_proto_value),
        is_scanned,
    }
}

fn to_stream_status(error: StreamError) -> Status {
    match error {
        StreamError::Gap(_) => {
            let details = ErrorDetails::with_error_info(CHANGES_GAP_REASON, DOMAIN, HashMap::new());
            Status::with_error_details(Code::OutOfRange, error.to_string(), details)
        }
        StreamError::Request(cause) => to_status(from_request_error(&cause)),
        _ => to_status(invalid_argument(error.to_string())),
    }
}
