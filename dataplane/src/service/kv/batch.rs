//! The `BatchWrite` call: independent writes to many partitions, with an outcome for each.

use super::operation::OperationExt;
use super::state::{CallState, KvService, draining_error};
use super::write_group;
use crate::admission::Cost;
use crate::base::semaphore::Permit;
use crate::base::wire::v1::batch_write_response::{Outcome, outcome};
use crate::base::wire::v1::{
    BatchWriteRequest, BatchWriteResponse, Error, WriteOptions, WriteRequest, WriteResponse,
};
use crate::base::wire::{Operation, ROW_OVERHEAD_BYTES};
use crate::driver::DeferredProcessing;
use crate::keyspace_names::ResolvedKeyspace;
use crate::metrics::Method;
use crate::net::tokens::Right;
use crate::service::convert::request::invalid_argument;
use crate::service::convert::response::{self, reject_overloaded, shutdown_error, to_status};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use prost::Message;
use std::time::Duration;
use tokio::sync::oneshot;
use tonic::{Request, Response, Status};
use treering_replication::bulk::batch_operation;
use treering_replication::request::Response as NodeResponse;
use treering_replication::version::OperationId;

/// A call reserves up to this much of the in-flight window at once, so that its writes stay batched
/// when several calls compete for the window.
const CREDIT_BYTES_MAX: usize = 256 << 10;

type WriteResult = Result<WriteResponse, Error>;

enum Submitted {
    Queued(oneshot::Receiver<WriteResult>),
    Done(WriteResult),
    /// A retry, and the unknown outcome of the first attempt, which a failed retry cannot change.
    Retried(oneshot::Receiver<WriteResult>, Error),
}

impl Submitted {
    async fn result(self) -> WriteResult {
        match self {
            Submitted::Done(result) => result,
            Submitted::Queued(receiver) => receiver.await.unwrap_or_else(|_| Err(shutdown_error())),
            Submitted::Retried(receiver, unknown) => {
                receiver.await.ok().and_then(Result::ok).ok_or(unknown)
            }
        }
    }
}

impl KvService {
    pub(super) async fn batch_write(
        &self,
        request: Request<BatchWriteRequest>,
    ) -> Result<Response<BatchWriteResponse>, Status> {
        let (request, call) = self.authorize(request, Right::Write, |it| &it.keyspace)?;
        if request.writes.iter().any(|write| !write.keyspace.is_empty()) {
            let message = "the writes of a batch must not name a keyspace; set it in the request";
            return Err(to_status(invalid_argument(message)));
        }
        let keyspace = self.resolve_keyspace(&request.keyspace).await.map_err(to_status)?;
        if self.driver.is_draining() {
            return Err(to_status(draining_error()));
        }
        let started_at = self.metrics.begin();
        let submitter = Submitter {
            service: self,
            keyspace,
            call: &call,
            deferred: DeferredProcessing::new(&self.driver),
            credit: None,
            started_at: self.clock.elapsed(),
        };
        let (mut writes, options) = (request.writes, request.options.unwrap_or_default());
        for (index, write) in writes.iter_mut().enumerate() {
            let operation = batch_operation(OperationId(options.operation), index).0;
            write.options.get_or_insert(WriteOptions { operation, ..options });
        }
        let mut outcomes = Vec::with_capacity(writes.len());
        for result in submitter.submit_all(writes, request.group).await {
            let result = result.result().await;
            self.metrics.end_with(Method::Write, started_at, result.as_ref().err());
            let outcome = result.map_or_else(outcome::Outcome::Error, outcome::Outcome::Written);
            outcomes.push(Outcome { outcome: Some(outcome) });
        }
        Ok(Response::new(BatchWriteResponse { outcomes }))
    }
}

/// Copies the values of a write. A slice would keep the whole message in memory until the slowest
/// replica has responded.
fn detach_values(write: &mut WriteRequest) {
    for value in write.mutations.iter_mut().filter_map(|mutation| mutation.value.as_mut()) {
        if value.len() <= CREDIT_BYTES_MAX {
            *value = Bytes::copy_from_slice(value);
        }
    }
}

