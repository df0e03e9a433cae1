//! Delivers the results of disk reads and scans to the driver's inbox, with backpressure.
//!
//! The size of a result is unknown until it has been read, so reading pauses while the inbox holds
//! too many large results. The storage engine bounds the results that it has not returned yet.

use crate::base::semaphore::{ByteSemaphore, Permit};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::Poll;
use treering_replication::node::Input;
use treering_replication::protocol::Ticket;
use treering_replication::storage::{StoreResponse, StoreResult};

/// Reading pauses while the results in the inbox exceed this size.
const INBOX_BYTES_MAX: usize = 8 << 20;
/// Smaller results are not counted: admission control bounds their number.
const COUNTED_BYTES_MIN: usize = 16 << 10;

/// The inboxes of a driver's shards.
pub(super) trait Inboxes: Send + Sync {
    /// Queues a result. `permit` is released once the shard has processed the result.
    fn enqueue_result(&self, shard: usize, result: Input, permit: Option<Permit>);
    /// Ensures that the inbox of `shard` gets processed.
    fn process_one(&self, shard: usize);
    /// Ensures that all inboxes get processed.
    fn process_all(&self);
}

/// Passes the results of asynchronous store requests to a shard.
#[derive(Clone)]
pub(super) struct ResultSink {
    driver: Weak<dyn Inboxes>,
    shard: usize,
    /// Shared by all shards.
    inbox_bytes: Arc<ByteSemaphore>,
}

impl ResultSink {
    pub(super) fn new(driver: Weak<dyn Inboxes>) -> ResultSink {
        ResultSink { driver, shard: 0, inbox_bytes: ByteSemaphore::new(INBOX_BYTES_MAX) }
    }

    pub(super) fn for_shard(&self, shard: usize) -> ResultSink {
        ResultSink { shard, ..self.clone() }
    }

    /// Waits until another result may be read.
    pub(super) async fn await_capacity(&self) {
        self.inbox_bytes.acquire(0).await;
    }

    /// Completes an asynchronous read, polling it only while the inbox has capacity for its result.
    pub(super) async fn read(
        self,
        ticket: Ticket,
        mut read: Pin<Box<dyn Future<Output = StoreResult> + Send>>,
    ) {
        loop {
            self.await_capacity().await;
            // Poll the read once. After the next wake-up, the loop checks the capacity again.
            let mut is_polled = false;
            let polled = poll_fn(|context| match std::mem::replace(&mut is_polled, true) {
                false => read.as_mut().poll(context).map(Some),
                true => Poll::Ready(None),
            });
            if let Some(result) = polled.await {
                let Some(driver) = self.enqueue(ticket, result) else { return };
                // Reads that have completed together form one batch, whose messages share packets.
                tokio::task::yield_now().await;
                return driver.process_all();
            }
        }
    }

    pub(super) fn deliver(&self, ticket: Ticket, result: StoreResult) {
        if let Some(driver) = self.enqueue(ticket, result) {
            driver.process_one(self.shard);
        }
    }

    /// Adds a result to the inbox. The caller must then have the returned driver process it.
    fn enqueue(&self, ticket: Ticket, result: StoreResult) -> Option<Arc<dyn Inboxes>> {
        let driver = self.driver.upgrade()?;
        let permit = self.reserve(&result);
        driver.enqueue_result(self.shard, Input::Stored { ticket, result }, permit);
        Some(driver)
    }

    fn reserve(&self, result: &StoreResult) -> Option<Permit> {
        let bytes = match result {
            Ok(StoreResponse::Values(values)) => values.iter().flatten().map(|it| it.len()).sum(),
            Ok(StoreResponse::Page { entries, .. }) => {
                entries.iter().map(|it| it.0.len() + it.1.len()).sum()
            }
            _ => 0,
        };
        (bytes >= COUNTED_BYTES_MIN).then(|| self.inbox_bytes.force_acquire(bytes))
    }
}
