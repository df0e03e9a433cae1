//! The `verify` command: verifies individual files. A file's name determines its kind.

use crate::blobs;
use crate::database::Database;
use crate::error::{CommandError, CommandResult, Verdict};
use crate::manifest::Manifest;
use crate::progress::Progress;
use crate::report::{self, format_bytes, format_count};
use crate::table::check_line;
use crate::wal::WalFiles;
use serde_json::json;
use std::io::Write;
use std::path::{Path, PathBuf};
use treering_lsm::Error;
use treering_lsm::base::key::FileNumber;
use treering_lsm::file::change_file::ChangeReader;
use treering_lsm::file::manifest::walk as manifest_walk;
use treering_lsm::file::name::{self, FileKind};
use treering_lsm::file::wal::WalStart;
use treering_lsm::file::wal::walk;

/// Runs the `verify` command.
pub(crate) fn run(files: &[PathBuf], json: bool, out: &mut dyn Write) -> CommandResult {
    let total_bytes =
        files.iter().filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum();
    let progress = Progress::new("verifying", total_bytes);
    let mut is_intact = true;
    for file in files {
        progress.set_file(&file.display().to_string());
        let result = verify_file(file);
        progress.add(file.metadata().map_or(0, |metadata| metadata.len()));
        let (json_verdict, detail, corruption) = match result {
            Ok(detail) => ("sound", detail, None),
            Err(CommandError::Engine(
                error @ (Error::Corruption { .. } | Error::NewerFormat { .. }),
            )) => ("damaged", report::error_line(&error), Some(report::error_json(&error))),
            Err(error) => return Err(error),
        };
        is_intact &= corruption.is_none();
        if json {
            let file = file.display().to_string();
            let line = json!({ "file": file, "verdict": json_verdict, "damage": corruption });
            writeln!(out, "{line}")?;
        } else {
            let status = if corruption.is_none() { "OK" } else { "corrupt" };
            writeln!(out, "{}: {status}: {detail}", file.display())?;
        }
    }
    Ok(Verdict::intact_if(is_intact))
}

/// Verifies one file and returns a one-line summary of it.
fn verify_file(file: &Path) -> CommandResult<String> {
    let (database, kind) = Database::from_file(file)?;
    match kind {
        Some(FileKind::Table(number)) => Ok(check_line(&database.open_table(number)?.verify()?)),
        Some(FileKind::Blob(number)) => {
            let check = blobs::verify_file(&database, number.0, &[])?;
            Ok(format!("{}, {}", format_count(check.values, "value"), format_bytes(check.bytes)))
        }
        Some(FileKind::Manifest(number)) => verify_manifest(&database, number),
        Some(FileKind::Mirror(number)) => {
            let contents = manifest_walk::walk_file(&database.disk, file, number, 0)?;
            let edit_count = contents.records.iter().filter(|it| it.edit.is_some()).count();
            contents
                .corruption
                .map_or(Ok(format_count(edit_count as u64, "edit")), |it| Err(it.into()))
        }
        Some(FileKind::Current) => {
            match manifest_walk::read_current(&database.disk, &database.path)? {
                Some((number, durable_length)) => Ok(format!(
                    "points to MANIFEST-{:06}, durable length {durable_length} bytes",
                    number.0
                )),
                None => CommandError::usage("CURRENT was deleted during verification"),
            }
        }
        Some(FileKind::Wal(slot)) => verify_segment(&database, slot),
        Some(FileKind::Ring) => match WalFiles::read(&database)?.ring {
            Some(ring) => Ok(format!(
                "WAL ring buffer of epoch {}, {}",
                ring.epoch,
                format_bytes(ring.capacity)
            )),
            None => Err(invalid_header(file)),
        },
        Some(FileKind::Lock | FileKind::Ballast | FileKind::InfoLog | FileKind::Mark(_)) => {
            Ok("the engine does not read its contents".to_owned())
        }
        Some(FileKind::Changes(first_sequence)) => {
            let (commits, last_sequence) = read_changes(&database, first_sequence)?;
            Ok(format!(
                "{}, sequence numbers {first_sequence} to {last_sequence}",
                format_count(commits, "commit")
            ))
        }
        Some(FileKind::Temporary) => {
            Ok("incomplete temporary file; the next open deletes it".to_owned())
        }
        None => CommandError::usage(format!(
            "{} is not a database file name; expected a table (n.sst), a blob file (n.blob), a \
             manifest (MANIFEST-n) or a WAL segment (n.wal)",
            file.display()
        )),
    }
}