/// The receiver of a group's response, `None` for an invalid group, or the admission error.
type SubmittedGroup = Result<Option<oneshot::Receiver<NodeResponse>>, Error>;

/// Returns the results of a group's `count` writes, or `None` if they must be submitted one by one.
async fn await_group(
    group: SubmittedGroup,
    keyspace: ResolvedKeyspace,
    count: usize,
) -> Option<Vec<WriteResult>> {
    let reply = match group {
        Ok(receiver) => receiver?.await.map_err(|_| shutdown_error()),
        Err(error) => Err(error),
    };
    match reply {
        Ok(reply) => write_group::divide(reply, keyspace, count),
        Err(error) => Some(vec![Err(error); count]),
    }
}

/// Admits and queues the writes of one call.
struct Submitter<'a> {
    service: &'a KvService,
    keyspace: ResolvedKeyspace,
    call: &'a CallState,
    deferred: DeferredProcessing<'a>,
    /// The part of the in-flight window that is reserved for the next writes.
    credit: Option<Permit>,
    started_at: Duration,
}

impl Submitter<'_> {
    /// Queues all writes, and returns their states in the same order.
    async fn submit_all(mut self, writes: Vec<WriteRequest>, may_group: bool) -> Vec<Submitted> {
        let (mut states, mut groups) = (Vec::with_capacity(writes.len()), FuturesUnordered::new());
        let mut writes = writes.into_iter();
        loop {
            let (remaining_count, tablets) = (writes.len(), self.keyspace.tablets);
            let count = if may_group { write_group::length(writes.as_slice(), tablets) } else { 0 };
            if count > 1 {
                let group: Vec<_> = writes.by_ref().take(count).collect();
                let submitted = self.submit_group(&group, remaining_count / count).await;
                let (start, keyspace) = (states.len(), self.keyspace);
                groups.push(async move {
                    (start, group, await_group(submitted, keyspace, count).await)
                });
                // The group's results replace these.
                states.extend((0..count).map(|_| Submitted::Done(Err(Error::default()))));
            } else if let Some(write) = writes.next() {
                states.push(self.submit(write, remaining_count).await);
            } else {
                break;
            }
        }
        // In order of completion, so that a slow group does not use up the time of refused ones.
        loop {
            self.credit = None;
            let Some((start, group, results)) = self.deferred.wait(groups.next()).await else {
                return states;
            };
            let (states, count) = (&mut states[start..], group.len());
            if let Some(results) = results {
                let is_interrupted = results[0].as_ref().is_err_and(|error| {
                    write_group::is_interrupted(
                        &group,
                        error,
                        self.service.current_tablets(self.keyspace),
                    )
                });
                for (index, (write, result)) in group.into_iter().zip(results).enumerate() {
                    states[index] = match result {
                        Err(unknown) if is_interrupted => {
                            self.retry(write, count - index, unknown).await
                        }
                        result => Submitted::Done(result),
                    };
                }
                continue;
            }
            // The cause may concern only one write, and single writes can be forwarded.
            for (index, write) in group.into_iter().enumerate() {
                states[index] = self.submit(write, count - index).await;
            }
        }
    }

    /// Queues a group. `remaining_count` estimates the number of groups from this one on.
    async fn submit_group(
        &mut self,
        writes: &[WriteRequest],
        remaining_count: usize,
    ) -> SubmittedGroup {
        let (service, timeout_ms) =
            (self.service, writes[0].options.unwrap_or_default().timeout_ms);
        let cost = Cost::Write(writes.iter().map(|it| ROW_OVERHEAD_BYTES + it.encoded_len()).sum());
        let permit = self.admit(cost, remaining_count, timeout_ms).await?;
        let timing = self.call.timing(timeout_ms, self.waited());
        let request = write_group::combine(writes.iter().cloned().map(|mut write| {
            detach_values(&mut write);
            service.build_request(Operation::Write(write), timing)
        }));
        let Some(request) = request else { return Ok(None) };
        let (sender, receiver) = oneshot::channel();
        // Sending fails only if the client has gone.
        let callback = move |reply| drop(sender.send(reply));
        self.deferred.has_queued |=
            service.submit(self.keyspace, request, (cost, permit), callback);
        Ok(Some(receiver))
    }

    /// Queues a write. `remaining_count` counts it and the writes after it.
    async fn submit(&mut self, write: WriteRequest, remaining_count: usize) -> Submitted {
        let queued = self.try_submit(write, remaining_count).await;
        queued.map_or_else(|error| Submitted::Done(Err(error)), Submitted::Queued)
    }

    /// Like [`Submitter::submit`], for a write whose first attempt has an `unknown` outcome.
    async fn retry(
        &mut self,
        mut write: WriteRequest,
        remaining_count: usize,
        unknown: Error,
    ) -> Submitted {
        // `Timing::adjust` adds the time since the call began.
        write.options.get_or_insert_default().age_ms = 1;
        match self.try_submit(write, remaining_count).await {
            Ok(receiver) => Submitted::Retried(receiver, unknown),
            Err(_) => Submitted::Done(Err(unknown)),
        }
    }

    async fn try_submit(
        &mut self,
        mut write: WriteRequest,
        remaining_count: usize,
    ) -> Result<oneshot::Receiver<WriteResult>, Error> {
        detach_values(&mut write);
        let (service, keyspace, operation) = (self.service, self.keyspace, Operation::Write(write));
        let (cost, timeout_ms) = (service.cost(&operation)?, operation.timeout_ms());
        let permit = self.admit(cost, remaining_count, timeout_ms).await?;
        let request =
            service.build_request(operation, self.call.timing(timeout_ms, self.waited()))?;
        let (sender, receiver) = oneshot::channel();
        // Sending fails only if the client has gone.
        let callback =
            move |reply| drop(sender.send(response::into_write_response(reply, keyspace)));
        self.deferred.has_queued |=
            service.submit(self.keyspace, request, (cost, permit), callback);
        Ok(receiver)
    }

    fn waited(&self) -> Duration {
        self.service.clock.elapsed().saturating_sub(self.started_at)
    }

    /// Takes a write's permit from the credit, which it first renews if that is too small.
    async fn admit(&mut self, cost: Cost, count: usize, timeout_ms: u32) -> Result<Permit, Error> {
        let admission = self.service.admission();
        let bytes = admission.window.bytes_of(cost);
        let mut credit = match self.credit.take().filter(|credit| credit.bytes() >= bytes) {
            Some(credit) => credit,
            None => {
                let credit_bytes = (bytes * count).min(CREDIT_BYTES_MAX).max(bytes);
                let max_wait = self.call.max_wait(timeout_ms).saturating_sub(self.waited());
                let credit = match admission.window.try_admit(credit_bytes) {
                    None if !max_wait.is_zero() => {
                        let admitting = admission.window.admit(|| credit_bytes);
                        self.deferred.wait(tokio::time::timeout(max_wait, admitting)).await.ok()
                    }
                    credit => credit,
                };
                credit.ok_or_else(|| reject_overloaded(admission, "requests in flight"))?
            }
        };
        let permit = credit.split(bytes);
        self.credit = Some(credit);
        Ok(permit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn rejected_retry_keeps_the_unknown_outcome() {
        let written = Ok(WriteResponse::default());
        for (retry, expected) in
            [(Err(draining_error()), Err(shutdown_error())), (written.clone(), written)]
        {
            let (sender, receiver) = oneshot::channel();
            sender.send(retry).unwrap();
            let result = Submitted::Retried(receiver, shutdown_error()).result();
            assert_eq!(result.now_or_never(), Some(expected));
        }
    }

    #[test]
    fn only_an_invalid_group_is_split_before_it_is_queued() {
        let results =
            |group| await_group(group, ResolvedKeyspace::example(), 2).now_or_never().unwrap();
        assert_eq!(results(Err(draining_error())), Some(vec![Err(draining_error()); 2]));
        assert_eq!(results(Ok(None)), None);
    }
}
