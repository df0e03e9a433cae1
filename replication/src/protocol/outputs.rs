//! The outputs of a node, and the queues that collect them for its driver.

use crate::base::ids::{KeyspaceId, NodeId};
use crate::cluster::Command;
use crate::request::Response;
use crate::storage::StoreRequest;
use bytes::Bytes;

/// Messages of this size and above count against the limit of [`Outputs::use_queues`].
const LARGE_MESSAGE_BYTES: usize = 256 << 10;

/// Identifies a client request. The node's driver assigns it.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct RequestId(pub u64);

/// Identifies a store request, so that its response reaches the component that issued it. Timers
/// are identified in the same way.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Ticket {
    /// The keyspace of the requesting engine, or `None` for the node itself.
    pub keyspace: Option<KeyspaceId>,
    /// An id that the requester chose.
    pub token: u64,
}

/// An operation that the node's driver must perform.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Output {
    /// Sends a message to another node. Delivery is not guaranteed.
    Send {
        /// The recipient.
        to: NodeId,
        /// The bytes for the recipient's [`Input::Message`](crate::node::Input::Message).
        message: Bytes,
    },
    /// Executes a store request, and passes the result to the same shard with the ticket. A shard's
    /// store requests must be executed in order.
    Store {
        /// The id of the store request.
        ticket: Ticket,
        /// The store request to execute.
        request: StoreRequest,
    },
    /// Sends a response to a client.
    Respond {
        /// The request that has completed.
        id: RequestId,
        /// The response.
        response: Response,
    },
    /// Proposes a command to the metadata log. It may be dropped if the log is unreachable.
    Propose(Command),
    /// Passes an [`Input::Message`](crate::node::Input::Message) to a shard of this node, which
    /// may be the same one. An undivided node is shard 0.
    Redirect {
        /// The index of that shard.
        shard: usize,
        /// The node that sent the message.
        from: NodeId,
        /// The message.
        message: Bytes,
    },
    /// Passes an [`Input::Time`](crate::node::Input::Time) to the shard with this index.
    Wake(usize),
}

/// The [`Output`]s that a driver has yet to perform, in one queue for each destination.
///
/// A driver calls [`Outputs::drain`], unless it has called [`Outputs::use_queues`].
#[derive(Debug, Default)]
pub struct Outputs {
    /// The requests of [`Output::Store`].
    pub store_requests: Vec<StoreRequest>,
    /// The ticket of each store request. The driver must empty both queues together.
    pub store_tickets: Vec<Ticket>,
    /// The contents of [`Output::Send`].
    pub messages: Vec<(NodeId, Bytes)>,
    /// The contents of [`Output::Respond`].
    pub responses: Vec<(RequestId, Response)>,
    /// All other outputs.
    pub others: Vec<Output>,
    /// The queue of each output, for `drain`.
    order: Vec<Queue>,
    /// Set by `use_queues`.
    large_message_bytes_max: Option<usize>,
}

#[derive(Clone, Copy, Debug)]
enum Queue {
    Store,
    Messages,
    Responses,
    Others,
}

