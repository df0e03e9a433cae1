//! The callbacks of a shard's client requests, and the delivery of their responses.

use smallvec::SmallVec;
use std::sync::Arc;
use treering_replication::base::id_table::IdTable;
use treering_replication::protocol::RequestId;
use treering_replication::request::{RequestError, Response};

/// Receives the response to a client request.
pub(super) enum Callback {
    Single(Box<dyn FnOnce(Response) + Send>),
    /// For a request that waits for changes, which must not delay a shutdown.
    Poll(Box<dyn FnOnce(Response) + Send>),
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
    pub index: usize,
    pub response: &'a Response,
}

impl Callback {
    pub(super) fn call(self, response: Response) {
        match self {
            Callback::Single(callback) | Callback::Poll(callback) => callback(response),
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

    /// Responds to all polls as a draining node does. Their real responses will be dropped.
    pub(super) fn reject_polls(&mut self) {
        let ids = self.by_id.matching_ids(|callback| matches!(callback, Callback::Poll(_)));
        for callback in ids.iter().filter_map(|id| self.by_id.remove(id)) {
            callback.call(Response::Error(RequestError::Overloaded { retry_after_ms: 0 }));
        }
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
            let is_overloaded = matches!(response, Response::Error(it) if it.is_from_load());
            overloaded_count += usize::from(is_overloaded);
            match self.by_id.remove(&id.0) {
                Some(Callback::Single(callback) | Callback::Poll(callback)) => {
                    // Nothing reads the placeholder.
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::{Sender, channel};

    /// Reports each call with the name of its receiver, and the index and delay of each response.
    struct Recorder(&'static str, Sender<(&'static str, Vec<(usize, u32)>)>);

    impl ResponseSink for Recorder {
        fn deliver(&self, responses: &[SinkResponse<'_>]) {
            let delay_of = |it: &SinkResponse<'_>| match it.response {
                Response::Error(RequestError::Overloaded { retry_after_ms }) => {
                    (it.index, *retry_after_ms)
                }
                other => panic!("{other:?}"),
            };
            self.1.send((self.0, responses.iter().map(delay_of).collect())).unwrap();
        }
    }

    #[test]
    fn each_response_reaches_its_callback_once_and_runs_of_a_sink_stay_together() {
        let (sender, calls) = channel();
        let [a, b, single] = ["a", "b", "single"]
            .map(|name| Arc::new(Recorder(name, sender.clone())) as Arc<dyn ResponseSink>);
        let single = move |response| Callback::Sink(single, 0).call(response);
        let mut callbacks = Callbacks::default();
        let mut ids = [
            Callback::Sink(a.clone(), 2),
            Callback::Single(Box::new(single)),
            Callback::Sink(a.clone(), 0),
            Callback::Sink(b, 0),
            Callback::Sink(a, 1),
        ]
        .map(|callback| callbacks.add(callback))
        .to_vec();
        ids.insert(3, ids[0]);
        let overloaded =
            |retry_after_ms| Response::Error(RequestError::Overloaded { retry_after_ms });
        let mut responses: Vec<_> = ids.into_iter().zip((10..).map(overloaded)).collect();

        assert_eq!(callbacks.deliver(&mut responses), 5, "a delay of 10 ms is a pause");
        let expected = [
            ("single", vec![(0, 11)]),
            ("a", vec![(2, 10), (0, 12)]),
            ("b", vec![(0, 14)]),
            ("a", vec![(1, 15)]),
        ];
        assert_eq!(Vec::from_iter(calls.try_iter()), expected);
        assert!(callbacks.is_empty() && responses.is_empty());
    }
}
