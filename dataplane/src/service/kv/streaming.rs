//! What `Scan`, `DeleteRange`, `Watch` and `Changes` share: calls that execute one request per
//! page, and stream the results.

use super::state::{CallState, KvService, draining_error};
use crate::admission::Cost;
use crate::base::wire::v1::{Error, ErrorReason};
use crate::keyspace_names::ResolvedKeyspace;
use crate::keyspace_names::keyspace_name;
use crate::net::tokens::Right;
use crate::service::convert::response::{denial_error, is_split, to_status};
use std::time::Duration;
use tokio::sync::oneshot;
use tonic::Status;
use tonic::metadata::MetadataMap;
use treering_replication::request::{Request, Response};

/// How many times a page is retried after an overload or a split, before the call fails.
const RETRY_COUNT_MAX: u32 = 50;

/// The conditions that end a call early: a revoked permission or an expired deadline.
pub(super) struct AbortConditions {
    service: KvService,
    headers: MetadataMap,
    right: Right,
    keyspace: String,
    deadline: Option<Duration>,
}

impl AbortConditions {
    pub(super) fn new(
        service: &KvService,
        headers: MetadataMap,
        (right, keyspace): (Right, String),
        call: &CallState,
    ) -> AbortConditions {
        let remaining = call.timeout.map(|timeout| timeout.saturating_sub(call.waited));
        let deadline = remaining.map(|remaining| service.clock.elapsed().saturating_add(remaining));
        AbortConditions { service: service.clone(), headers, right, keyspace, deadline }
    }

    /// Runs `future` until it completes, the caller loses its permission, or the deadline passes.
    pub(super) async fn run<T>(
        &self,
        future: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Status> {
        let revoked = async {
            let Some(tokens) = &self.service.tokens else { return std::future::pending().await };
            tokens.revoked(&self.headers, self.right, Some(keyspace_name(&self.keyspace))).await
        };
        tokio::select! {
            biased;
            denial = revoked => Err(to_status(denial_error(&denial))),
            expired = self.service.await_deadline(self.deadline) => Err(expired),
            result = future => result.map_err(to_status),
        }
    }
}

/// The result of a request that has been submitted.
pub(super) struct Submitted<T>(oneshot::Receiver<Result<T, Error>>);

impl<T> Submitted<T> {
    pub(super) async fn result(self) -> Result<T, Error> {
        self.0.await.unwrap_or_else(|_| Err(draining_error()))
    }
}

impl KvService {
    /// Waits for admission, and submits a request. `convert` runs as soon as the result exists.
    pub(super) async fn submit_when_admitted<T: Send + 'static>(
        &self,
        keyspace: ResolvedKeyspace,
        request: Request,
        cost: Cost,
        convert: impl FnOnce(Response, ResolvedKeyspace) -> Result<T, Error> + Send + 'static,
    ) -> Result<Submitted<T>, Error> {
        if self.driver.is_draining() {
            return Err(draining_error());
        }
        let (permit, _) = self.admit(cost, Duration::MAX).await?;
        let (sender, result) = oneshot::channel();
        // Sending fails only if the call no longer needs the result.
        let callback = move |response| drop(sender.send(convert(response, keyspace)));
        if self.submit(keyspace, request, (cost, permit), callback) {
            self.driver.process_inbox();
        }
        Ok(Submitted(result))
    }
}

/// The retries of one page.
#[derive(Default)]
pub(super) struct Retries(u32);

impl Retries {
    /// Waits out an overload or a split. Returns `error` if it is another, or has come too often.
    pub(super) async fn pause(&mut self, error: Error) -> Result<(), Error> {
        let is_temporary = error.reason() == ErrorReason::Overloaded || is_split(&error);
        if !is_temporary || self.0 >= RETRY_COUNT_MAX {
            return Err(error);
        }
        self.0 += 1;
        tokio::time::sleep(Duration::from_millis(error.retry_after_ms.into())).await;
        Ok(())
    }
}
