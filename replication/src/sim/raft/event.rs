//! The events of the clients and faults of a Raft run.

use super::history::Partition;
use crate::base::ids::{KeyspaceId, NodeId, RangeId};
use crate::protocol::RequestId;
use crate::raft::inspect::{SplitStep, split_step};
use crate::request::Response;
use crate::storage::{Change, ColumnFamily, StoreRequest};
use bytes::Bytes;

/// An event that the simulator passes to [`simulate_raft`](super::simulate_raft).
#[derive(Debug)]
pub(in crate::sim) enum RaftEvent {
    Response(RequestId, Response),
    /// The client with this index starts its next operation.
    Start(usize),
    /// The client with this index sends its operation again.
    Retry(usize),
    /// The write at this index of the history is sent again, although it has ended.
    Repeat(usize),
    Timeout(usize, RequestId),
    InjectFault,
    /// The nodes fail permanently, and are replaced.
    Destroy(Vec<NodeId>),
    /// Many witnesses start operations at once, and again after a pause.
    Rush,
    RushOnce,
    /// The consumer with this index starts its next call.
    Consume(usize),
    SwitchStream(KeyspaceId),
    /// The keyspace is about to double its tablets this many times.
    PlanSplit(KeyspaceId, u32),
    Split(KeyspaceId, u32),
    /// A node has written a step of the split of a group.
    Splitting(NodeId, KeyspaceId, (RangeId, SplitStep)),
    /// A random fault of the plan hits the node.
    Hit(NodeId),
    /// Witnesses use the keys of the transaction with this id.
    Contend(u64),
    /// A witness has a partition coordinate a transaction, through one of the nodes.
    TransactThrough(Partition, Vec<NodeId>),
    /// The nodes are cut off from all others, and from the metadata log.
    Isolate(Vec<NodeId>),
    /// A witness writes a register through one of the nodes.
    WriteThrough(Partition, Vec<NodeId>),
    /// A witness reads that register through a deposed leader that has just resumed.
    ReadThrough(Partition, NodeId),
    /// A node has deleted the records of a tablet, because it leaves or starts a snapshot.
    RecordsDeleted(NodeId),
    /// A witness scans a partition through the node, at level `ONE`.
    ScanThrough(Partition, NodeId),
    /// A node's scrub reaches a key, which may still be corrupt.
    Scrub(NodeId, ColumnFamily, Bytes),
}

impl RaftEvent {
    /// Returns the event that a store request of `node` triggers, if any.
    pub(in crate::sim) fn of_store_request(node: NodeId, request: &StoreRequest) -> Option<Self> {
        let StoreRequest::Write { changes, .. } = request else { return None };
        changes.iter().find_map(|change| match change {
            Change::DeleteSpan(ColumnFamily::Records(_), _) => {
                Some(RaftEvent::RecordsDeleted(node))
            }
            Change::Put(ColumnFamily::EngineState(id), key, value) => {
                Some(RaftEvent::Splitting(node, *id, split_step(key, value)?))
            }
            _ => None,
        })
    }
}
