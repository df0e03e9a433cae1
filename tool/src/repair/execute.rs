//! Executes a repair plan. The steps are ordered so that a repair that is interrupted at any point
//! can be run again:
//!
//! ```text
//! 1. create lost-<n>, and write the new tables and blob files
//! 2. hard-link every file to be removed into lost-<n>, and sync it
//! 3. if needed, write a new WAL and move it into place
//! 4. write the new manifest, then CURRENT
//! 5. unlink the removed files from the database directory
//! ```
//!
//! The WAL has several files and cannot be replaced atomically. The staging directory of the new
//! WAL therefore serves as a marker, and is removed only after `CURRENT` points to the new
//! manifest. If a later repair finds the marker before that point, it restores the old WAL
//! ([`restore_old_wal`]) and starts over.

use super::Plan;
use super::rewrite::Rewriter;
use super::wal_plan::WalAction;
use crate::blobs::{blob_name, referenced_files};
use crate::database::Database;
use crate::error::{CommandError, CommandResult};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use treering_lsm::base::clock::SystemClock;
use treering_lsm::base::error::IoContext;
use treering_lsm::file::manifest::{ManifestWriter, walk as walk_manifest};
use treering_lsm::file::name::{self, FileKind};
use treering_lsm::file::wal::walk;
use treering_lsm::file::wal::{Wal, WalOptions, WalStart};
use treering_lsm::format::edit::VersionEdit;
use treering_lsm::limits::LEVEL_COUNT;
use treering_lsm::{Error, FormatVersion, Result};

/// Maximum number of `lost-<n>` directories in one database.
const LOST_DIRECTORIES_MAX: u32 = 10_000;
/// Name prefix of the staging directory for a new WAL, inside `lost-<n>`. The number of the new
/// manifest follows it.
const WAL_STAGING_PREFIX: &str = "new-log-";
/// The memtable size from which the options of a rewritten WAL are derived.
const WRITE_BUFFER_BYTES: u64 = 16 << 20;

/// Executes `plan` and returns the path of the new `lost-<n>` directory.
pub(super) fn execute_plan(database: &Database, mut plan: Plan) -> CommandResult<PathBuf> {
    let lost_directory = create_lost_directory(database)?;
    let mut removed_names: BTreeSet<String> =
        plan.lost_files.iter().map(|(name, _)| name.clone()).collect();
    let is_wal_rewritten = matches!(plan.wal.action, WalAction::Rewrite { .. });
    if is_wal_rewritten {
        removed_names.extend(plan.wal.files.iter().cloned());
    }
    write_tables(database, &mut plan, &lost_directory)?;
    // A merge may have dropped the last pointer into a blob file, which the next open would delete.
    let referenced = referenced_files(plan.edit.added_tables.iter().map(|(_, _, info)| info));
    let unreferenced = plan.blobs.intact_files.keys().filter(|file| !referenced.contains_key(file));
    removed_names.extend(unreferenced.map(|&number| blob_name(number)));
    for name in &removed_names {
        let (from, to) = (database.path.join(name), lost_directory.join(name));
        database.disk.hard_link(&from, &to).context("link", &to)?;
    }
    sync(database, &lost_directory)?;
    sync(database, &database.path)?;
    if let WalAction::Rewrite { from } = plan.wal.action {
        rewrite_wal(database, &plan, from, &lost_directory)?;
    }
    ManifestWriter::create(&database.disk, &database.path, plan.manifest_number, &plan.edit)?;
    if is_wal_rewritten {
        remove_directory(
            &lost_directory.join(format!("{WAL_STAGING_PREFIX}{}", plan.manifest_number.0)),
        )?;
    }
    for name in &removed_names {
        // These names may now refer to the new `CURRENT` and the new WAL, which must stay.
        let is_new = *name == name::CURRENT || is_wal_rewritten && plan.wal.files.contains(name);
        if !is_new {
            let path = database.path.join(name);
            match database.disk.remove(&path) {
                // `CURRENT.tmp` may be missing because it was renamed to `CURRENT`.
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(Error::io("remove", &path, error).into());
                }
                _ => {}
            }
        }
    }
    sync(database, &database.path)?;
    Ok(lost_directory)
}

/// Detects a repair that was interrupted while replacing the WAL. Returns its `lost-<n>` directory,
/// which holds the old WAL, and the staging directory inside it.
pub(crate) fn find_interrupted_repair(database: &Database) -> Result<Option<(PathBuf, PathBuf)>> {
    // A corrupt `CURRENT` cannot be the one that the repair wrote.
    let current_manifest =
        walk_manifest::read_current(&database.disk, &database.path).ok().flatten();
    for entry in database.entries()?.iter().filter(|entry| entry.name.starts_with("lost-")) {
        let lost_directory = database.path.join(&entry.name);
        let names = database.disk.list(&lost_directory).context("list", &lost_directory)?;
        let staging_directory = names.iter().find_map(|name| {
            let number: u64 = name.strip_prefix(WAL_STAGING_PREFIX)?.parse().ok()?;
            current_manifest
                .is_none_or(|(current, _)| current.0 < number)
                .then(|| lost_directory.join(name))
        });
        if let Some(staging_directory) = staging_directory {
            return Ok(Some((lost_directory, staging_directory)));
        }
    }
    Ok(None)
}

