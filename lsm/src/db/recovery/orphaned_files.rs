//! Compares the files in the database directory with the manifest during open. Detects missing
//! tables, and removes orphaned files, which the manifest does not reference.

use crate::base::error::{Error, IoContext, Result};
use crate::base::key::{FileNumber, SequenceNumber};
use crate::base::limits::{NUMBER_MAX, NUMBER_SHARE_MAX};
use crate::file::manifest;
use crate::file::name::{self, DataFile, FileKind};
use crate::io::Disk;
use crate::job::output::remove_files;
use crate::version::set::VersionSet;
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Returns the first sequence number of each change file, in ascending order.
pub(super) fn list_change_files(
    disk: &Arc<dyn Disk>,
    directory: &Path,
) -> Result<Vec<SequenceNumber>> {
    let names = disk.list(directory).context("list", directory)?;
    let first_sequence = |name: &String| match name::parse(name) {
        Some(FileKind::Changes(first_sequence)) => Some(first_sequence),
        _ => None,
    };
    let mut first_sequences: Vec<SequenceNumber> =
        names.iter().filter_map(first_sequence).collect();
    first_sequences.sort_unstable();
    Ok(first_sequences)
}

/// Removes the change files that start after the sequence number `live_through`.
pub(super) fn remove_change_files_after(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    live_through: SequenceNumber,
) -> Result<()> {
    let is_obsolete = |kind| matches!(kind, FileKind::Changes(first) if first > live_through);
    remove_matching(disk, directory, &is_obsolete).map(drop)
}

/// Returns the highest file number in the directory. New files are numbered above it,
/// so they never overwrite an orphan from a crash.
pub(crate) fn highest_file_number(disk: &Arc<dyn Disk>, directory: &Path) -> Result<u64> {
    let names = disk.list(directory).context("list", directory)?;
    let mut highest = 0;
    for name in names {
        let (number, is_wal_segment) = match name::parse(&name) {
            Some(
                FileKind::Table(number)
                | FileKind::Blob(number)
                | FileKind::Manifest(number)
                | FileKind::Mirror(number),
            ) => (number.0, false),
            Some(FileKind::Wal(slot)) => (slot, true),
            _ => continue,
        };
        // Numbering continues from the highest number, so reject one that leaves too little room.
        if number > NUMBER_MAX / NUMBER_SHARE_MAX {
            let detail =
                "the file number is implausibly large; move the file out of the database directory";
            return Err(Error::corruption(&directory.join(name), 0, detail));
        }
        if !is_wal_segment {
            highest = highest.max(number);
        }
    }
    Ok(highest)
}

/// Checks that every table and blob file in the manifest exists.
///
/// Opening the database does not open any table, but it does delete the tables that the manifest
/// does not list. If the manifest were truncated, those would be the live tables, and the listed
/// ones would be missing. This check detects that case before anything is deleted.
pub(crate) fn check_tables(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    versions: &VersionSet,
) -> Result<()> {
    let names = disk.list(directory).context("list", directory)?;
    let existing: HashSet<DataFile> =
        names.iter().filter_map(|name| DataFile::parse(name)).collect();
    let live = live_files(versions);
    // The block cache tells files apart only by their numbers.
    if let Some(file) = live.iter().find(
        |file| matches!(file, DataFile::Blob(number) if live.contains(&DataFile::Table(*number))),
    ) {
        let detail = "the manifest also lists a table with this file's number";
        return Err(Error::corruption(&file.path(directory), 0, detail));
    }
    match live.difference(&existing).min() {
        Some(file) => Err(missing_file_error(*file, directory)),
        None => Ok(()),
    }
}

pub(super) fn missing_file_error(file: DataFile, directory: &Path) -> Error {
    let kind = if matches!(file, DataFile::Table(_)) { "table" } else { "blob file" };
    let detail = format!("the manifest lists this {kind}, but the file is missing");
    Error::corruption(&file.path(directory), 0, detail)
}

fn live_files(versions: &VersionSet) -> HashSet<DataFile> {
    versions.keyspaces().iter().flat_map(|keyspace| keyspace.version.files()).collect()
}

/// Removes temporary files, old manifests, and data files that the current manifest does not list.
pub(super) fn remove_orphaned_files(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    versions: &VersionSet,
    manifest: FileNumber,
) -> Result<()> {
    let live = live_files(versions);
    let is_orphan = |kind| match kind {
        FileKind::Table(number) => !live.contains(&DataFile::Table(number)),
        FileKind::Blob(number) => !live.contains(&DataFile::Blob(number)),
        FileKind::Manifest(number) | FileKind::Mirror(number) => number != manifest,
        kind => kind == FileKind::Temporary,
    };
    remove_matching(disk, directory, &is_orphan).map(drop)
}

/// Removes the outputs of flushes and compactions that a crash interrupted. Returns true if there
/// were any.
///
/// This is safe before a new manifest is durable, because no edit has ever referenced these tables.
/// The inputs of a finished compaction are kept, because the edit that replaces them may not be
/// durable yet.
pub(super) fn remove_unfinished_tables(disk: &Arc<dyn Disk>, directory: &Path) -> Result<bool> {
    let Some(contents) = manifest::read(disk, directory)? else { return Ok(false) };
    let added = contents.edits.iter().flat_map(|edit| &edit.added_tables);
    let referenced_files: HashSet<u64> = added
        .flat_map(|(_, _, info)| {
            info.blob_references.iter().map(|reference| reference.number).chain([info.table_id])
        })
        .collect();
    remove_matching(disk, directory, &|kind| match kind {
        FileKind::Table(number) | FileKind::Blob(number) => !referenced_files.contains(&number.0),
        _ => false,
    })
}

/// Removes the files of `directory` that `is_removed` selects. Returns true if there were any.
pub(super) fn remove_matching(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    is_removed: &dyn Fn(FileKind) -> bool,
) -> Result<bool> {
    let mut names = disk.list(directory).context("list", directory)?;
    names.retain(|name| name::parse(name).is_some_and(is_removed));
    let paths: Vec<PathBuf> = names.iter().map(|name| directory.join(name)).collect();
    remove_files(&**disk, &paths);
    Ok(!paths.is_empty())
}