fn verify_manifest(database: &Database, number: FileNumber) -> CommandResult<String> {
    let current = manifest_walk::read_current(&database.disk, &database.path).unwrap_or(None);
    let manifest = Manifest::read(database, number, current)?;
    match manifest.contents.corruption {
        Some(corruption) => Err(corruption.into()),
        None => {
            let edits = manifest.contents.records.iter().filter(|record| record.edit.is_some());
            let tables = format_count(manifest.state.tables().count() as u64, "table");
            Ok(format!("{}, {tables}", format_count(edits.count() as u64, "edit")))
        }
    }
}

/// Verifies the header of a WAL segment, and its fragments up to the end of the segment or of the
/// WAL.
fn verify_segment(database: &Database, slot: u64) -> CommandResult<String> {
    let path = name::wal(&database.path, slot);
    let files = WalFiles::read(database)?;
    let Some(segment) = files.segments.iter().find(|segment| segment.slot == slot) else {
        return CommandError::usage(format!("{} was deleted during verification", path.display()));
    };
    let Some(header) = segment.header else {
        return if segment.is_spare {
            Ok("unused spare segment".to_owned())
        } else {
            Err(invalid_header(&path))
        };
    };
    if Some(header.epoch) != files.epoch() {
        return Ok(format!("obsolete segment from epoch {}", header.epoch));
    }
    let end_lsn = header.base + header.capacity;
    let start = WalStart { epoch: header.epoch, lsn: header.base };
    let mut records = 0;
    let walk_result = walk::walk(&database.disk, &database.path, start, &mut |record| {
        records += u64::from(record.lsn < end_lsn);
        Ok(())
    })?;
    // The manifest also records a durable LSN. Use it if the manifest is intact.
    let manifest_state = Manifest::read_intact(database).ok().map(|manifest| manifest.state);
    let manifest_state = manifest_state.filter(|state| state.wal_start.epoch == header.epoch);
    let durable_lsn =
        manifest_state.map_or(0, |state| state.durable_lsn).max(walk_result.durable_lsn);
    let first_gap = walk_result.holes.first().unwrap_or(&walk_result.end);
    let gap_lsn = first_gap.lsns.start;
    // A gap at or after the durable LSN is a torn tail. A gap in another file is not an error here.
    let is_in_segment = gap_lsn < end_lsn && first_gap.path == path;
    if is_in_segment && (first_gap.invalid_content.is_some() || durable_lsn > gap_lsn) {
        let detail = first_gap.invalid_content.map_or_else(
            || format!("no valid fragment here, but the WAL was durable up to LSN {}", durable_lsn),
            str::to_owned,
        );
        return Err(Error::corruption(&path, first_gap.offset, detail).into());
    }
    let tail = match is_in_segment && !walk_result.holes.is_empty() {
        true => format!("; a torn tail begins at offset {}", first_gap.offset),
        false => String::new(),
    };
    Ok(format!(
        "{} starting in this segment, epoch {}{tail}",
        format_count(records, "record"),
        header.epoch
    ))
}

fn invalid_header(path: &Path) -> CommandError {
    Error::corruption(path, 0, "invalid header, caused by a torn write or corruption").into()
}

/// Reads a whole change file, and returns its number of commits and its last sequence number.
pub(crate) fn read_changes(database: &Database, first_sequence: u64) -> Result<(u64, u64), Error> {
    let mut reader = ChangeReader::open(&database.disk, &database.path, first_sequence)?;
    let (mut commits, last_sequence) = (0, reader.last_sequence());
    while let Some((header, _)) = reader.next_frame()? {
        commits += u64::from(header.kind.is_commit());
    }
    Ok((commits, last_sequence))
}
