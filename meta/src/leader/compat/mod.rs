//! Infers the features of a cluster that has not reached version 3, as 0.2.0 and 0.3.0 do.
//!
//! Those releases store no lower version. Their leaders ask the nodes for theirs instead, and
//! accept other evidence for the nodes that are down.

use crate::net::peers::Peers;
use crate::state::{MetaState, raft_keyspaces};
use treering_replication::autoscale::Record;
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::{Cluster, ClusterVersion, Feature};

/// Returns whether `feature` may be used although the stored version lacks it. `others` are all
/// nodes but the leader.
pub(super) fn allows(
    feature: Feature,
    (state, autoscale): (&MetaState, &Record),
    peers: &Peers,
    others: &[NodeId],
) -> bool {
    let is_exempt = |node: NodeId| match feature {
        // A node that returns with an earlier release stays behind until it is upgraded.
        Feature::Healing => {
            peers.contact(node).version == ClusterVersion::V1 && peers.fitness.is_unreachable(node)
        }
        // A new leader must be able to cancel a drain, or to release a machine that has crashed.
        Feature::Autoscaling => {
            let address = state.addresses.get(&node).map(|address| &address.peer);
            let mut members = autoscale.step.iter().flat_map(|step| &step.members);
            node.0 <= autoscale.last_checked_node
                || members.any(|member| Some(&member.machine.peer_address) == address)
        }
        _ => false,
    };
    let needs_no_raise = feature == Feature::Healing || ClusterVersion::V2.allows(feature);
    needs_no_raise
        && (proven_version(&state.cluster).allows(feature)
            || others.iter().all(|node| is_exempt(*node) || peers.supports(*node, feature)))
}

/// Returns a version that all nodes must have supported for `cluster` to exist.
fn proven_version(cluster: &Cluster) -> ClusterVersion {
    let has_raft = raft_keyspaces::of(cluster).next().is_some();
    if has_raft { Feature::RaftKeyspaces.version() } else { ClusterVersion::V1 }
}

/// Returns the version that a node must support in order to read `cluster`.
pub(super) fn required_version(cluster: &Cluster) -> ClusterVersion {
    let is_healing = !cluster.excluded().is_empty() || !cluster.maintenance().is_empty();
    let inferred = if is_healing { Feature::Healing.version() } else { proven_version(cluster) };
    inferred.max(cluster.version())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::raft_keyspaces::tests::state_with;
    use treering_replication::cluster::{HealingCommand, RAFT};

    #[test]
    fn joining_node_must_support_whatever_the_state_uses() {
        assert_eq!(required_version(&state_with("quorum", 1).cluster), ClusterVersion::V1);
        let mut cluster = state_with(RAFT, 1).cluster;
        assert_eq!(required_version(&cluster), ClusterVersion::V2);
        let command = HealingCommand::SetMaintenance { node: NodeId(1), is_on: true };
        cluster.apply_healing(&command).unwrap();
        assert_eq!(required_version(&cluster), ClusterVersion::V3);
        cluster.raise(ClusterVersion::NEWEST);
        assert_eq!(required_version(&cluster), ClusterVersion::NEWEST);
    }
}
