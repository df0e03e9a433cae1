//! The inputs of a node.

use crate::base::ids::{KeyspaceId, NodeId};
use crate::cluster::Cluster;
use crate::protocol::{RequestId, Ticket};
use crate::request::Request;
use crate::storage::{ColumnFamily, Span, StoreResult};
use bytes::Bytes;

/// An input to [`Node::process`](super::Node::process).
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Input {
    /// A client request. The node responds to each request exactly once.
    Request {
        /// An id that the driver chooses. The response carries it.
        id: RequestId,
        /// The keyspace to read or write.
        keyspace: KeyspaceId,
        /// The request.
        request: Request,
    },
    /// A message from another node.
    Message {
        /// The sender.
        from: NodeId,
        /// The bytes from the sender's [`Output::Send`](crate::protocol::Output::Send).
        message: Bytes,
    },
    /// A store request has completed.
    Stored {
        /// The id from the [`Output::Store`](crate::protocol::Output::Store).
        ticket: Ticket,
        /// The store's response.
        result: StoreResult,
    },
    /// The metadata log has produced a new cluster state.
    Cluster(Cluster),
    /// The store cannot read a range of keys. The node deletes them if it can copy them from other
    /// replicas.
    Corruption {
        /// The column family of the keys.
        family: ColumnFamily,
        /// The range.
        span: Span,
    },
    /// Time has passed, and timers may have expired. See [`Node::next_us`](super::Node::next_us).
    Time,
}
