//! The features that each peer supports.
//!
//! Heartbeats imply no version above 3, so only the cluster version can enable a later feature. An
//! upgraded peer may still return to its earlier release.

use super::Peers;
use crate::base::ids::NodeId;
use crate::cluster::{ClusterVersion, Feature};

impl Peers {
    /// Sets the cluster version, and a version that all nodes have reported.
    pub(crate) fn set_versions(&mut self, cluster: ClusterVersion, common: ClusterVersion) {
        (self.cluster_version, self.common_version) = (cluster, common.max(cluster));
    }

    /// Returns whether every node supports `feature`.
    #[inline]
    pub(crate) fn all_support(&self, feature: Feature) -> bool {
        self.common_version.allows(feature)
    }

    /// Returns whether `node` is known to support `feature`.
    #[inline]
    pub(crate) fn supports(&self, node: NodeId, feature: Feature) -> bool {
        self.cluster_version.allows(feature)
            || self.reported_version(node).is_some_and(|it| it.allows(feature))
    }

    /// Returns whether `node` is known to lack `feature`.
    pub(crate) fn lacks(&self, node: NodeId, feature: Feature) -> bool {
        !self.supports(node, feature) && self.reported_version(node).is_some()
    }

    fn reported_version(&self, node: NodeId) -> Option<ClusterVersion> {
        self.by_node.get(&node)?.version
    }
}
