//! The entries of a shard's inbox.

use crate::base::semaphore::Permit;
use std::sync::Arc;
use treering_replication::base::ids::KeyspaceId;
use treering_replication::node::Input;
use treering_replication::request::{Request, Response};

/// Receives the response to a client request.
pub(super) enum Callback {
    Single(Box<dyn FnOnce(Response) + Send>),
    /// The sink of a batch, and the index of the request in it.
    Sink(Arc<dyn ResponseSink>, usize),
}

/// Receives the responses to a batch of requests, on any thread. It must not block or queue
/// another request.
pub(crate) trait ResponseSink: Send + Sync {
    /// Handles some of the responses. Each arrives once.
    fn deliver(&self, responses: &[SinkResponse]);
}

/// The response to a request of a batch.
pub(crate) struct SinkResponse {
    pub(super) sink: Arc<dyn ResponseSink>,
    /// The position of the request in its batch.
    pub(crate) index: usize,
    pub(crate) response: Response,
}

impl Callback {
    pub(super) fn call(self, response: Response) {
        match self {
            Callback::Single(callback) => callback(response),
            Callback::Sink(sink, index) => {
                Arc::clone(&sink).deliver(&[SinkResponse { sink, index, response }])
            }
        }
    }
}

/// An entry of a shard's inbox.
pub(super) enum Job {
    Request(KeyspaceId, Request, Callback),
    Input(Input),
    /// The memory permit of the preceding input. It is released once that has been processed.
    Release(Permit),
    /// Causes a batch, which sends the outputs that earlier ones have held.
    SendOutputs,
}
