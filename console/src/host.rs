//! What the console needs from the node that serves it.

use std::sync::Arc;
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::wire::peer::TableSummary;
use treering_dataplane::base::wire::v1::{AutoscaleStatus, NodeStatus, StatusResponse};
use treering_dataplane::driver::Driver;
use treering_dataplane::metrics::CallMetrics;
use treering_meta::{Meta, MetaState};
use treering_replication::base::ids::NodeId;

/// The node that serves the console.
pub struct Host {
    pub node: NodeId,
    pub meta: Meta,
    pub driver: Arc<Driver>,
    pub clock: Clock,
    pub calls: Arc<CallMetrics>,
    pub status: Box<dyn StatusSource>,
}

/// Builds status messages as the node's services do. The methods may block, and call no peers.
pub trait StatusSource: Send + Sync {
    /// Returns this node's status.
    fn local(&self) -> NodeStatus;

    /// Returns the part of the status of `node` that comes from the cluster metadata.
    fn registered(&self, state: &MetaState, node: NodeId) -> NodeStatus;

    /// Returns the cluster's status, given that of each node, or `None` if it did not respond.
    fn cluster(
        &self,
        state: &MetaState,
        reported: Vec<(NodeId, Option<NodeStatus>)>,
    ) -> StatusResponse;

    /// Returns the part of the autoscaler's status that this node knows.
    fn autoscaler(&self) -> AutoscaleStatus;

    /// Returns the DynamoDB tables, or `None` in a build without that API.
    fn tables(&self) -> Option<TableSummary>;
}
