//! Sends some writes of a round to one node, and retries them there or on others.

use super::{Failure, Job, Row, Writer};
use crate::connection::bulk_loads::{has_loads, weight};
use crate::connection::errors::classify_write_error;
use crate::connection::session::Session;
use crate::connection::writes::{Write, begin, call_length, cause_of_retry, record};
use std::ops::Range;
use std::time::Instant;
use tonic::Code;
use treering_client::proto::{BulkLoadRequest, ErrorReason, Mutation, WriteRequest, WriteResponse};
use treering_client::unstable::{CallError, Failover, reason};
use treering_client::wire::kv_client;

/// Dropping a call records the outcomes of its writes in the job.
pub(super) struct Call<'a> {
    pub(super) writer: &'a Writer<'a>,
    pub(super) job: &'a Job,
    pub(super) session: Session<'a>,
    pub(super) writes: Vec<Write>,
    /// Whether the writes can form loads: they are in one tablet, and have one put each, equal
    /// contexts and consecutive operation IDs.
    pub(super) is_load: bool,
}

/// Returns the weight of a write with one mutation in a load.
pub(super) fn weight_of(Write { request, .. }: &Write) -> usize {
    let Mutation { sort, value, .. } = &request.mutations[0];
    weight(request.key.len() + sort.len() + value.as_ref().map_or(0, |value| value.len()))
}

impl Call<'_> {
    /// Sends the writes until all are acknowledged, one has failed permanently, or the job stops.
    pub(super) async fn run(mut self) -> Vec<Failure> {
        let mut failover = match &self.writer.import {
            Some(import) => self.session.failover().sharing(&import.progress),
            None => self.session.failover(),
        };
        let result = self.send(&mut failover).await;
        let mut failures = Vec::from_iter(result.err().map(|error| {
            let pending = self.writes.iter().filter(|it| it.is_pending()).map(|it| it.index);
            let index = pending.min().unwrap_or(self.writes[0].index);
            Failure { index, error: self.session.explain(error), is_invalid: false }
        }));
        for write in &self.writes {
            let Some(cause) = write.permanent_error() else { continue };
            let mut error = classify_write_error(cause);
            if self.writer.import.is_none() {
                let (keyspace, address) = (self.session.keyspace, failover.address());
                error = error.after(format!("keyspace {keyspace:?}: {address}"));
            }
            let is_invalid = cause.reason() == ErrorReason::Invalid;
            failures.push(Failure { index: write.index, error, is_invalid });
        }
        failures
    }

    async fn send(&mut self, failover: &mut Failover) -> Result<(), CallError> {
        if self.is_load {
            self.load(failover).await?;
        }
        while let Some(start) = self.writes.iter().position(|it| it.outcome.is_err()) {
            let range = start..start + call_length(&self.writes[start..]);
            self.batch_write(failover, range.clone()).await?;
            for write in &mut self.writes[range] {
                let Some(error) = write.permanent_error() else { continue };
                // One that is too old to be deduplicated can become a new write if it replaces
                // the values. Otherwise that could duplicate a sibling.
                let may_renew =
                    self.writer.import.is_none() && write.request.mutations[0].context.is_none();
                if !may_renew || error.reason() != ErrorReason::Forgotten {
                    return Ok(());
                }
                let mut request = std::mem::take(&mut write.request);
                request.options.get_or_insert_default().operation = self.writer.next_operation();
                *write = Write::new(write.index, request);
            }
            if self.job.is_stopped.get() {
                break;
            }
        }
        Ok(())
    }

    /// Makes the first attempt of the writes with `BulkLoad` calls, up to the first that fails.
    async fn load(&mut self, failover: &mut Failover) -> Result<(), CallError> {
        let (Writer { load_size, routes, .. }, keyspace) = (self.writer, self.session.keyspace);
        let mut start = 0;
        while !self.job.is_stopped.get() && !load_size.is_refused() {
            let count = load_size.first_count(self.writes[start..].iter().map(weight_of));
            if count < 2 {
                break;
            }
            let (writes, node) = (&mut self.writes[start..][..count], failover.next().await?);
            let mut client = kv_client(node.clone());
            let (request, sent_at) = (begin_load(writes, keyspace), Instant::now());
            let result = failover.receive(client.bulk_load(failover.request(request)?)).await;
            let status = match result {
                Ok(response) => {
                    let receipt = WriteResponse { time: response.get_ref().time, ..<_>::default() };
                    writes.iter_mut().for_each(|it| it.outcome = Ok(receipt.clone()));
                    load_size.observe(Some(sent_at.elapsed()));
                    failover.succeed();
                    start += count;
                    continue;
                }
                Err(status) => status,
            };
            // Nodes of version 0.2.0 lack the call.
            let is_unknown_call = status.code() == Code::Unimplemented;
            let reason = reason(&status).or(is_unknown_call.then_some(ErrorReason::Invalid));
            writes.iter_mut().for_each(|it| it.attempts.on_error(reason));
            if writes[0].is_uncertain() {
                load_size.observe(None);
                return failover.fail(status);
            } else if reason != Some(ErrorReason::Overloaded) {
                // The cause may concern only loads, or only one write.
                if reason == Some(ErrorReason::Invalid) {
                    load_size.observe_refusal(is_unknown_call);
                }
                routes.refresh(failover, node, keyspace).await;
                failover.succeed();
                break;
            }
            failover.fail(status)?;
        }
        Ok(())
    }

    /// Repeats a `BatchWrite` call while its only errors are temporary.
    async fn batch_write(
        &mut self,
        failover: &mut Failover,
        range: Range<usize>,
    ) -> Result<(), CallError> {
        let writes = &mut self.writes[range];
        let written_count = |writes: &[Write]| writes.iter().flat_map(|it| &it.outcome).count();
        loop {
            let mut client = kv_client(failover.next().await?);
            let may_group =
                has_loads(&self.writer.routes.latest()) && self.session.prefers(failover.address());
            let request = failover.request(begin(writes, self.session.keyspace, may_group))?;
            let (count, result) =
                (written_count(writes), failover.receive(client.batch_write(request)));
            let recorded = record(writes, result.await.map(tonic::Response::into_inner));
            let has_progressed = written_count(writes) > count;
            if has_progressed {
                failover.record_progress();
            }
            match recorded.err().or_else(|| cause_of_retry(writes)) {
                Some(_) if self.job.is_stopped.get() => return Ok(()),
                Some(status) => failover.fail(status)?,
                None => {
                    // The time limit keeps running while a failed write is renewed.
                    if has_progressed {
                        failover.succeed();
                    }
                    return Ok(());
                }
            }
        }
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.writes.iter().for_each(|write| self.job.record(write));
    }
}

/// Starts the first attempt of `writes`.
fn begin_load(writes: &mut [Write], keyspace: &str) -> BulkLoadRequest {
    let (request, mut attempts) = (&writes[0].request, writes[0].attempts);
    let (options, keeps_values) = (request.options, request.mutations[0].context.is_some());
    attempts.begin();
    let rows = writes.iter_mut().map(|write| {
        write.attempts = attempts;
        let WriteRequest { key, mutations, expires_ms, .. } = &write.request;
        let Mutation { sort, value, ttl_ms, .. } = &mutations[0];
        let (value, expires_ms) = (value.clone().unwrap_or_default(), expires_ms.iter().sum());
        Row { key: key.clone(), sort: sort.clone(), value, ttl_ms: *ttl_ms, expires_ms }
    });
    BulkLoadRequest { keyspace: keyspace.to_owned(), rows: rows.collect(), options, keeps_values }
}
