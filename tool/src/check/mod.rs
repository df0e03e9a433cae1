//! The `check` command: verifies `CURRENT`, the manifest, every table and blob file, the WAL and
//! the change files (flushed commits retained for the change feed) of a closed database, without
//! modifying it. `live::check` is its counterpart for an open database.

mod blob_files;

use crate::blobs::referenced_files;
use crate::database::{Database, DirectoryEntry, file_name};
use crate::error::{CommandResult, Verdict};
use crate::manifest::Manifest;
use crate::progress::Progress;
use crate::repair::execute::find_interrupted_repair;
use crate::report::{self, format_bytes, format_count};
use crate::verify::read_changes;
use blob_files::BlobTotals;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use treering_lsm::base::key::FileNumber;
use treering_lsm::file::manifest::walk;
use treering_lsm::file::name::{self, FileKind};
use treering_lsm::file::wal::{self, RecordOrder, Recovered};
use treering_lsm::format::batch::BatchReader;
use treering_lsm::format::table_info::TableInfo;
use treering_lsm::io::Disk;
use treering_lsm::{Error, FormatVersion};

const UNCHECKED_ADVICE: &str = "`treering-tool repair --dry-run` reads all files";

/// The results of a check.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// The corruption that was found, including tables that could not be read.
    pub(crate) errors: Vec<Error>,
    /// Descriptions of the files that are not part of the database: obsolete files, which the next
    /// open deletes, and unrecognized files.
    pub(crate) orphans: Vec<String>,
    /// Lost redundancy, and the checks that corruption has prevented.
    warnings: Vec<String>,
    table_count: u64,
    entry_count: u64,
    table_bytes: u64,
    blobs: BlobTotals,
    wal: Recovered,
}

/// Runs the `check` command.
pub(crate) fn run(
    directory: &Path,
    disk: Arc<dyn Disk>,
    json: bool,
    out: &mut dyn Write,
) -> CommandResult {
    let database = lock_database(directory, disk)?;
    let findings = check(&database)?;
    let is_intact = findings.errors.is_empty();
    if json {
        let document = json!({
            "verdict": if is_intact { "sound" } else { "damaged" },
            "tables": findings.table_count,
            "entries": findings.entry_count,
            "table_bytes": findings.table_bytes,
            "blob_files": findings.blobs.files,
            "blob_file_bytes": findings.blobs.bytes,
            "blob_values": findings.blobs.values,
            "lost_blob_values": findings.blobs.lost_values,
            "log_records": findings.wal.records,
            "log_torn_tail": findings.wal.torn_tail,
            "damage": findings.errors.iter().map(report::error_json).collect::<Vec<_>>(),
            "strays": findings.orphans,
            "warnings": findings.warnings,
        });
        writeln!(out, "{document}")?;
        return Ok(Verdict::intact_if(is_intact));
    }
    for error in &findings.errors {
        writeln!(out, "corrupt: {}", report::error_line(error))?;
    }
    for warning in &findings.warnings {
        writeln!(out, "warning: {warning}")?;
    }
    for orphan in &findings.orphans {
        writeln!(out, "orphaned file: {orphan}")?;
    }
    let torn_tail_text = if findings.wal.torn_tail { ", followed by a torn tail" } else { "" };
    writeln!(
        out,
        "{}, {}, {} in tables; {} in the WAL{torn_tail_text}",
        format_count(findings.table_count, if is_intact { "table" } else { "intact table" }),
        format_count(findings.entry_count, "entry"),
        format_bytes(findings.table_bytes),
        format_count(findings.wal.records, "record"),
    )?;
    let BlobTotals { files, bytes, values, .. } = findings.blobs;
    if files + values > 0 {
        writeln!(
            out,
            "{}, {}; {} that the intact tables point to",
            format_count(files, "intact blob file"),
            format_bytes(bytes),
            format_count(values, "readable value"),
        )?;
    }
    match is_intact {
        true => writeln!(out, "OK: {}", directory.display())?,
        false => writeln!(
            out,
            "CORRUPT: {}: {} found; see docs/developing/durability.md for how to recover",
            directory.display(),
            format_count(findings.errors.len() as u64, "error")
        )?,
    }
    Ok(Verdict::intact_if(is_intact))
}

/// Locks the database in `directory` for a check or a repair. Fails for an unfinished restore or
/// checkpoint, which a repair would turn into a database that lacks most of its data.
pub(crate) fn lock_database(directory: &Path, disk: Arc<dyn Disk>) -> CommandResult<Database> {
    let mut database = Database::open(directory)?;
    database.disk = database.unreadable_files.record(disk);
    database.lock()?;
    Ok(database)
}

