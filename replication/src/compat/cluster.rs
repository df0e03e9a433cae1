//! The released questions about features, which the cluster version now answers.

use crate::cluster::{Cluster, Feature};
use crate::node::Node;

#[doc(hidden)]
impl Cluster {
    pub fn has_extended_raft(&self) -> bool {
        self.allows(Feature::Transactions)
    }
}

#[doc(hidden)]
impl Node {
    pub fn allows_sloppy_quorums(&self) -> bool {
        self.allows(Feature::SloppyQuorums)
    }
}
