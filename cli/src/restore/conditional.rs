//! Writes the entries of a raft keyspace that still have no value, or still their older one.
//! Whatever the verdict of such a write, its entry is no older than the backup afterwards.

use crate::base::exit;
use crate::base::system::{operation_id, wall_ms};
use crate::connection::session::Session;
use crate::connection::writes::temporary_status;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use tonic::transport::Channel;
use tonic::{Request, Status};
use treering_client::proto::pipe_request::ExtendedOperation;
use treering_client::proto::pipe_response::{ExtendedOutcome, Outcome};
use treering_client::proto::scan_response::Entry;
use treering_client::proto::{
    Condition, ErrorReason, PipeRequest, Step, TransactRequest, Value, WriteOptions, condition,
    step,
};
use treering_client::unstable::{WriteAttempts, reason};
use treering_client::wire::kv_client;

/// The number of repeated writes that one batch has in flight.
const RETRY_COUNT_MAX: usize = 16;

/// Writes `entries` together, and then those that have failed one by one. `versions` are their
/// expected versions in the cluster.
pub(super) async fn put_if_unchanged(
    session: Session<'_>,
    entries: &[Entry],
    versions: &[Option<u64>],
    options: WriteOptions,
) -> exit::Result<()> {
    let (keyspace, attempts) = (session.keyspace, WriteAttempts::default());
    let put = |(entry, &version)| {
        let options = WriteOptions { operation: operation_id()?, ..options };
        Ok(ConditionalPut { keyspace, entry, version, options, attempts, is_done: false })
    };
    let mut puts = entries.iter().zip(versions).map(put).collect::<exit::Result<Vec<_>>>()?;
    if puts.len() > 1 {
        session.call((), async |to, call| send_all(&mut puts, to, call).await).await?;
    }
    let calls = stream::iter(puts.into_iter().filter(|put| !put.is_done))
        .map(|mut put| session.call((), async move |to, call| put.send(to, call).await));
    calls.buffer_unordered(RETRY_COUNT_MAX).try_collect().await
}

struct ConditionalPut<'a> {
    keyspace: &'a str,
    entry: &'a Entry,
    version: Option<u64>,
    options: WriteOptions,
    attempts: WriteAttempts,
    is_done: bool,
}

impl ConditionalPut<'_> {
    fn begin_attempt(&mut self) -> TransactRequest {
        let Entry { key, sort, values, .. } = self.entry;
        let Value { value, expires_ms, .. } = &values[0];
        // A transaction takes no absolute expiry time, and a TTL of 0 would mean none.
        let ttl_ms = expires_ms.saturating_sub(wall_ms()).max((*expires_ms).min(1));
        let action = Some(step::Action::Put(step::Put { value: value.clone(), ttl_ms }));
        let expected = Some(
            self.version.map_or(condition::Expected::Exists(false), condition::Expected::Version),
        );
        TransactRequest {
            keyspace: self.keyspace.to_owned(),
            key: key.clone(),
            conditions: vec![Condition { sort: sort.clone(), expected, ..Default::default() }],
            steps: vec![Step { sort: sort.clone(), action, ..Default::default() }],
            options: Some(WriteOptions { age_ms: self.attempts.begin(), ..self.options }),
            ..TransactRequest::default()
        }
    }

    /// Makes one attempt in a call of its own, whose status explains a failure.
    async fn send(&mut self, channel: Channel, call: Request<()>) -> Result<(), Status> {
        let request = call.map(|()| self.begin_attempt());
        let Err(status) = kv_client(channel).transact(request).await else { return Ok(()) };
        if reason(&status) == Some(ErrorReason::Forgotten) {
            // The condition makes it safe to start a new write.
            self.options.operation += 1;
            self.attempts = WriteAttempts::default();
            return Err(temporary_status(status.code(), ErrorReason::Forgotten, status.message()));
        }
        self.attempts.on_error(reason(&status));
        Err(status)
    }
}

/// Makes one attempt of each unfinished put on a `Pipe` stream, so that they share log entries.
async fn send_all(
    puts: &mut [ConditionalPut<'_>],
    channel: Channel,
    call: Request<()>,
) -> Result<(), Status> {
    let unfinished = (0..).zip(&mut *puts).filter(|(_, put)| !put.is_done);
    let requests = Vec::from_iter(unfinished.map(|(id, put)| {
        let extended_operation = Some(ExtendedOperation::Transact(put.begin_attempt()));
        PipeRequest { id, operation: None, extended_operation }
    }));
    let mut responses = kv_client(channel).pipe(call.map(|()| stream::iter(requests))).await?;
    while let Some(response) = responses.get_mut().message().await? {
        let Some(put) = puts.get_mut(response.id as usize) else { continue };
        put.is_done |= matches!(response.extended_outcome, Some(ExtendedOutcome::Transacted(_)));
        if let Some(Outcome::Error(error)) = response.outcome {
            put.attempts.on_error(Some(error.reason()));
        }
    }
    Ok(())
}
