//! Checks that a closed database has no orphaned files. Its directory may contain only the tables
//! and blob files in its manifest, one manifest and its mirror, a few WAL segments, and the files
//! that every database has.

#![allow(clippy::disallowed_methods, reason = "inspects the directory independently of the engine")]

use crate::runner::TestFailure;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use treering_lsm::file::blob;
use treering_lsm::file::name::{FileKind, parse};
use treering_lsm::format::blob::HEADER_BYTES;
use treering_lsm::io::Disk;
use treering_lsm::io::posix::PosixDisk;
use treering_lsm::{KeyspaceStats, Stats};

/// The maximum number of WAL segments in a closed database, including those kept for reuse.
const SEGMENTS_MAX: usize = 8;

/// Checks the directory of a closed database, and returns the total size of its files in bytes.
/// `stats` must have been taken just before the close, with background work finished.
///
/// # Errors
/// Fails if a file is unexpected or missing.
pub fn check_directory(directory: &Path, stats: &Stats) -> Result<u64, TestFailure> {
    let to_failure = |error: std::io::Error| format!("{}: {error}", directory.display());
    let disk: Arc<dyn Disk> = Arc::new(PosixDisk::new());
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let (mut bytes, mut table_bytes, mut blob_bytes) = (0, 0, 0);
    for entry in fs::read_dir(directory).map_err(to_failure)? {
        let entry = entry.map_err(to_failure)?;
        let size = entry.metadata().map_err(to_failure)?.len();
        bytes += size;
        let name = entry.file_name().to_string_lossy().into_owned();
        let kind = match parse(&name) {
            Some(FileKind::Blob(number)) => {
                // The manifest does not count the parity record.
                let check = blob::verify(&disk, &entry.path(), number.0);
                blob_bytes += check.map_err(|error| error.to_string())?.bytes;
                "blob"
            }
            Some(FileKind::Table(_)) => {
                table_bytes += size;
                "table"
            }
            Some(FileKind::Wal(_)) => "segment",
            Some(FileKind::Manifest(_)) => "manifest",
            Some(FileKind::Mirror(_)) => "mirror",
            Some(FileKind::Lock | FileKind::Current | FileKind::Ring | FileKind::Ballast) => {
                "other"
            }
            Some(
                FileKind::Temporary | FileKind::InfoLog | FileKind::Changes(_) | FileKind::Mark(_),
            )
            | None => {
                return Err(format!("orphaned file {name}"));
            }
        };
        *counts.entry(kind).or_default() += 1;
    }
    let count = |kind: &str| counts.get(kind).copied().unwrap_or(0);
    let levels = || stats.keyspaces.iter().flat_map(|keyspace| &keyspace.levels);
    let listed_tables: u64 = levels().map(|level| level.files).sum();
    let sum = |field: fn(&KeyspaceStats) -> u64| stats.keyspaces.iter().map(field).sum::<u64>();
    let (listed_blobs, listed_blob_bytes) =
        (sum(|keyspace| keyspace.blob_files), sum(|keyspace| keyspace.blob_file_bytes));
    if count("blob") as u64 != listed_blobs || blob_bytes != listed_blob_bytes {
        return Err(format!(
            "the manifest lists {listed_blobs} blob files with {listed_blob_bytes} bytes, but the \
             directory has {} with {blob_bytes} bytes",
            count("blob")
        ));
    }
    // The size of a level includes the values that its tables point to.
    let referenced_bytes = blob_bytes
        - listed_blobs * HEADER_BYTES as u64
        - sum(|keyspace| keyspace.blob_garbage_bytes);
    let listed_bytes = levels().map(|level| level.bytes).sum::<u64>() - referenced_bytes;
    if count("table") as u64 != listed_tables || table_bytes != listed_bytes {
        return Err(format!(
            "the manifest lists {listed_tables} tables with {listed_bytes} bytes, but the \
             directory has {} with {table_bytes} bytes",
            count("table")
        ));
    }
    if count("manifest") != 1 || count("mirror") > 1 || count("segment") > SEGMENTS_MAX {
        return Err(format!("unexpected numbers of files: {counts:?}"));
    }
    Ok(bytes)
}
