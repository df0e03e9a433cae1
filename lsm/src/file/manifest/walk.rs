//! Reads a possibly corrupt manifest for inspection and repair.
//!
//! [`read`](super::read) decides whether a database can be opened, and fails on any corruption.
//! [`walk`] instead returns every record up to the first invalid one, with its offset, and the
//! reason for stopping. Tools use it to display a corrupt manifest and to salvage its edits.
//!
//! Every returned record has passed a checksum that covers the manifest number and the record's
//! offset.

use super::{
    Current, HEADER_BYTES, MANIFEST_BYTES_MAX, RECORD_HEADER_BYTES, Record, check_header, current,
    decode_record, read_file,
};
use crate::base::error::{Error, Result};
use crate::base::key::FileNumber;
use crate::file::name;
use crate::format::edit::VersionEdit;
use crate::io::Disk;
use std::path::Path;
use std::sync::Arc;

/// A valid manifest record.
#[derive(Clone, Debug, PartialEq)]
pub struct WalkedRecord {
    /// File offset of the record.
    pub offset: u64,
    /// The manifest was durable below this offset when the record was written.
    pub durable: u64,
    /// The version edit, or `None` for a mark record.
    pub edit: Option<VersionEdit>,
}

/// The readable contents of a manifest.
#[derive(Clone, Debug)]
pub struct WalkResult {
    /// The format version in the header.
    pub format_version: u32,
    /// The records, oldest first.
    pub records: Vec<WalkedRecord>,
    /// End offset of the last record.
    pub end: u64,
    /// Size of the file.
    pub file_bytes: u64,
    /// The corruption that was found. `None` if the manifest is intact or only has a torn tail.
    pub corruption: Option<Error>,
}

/// Reads the valid records of manifest `number` in `directory`. `durable` is the durable length
/// recorded in `CURRENT`, or 0 if unknown.
///
/// # Errors
/// [`Error::Corruption`] if the file is missing or has an invalid header, [`Error::NewerFormat`],
/// [`Error::Io`].
pub fn walk(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    number: FileNumber,
    durable: u64,
) -> Result<WalkResult> {
    walk_file(disk, &name::manifest(directory, number), number, durable)
}

/// Like [`walk`], for the file at `path`, which may be the manifest's mirror.
///
/// # Errors
/// Same as [`walk`].
pub fn walk_file(
    disk: &Arc<dyn Disk>,
    path: &Path,
    number: FileNumber,
    durable: u64,
) -> Result<WalkResult> {
    let bytes = read_file(disk, path, MANIFEST_BYTES_MAX)?
        .ok_or_else(|| Error::corruption(path, 0, "the manifest does not exist"))?;
    walk_copies(path, number, durable, &bytes, &[])
}

/// Like [`walk`], but takes the header and the records that are invalid or missing from the
/// manifest's mirror. The manifest may also be unreadable.
///
/// # Errors
/// Same as [`walk`], if the mirror cannot replace what is lost.
pub fn walk_with_mirror(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    number: FileNumber,
    durable: u64,
) -> Result<WalkResult> {
    let paths = name::manifest_files(directory, number);
    match paths.each_ref().map(|path| read_file(disk, path, MANIFEST_BYTES_MAX)) {
        [bytes, Ok(Some(mirror))] => {
            let bytes = bytes.ok().flatten().unwrap_or_default();
            walk_copies(&paths[0], number, durable, &bytes, &mirror)
        }
        _ => walk(disk, directory, number, durable),
    }
}

fn walk_copies(
    path: &Path,
    number: FileNumber,
    durable: u64,
    bytes: &[u8],
    mirror: &[u8],
) -> Result<WalkResult> {
    let format_version = check_header(path, number, bytes)
        .or_else(|error| check_header(path, number, mirror).map_err(|_| error))?;
    let mut records = Vec::new();
    let mut offset = HEADER_BYTES;
    let mut corruption = None;
    let decode = |offset: usize| {
        [bytes, mirror].into_iter().find_map(|it| decode_record(number, offset, it.get(offset..)?))
    };
    while let Some(record @ Record { durable, payload, .. }) = decode(offset) {
        match record.edit(path, offset) {
            Ok(edit) => records.push(WalkedRecord { offset: offset as u64, durable, edit }),
            Err(error) => {
                corruption = Some(error);
                break;
            }
        }
        offset += RECORD_HEADER_BYTES + payload.len();
    }
    let end = offset as u64;
    let later_records = (offset + 1..bytes.len().max(mirror.len())).filter_map(decode);
    let durable_end = later_records.map(|record| record.durable).max().unwrap_or(0).max(durable);
    if corruption.is_none() && durable_end > end {
        let detail = format!(
            "the records end here, but the manifest was durable up to offset {durable_end}"
        );
        corruption = Some(Error::corruption(path, end, detail));
    }
    if corruption.is_none() && records.iter().all(|record| record.edit.is_none()) {
        corruption = Some(Error::corruption(path, end, "the manifest has no readable edit"));
    }
    Ok(WalkResult { format_version, records, end, file_bytes: bytes.len() as u64, corruption })
}

/// Returns the manifest number and durable length stored in `CURRENT`, or `None` if `CURRENT` does
/// not exist.
///
/// # Errors
/// [`Error::Corruption`] if `CURRENT` is corrupt, [`Error::Io`].
pub fn read_current(disk: &Arc<dyn Disk>, directory: &Path) -> Result<Option<(FileNumber, u64)>> {
    let contents = current(disk, directory)?;
    Ok(contents.map(|Current { number, durable_length }| (number, durable_length)))
}
