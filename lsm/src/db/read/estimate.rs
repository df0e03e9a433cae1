//! Estimates the size of a key range without reading its data. Uses the key ranges and counts in
//! the manifest, and the indexes of the tables that straddle the range's bounds.

use crate::base::error::Result;
use crate::base::key::KeyspaceId;
use crate::db::state::DbInner;
use crate::version::table::Table;

/// The approximate size of a key range in the tables, excluding memtables. Returned by
/// [`Keyspace::estimate`](crate::Keyspace::estimate).
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Estimate {
    /// The size on disk in bytes, after compression.
    pub file_bytes: u64,
    /// The number of entries, including old versions and tombstones.
    pub entries: u64,
}

impl DbInner {
    /// See [`Keyspace::estimate`](crate::Keyspace::estimate).
    pub(crate) fn estimate(
        &self,
        keyspace: KeyspaceId,
        lower: Option<&[u8]>,
        upper: Option<&[u8]>,
    ) -> Result<Estimate> {
        self.health.check_open()?;
        let read_state = self.current.state_full();
        let mut estimate = Estimate::default();
        let Some(version) = read_state.version(keyspace) else {
            return Err(self.keyspace_dropped_error(keyspace));
        };
        for table in version.levels().iter().flat_map(|level| level.tables()) {
            let start_offset = lower.map_or(Ok(0), |key| bytes_below(table, key))?;
            // The data blocks end where the table's tail (its metadata) starts.
            let data_bytes = table.info().tail_offset;
            let end_offset = upper.map_or(Ok(data_bytes), |key| bytes_below(table, key))?;
            let fraction =
                end_offset.saturating_sub(start_offset) as f64 / data_bytes.max(1) as f64;
            estimate.file_bytes += (table.info().total_bytes() as f64 * fraction) as u64;
            estimate.entries += (table.info().entry_count as f64 * fraction) as u64;
        }
        Ok(estimate)
    }
}

/// Returns the total size of the table's data blocks that precede the block that may contain `key`.
fn bytes_below(table: &Table, key: &[u8]) -> Result<u64> {
    let info = table.info();
    if key <= &info.smallest[..] {
        return Ok(0);
    }
    if key > &info.largest[..] {
        return Ok(info.tail_offset);
    }
    let handle = table.reader()?.locate(key)?;
    Ok(handle.map_or(info.tail_offset, |handle| u64::from(handle.offset)))
}
