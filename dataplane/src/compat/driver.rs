//! The methods of [`Driver`] that take the released requests and events.

// The name in 0.1.0.
pub use self::ResponseCallback as Reaction;

use crate::driver::{Driver, RETRY_AFTER_MS};
use treering_replication::base::ids::KeyspaceId;
use treering_replication::engine::{Request, RequestError, Response};
use treering_replication::node::{Event, Node};

pub type ResponseCallback = Box<dyn FnOnce(Response) + Send>;

#[doc(hidden)]
impl Driver {
    pub fn request(
        &self,
        keyspace: KeyspaceId,
        request: Request,
        callback: impl FnOnce(Response) + Send + 'static,
    ) {
        if self.enqueue_request(keyspace, request, callback) {
            self.process_inbox();
        }
    }

    #[must_use]
    pub fn enqueue_request(
        &self,
        keyspace: KeyspaceId,
        request: Request,
        callback: impl FnOnce(Response) + Send + 'static,
    ) -> bool {
        self.enqueue(keyspace, request.into(), |response| callback(response.into()))
    }

    pub async fn execute(&self, keyspace: KeyspaceId, request: Request) -> Response {
        let (sender, response) = tokio::sync::oneshot::channel();
        // The error to return if the node shuts down before it responds.
        let shutdown_error = match &request {
            Request::Write(write) => {
                RequestError::Unknown { operation: write.operation, acknowledged: 0 }
            }
            Request::Read(_) => RequestError::Overloaded { retry_after_ms: RETRY_AFTER_MS },
        };
        // Sending fails only if the caller has stopped waiting.
        self.request(keyspace, request, move |response| drop(sender.send(response)));
        response.await.unwrap_or(Response::Refused(shutdown_error))
    }

    pub fn notify(&self, event: Event) {
        self.deliver(event.into());
    }
}

// The names in 0.1.0.
#[doc(hidden)]
impl Driver {
    pub fn look<T>(&self, inspect: impl FnOnce(&Node) -> T) -> T {
        self.inspect(inspect)
    }

    pub fn put_request(
        &self,
        keyspace: KeyspaceId,
        request: Request,
        callback: impl FnOnce(Response) + Send + 'static,
    ) -> bool {
        self.enqueue_request(keyspace, request, callback)
    }

    pub async fn ask(&self, keyspace: KeyspaceId, request: Request) -> Response {
        self.execute(keyspace, request).await
    }

    pub fn tell(&self, event: Event) {
        self.notify(event)
    }

    pub fn take_turn(&self) {
        self.process_inbox()
    }
}
