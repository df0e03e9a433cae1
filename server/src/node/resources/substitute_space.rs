//! The disk space that a node offers as a substitute in sloppy quorums.

use std::path::Path;
use treering_dataplane::base::error::{Error, Result};

/// The share of the file system, in percent. The rest stays available for the node's own replicas.
const SHARE_PERCENT: u64 = 10;

/// Returns the limit on the records that a node with this data directory holds for other nodes.
pub(crate) fn limit_bytes(data: &Path) -> Result<u64> {
    let stats = rustix::fs::statvfs(data).map_err(|error| Error::file(data)(error.into()))?;
    Ok(stats.f_blocks.saturating_mul(stats.f_frsize) / 100 * SHARE_PERCENT)
}
