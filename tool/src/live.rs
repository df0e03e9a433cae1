//! Access to a database that another process may have open for writing.
//!
//! Its files change while they are read, so they are read through a secondary instance, which
//! retries races and keeps deleted files open.

use crate::database::Database;
use crate::error::{CommandResult, Verdict};
use crate::manifest::Manifest;
use crate::report::{self, format_bytes, format_count};
use serde_json::json;
use std::collections::BTreeSet;
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::sync::Arc;
use treering_lsm::file::name;
use treering_lsm::{Append, Counter, Db, Error, MergeOperator, Options, SetUnion};

/// Returns true if a process has the database open for writing.
pub(crate) fn has_writer(database: &Database) -> bool {
    let lock = database.disk.lock_shared(&database.path.join(name::LOCK));
    lock.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

fn options() -> Options {
    // With a lower limit, the command fails only if the writer deletes a file that it had to close.
    let _best_effort = rlimit::increase_nofile_limit(u64::MAX);
    let mut options = Options::default();
    // The memory is for replaying the WAL. The commands read each block once, and need no cache.
    options.memory_limit = 1 << 30;
    options
}

/// Opens a database read-only, or as a secondary if it has a writer.
pub(crate) fn open(directory: &Path) -> Result<Db, Error> {
    match Db::open_read_only(directory, options()) {
        Err(Error::Locked { .. }) => Db::open_secondary(directory, options()),
        opened => opened,
    }
}

/// Replaces an application's merge operator, which opening requires but verification never calls.
#[derive(Debug)]
struct UnavailableOperator(String);

impl MergeOperator for UnavailableOperator {
    fn name(&self) -> &str {
        &self.0
    }

    fn merge(&self, _: &[u8], _: Option<&[u8]>, _: &[&[u8]]) -> Result<Vec<u8>, String> {
        Err("treering-tool does not have this operator".to_owned())
    }
}

fn open_for_check(directory: &Path, database: &Database) -> Result<Db, Error> {
    let keyspaces = Manifest::read_intact(database)?.state.keyspaces.into_values();
    let mut names: BTreeSet<String> =
        keyspaces.filter_map(|keyspace| keyspace.record.options.merge_operator).collect();
    names.retain(|name| ![Append::NAME, Counter::NAME, SetUnion::NAME].contains(&name.as_str()));
    let mut options = options();
    options.merge_operators =
        names.into_iter().map(|name| Arc::new(UnavailableOperator(name)) as _).collect();
    Db::open_secondary(directory, options)
}

/// Runs the `check` command on a database that is open. Stops at the first corruption.
pub(crate) fn check(directory: &Path, json: bool, out: &mut dyn Write) -> CommandResult {
    let database = Database::from_directory(directory)?;
    let (mut tables, mut blob_files, mut bytes) = (0, 0, 0);
    let result = open_for_check(directory, &database).and_then(|db| {
        for keyspace in db.stats().keyspaces {
            tables += keyspace.levels.iter().map(|level| level.files).sum::<u64>();
            blob_files += keyspace.blob_files;
            bytes += keyspace.blob_file_bytes;
        }
        db.verify()
    });
    let corruption = match result {
        Ok(()) => None,
        Err(error @ Error::Corruption { .. }) => Some(error),
        Err(error) => return Err(error.into()),
    };
    if json {
        let document = json!({
            "verdict": if corruption.is_none() { "sound" } else { "damaged" },
            "open": true,
            "tables": tables,
            "blob_files": blob_files,
            "blob_file_bytes": bytes,
            "damage": corruption.iter().map(report::error_json).collect::<Vec<_>>(),
        });
        writeln!(out, "{document}")?;
        return Ok(Verdict::intact_if(corruption.is_none()));
    }
    writeln!(
        out,
        "the database is open, so blob pointers, change files and orphaned files are not checked"
    )?;
    let Some(error) = corruption else {
        let (tables, blob_files) =
            (format_count(tables, "table"), format_count(blob_files, "blob file"));
        writeln!(out, "{tables}; {blob_files}, {}", format_bytes(bytes))?;
        writeln!(out, "OK: {}", directory.display())?;
        return Ok(Verdict::Intact);
    };
    writeln!(out, "corrupt: {}", report::error_line(&error))?;
    writeln!(out, "CORRUPT: {}: close it and check it again for all errors", directory.display())?;
    Ok(Verdict::Corrupt)
}
