//! Sorts the outputs of a shard into buffers, from which they leave in batches.

use super::job::Callback;
use bytes::Bytes;
use treering_replication::base::id_map::IdMap;
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::Command;
use treering_replication::node::Input;
use treering_replication::protocol::{Output, RequestId, Ticket};
use treering_replication::request::Response;
use treering_replication::storage::StoreRequest;

/// Messages of this size and above count against the memory of a batch.
const LARGE_MESSAGE_BYTES: usize = 256 << 10;

/// The callbacks of a shard's requests, and its outputs by destination. The buffers are reused.
#[derive(Default)]
pub(super) struct Outputs {
    last_request_id: u64,
    callbacks: IdMap<Callback>,
    pub(super) responses: Vec<(Callback, Response)>,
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
    pub(super) fn expect_response(&mut self, callback: Callback) -> RequestId {
        self.last_request_id += 1;
        self.callbacks.insert(self.last_request_id, callback);
        RequestId(self.last_request_id)
    }

    /// Returns true if a client has yet to get its response.
    pub(super) fn has_requests(&self) -> bool {
        !(self.callbacks.is_empty() && self.responses.is_empty())
    }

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
            Output::Respond { id, response } => {
                if let Some(callback) = self.callbacks.remove(&id.0) {
                    self.responses.push((callback, response));
                }
            }
            Output::Store { ticket, request } => {
                self.store_tickets.push(ticket);
                self.store_requests.push(request);
            }
            Output::Propose(command) => self.commands.push(command),
            Output::Redirect { shard, from, message } => {
                self.transfers.push((shard, Input::Message { from, message }));
            }
            Output::Wake(shard) => self.transfers.push((shard, Input::Time)),
            output => unreachable!("the driver cannot perform {output:?}"),
        }
    }
}

impl Extend<Output> for Outputs {
    fn extend<T: IntoIterator<Item = Output>>(&mut self, outputs: T) {
        outputs.into_iter().for_each(|output| self.push(output));
    }
}
