//! Estimates the disk space that new tables take in addition to their entries.
//!
//! That is little for one keyspace. With hundreds of keyspaces or guard keys, a flush writes as
//! many tables, and their unused blocks can take far more than the data.

use crate::base::disk_blocks::DISK_BLOCK_BYTES;

/// From this number of keyspaces or tables on, the engine avoids small files.
const CROWD_COUNT: u64 = 64;
/// In a crowded database, a job that writes fewer bytes of values than this creates no blob file.
const BLOB_FILE_BYTES_MIN: u64 = 8 * DISK_BLOCK_BYTES;
/// A flush to many tables is not started early while they would average less than this.
const TABLE_BYTES_MIN: u64 = 4 * DISK_BLOCK_BYTES;
/// The entry of a small table in the manifest and its mirror.
const MANIFEST_ENTRY_BYTES: u64 = 512;
/// The copies of a table's first or last key: in the index, the properties, the manifest and its
/// mirror, and in the reserve for their rewrite.
pub(crate) const KEY_COPIES: u64 = 13;
/// The most that a table with short keys adds: the unused part of its last block, the same for its
/// blob file, and the parity of that file.
pub(crate) const TABLE_OVERHEAD_BYTES_MAX: u64 = 3 * DISK_BLOCK_BYTES + MANIFEST_ENTRY_BYTES;

/// The number of tables that the flush of a generation writes.
#[derive(Clone, Copy, Debug, Default)]
pub struct TableCounts {
    /// With the entries that it has.
    pub written: u64,
    /// If further entries reach every keyspace, and every range between guard keys.
    pub possible: u64,
}

/// The entries that are written to one keyspace at once.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Entries {
    pub(crate) count: u64,
    /// The size of their keys and values.
    pub(crate) bytes: u64,
    pub(crate) longest_key_bytes: u64,
}

impl Entries {
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) {
        self.count += 1;
        self.bytes += (key.len() + value.len()) as u64;
        self.longest_key_bytes = self.longest_key_bytes.max(key.len() as u64);
    }

    /// Returns the most tables that the entries form in a keyspace with `guard_count` guard keys.
    pub(crate) fn table_count(&self, guard_count: usize) -> u64 {
        self.count.min(guard_count as u64 + 1)
    }

    /// Returns the space that those tables take in addition to the entries.
    pub(crate) fn overhead_bytes(&self, guard_count: usize, keyspace_count: usize) -> u64 {
        let table_count = self.table_count(guard_count);
        let has_blob_files = separates_values(self.bytes, keyspace_count);
        let blob_blocks = match self.bytes / table_count.max(1) {
            bytes if !has_blob_files || bytes <= self.longest_key_bytes => 0,
            bytes => 1 + u64::from(bytes > DISK_BLOCK_BYTES),
        };
        table_count * ((1 + blob_blocks) * DISK_BLOCK_BYTES + MANIFEST_ENTRY_BYTES)
            + KEY_COPIES * self.bytes.min(table_count * self.longest_key_bytes)
    }
}

/// Returns true if a database has so many keyspaces that the size of their files matters.
pub(crate) fn is_crowded(keyspace_count: usize) -> bool {
    keyspace_count as u64 >= CROWD_COUNT
}

/// Returns false if a job that writes `bytes` keeps even large values in its tables. A later
/// compaction moves them to blob files once the keyspace has grown.
pub(crate) fn separates_values(bytes: u64, keyspace_count: usize) -> bool {
    !is_crowded(keyspace_count) || bytes >= BLOB_FILE_BYTES_MIN
}

/// Returns the size below which memtables that form `table_count` tables are not flushed early.
pub(crate) fn flush_bytes_min(table_count: u64) -> u64 {
    if table_count < CROWD_COUNT { 0 } else { table_count * TABLE_BYTES_MIN }
}
