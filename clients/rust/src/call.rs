//! Executes an operation on a `Pipe` stream, with retries and hedged reads.
//!
//! Futures that are rarely awaited (a route lookup, opening a stream, further attempts) are boxed.
//! A future is as large as everything that it may await, and is moved several times per operation.

mod race;

use self::race::Race;
use crate::attempt_error::AttemptError;
use crate::attempts::age_ms;
use crate::health::check_if_due;
use crate::inner::{ATTEMPT_TIMEOUT, Inner};
use crate::nodes::NodeHealth;
use crate::proto::WriteOptions;
use crate::route::{tablet_of, token_of};
use crate::wire::{MESSAGE_BYTES_MAX, Operation, Outcome};
use crate::{Error, Keyspace, Level};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::timeout_at;

/// The maximum encoded size of an operation. It leaves room for the request ID and the options that
/// the client adds.
const OPERATION_BYTES_MAX: usize = MESSAGE_BYTES_MAX - 1024;

/// What the attempts of an operation share.
struct Call<'a> {
    inner: &'a Inner,
    keyspace: &'a str,
    operation: &'a Operation,
    bytes: usize,
    started_at: Duration,
    deadline: Duration,
    is_read: bool,
    is_hedged: bool,
    is_local: bool,
    /// True once an attempt of a write has had an unknown outcome, or two have overlapped. Rejected
    /// attempts do not count: a retry can fail for being outside the deduplication window.
    may_be_applied: AtomicBool,
}

impl Call<'_> {
    /// Returns when to hedge an attempt that starts at `now`.
    fn hedge_at(&self, now: Duration) -> Option<Duration> {
        self.is_hedged.then(|| now.saturating_add(self.inner.options.hedge))
    }

    /// Makes one attempt on `node`, and records the outcome in the node's health state.
    async fn attempt(
        &self,
        node: &NodeHealth,
        operation: &Operation,
        now: Duration,
    ) -> Result<Outcome, AttemptError> {
        let clock = self.inner.clock;
        let in_flight = node.begin(clock, now, self.inner.failure_threshold, !self.is_read);
        let pipe = match self.inner.pipe(node).await {
            Ok(pipe) => pipe,
            Err(error) => {
                in_flight.fail();
                return Err(error);
            }
        };
        pipe.await_room().await;
        // Compute the age only now, because another attempt may have overtaken this one.
        let is_retry = self.may_be_applied.load(Ordering::Relaxed);
        let retry = is_retry.then(|| with_age(operation, clock.elapsed() - self.started_at));
        match pipe.call(retry.as_deref().unwrap_or(operation), self.bytes).await {
            Ok((Outcome::Error(error), _)) => {
                match error.retry_after_ms {
                    0 => in_flight.succeed(),
                    backoff_ms => in_flight.back_off(Duration::from_millis(backoff_ms.into())),
                }
                Err(AttemptError::Returned(error))
            }
            Ok((outcome, arrived_at)) => {
                in_flight.succeed_unless_slow(arrived_at);
                Ok(outcome)
            }
            Err(_) => {
                in_flight.fail();
                Err(AttemptError::NoResponse(format!("{}: the connection was lost", node.address)))
            }
        }
    }
}