/// Restores the old WAL from `lost_directory` after an interrupted repair. It is safe to run again
/// if it is itself interrupted.
pub(super) fn restore_old_wal(
    database: &Database,
    lost_directory: &Path,
    staging_directory: &Path,
) -> Result<()> {
    let disk = &database.disk;
    let list_wal_files = |directory: &Path| -> Result<Vec<String>> {
        let mut names = disk.list(directory).context("list", directory)?;
        names.retain(|name| matches!(name::parse(name), Some(FileKind::Wal(_) | FileKind::Ring)));
        Ok(names)
    };
    let remove_wal_files = |directory: &Path| -> Result<()> {
        list_wal_files(directory)?.into_iter().try_for_each(|name| {
            let path = directory.join(name);
            disk.remove(&path).context("remove", &path)
        })
    };
    remove_wal_files(&database.path)?;
    for name in list_wal_files(lost_directory)? {
        let (from, to) = (lost_directory.join(&name), database.path.join(&name));
        disk.hard_link(&from, &to).context("link", &to)?;
    }
    sync(database, &database.path)?;
    remove_wal_files(staging_directory)?;
    remove_directory(staging_directory)?;
    sync(database, lost_directory)?;
    // The WAL files are back in the database, so remove their links from `lost-<n>`.
    remove_wal_files(lost_directory)
}

fn remove_directory(path: &Path) -> Result<()> {
    match std::fs::remove_dir(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(Error::io("remove", path, error)),
        _ => Ok(()),
    }
}

fn sync(database: &Database, directory: &Path) -> Result<()> {
    database.disk.sync_directory(directory).context("sync", directory)
}

/// Creates `lost-<n>` with the smallest unused number.
fn create_lost_directory(database: &Database) -> CommandResult<PathBuf> {
    let existing_entries = database.entries()?;
    let unused_name = (1..=LOST_DIRECTORIES_MAX)
        .map(|number| format!("lost-{number}"))
        .find(|name| existing_entries.iter().all(|entry| entry.name != *name));
    let Some(name) = unused_name else {
        return CommandError::usage(format!(
            "the database already has {LOST_DIRECTORIES_MAX} lost-N directories; remove some and \
             retry"
        ));
    };
    let path = database.path.join(name);
    database.disk.create_directory(&path).context("create", &path)?;
    Ok(path)
}

/// Writes the rewritten and merged tables, and adds them to the plan's edit.
fn write_tables(database: &Database, plan: &mut Plan, lost_directory: &Path) -> Result<()> {
    let first_number = plan.manifest_number.0 + 1;
    let version = plan.edit.format_version.unwrap_or(FormatVersion::V3);
    let mut rewriter =
        Rewriter::new(database, &plan.blobs.intact_files, lost_directory, first_number, version);
    let VersionEdit { keyspaces, added_tables, .. } = &mut plan.edit;
    let options: std::collections::BTreeMap<_, _> =
        keyspaces.iter().map(|record| (record.id, &record.options)).collect();
    for table @ (keyspace, level, info) in &plan.placement.rewrites {
        let entry_count = plan.salvaged_counts.get(&info.table_id).unwrap_or(&info.entry_count);
        let info = rewriter.rewrite(table, *entry_count, options[keyspace])?;
        added_tables.push((*keyspace, *level, info));
    }
    for merge in &plan.placement.merges {
        let outputs = rewriter.merge(merge, options[&merge.keyspace])?;
        let last_level = (LEVEL_COUNT - 1) as u8;
        added_tables.extend(outputs.into_iter().map(|info| (merge.keyspace, last_level, info)));
    }
    plan.copied_tables.iter().try_for_each(|info| rewriter.copy_with_values(info))?;
    plan.edit.next_file_number = Some(rewriter.finish()?);
    Ok(())
}

/// Copies the readable WAL records to a new WAL in a staging directory, syncs it, and moves it into
/// the database in place of the old files. Those are already linked in `lost_directory`.
fn rewrite_wal(
    database: &Database,
    plan: &Plan,
    from: WalStart,
    lost_directory: &Path,
) -> Result<()> {
    let staging_directory =
        lost_directory.join(format!("{WAL_STAGING_PREFIX}{}", plan.manifest_number.0));
    database.disk.create_directory(&staging_directory).context("create", &staging_directory)?;
    sync(database, lost_directory)?;
    let options = WalOptions::for_write_buffer(WRITE_BUFFER_BYTES, Arc::new(SystemClock::new()));
    let wal = Wal::create(&database.disk, &staging_directory, options, plan.wal.start, &[])?;
    let append_record =
        |(sequence, count, batch): (u64, u32, Vec<u8>)| wal.append(sequence, count, &[&batch]);
    // Hold each record, as (sequence number, operation count, batch), back until the next one is
    // read. If the next one reuses its sequence numbers, its append had failed and the Cancel
    // fragment that revokes it was lost, so drop it.
    let mut pending: Option<(u64, u32, Vec<u8>)> = None;
    walk::walk(&database.disk, &database.path, from, &mut |record| {
        let current = (record.sequence, record.count, record.batch.to_vec());
        match pending.replace(current) {
            Some(previous) if previous.0 + u64::from(previous.1) <= record.sequence => {
                append_record(previous).map(drop)
            }
            _ => Ok(()),
        }
    })?;
    pending.map(append_record).transpose()?;
    wal.close()?;
    drop(wal);
    for name in &plan.wal.files {
        let path = database.path.join(name);
        database.disk.remove(&path).context("remove", &path)?;
    }
    let names = database.disk.list(&staging_directory).context("list", &staging_directory)?;
    for name in names {
        if let Some(FileKind::Wal(_) | FileKind::Ring) = name::parse(&name) {
            let (from, to) = (staging_directory.join(&name), database.path.join(&name));
            database.disk.rename(&from, &to).context("rename", &from)?;
        }
    }
    sync(database, &database.path)
}
