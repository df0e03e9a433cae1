//! The events that the other modules derive.

use treering_replication::base::ids::NodeId;

/// A line of the log. User text in it is already escaped.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum Event {
    Info(String),
    Warn(String),
    Error(String),
}

pub(super) fn format_ids(nodes: impl IntoIterator<Item = NodeId>) -> String {
    nodes.into_iter().map(|node| node.0.to_string()).collect::<Vec<_>>().join(", ")
}