/// Checks the whole database. Corruption is returned in the findings, not as an error.
pub(crate) fn check(database: &Database) -> CommandResult<Findings> {
    let mut findings = check_files(database)?;
    findings.errors.splice(..0, database.unreadable_files.errors());
    Ok(findings)
}

fn check_files(database: &Database) -> CommandResult<Findings> {
    let mut findings = Findings::default();
    if let Some((lost_directory, _)) = find_interrupted_repair(database)? {
        let detail = "a repair was interrupted and the original WAL is in this directory; run \
             `treering-tool repair` to restore it and start over";
        findings.errors.push(Error::corruption(&lost_directory, 0, detail));
    }
    let Some(manifest) = check_manifest(database, &mut findings)? else {
        findings.warnings.push(format!("no other file was checked; {UNCHECKED_ADVICE}"));
        return Ok(findings);
    };
    check_levels(database, &manifest, &mut findings);
    let intact_tables = check_tables(database, &manifest, &mut findings);
    findings.blobs =
        blob_files::check(database, &manifest.state, &intact_tables, &mut findings.errors)?;
    if manifest.contents.corruption.is_some() {
        // The lost part may name any file, and a later start of the WAL.
        return Ok(findings);
    }
    let is_wal_intact = check_wal(database, &manifest, &mut findings)?;
    let entries = database.entries()?;
    for entry in &entries {
        let Some(FileKind::Changes(first_sequence)) = entry.kind else { continue };
        if first_sequence <= manifest.state.change_log_sequence {
            findings.errors.extend(read_changes(database, first_sequence).err());
        }
    }
    // An error of the WAL can mean that the manifest is outdated, and no open deletes files then.
    if is_wal_intact {
        let blob_files = referenced_files(manifest.state.tables().map(|(_, _, info)| info));
        let describe = |entry| describe_orphan(entry, &manifest, &blob_files);
        findings.orphans = entries.iter().filter_map(describe).collect();
    }
    Ok(findings)
}

/// Checks `CURRENT`, the manifest and its mirror. Returns the manifest if any of it is readable.
fn check_manifest(database: &Database, findings: &mut Findings) -> CommandResult<Option<Manifest>> {
    let manifest = match Manifest::read_current(database) {
        Ok(manifest) => manifest,
        Err(Error::NotADatabase { detail, .. }) => {
            let path = database.path.join(name::CURRENT);
            findings.errors.push(Error::corruption(&path, 0, detail));
            return Ok(None);
        }
        Err(error @ Error::Corruption { .. }) => {
            findings.errors.push(error);
            return Ok(None);
        }
        Err(error) => return Err(error.into()),
    };
    if let Some(error) = &manifest.contents.corruption {
        findings.errors.push(error.clone());
        findings.warnings.push(format!(
            "the WAL, the change files and the files that the rest of the manifest lists were not \
             checked; {UNCHECKED_ADVICE}"
        ));
    } else if manifest.contents.format_version >= FormatVersion::V4.number() {
        // A power failure can leave the mirror incomplete, so this is not an error.
        let path = name::mirror(&database.path, manifest.number);
        let mirror = walk::walk_file(&database.disk, &path, manifest.number, 0);
        if !mirror.is_ok_and(|it| it.corruption.is_none() && it.end == manifest.contents.end) {
            findings.warnings.push(format!(
                "{} is not a complete copy of the manifest; the next open replaces it",
                file_name(&path)
            ));
        }
    }
    Ok(Some(manifest))
}

/// Checks the manifest for overlapping tables, duplicate tables and out-of-range sequence numbers.
fn check_levels(database: &Database, manifest: &Manifest, findings: &mut Findings) {
    let path = name::manifest(&database.path, manifest.number);
    let mut add_error = |detail: String| findings.errors.push(Error::corruption(&path, 0, detail));
    let state = &manifest.state;
    for (keyspace, level, left, right) in state.overlaps() {
        add_error(format!(
            "tables {left} and {right} overlap in L{level} of keyspace {keyspace:?}"
        ));
    }
    let mut table_ids = BTreeSet::new();
    for (keyspace, level, table) in state.tables() {
        if !table_ids.insert(table.table_id) {
            let name = &keyspace.record.name;
            add_error(format!(
                "table {} is listed a second time, in L{level} of keyspace {name:?}",
                table.table_id
            ));
        }
        if table.sequence_max > state.last_sequence {
            add_error(format!(
                "table {} contains sequence number {}, but the manifest's last sequence number is \
                 {}",
                table.table_id, table.sequence_max, state.last_sequence
            ));
        }
    }
}

