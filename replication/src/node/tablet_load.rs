//! The node's interface for measuring the load of its tablets.

use super::Node;
use crate::balance::Traffic;

impl Node {
    /// Returns the requests that this node has served as a replica since the last call. They
    /// exclude [direct reads](Node::direct_reads), which the driver counts itself.
    pub fn take_traffic(&mut self) -> Traffic {
        std::mem::take(&mut self.local_load.traffic)
    }
}
