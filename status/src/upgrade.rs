//! Describes the progress of a rolling upgrade. It is not a fault, however long it takes.

use crate::compat::{cluster_version, supported_version};
use treering_client::proto::{NodeStatus, StatusResponse};

/// Describes an upgrade that has begun and is not finalized.
pub fn describe(status: &StatusResponse) -> Option<String> {
    let versions = || status.nodes.iter().filter_map(supported_version);
    let newest = versions().max()?;
    // A cluster of an earlier release may store a lower version than its nodes support.
    let has_begun = status.cluster_version > 0 || versions().any(|it| it < newest);
    let progress = match versions().filter(|it| *it == newest).count() {
        _ if !has_begun || newest <= cluster_version(status) => return None,
        count if count == status.nodes.len() => "All nodes are upgraded".to_owned(),
        count => format!("{count} of {} nodes are up and upgraded", status.nodes.len()),
    };
    Some(format!("{progress}, and the upgrade is not finalized. See `treering upgrade status`."))
}

/// Returns whether `node` runs a release that lacks the cluster version.
pub(crate) fn is_too_old(status: &StatusResponse, node: &NodeStatus) -> bool {
    supported_version(node).is_some_and(|it| it < status.cluster_version)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(cluster_version: u32, nodes: &[(&str, u32)]) -> StatusResponse {
        let nodes = nodes.iter().map(|&(version, supported_version)| NodeStatus {
            version: version.to_owned(),
            supported_version,
            ..NodeStatus::default()
        });
        StatusResponse { cluster_version, nodes: nodes.collect(), ..StatusResponse::default() }
    }

    #[test]
    fn upgrade_is_described_from_its_first_node_until_it_is_finalized() {
        let (old, new, down) = (("0.3.0", 0), ("0.4.0", 4), ("", 0));
        for (version, nodes, start) in [
            (0, [old, down], ""),
            (0, [old, ("0.4.0", 0)], "1 of 2"),
            (3, [old, new], "1 of 2"),
            (3, [new, new], "All nodes"),
            (4, [new, down], ""),
        ] {
            let text = describe(&status(version, &nodes)).unwrap_or_default();
            assert!(text.starts_with(start) && text.is_empty() == start.is_empty(), "{text}");
        }
    }

    #[test]
    fn node_is_too_old_only_after_the_upgrade_is_finalized() {
        for (version, expected) in [(3, [false; 3]), (4, [true, false, false])] {
            let status = status(version, &[("0.3.0", 0), ("0.4.0", 4), ("", 0)]);
            assert!(status.nodes.iter().map(|node| is_too_old(&status, node)).eq(expected));
        }
    }
}