/// Checks every table in the manifest, and returns the intact ones.
fn check_tables<'a>(
    database: &Database,
    manifest: &'a Manifest,
    findings: &mut Findings,
) -> Vec<&'a TableInfo> {
    let mut intact_tables = Vec::new();
    let total = manifest.state.tables().map(|(_, _, table)| table.file_bytes).sum();
    let progress = Progress::new("checking", total);
    for (keyspace, _, info) in manifest.state.tables() {
        let path = name::table(&database.path, FileNumber(info.table_id));
        progress.set_file(&format!("{:06}.sst", info.table_id));
        match check_table(database, info, keyspace.record.id.0) {
            Ok(()) => {
                intact_tables.push(info);
                findings.table_count += 1;
                findings.entry_count += info.entry_count;
                findings.table_bytes += info.file_bytes;
            }
            Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
                let detail = "the table is listed in the manifest, but the file does not exist";
                findings.errors.push(Error::corruption(&path, 0, detail));
            }
            // Report read errors as corruption too, and continue with the remaining tables.
            Err(error) => findings.errors.push(error),
        }
        progress.add(info.file_bytes);
    }
    intact_tables
}

/// Checks that a table matches its manifest entry, and verifies all of its contents.
fn check_table(database: &Database, info: &TableInfo, keyspace: u32) -> Result<(), Error> {
    let reader = database.open_table_with_info(info)?;
    let table_keyspace = reader.properties().keyspace;
    // An ingested file was written without knowing its keyspace.
    if table_keyspace != keyspace && info.ingested.is_none() {
        let path = name::table(&database.path, FileNumber(info.table_id));
        let detail = format!(
            "the table belongs to keyspace {table_keyspace}, but the manifest lists it in keyspace \
             {keyspace}"
        );
        return Err(Error::corruption(&path, info.tail_offset, detail));
    }
    reader.verify().map(drop)
}

/// Returns true if the WAL is intact.
fn check_wal(
    database: &Database,
    manifest: &Manifest,
    findings: &mut Findings,
) -> CommandResult<bool> {
    let start = manifest.state.wal_start;
    let keyspace_count = manifest.state.id_count();
    let path = &database.path;
    let mut order = RecordOrder::default();
    let apply = &mut |sequence: u64, count: u32, batch: &[u8]| {
        let corruption = |detail: String| {
            let detail = format!("WAL record with sequence number {sequence}: {detail}");
            Err(Error::corruption(path, 0, detail))
        };
        if let Err(detail) = order.check_next(sequence, count) {
            return corruption(detail);
        }
        for item in BatchReader::new(batch, count) {
            match item {
                Err(error) => return corruption(error.detail.to_owned()),
                Ok(operation) if u64::from(operation.keyspace.0) >= keyspace_count => {
                    return corruption(format!("keyspace {} does not exist", operation.keyspace.0));
                }
                Ok(_) => {}
            }
        }
        Ok(())
    };
    match wal::recover(&database.disk, path, start, manifest.state.durable_lsn, apply) {
        Ok(recovered) => findings.wal = recovered,
        Err(error @ (Error::Corruption { .. } | Error::NewerFormat { .. })) => {
            findings.errors.push(error);
            return Ok(false);
        }
        Err(error) => return Err(error.into()),
    }
    Ok(true)
}

/// Returns the file's name and the reason if it is not part of the database, or `None` if it is.
fn describe_orphan(
    entry: &DirectoryEntry,
    manifest: &Manifest,
    blob_files: &BTreeMap<u64, Vec<u64>>,
) -> Option<String> {
    let name = &entry.name;
    match entry.kind {
        Some(FileKind::Table(number))
            if !manifest.state.tables().any(|(_, _, table)| table.table_id == number.0) =>
        {
            Some(format!("{name} (not listed in the manifest; the next open deletes it)"))
        }
        Some(FileKind::Blob(number)) if !blob_files.contains_key(&number.0) => {
            Some(format!("{name} (no table refers to it; the next open deletes it)"))
        }
        Some(FileKind::Manifest(number) | FileKind::Mirror(number))
            if number != manifest.number =>
        {
            Some(format!("{name} (not the current manifest; the next open deletes it)"))
        }
        Some(FileKind::Changes(first_sequence))
            if first_sequence > manifest.state.change_log_sequence =>
        {
            Some(format!("{name} (not recorded in the manifest; the next open deletes it)"))
        }
        Some(FileKind::Temporary) => {
            Some(format!("{name} (incomplete temporary file; the next open deletes it)"))
        }
        None if name.starts_with("lost-") => {
            Some(format!("{name} (the files that a repair has removed; ignored)"))
        }
        None => Some(format!("{name} (not a database file; ignored)")),
        Some(_) => None,
    }
}
