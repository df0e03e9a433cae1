//! Sends the batches of an import to the replicas of their entries, with retries.
//!
//! A replica that cannot be reached directly is not an error. Its writes go to another replica, or
//! else to the session's node, which forwards them.

use super::batch::Batch;
use super::session::{Failure, Session, receive};
use crate::base::wire::v1::batch_write_response::outcome::Outcome;
use crate::base::wire::v1::kv_client::KvClient;
use crate::base::wire::v1::{
    self, BatchWriteRequest, BatchWriteResponse, ErrorReason, WriteOptions, WriteRequest,
};
use crate::command::exit::{CommandError, Exit, Result};
use crate::command::output;
use crate::node::identity::random_id;
use futures_util::future::join_all;
use prost::Message;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::task::JoinSet;
use tonic::Code;
use tonic::transport::Channel;
use treering_replication::base::token::Token;
use treering_replication::engine::ENTRY_COUNT_MAX;

/// The size of a call, unless it has a single write. Nodes queue larger messages separately.
const CALL_BYTES_MAX: usize = 448 << 10;
/// The number of replicas to connect to. With more, each call would hold only a few writes.
const REPLICA_COUNT_MAX: usize = 32;
/// A replica that does not respond within this time at the start is not used directly.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a replica is not used directly after a call to it has failed.
const AVOID_DURATION: Duration = Duration::from_secs(120);
/// The same, if it responded that some writes failed. The cause is often brief, or another node.
const BRIEF_AVOID_DURATION: Duration = Duration::from_secs(2);

/// A direct connection to a node.
struct Replica {
    address: String,
    client: KvClient<Channel>,
    avoided_until: Duration,
}

/// A `BatchWrite` call that has ended.
pub(super) struct Call {
    batch: u64,
    /// The index in the batch of each write's entry.
    indexes: Vec<usize>,
    /// The replica that was called, or `None` for the session's node.
    node: Option<u64>,
    /// The value of [`Writer::pause_count`] when the call started.
    pause_count: u64,
    result: std::result::Result<BatchWriteResponse, Failure>,
}

/// Sends batches to a keyspace.
pub(super) struct Writer {
    session: Session,
    replicas: BTreeMap<u64, Replica>,
    calls: JoinSet<Call>,
    last_operation: u64,
    /// The largest timestamp of the acknowledged writes.
    last_time: u64,
    /// The number of pauses after failures. Calls that fail together cause only one.
    pause_count: u64,
}

impl Writer {
    pub(super) async fn connect(session: Session) -> Result<Writer> {
        let connect = async |(node, address): (&u64, &String)| {
            let client = tokio::time::timeout(CONNECT_TIMEOUT, session.try_connect(address)).await;
            let (address, avoided_until) = (address.clone(), Duration::ZERO);
            Some((*node, Replica { address, client: client.ok()??, avoided_until }))
        };
        let nodes = session.routes.addresses.iter().filter(|_| !session.routes.is_local);
        let replicas = join_all(nodes.take(REPLICA_COUNT_MAX).map(connect)).await;
        Ok(Writer {
            session,
            replicas: replicas.into_iter().flatten().collect(),
            calls: JoinSet::new(),
            // Counting up from below 2^63 never reaches 0, which would disable deduplication.
            last_operation: random_id()? >> 1,
            last_time: 0,
            pause_count: 0,
        })
    }

    /// Starts the next round of each batch that can have one. After a permanent failure, only the
    /// earlier batches continue, and the failure is returned once all calls have ended.
    pub(super) async fn send_due(&mut self, batches: &mut VecDeque<Batch>) -> Result<()> {
        let first_id = batches.front().map(Batch::id);
        for batch in batches.iter_mut() {
            if let Some((_, error)) = &batch.error {
                return match self.calls.is_empty() {
                    true => Err(error.exit.with_message(&error.message)),
                    false => Ok(()),
                };
            }
            if batch.call_count == 0 && batch.predecessor < first_id {
                self.send_round(batch).await?;
            }
        }
        Ok(())
    }

