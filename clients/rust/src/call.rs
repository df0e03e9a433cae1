//! Executes an operation on a `Pipe` stream, with retries and hedged reads.
//!
//! Futures that are rarely awaited (a route lookup, opening a stream, a hedged read) are boxed. A
//! future is as large as everything that it may await, and it is moved several times per operation.

use crate::attempt_error::AttemptError;
use crate::attempts::age_ms;
use crate::health::check_if_due;
use crate::inner::{ATTEMPT_TIMEOUT, Inner};
use crate::nodes::NodeHealth;
use crate::proto::WriteOptions;
use crate::wire::{MESSAGE_BYTES_MAX, Operation, Outcome};
use crate::{Error, Keyspace, Level};
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout_at;

/// At most 1 in this many reads is hedged.
const READS_PER_HEDGE: usize = 10;
/// The maximum encoded size of an operation. It leaves room for the request ID and the options that
/// the client adds.
const OPERATION_BYTES_MAX: usize = MESSAGE_BYTES_MAX - 1024;

impl Inner {
    /// Makes one attempt on `node` with an operation of `bytes`, and records the outcome in the
    /// node's health state.
    ///
    /// `first_attempt_at` is the start time of a write whose earlier attempt may have been applied.
    async fn attempt_on(
        &self,
        node: &NodeHealth,
        (operation, bytes): (&Operation, usize),
        now: Duration,
        first_attempt_at: Option<Duration>,
    ) -> Result<Outcome, AttemptError> {
        let in_flight = node.begin(self.clock, now, self.failure_threshold, !operation.is_read());
        let pipe = match self.pipe(node).await {
            Ok(pipe) => pipe,
            Err(error) => {
                in_flight.fail();
                return Err(error);
            }
        };
        // Compute the age only now, because opening the stream may have taken a while.
        let retry = first_attempt_at.map(|start| with_age(operation, self.clock.elapsed() - start));
        match pipe.call(retry.as_deref().unwrap_or(operation), bytes).await {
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

    /// Executes an operation, with retries, until it succeeds, fails permanently or times
    /// out.
    pub(super) async fn call(
        &self,
        handle: &Keyspace,
        operation: &mut Operation,
    ) -> Result<Outcome, Error> {
        let (keyspace, is_read) = (&*handle.name, operation.is_read());
        let (bytes, bytes_max) = (operation.encoded_len(), OPERATION_BYTES_MAX);
        if bytes > bytes_max {
            // The node would close the stream, which would also fail the other operations on it.
            return Err(Error::TooLarge { bytes, bytes_max });
        }
        let start = self.clock.elapsed();
        let deadline = start + self.options.timeout;
        // Reading the clock costs about 15% of the client's time per read, so read it again only
        // after a wait.
        let (routes, mut now) = match self.fresh_routes(keyspace, start) {
            Some(routes) => (routes, start),
            None => (Box::pin(self.routes(keyspace)).await?, self.clock.elapsed()),
        };
        if let (Some(options), false) = (write_options(operation), is_read) {
            options.operation = self.new_operation_id();
            options.after = routes.latest_timestamp.load(Ordering::Relaxed);
        }
        let (session, tablet) = (handle.session.as_ref(), routes.tablet_of(operation.key()));
        let needs_leader = routes.is_raft && !(is_read && handle.level == Level::One);
        if let (Some(session), false) = (session, needs_leader) {
            set_min_version(operation, session.token(tablet));
        }
        let nodes = routes.nodes_for(tablet, needs_leader, start, |it| check_if_due(self, it, now));
        // Allow 1 µs per byte for the transfer of a large value.
        let write_timeout = ATTEMPT_TIMEOUT + Duration::from_micros(bytes as u64);
        let mut last_error = None;
        // True once an attempt of a write has had an unknown outcome. Rejected attempts do not
        // count: a write marked as a retry can fail for being outside the deduplication window.
        let mut may_be_applied = false;
        let mut node_index = 0_usize;
        for attempt_index in 0_usize.. {
            let remaining = deadline.saturating_sub(now);
            if remaining.is_zero() || nodes.is_empty() {
                break;
            }
            let (node, next_node) =
                (nodes[node_index % nodes.len()], nodes[(node_index + 1) % nodes.len()]);
            match write_options(operation) {
                Some(options) => options.timeout_ms = remaining.as_millis() as u32 + 1,
                None => set_read_timeout(operation, remaining),
            }
            // The size of a read's response is unknown, so its timeout doubles with each attempt.
            let attempt_timeout = match is_read {
                // No other node has the entry, so the attempt gets all of the time.
                _ if routes.is_local => remaining,
                true => remaining.min(ATTEMPT_TIMEOUT * (1 << attempt_index.min(10))),
                false => remaining.min(write_timeout),
            };
            let is_hedged = is_read && nodes.len() > 1 && !routes.is_local;
            let wait = if is_hedged { self.options.hedge } else { attempt_timeout };
            let (sized, first_attempt_at) = ((&*operation, bytes), may_be_applied.then_some(start));
            let result = {
                let mut attempt = pin!(self.attempt_on(node, sized, now, first_attempt_at));
                if is_hedged {
                    self.read_count.fetch_add(1, Ordering::Relaxed);
                }
                let wake_at = self.clock.at(now + wait.min(attempt_timeout));
                match timeout_at(wake_at, &mut attempt).await {
                    Ok(result) => result,
                    Err(_) if is_hedged => {
                        Box::pin(self.hedge(attempt, next_node, sized, attempt_timeout)).await
                    }
                    Err(_) => {
                        let detail = format!("{}: the request timed out", node.address);
                        Err(AttemptError::NoResponse(detail))
                    }
                }
            };
            let error = match result {
                Ok(outcome) => {
                    routes.observe_timestamp(timestamp(&outcome));
                    if let Some(session) = session {
                        session.observe(tablet, tablet_version(&outcome));
                    }
                    return Ok(outcome);
                }
                Err(error) if error.is_permanent() => {
                    return Err(error.into_final_error(may_be_applied));
                }
                Err(error) => &**last_error.insert(Box::new(error)),
            };
            may_be_applied |= !is_read && error.is_outcome_unknown();
            if may_be_applied && routes.is_local {
                // The `local` engine ignores operation IDs, so a retry could apply the write twice.
                break;
            }
            if let AttemptError::OtherCluster(_) = error {
                // The refresh benefits later operations. This operation continues with the other
                // nodes of the old table.
                Box::pin(self.refresh_routes(keyspace)).await;
            }
            // In a `local` keyspace, the next node has other entries.
            let keeps_node = routes.is_local && matches!(error, AttemptError::Returned(_));
            node_index += usize::from(!keeps_node);
            // Try an untried node immediately. Back off only before repeating one.
            let backoff_ms = match error {
                _ if !keeps_node && node_index < nodes.len() => 0,
                AttemptError::Returned(error) => error.retry_after_ms,
                _ => 20,
            };
            if backoff_ms > 0 {
                tokio::time::sleep(Duration::from_millis(backoff_ms.into()).min(remaining)).await;
            }
            now = self.clock.elapsed();
        }
        let no_nodes = || AttemptError::NotSent("the routing table has no nodes".to_owned());
        Err(last_error.map_or_else(no_nodes, |error| *error).into_final_error(may_be_applied))
    }

    /// Waits for a read that has taken longer than `Options::hedge`, and also sends it to
    /// `next_node`.
    ///
    /// Hedging is limited to 1 in [`READS_PER_HEDGE`] reads, so that it adds little load to a
    /// cluster that is slow because it is overloaded.
    async fn hedge(
        &self,
        mut attempt: Pin<&mut impl Future<Output = Result<Outcome, AttemptError>>>,
        next_node: &NodeHealth,
        operation: (&Operation, usize),
        timeout: Duration,
    ) -> Result<Outcome, AttemptError> {
        let timed_out = || Err(AttemptError::NoResponse("the read timed out".to_owned()));
        if self.hedge_count.load(Ordering::Relaxed) * READS_PER_HEDGE
            > self.read_count.load(Ordering::Relaxed)
        {
            return tokio::time::timeout(timeout, attempt).await.unwrap_or_else(|_| timed_out());
        }
        self.hedge_count.fetch_add(1, Ordering::Relaxed);
        let mut hedged_attempt =
            pin!(self.attempt_on(next_node, operation, self.clock.elapsed(), None));
        let both = async {
            tokio::select! {
                first_result = &mut attempt => match first_result {
                    Ok(outcome) => Ok(outcome),
                    Err(_) => hedged_attempt.await,
                },
                second_result = &mut hedged_attempt => match second_result {
                    Ok(outcome) => Ok(outcome),
                    Err(_) => attempt.await,
                },
            }
        };
        tokio::time::timeout(timeout, both).await.unwrap_or_else(|_| timed_out())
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

fn set_read_timeout(operation: &mut Operation, remaining: Duration) {
    let options = match operation {
        Operation::Get(get) => &mut get.options,
        Operation::Scan(scan) => &mut scan.options,
        _ => return,
    };
    options.get_or_insert_default().timeout_ms = remaining.as_millis() as u32 + 1;
}
