//! The `verify` command: verifies individual files. A file's name determines its kind.

use crate::database::Database;
use crate::failure::{Failure, Verdict};
use crate::manifest::Manifest;
use crate::progress::Progress;
use crate::report::{self, bytes, count};
use crate::table::check_line;
use crate::wal::WalFiles;
use serde_json::json;
use std::io::Write;
use std::path::{Path, PathBuf};
use treering_lsm::Error;
use treering_lsm::file::change_file::ChangeReader;
use treering_lsm::file::manifest::walk as manifest_walk;
use treering_lsm::file::name::{self, FileKind};
use treering_lsm::file::wal::WalStart;
use treering_lsm::file::wal::walk;

/// Runs the `verify` command.
pub(crate) fn run(files: &[PathBuf], json: bool, out: &mut dyn Write) -> Result<Verdict, Failure> {
    let total = files.iter().filter_map(|file| file.metadata().ok()).map(|data| data.len()).sum();
    let progress = Progress::new("verifying", total);
    let mut is_intact = true;
    for file in files {
        progress.set_file(&file.display().to_string());
        let result = verify(file);
        progress.add(file.metadata().map_or(0, |data| data.len()));
        let (json_verdict, detail, corruption) = match &result {
            Ok(detail) => ("sound", detail.clone(), None),
            Err(Failure::Engine(
                error @ (Error::Corruption { .. } | Error::NewerFormat { .. }),
            )) => ("damaged", report::error_line(error), Some(report::error_json(error))),
            Err(_) => {
                result?;
                continue;
            }
        };
        is_intact &= corruption.is_none();
        if json {
            let file = file.display().to_string();
            writeln!(
                out,
                "{}",
                json!({ "file": file, "verdict": json_verdict, "damage": corruption })
            )?;
        } else {
            let status = if corruption.is_none() { "OK" } else { "corrupt" };
            writeln!(out, "{}: {status}: {detail}", file.display())?;
        }
    }
    Ok(Verdict::intact_if(is_intact))
}

/// Verifies one file and returns a one-line summary of it.
fn verify(file: &Path) -> Result<String, Failure> {
    let (database, kind) = Database::from_file(file)?;
    match kind {
        Some(FileKind::Table(number)) => Ok(check_line(&database.open_table(number)?.verify()?)),
        Some(FileKind::Manifest(number)) => verify_manifest(&database, number),
        Some(FileKind::Current) => {
            match manifest_walk::read_current(&database.disk, &database.path)? {
                Some((number, durable)) => Ok(format!(
                    "points to MANIFEST-{:06}, durable length {durable} bytes",
                    number.0
                )),
                None => Failure::usage("CURRENT was deleted during verification"),
            }
        }
        Some(FileKind::Wal(slot)) => verify_segment(&database, slot),
        Some(FileKind::Ring) => match WalFiles::read(&database)?.ring {
            Some(ring) => {
                Ok(format!("WAL ring buffer of epoch {}, {}", ring.epoch, bytes(ring.capacity)))
            }
            None => Err(invalid_header(file)),
        },
        Some(FileKind::Lock | FileKind::Ballast | FileKind::InfoLog | FileKind::Mark(_)) => {
            Ok("the engine does not read its contents".to_owned())
        }
        Some(FileKind::Changes(first)) => {
            let (commits, last) = read_changes(&database, first)?;
            Ok(format!("{}, sequence numbers {first} to {last}", count(commits, "commit")))
        }
        Some(FileKind::Temporary) => {
            Ok("incomplete temporary file; the next open deletes it".to_owned())
        }
        None => Failure::usage(format!(
            "{} is not a database file name; expected a table (n.sst), a manifest (MANIFEST-n) or \
             a WAL segment (n.wal)",
            file.display()
        )),
    }
}

fn verify_manifest(
    database: &Database,
    number: treering_lsm::base::key::FileNumber,
) -> Result<String, Failure> {
    let current = manifest_walk::read_current(&database.disk, &database.path).unwrap_or(None);
    let durable_bytes =
        current.filter(|(current_number, _)| *current_number == number).map(|(_, durable)| durable);
    let manifest = Manifest::read(database, number, durable_bytes)?;
    match manifest.walked.corruption {
        Some(corruption) => Err(corruption.into()),
        None => {
            let edits = manifest.walked.records.iter().filter(|record| record.edit.is_some());
            let tables = count(manifest.state.tables().count() as u64, "table");
            Ok(format!("{}, {tables}", count(edits.count() as u64, "edit")))
        }
    }
}

/// Verifies the header of a WAL segment, and its fragments up to the end of the segment or of the
/// WAL.
fn verify_segment(database: &Database, slot: u64) -> Result<String, Failure> {
    let path = name::wal(&database.path, slot);
    let files = WalFiles::read(database)?;
    let Some(segment) = files.segments.iter().find(|segment| segment.slot == slot) else {
        return Failure::usage(format!("{} was deleted during verification", path.display()));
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
    let end = header.base + header.capacity;
    let start = WalStart { epoch: header.epoch, lsn: header.base };
    let mut records = 0;
    let walked = walk::walk(&database.disk, &database.path, start, &mut |record| {
        records += u64::from(record.lsn < end);
        Ok(())
    })?;
    // The manifest also records a durable LSN. Use it if the manifest is intact.
    let known = Manifest::read_intact(database).ok().map(|manifest| manifest.state);
    let known = known.filter(|state| state.wal_start.epoch == header.epoch);
    let durable_lsn = known.map_or(0, |state| state.durable_lsn).max(walked.durable_lsn);
    let first = walked.holes.first().unwrap_or(&walked.end);
    let at = first.lsns.start;
    // A gap at or after the durable LSN is a torn tail. A gap in another file is not an error here.
    let is_in_segment = at < end && first.path == path;
    if is_in_segment && (first.invalid_content.is_some() || durable_lsn > at) {
        let detail = first.invalid_content.map_or_else(
            || format!("no valid fragment here, but the WAL was durable up to LSN {}", durable_lsn),
            str::to_owned,
        );
        return Err(Error::corruption(&path, first.offset, detail).into());
    }
    Ok(format!("{} starting in this segment, epoch {}", count(records, "record"), header.epoch))
}

fn invalid_header(path: &Path) -> Failure {
    Error::corruption(path, 0, "invalid header, caused by a torn write or corruption").into()
}

/// Reads a whole change file, and returns its number of commits and its last sequence number.
pub(crate) fn read_changes(database: &Database, first: u64) -> Result<(u64, u64), Error> {
    let mut reader = ChangeReader::open(&database.disk, &database.path, first)?;
    let (mut commits, last) = (0, reader.last());
    while let Some((head, _)) = reader.next_frame()? {
        commits += u64::from(head.kind.is_commit());
    }
    Ok((commits, last))
}
