//! The node's interface for measuring the load of its tablets, and for limiting their moves.

use super::Node;
use crate::balance::{MoveLimit, Traffic};

impl Node {
    /// Limits the rate at which this node copies and hands off tablets. By default there is no
    /// limit.
    pub fn limit_moves(&mut self, limit: MoveLimit) {
        self.host.shared.moves().set_limit(limit);
    }

    /// Returns the requests that this node has served as a replica since the last call. They
    /// exclude [direct reads](Node::direct_reads), which the driver counts itself, and the
    /// requests of tablet shards.
    pub fn take_traffic(&mut self) -> Traffic {
        self.host.traffic.take()
    }
}
