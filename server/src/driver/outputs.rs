//! Sorts the outputs of a shard into buffers, from which they leave in batches.

use super::job::{Callback, SinkResponse};
use bytes::Bytes;
use std::sync::Arc;
use treering_replication::base::id_table::IdTable;
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::Command;
use treering_replication::node::Input;
use treering_replication::protocol::{Output, RequestId, Ticket};
use treering_replication::request::{RequestError, Response};
use treering_replication::storage::StoreRequest;

/// Messages of this size and above count against the memory of a batch.
const LARGE_MESSAGE_BYTES: usize = 256 << 10;

/// The callbacks of a shard's requests, and its outputs by destination. The buffers are reused.
#[derive(Default)]
pub(super) struct Outputs {
    last_request_id: u64,
    callbacks: IdTable<Callback>,
    responses: Vec<(Callback, Response)>,
    sink_responses: Vec<SinkResponse>,
    /// Store requests that have not been started yet, and their tickets in the same order.
    pub(super) store_requests: Vec<StoreRequest>,
    pub(super) store_tickets: Vec<Ticket>,
    pub(super) messages: Vec<(NodeId, Bytes)>,
    /// Total size of the large messages in `messages`, and its limit.
    pub(super) message_bytes: usize,
    message_bytes_max: usize,
    pub(super) commands: Vec<Command>,
    /// Inputs for other shards.
    pub(super) transfers: Vec<(usize, Input)>,
}

impl Outputs {
    pub(super) fn new(message_bytes_max: usize) -> Outputs {
        Outputs { message_bytes_max, ..Outputs::default() }
    }

    /// Returns the id of a new request, whose response goes to `callback`.
    #[inline]
    pub(super) fn expect_response(&mut self, callback: Callback) -> RequestId {
        self.last_request_id += 1;
        self.callbacks.insert(self.last_request_id, callback);
        RequestId(self.last_request_id)
    }

    /// Returns true if a client has yet to get its response.
    pub(super) fn has_requests(&self) -> bool {
        !(self.callbacks.is_empty() && self.responses.is_empty() && self.sink_responses.is_empty())
    }

    /// Passes the responses to their callbacks. Returns how many of them report an overload.
    pub(super) fn deliver_responses(&mut self) -> usize {
        let is_overloaded =
            |it: &Response| matches!(it, Response::Error(RequestError::Overloaded { .. }));
        let mut overloaded_count = 0;
        for (callback, response) in self.responses.drain(..) {
            overloaded_count += usize::from(is_overloaded(&response));
            callback.call(response);
        }
        let sink_responses = &self.sink_responses;
        overloaded_count += sink_responses.iter().filter(|it| is_overloaded(&it.response)).count();
        for run in sink_responses.chunk_by(|one, next| Arc::ptr_eq(&one.sink, &next.sink)) {
            run[0].sink.deliver(run);
        }
        self.sink_responses.clear();
        overloaded_count
    }

    #[inline(always)]
    fn push(&mut self, output: Output) {
        match output {
            Output::Send { to, message } if message.len() < LARGE_MESSAGE_BYTES => {
                self.messages.push((to, message));
            }
            // One batch can produce more than the links would accept. Drop the excess right away.
            Output::Send { to, message } => {
                // Copies of one message for several peers share a buffer, which counts once.
                let previous = self.messages.last();
                let is_shared = previous.is_some_and(|it| it.1.as_ptr() == message.as_ptr());
                if is_shared || self.message_bytes < self.message_bytes_max {
                    self.message_bytes += if is_shared { 0 } else { message.len() };
                    self.messages.push((to, message));
                }
            }
            Output::Respond { id, response } => match self.callbacks.remove(&id.0) {
                Some(Callback::Sink(sink, index)) => {
                    self.sink_responses.push(SinkResponse { sink, index, response });
                }
                Some(callback) => self.responses.push((callback, response)),
                None => {}
            },
            Output::Store { ticket, request } => {
                self.store_tickets.push(ticket);
                self.store_requests.push(request);
            }
            Output::Propose(command) => self.commands.push(command),
            Output::Redirect { shard, from, message } => {
                self.transfers.push((shard, Input::Message { from, message }));
            }
            Output::Wake(shard) => self.transfers.push((shard, Input::Time)),
            // Formatting the output would make every other one pass through the stack.
            _ => unreachable!("the driver cannot perform this output"),
        }
    }
}

impl Extend<Output> for Outputs {
    fn extend<T: IntoIterator<Item = Output>>(&mut self, outputs: T) {
        outputs.into_iter().for_each(|output| self.push(output));
    }
}