    /// Waits for a call to end. Cancel safe.
    pub(super) async fn next_call(&mut self) -> Option<Call> {
        Some(self.calls.join_next().await?.expect("a call neither panics nor is aborted"))
    }

    /// Sends the next value of each pending entry.
    async fn send_round(&mut self, batch: &mut Batch) -> Result<()> {
        let mut by_node: BTreeMap<Option<u64>, Vec<usize>> = BTreeMap::new();
        let now = self.session.clock.elapsed();
        // In token order, the writes of a tablet are adjacent and are replicated as a group.
        let with_token = |index: usize| (Token::of(&batch.entries()[index].key), index);
        let mut pending: Vec<_> = batch.pending().map(with_token).collect();
        pending.sort_unstable();
        for (token, index) in pending {
            by_node.entry(self.choose_replica(token, now)).or_default().push(index);
        }
        let level = self.session.level;
        let options = WriteOptions {
            level: level.level.into(),
            replicas: level.replicas,
            after: self.last_time,
            strict: true,
            ..WriteOptions::default()
        };
        for (node, indexes) in by_node {
            let client = match node {
                Some(node) => self.replicas[&node].client.clone(),
                None => self.session.client().await?,
            };
            let now_ms = self.session.clock.elapsed().as_millis() as u64;
            let (mut writes, mut bytes) = (Vec::new(), 0);
            for index in indexes {
                let write = batch.begin_write(index, options, &mut self.last_operation, now_ms);
                let write_bytes = write.encoded_len();
                let is_full =
                    bytes + write_bytes > CALL_BYTES_MAX || writes.len() == ENTRY_COUNT_MAX;
                if is_full && !writes.is_empty() {
                    self.start_call(batch, node, client.clone(), std::mem::take(&mut writes));
                    bytes = 0;
                }
                bytes += write_bytes;
                writes.push((index, write));
            }
            self.start_call(batch, node, client, writes);
        }
        Ok(())
    }

    /// Returns a usable replica of `token`. The tablets are spread evenly over their replicas.
    fn choose_replica(&self, token: Token, now: Duration) -> Option<u64> {
        let tablets = &self.session.routes.tablets;
        let tablet = ((u128::from(token.0) * tablets.len() as u128) >> 64) as usize;
        let is_usable =
            |node: &&u64| self.replicas.get(node).is_some_and(|it| it.avoided_until <= now);
        let usable = tablets.get(tablet)?.members.iter().filter(is_usable);
        usable.clone().nth(tablet.checked_rem(usable.count())?).copied()
    }

    fn start_call(
        &mut self,
        batch: &mut Batch,
        node: Option<u64>,
        mut client: KvClient<Channel>,
        writes: Vec<(usize, WriteRequest)>,
    ) {
        let (indexes, writes) = writes.into_iter().unzip();
        let keyspace = self.session.keyspace.clone();
        let group = node.is_some() && !self.session.routes.is_raft;
        let request =
            self.session.request(BatchWriteRequest { keyspace, writes, options: None, group });
        batch.call_count += 1;
        let (batch, pause_count) = (batch.id(), self.pause_count);
        self.calls.spawn(async move {
            let result = receive(client.batch_write(request)).await.map(|it| it.into_inner());
            Call { batch, indexes, node, pause_count, result }
        });
    }

    /// Records the outcomes of a call, and prepares the retry of those that failed temporarily.
    pub(super) async fn finish(&mut self, call: Call, batches: &mut VecDeque<Batch>) -> Result<()> {
        let batch = batches.iter_mut().find(|batch| batch.id() == call.batch);
        let batch = batch.expect("a batch remains until its calls have ended");
        batch.call_count -= 1;
        let avoid_for = if call.result.is_ok() { BRIEF_AVOID_DURATION } else { AVOID_DURATION };
        let failure = match call.result {
            Ok(response) => self.record_outcomes(batch, &call.indexes, response),
            Err(failure @ Failure::Unavailable(_)) => Some(failure),
            // In the other cases the node refused the call, so it executed none of its writes.
            Err(failure @ Failure::Overloaded(_)) => {
                call.indexes.iter().for_each(|index| batch.on_rejected(*index));
                Some(failure)
            }
            Err(Failure::Permanent(error)) => {
                call.indexes.iter().for_each(|index| batch.on_rejected(*index));
                let index = call.indexes.iter().copied().min().expect("a call has a write");
                let cause = error.message;
                let line = batch.entries()[index].first_line;
                batch.fail(index, error.exit.with_message(format!("line {line}: {cause}")));
                None
            }
        };
        match failure {
            Some(failure) => self.retry((call.node, avoid_for), call.pause_count, failure).await,
            None => Ok(()),
        }
    }

