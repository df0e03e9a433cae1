//! What watches and change streams share: requests that wait at a replica, and their retries.

use super::state::{KvService, draining_error};
use crate::base::semaphore::Permit;
use crate::base::wire::v1::{Error, ErrorReason};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use treering_replication::base::ids::KeyspaceId;
use treering_replication::request::{Request, Response};

/// A stream without changes sends a response this often.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Temporary errors, as during an election, are retried for this long before the call fails.
const RETRY_TIME: Duration = Duration::from_secs(3);
/// The pause after an overload doubles this often, because thousands of polls may retry at once.
const DOUBLING_COUNT_MAX: u32 = 3;

impl KvService {
    /// Executes a request outside the in-flight window. The request keeps `slot` even if it
    /// outlives its call. `convert` runs as soon as the result exists.
    pub(super) async fn poll<T: Send + 'static>(
        &self,
        keyspace: KeyspaceId,
        request: Request,
        slot: Arc<Permit>,
        convert: impl FnOnce(Response) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let (sender, result) = oneshot::channel();
        // Sending fails only if the call has ended.
        let callback = move |response| drop((sender.send(convert(response)), slot));
        if self.driver.enqueue_poll(keyspace, request, callback) {
            self.driver.process_inbox();
        }
        result.await.unwrap_or_else(|_| Err(draining_error()))
    }
}

/// The retries of one request.
pub(super) struct PollRetries<'a> {
    service: &'a KvService,
    give_up_at: Duration,
    overload_count: u32,
}

impl PollRetries<'_> {
    /// Starts the retry time, which is longer for a request that waits beyond a heartbeat.
    pub(super) fn new(service: &KvService, wait_ms: u32) -> PollRetries<'_> {
        let wait =
            Some(Duration::from_millis(wait_ms.into())).filter(|it| *it > HEARTBEAT_INTERVAL);
        let give_up_at = service.clock.elapsed() + wait.unwrap_or_default() + RETRY_TIME;
        PollRetries { service, give_up_at, overload_count: 0 }
    }

    /// Waits out a temporary error. Returns `error` if it is another, or has lasted too long.
    pub(super) async fn pause(&mut self, error: Error) -> Result<(), Error> {
        if self.service.driver.is_draining() {
            return Err(draining_error());
        }
        let is_temporary = error.retry_after_ms > 0 && error.reason() != ErrorReason::NoSpace;
        if !is_temporary || self.service.clock.elapsed() >= self.give_up_at {
            return Err(error);
        }
        let mut pause_ms = u64::from(error.retry_after_ms);
        if error.reason() == ErrorReason::Overloaded {
            pause_ms <<= self.overload_count.min(DOUBLING_COUNT_MAX);
            self.overload_count += 1;
        }
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        Ok(())
    }
}
