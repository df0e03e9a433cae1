//! Checks backward compatibility: the golden database of every release must open and hold the
//! contents listed in the text file next to it.

use crate::runner::{Counters, TestFailure};
use std::fs;
use std::path::{Path, PathBuf};
use treering_lsm::base::checksum;
use treering_lsm::{Db, Error, IoBackend, Options, ReadOptions};

/// The listing shows values up to this size in full, and longer ones as length and checksum.
const LISTED_BYTES_MAX: usize = 200;

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../lsm/tests/golden")
}

pub(super) fn run(counters: &mut Counters) -> Result<(), TestFailure> {
    let to_failure = |error: std::io::Error| format!("cannot list the golden databases: {error}");
    let mut count = 0;
    for entry in fs::read_dir(directory()).map_err(to_failure)? {
        let path = entry.map_err(to_failure)?.path();
        if path.is_dir() {
            for io in [IoBackend::Auto, IoBackend::Posix] {
                check_golden(&path, io)
                    .map_err(|failure| format!("{}: {failure}", path.display()))?;
            }
            count += 1;
        }
    }
    counters.record("goldens", count);
    if count == 0 {
        Err("no golden databases were found in lsm/tests/golden".to_owned())
    } else {
        Ok(())
    }
}

/// Opens a copy of a golden database twice and compares it with its listing. The first open replays
/// the WAL, and the second reads the same data from tables.
fn check_golden(golden: &Path, io: IoBackend) -> Result<(), TestFailure> {
    let to_failure = |error: std::io::Error| error.to_string();
    let copy = tempfile::tempdir().map_err(to_failure)?;
    for entry in fs::read_dir(golden).map_err(to_failure)? {
        let entry = entry.map_err(to_failure)?;
        fs::copy(entry.path(), copy.path().join(entry.file_name())).map_err(to_failure)?;
    }
    let text = fs::read_to_string(golden.with_extension("txt")).map_err(to_failure)?;
    let expected: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
    for _ in 0..2 {
        let mut options = Options::default();
        options.io = io;
        options.memory_limit = 4 << 20;
        options.create_if_missing = false;
        let db = Db::open(copy.path(), options).map_err(|error| error.to_string())?;
        let actual = list_contents(&db).map_err(|error| error.to_string())?;
        if let Some(index) = (0..actual.len().max(expected.len()))
            .find(|index| actual.get(*index).map(String::as_str) != expected.get(*index).copied())
        {
            let (actual, expected) = (actual.get(index), expected.get(index));
            return Err(format!("found {actual:?}, but the listing has {expected:?}"));
        }
        db.verify().map_err(|error| format!("verify failed: {error}"))?;
        db.close().map_err(|error| format!("close failed: {error}"))?;
    }
    Ok(())
}

/// Returns the contents of the database in the listing's format, one entry per line.
fn list_contents(db: &Db) -> Result<Vec<String>, Error> {
    let mut names: Vec<String> =
        db.stats().keyspaces.into_iter().map(|keyspace| keyspace.name).collect();
    names.sort();
    let mut lines = Vec::new();
    for name in names {
        for entry in db.keyspace(&name)?.range(.., &ReadOptions::default())? {
            let (key, value) = entry?;
            let value = match value.len() {
                0..=LISTED_BYTES_MAX => value.escape_ascii().to_string(),
                length => format!("#{length} {:08x}", checksum::extend(0, &value)),
            };
            lines.push(format!("{name}\t{}\t{value}", key.escape_ascii()));
        }
    }
    Ok(lines)
}