impl Outputs {
    /// Removes and returns all outputs, in the order in which the driver must perform them.
    ///
    /// # Panics
    /// After [`Outputs::use_queues`].
    pub fn drain(&mut self) -> impl Iterator<Item = Output> + '_ {
        assert!(self.large_message_bytes_max.is_none(), "the order of the outputs is not recorded");
        let mut requests = self.store_tickets.drain(..).zip(self.store_requests.drain(..));
        let (mut messages, mut responses) = (self.messages.drain(..), self.responses.drain(..));
        let mut others = self.others.drain(..);
        self.order.drain(..).filter_map(move |queue| match queue {
            Queue::Store => {
                requests.next().map(|(ticket, request)| Output::Store { ticket, request })
            }
            Queue::Messages => messages.next().map(|(to, message)| Output::Send { to, message }),
            Queue::Responses => {
                responses.next().map(|(id, response)| Output::Respond { id, response })
            }
            Queue::Others => others.next(),
        })
    }

    /// Declares that the driver empties the queues itself, which saves moving each output. It must
    /// start the queued store requests before it performs any other output.
    ///
    /// Large messages are then dropped while the queued ones have `large_message_bytes_max`. One
    /// burst could otherwise produce more than the network would accept.
    pub fn use_queues(&mut self, large_message_bytes_max: usize) {
        (self.order, self.large_message_bytes_max) = (Vec::new(), Some(large_message_bytes_max));
    }

    #[inline(always)]
    fn record(&mut self, queue: Queue) {
        if self.large_message_bytes_max.is_none() {
            self.order.push(queue);
        }
    }

    #[inline(always)]
    pub(crate) fn request_store(&mut self, ticket: Ticket, request: StoreRequest) {
        self.store_requests.push(request);
        self.store_tickets.push(ticket);
        self.record(Queue::Store);
    }

    #[inline(always)]
    pub(crate) fn send(&mut self, to: NodeId, message: Bytes) {
        if message.len() < LARGE_MESSAGE_BYTES || self.has_room_for(&message) {
            self.messages.push((to, message));
            self.record(Queue::Messages);
        }
    }

    #[inline(always)]
    pub(crate) fn respond(&mut self, id: RequestId, response: Response) {
        self.responses.push((id, response));
        self.record(Queue::Responses);
    }

    /// Adds an output that has no queue of its own.
    pub(crate) fn push_other(&mut self, output: Output) {
        self.others.push(output);
        self.record(Queue::Others);
    }

    #[cold]
    fn has_room_for(&self, message: &Bytes) -> bool {
        // Consecutive copies of one message for several peers share a buffer, which counts once.
        let buffers = self.messages.chunk_by(|one, next| one.1.as_ptr() == next.1.as_ptr());
        let sizes = buffers.map(|copies| copies[0].1.len()).filter(|it| *it >= LARGE_MESSAGE_BYTES);
        self.messages.last().is_some_and(|last| last.1.as_ptr() == message.as_ptr())
            || self.large_message_bytes_max.is_none_or(|bytes_max| sizes.sum::<usize>() < bytes_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::Version;
    use crate::storage::ColumnFamily;

    #[test]
    fn outputs_are_drained_in_their_order() {
        let (mut outputs, mut expected) = (Outputs::default(), Vec::new());
        for token in 0..3 {
            let (to, id, ticket) =
                (NodeId(token), RequestId(token), Ticket { keyspace: None, token });
            let message = Bytes::from(vec![token as u8]);
            let request = StoreRequest::read(ColumnFamily::System, [message.clone()].into());
            let response = Response::Gap { oldest: Version(token) };
            outputs.send(to, message.clone());
            outputs.push_other(Output::Wake(1));
            outputs.respond(id, response.clone());
            outputs.request_store(ticket, request.clone());
            expected.extend([Output::Send { to, message }, Output::Wake(1)]);
            expected.extend([Output::Respond { id, response }, Output::Store { ticket, request }]);
        }
        assert_eq!(Vec::from_iter(outputs.drain()), expected);
        assert_eq!(outputs.drain().count(), 0);
    }

    #[test]
    fn large_messages_past_the_limit_are_dropped_until_the_queue_is_emptied() {
        let mut outputs = Outputs::default();
        outputs.use_queues(2 * LARGE_MESSAGE_BYTES);
        for _ in 0..2 {
            for (byte, length) in (0..).zip([0, 0, 0, 1].map(|less| LARGE_MESSAGE_BYTES - less)) {
                let message = Bytes::from(vec![byte; length]);
                (1..=2).for_each(|node| outputs.send(NodeId(node), message.clone()));
            }
            let sent: Vec<u8> = outputs.messages.drain(..).map(|(_, it)| it[0]).collect();
            assert_eq!(sent, [0, 0, 1, 1, 3, 3]);
        }
    }
}
