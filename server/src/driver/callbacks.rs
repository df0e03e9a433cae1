//! The callbacks of a shard's client requests, and the delivery of their responses.

use smallvec::SmallVec;
use std::sync::Arc;
use treering_replication::base::id_table::IdTable;
use treering_replication::protocol::RequestId;
use treering_replication::request::{RequestError, Response};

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
    fn deliver(&self, responses: &[SinkResponse<'_>]);
}

/// The response to a request of a batch.
pub(crate) struct SinkResponse<'a> {
    /// The position of the request in its batch.
    pub(crate) index: usize,
    pub(crate) response: &'a Response,
}

impl Callback {
    pub(super) fn call(self, response: Response) {
        match self {
            Callback::Single(callback) => callback(response),
            Callback::Sink(sink, index) => {
                sink.deliver(&[SinkResponse { index, response: &response }])
            }
        }
    }
}

/// The callbacks of the requests that have no response yet.
#[derive(Default)]
pub(super) struct Callbacks {
    last_id: u64,
    by_id: IdTable<Callback>,
}

impl Callbacks {
    /// Returns the id of a new request, whose response goes to `callback`.
    #[inline]
    pub(super) fn add(&mut self, callback: Callback) -> RequestId {
        self.last_id += 1;
        self.by_id.insert(self.last_id, callback);
        RequestId(self.last_id)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Passes `responses` to their callbacks, and leaves it empty. Returns how many of them report
    /// an overload.
    pub(super) fn deliver(&mut self, responses: &mut Vec<(RequestId, Response)>) -> usize {
        let mut overloaded_count = 0;
        // Consecutive responses for one sink are delivered together.
        let (mut run, mut run_sink) = (SmallVec::<[_; 64]>::new(), None::<Arc<dyn ResponseSink>>);
        for (id, response) in responses.iter_mut() {
            let is_overloaded =
                matches!(response, Response::Error(RequestError::Overloaded { .. }));
            overloaded_count += usize::from(is_overloaded);
            match self.by_id.remove(&id.0) {
                Some(Callback::Single(callback)) => {
                    callback(std::mem::replace(response, Response::Error(RequestError::Forgotten)))
                }
                Some(Callback::Sink(sink, index)) => {
                    if let Some(previous) = run_sink.take_if(|it| !Arc::ptr_eq(it, &sink)) {
                        previous.deliver(&run);
                        run.clear();
                    }
                    run_sink.get_or_insert(sink);
                    run.push(SinkResponse { index, response });
                }
                None => {}
            }
        }
        run_sink.inspect(|sink| sink.deliver(&run));
        drop(run);
        responses.clear();
        overloaded_count
    }
}
