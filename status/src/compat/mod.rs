//! Reads versions from the status of a node up to 0.3.0, which has no fields for them.

use treering_client::proto::{NodeStatus, StatusResponse};

/// Returns the highest cluster version that any node has stored.
pub fn cluster_version(status: &StatusResponse) -> u32 {
    let own = status.cluster_version.max(if status.has_extended_raft { 3 } else { 1 });
    status.nodes.iter().map(|node| node.stored_version).fold(own, u32::max)
}

/// Returns whether the cluster retains changes for the snapshot of a backup.
pub fn has_snapshots(status: &StatusResponse) -> bool {
    status.has_extended_raft
}

/// Returns the release of a node, or `None` if it did not respond.
pub fn release(node: &NodeStatus) -> Option<&str> {
    match &node.version[..] {
        "" => None,
        // The binary of 0.2.0 calls itself 0.1.0.
        "0.1.0" if node.load.is_some() => Some("0.2.0"),
        release => Some(release),
    }
}

/// Returns the newest cluster version that a node supports, or `None` if it did not respond. An
/// older responding node passes on only the name of the release, whose minor number it then is.
pub fn supported_version(node: &NodeStatus) -> Option<u32> {
    match node.supported_version {
        0 => release(node)?.split('.').nth(1)?.parse().ok(),
        number => Some(number),
    }
}