impl Inner {
    /// Executes an operation, with retries, until it succeeds, fails permanently or times out.
    pub(super) async fn call(
        &self,
        handle: &Keyspace,
        operation: &mut Operation,
        timeout: Duration,
    ) -> Result<Outcome, Error> {
        let (keyspace, is_read) = (&*handle.name, operation.is_read());
        let (bytes, bytes_max) = (operation.encoded_len(), OPERATION_BYTES_MAX);
        if bytes > bytes_max {
            // The node would close the stream, which would also fail the other operations on it.
            return Err(Error::TooLarge { bytes, bytes_max });
        }
        let start = self.clock.elapsed();
        let deadline = start + timeout;
        // Reading the clock costs about 15% of the client's time per read, so read it again only
        // after a wait.
        let (routes, now) = match self.fresh_routes(keyspace, start) {
            Some(routes) => (routes, start),
            None => (Box::pin(self.routes_within(keyspace, timeout)).await?, self.clock.elapsed()),
        };
        if let (Some(options), false) = (write_options(operation), is_read) {
            options.operation = self.new_operation_id();
            options.after = routes.latest_timestamp.load(Ordering::Relaxed);
        }
        let (session, hash) = (handle.session.as_ref(), token_of(operation.key()));
        let tablet = tablet_of(hash, routes.tablet_count());
        // A read across partitions takes locks, like a write.
        let is_plain_read =
            is_read && !matches!(operation, Operation::Transact(it) if it.key.is_empty());
        let needs_leader = routes.is_raft && !(is_plain_read && handle.level == Level::One);
        if let (Some(session), false) = (session, needs_leader) {
            set_min_version(operation, session.token(hash, routes.tablet_count()));
        }
        let nodes = routes.nodes_for(tablet, needs_leader, start, |it| check_if_due(self, it, now));
        let Some(first_node) = nodes.first() else {
            return Err(Error::Unreachable("the routing table has no nodes".to_owned()));
        };
        if now >= deadline {
            return Err(Error::Unreachable("the timeout expired before any attempt".to_owned()));
        }
        set_timeout(operation, deadline - now);
        let call = Call {
            inner: self,
            keyspace,
            operation,
            bytes,
            started_at: start,
            deadline,
            is_read,
            is_hedged: is_plain_read && nodes.len() > 1 && !routes.is_local,
            is_local: routes.is_local,
            may_be_applied: AtomicBool::new(false),
        };
        if call.is_hedged {
            self.read_count.fetch_add(1, Ordering::Relaxed);
        }
        let wake_at =
            call.hedge_at(now).unwrap_or(deadline).min(deadline).min(now + ATTEMPT_TIMEOUT);
        let mut first = pin!(call.attempt(first_node, call.operation, now));
        let finish = |outcome: Outcome| {
            routes.observe_timestamp(timestamp(&outcome));
            if let Some(session) = session {
                session.observe(hash, routes.tablet_count(), tablet_version(&outcome));
            }
            outcome
        };
        let response: race::Response<'_> =
            match timeout_at(self.clock.at(wake_at), &mut first).await {
                Ok(Ok(outcome)) => return Ok(finish(outcome)),
                Ok(failure) => Box::pin(std::future::ready(failure)),
                Err(_) => Box::pin(first),
            };
        Box::pin(Race::new(&call, &nodes, response, now).run()).await.map(finish)
    }
}

/// Returns the timestamp of the write or of the entry that was read, or 0 for an error.
fn timestamp(outcome: &Outcome) -> u64 {
    match outcome {
        Outcome::Found(response) => response.time,
        Outcome::Written(response) => response.time,
        Outcome::Scanned(response) => response.time,
        Outcome::Transacted(_) | Outcome::Error(_) => 0,
    }
}

/// Returns the session token of an outcome, or 0 if it has none.
fn tablet_version(outcome: &Outcome) -> u64 {
    match outcome {
        Outcome::Found(response) => response.tablet_version,
        Outcome::Written(response) => response.version,
        Outcome::Scanned(response) => response.tablet_version,
        Outcome::Transacted(response) => response.version,
        Outcome::Error(_) => 0,
    }
}

/// Returns a copy of a write that is marked as a retry.
fn with_age(operation: &Operation, age: Duration) -> Box<Operation> {
    let mut retry = Box::new(operation.clone());
    if let Some(options) = write_options(&mut retry) {
        options.age_ms = age_ms(age);
    }
    retry
}

fn set_min_version(operation: &mut Operation, token: u64) {
    match operation {
        Operation::Get(get) => get.options.get_or_insert_default().min_version = token,
        Operation::Scan(scan) => scan.options.get_or_insert_default().min_version = token,
        Operation::Transact(transaction) => transaction.min_version = token,
        Operation::Put(_) | Operation::Delete(_) | Operation::Write(_) => {}
    }
}

fn write_options(operation: &mut Operation) -> Option<&mut WriteOptions> {
    match operation {
        Operation::Get(_) | Operation::Scan(_) => None,
        Operation::Put(put) => Some(put.options.get_or_insert_default()),
        Operation::Delete(delete) => Some(delete.options.get_or_insert_default()),
        Operation::Write(write) => Some(write.options.get_or_insert_default()),
        Operation::Transact(transaction) => Some(transaction.options.get_or_insert_default()),
    }
}

fn set_timeout(operation: &mut Operation, remaining: Duration) {
    let timeout_ms = u32::try_from(remaining.as_millis() + 1).unwrap_or(u32::MAX);
    match operation {
        Operation::Get(get) => get.options.get_or_insert_default().timeout_ms = timeout_ms,
        Operation::Scan(scan) => scan.options.get_or_insert_default().timeout_ms = timeout_ms,
        write => write_options(write).into_iter().for_each(|it| it.timeout_ms = timeout_ms),
    }
}