    /// Returns the most serious of the temporary failures, if there was any.
    fn record_outcomes(
        &mut self,
        batch: &mut Batch,
        indexes: &[usize],
        response: BatchWriteResponse,
    ) -> Option<Failure> {
        use ErrorReason::{Forgotten, Invalid, Overloaded, UnknownOutcome, Unspecified};
        let (mut outcomes, mut failure) = (response.outcomes.into_iter(), None);
        // In input order, so that an error names the first line that it affects.
        let by_index: BTreeMap<_, _> = indexes.iter().map(|it| (*it, outcomes.next())).collect();
        for (index, outcome) in by_index {
            let mut error = match outcome.and_then(|outcome| outcome.outcome) {
                Some(Outcome::Written(receipt)) => {
                    batch.on_written(index);
                    self.last_time = self.last_time.max(receipt.time);
                    self.session.record_progress();
                    continue;
                }
                Some(Outcome::Error(error)) => error,
                None => {
                    let message = "the node's response has no outcome for this row".to_owned();
                    v1::Error { message, ..v1::Error::default() }
                }
            };
            if !matches!(error.reason(), UnknownOutcome | Forgotten | Unspecified) {
                batch.on_rejected(index);
            }
            let entry = &batch.entries()[index];
            let has_siblings = entry.is_continued || entry.values.len() > 1;
            if has_siblings && self.session.routes.is_raft && error.reason() == Invalid {
                error.message = "the entry has siblings, which a raft keyspace cannot store; keep \
                                 only one of its rows"
                    .to_owned();
            }
            let described = describe(entry.first_line, &error);
            match (error.retry_after_ms, error.reason(), &failure) {
                (0, ..) => batch.fail(index, described),
                (_, Overloaded, None) => failure = Some(Failure::Overloaded(described)),
                (_, Overloaded, _) | (.., Some(Failure::Unavailable(_))) => {}
                _ => failure = Some(Failure::Unavailable(described)),
            }
        }
        failure
    }

    /// Prepares the retry of a call to `node`. Fails if there has been no progress for too long.
    async fn retry(
        &mut self,
        (node, avoid_for): (Option<u64>, Duration),
        pause_count: u64,
        failure: Failure,
    ) -> Result<()> {
        let now = self.session.clock.elapsed();
        let replica = node.and_then(|node| self.replicas.get_mut(&node));
        let address = replica.as_ref().map(|replica| replica.address.clone());
        if let (Some(replica), Failure::Unavailable(error)) = (replica, &failure)
            && std::mem::replace(&mut replica.avoided_until, now + avoid_for) <= now
        {
            let (address, cause) = (&replica.address, &error.message);
            output::print_stderr(&format!("retrying after a failure at {address}: {cause}"));
        }
        if pause_count < self.pause_count {
            return Ok(());
        }
        self.pause_count += 1;
        match (address, failure) {
            (Some(address), Failure::Overloaded(error) | Failure::Unavailable(error)) => {
                self.session.pause(&address, error).await
            }
            (_, failure) => self.session.recover(failure).await,
        }
    }
}

fn describe(line: u64, error: &v1::Error) -> CommandError {
    let exit = match Code::from(error.code) {
        Code::Unauthenticated | Code::PermissionDenied => Exit::Denied,
        _ if error.retry_after_ms == 0 => Exit::Failed,
        _ => Exit::Unavailable,
    };
    exit.with_message(format!("line {line}: {}", error.message))
}
