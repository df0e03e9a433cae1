//! The load that each node reports to the others.

use serde::{Deserialize, Serialize};

/// A node's load, averaged over the last few seconds.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct NodeLoad {
    /// CPU use, in thousandths of the node's capacity. It can exceed 1000.
    pub cpu_permille: u32,
    /// The reads and writes per second that the node serves as a replica.
    pub requests_per_s: u32,
    /// The requests per second that the node rejects as overloaded.
    pub rejected_per_s: u32,
    /// The share of `requests_per_s` that goes to the busiest partition key, in thousandths.
    pub hot_key_permille: u32,
    /// The size of the node's data on disk.
    pub disk_used_bytes: u64,
    /// `disk_used_bytes` plus the free space of the file system.
    pub disk_capacity_bytes: u64,
}
