//! The disk usage that a node reports in its status, load and metrics.

use treering_lsm::{KeyspaceStats, Stats};

/// Returns the total size of the SST and blob files.
pub(crate) fn disk_used_bytes(stats: &Stats) -> u64 {
    // The levels count the values that their tables point to, but not the rest of the blob files.
    let bytes = |keyspace: &KeyspaceStats| {
        keyspace.levels.iter().map(|level| level.bytes).sum::<u64>() + keyspace.blob_garbage_bytes
    };
    stats.keyspaces.iter().map(bytes).sum()
}
