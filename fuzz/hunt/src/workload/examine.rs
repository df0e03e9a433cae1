//! Opens a deliberately corrupted database, reads all of it, and checks the results.
//!
//! Each read must return either correct data or a corruption error that names a corrupted file.
//! Correct data includes every durable commit. If the open fails, it must leave all existing files
//! unchanged.

use super::files::{Files, first_changed_file};
use super::fixture::Fixture;
use super::history::{COMMIT_COUNTER_KEY, Contents};
use super::options::{DIRECTORY, KEYSPACE_NAMES, open};
use crate::runner::TestFailure;
use std::path::Path;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{Db, Error, Keyspace, ReadOptions};

/// The maximum number of disk calls per examination. Beyond this the engine is assumed to be
/// looping, and the disk fails with an I/O error, which fails the test.
const IO_COUNT_MAX: u64 = 100_000;
/// One in this many keys is read with `get`. All keys are read with `multi_get`.
const SAMPLED_ONE_IN: u64 = 5;

/// The behaviour that [`examine`] accepts.
#[derive(Clone, Copy)]
pub struct Expectations<'a> {
    /// The number of commits that must be present, unless corruption is reported.
    pub commits_min: usize,
    /// Returns true if an error correctly reports the injected corruption.
    pub is_expected_error: &'a dyn Fn(&Error) -> bool,
    /// The keyspaces to read. The corruption cannot affect the others.
    pub keyspaces: &'a [u8],
    /// If the open makes exactly the same disk calls as this baseline, including the bytes written,
    /// the reads are skipped.
    pub baseline: Option<OpenBaseline>,
    /// Selects the sample of keys that is read with `get`.
    pub sample_offset: u64,
}

/// The behaviour of opening the same files without corruption. It is a valid shortcut only if the
/// corruption is in files that are read during the open alone.
#[derive(Clone, Copy, Debug)]
pub struct OpenBaseline {
    /// The value of [`SimDisk::trace`] after the open.
    pub trace: u64,
    /// The number of commits recovered.
    pub commits: usize,
}

/// An acceptable result of examining a corrupted database.
#[derive(Clone, Debug)]
pub enum Examination {
    /// The open failed with this error and changed no file.
    OpenFailed(Error),
    /// A read or `verify` reported the corruption. Successful reads returned correct data.
    CorruptionReported(Error),
    /// No error occurred, and the contents match the state after this many commits.
    Correct(usize),
}

/// Returns true if `error` reports corruption in a database file whose name satisfies `predicate`.
pub fn is_corruption_of(error: &Error, predicate: impl Fn(&str) -> bool) -> bool {
    let Error::Corruption { path, .. } = error else { return false };
    path.parent() == Some(Path::new(DIRECTORY))
        && path.file_name().and_then(|name| name.to_str()).is_some_and(predicate)
}

/// Opens the database on `disk` and checks all of its contents. `files` returns the corrupted files
/// as they were before the open.
///
/// # Errors
/// Fails on wrong data, an unexpected error, or a failed open that changed a file.
pub fn examine(
    fixture: &Fixture,
    disk: &SimDisk,
    files: &dyn Fn() -> Files,
    expectations: &Expectations<'_>,
) -> Result<Examination, TestFailure> {
    disk.cut_power_at(IO_COUNT_MAX);
    let db = match open(disk, &fixture.options) {
        Ok(db) => db,
        Err(error) => {
            if !(expectations.is_expected_error)(&error) {
                return Err(format!("open failed with an unexpected error: {error}"));
            }
            let changed = first_changed_file(&files(), disk).map_err(|error| error.to_string())?;
            return match changed {
                Some(name) => Err(format!("open changed {name} before it failed with: {error}")),
                None => Ok(Examination::OpenFailed(error)),
            };
        }
    };
    match expectations.baseline.filter(|baseline| baseline.trace == disk.trace()) {
        Some(baseline) => Ok(Examination::Correct(baseline.commits)),
        None => examine_open_db(fixture, &db, expectations),
    }
}

/// Checks an open database with point reads, scans in both directions and `verify`.
///
/// # Errors
/// Fails on wrong data or an unexpected error.
pub fn examine_open_db(
    fixture: &Fixture,
    db: &Db,
    expectations: &Expectations<'_>,
) -> Result<Examination, TestFailure> {
    let mut errors = ErrorCollector { expectations, first_error: None };
    let keyspaces: Vec<(u8, Keyspace)> = expectations
        .keyspaces
        .iter()
        .map(|&keyspace_number| {
            Ok((keyspace_number, db.keyspace(KEYSPACE_NAMES[usize::from(keyspace_number)])?))
        })
        .collect::<treering_lsm::Result<_>>()
        .map_err(|error| format!("a keyspace is missing: {error}"))?;
    // Do not fill the block cache, so that every kind of read goes to the disk.
    let uncached = ReadOptions { fill_cache: false, ..ReadOptions::default() };
    let mut point_reads = Vec::new();
    let mut forward = Contents::new();
    let mut backward = Contents::new();
    for (keyspace_number, keyspace) in &keyspaces {
        let keys = &fixture.keys[usize::from(*keyspace_number)];
        let sampled = keys.iter().skip((expectations.sample_offset % SAMPLED_ONE_IN) as usize);
        for key in sampled.step_by(SAMPLED_ONE_IN as usize) {
            let value = errors.collect(keyspace.get_with(key, &uncached))?;
            point_reads.extend(value.map(|value| ("get", *keyspace_number, key, value)));
        }
        let all_keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
        for (key, value) in keys.iter().zip(keyspace.multi_get(&all_keys, &uncached)) {
            let value = errors.collect(value)?;
            point_reads.extend(value.map(|value| ("multi_get", *keyspace_number, key, value)));
        }
        let scanned = scan(*keyspace_number, keyspace, true, &uncached, &mut forward);
        errors.collect(scanned)?;
        let scanned = scan(*keyspace_number, keyspace, false, &uncached, &mut backward);
        errors.collect(scanned)?;
    }
    let total = fixture.commit_count();
    let commits = match (&errors.first_error, expectations.commits_min == total) {
        (None, _) => commits_in(&forward, expectations)?,
        (Some(_), true) => total,
        // A scan was cut short by an error, so the number of surviving commits is unknown.
        (Some(_), false) => return errors.finish(db, total),
    };
    if commits < expectations.commits_min || commits > total {
        let required = expectations.commits_min;
        return Err(format!("found {commits} commits, expected {required} to {total}"));
    }
    let model = fixture
        .state_after(commits)
        .ok_or("the fixture has no state for this number of commits")?;
    let is_subset = |map: &Contents| map.iter().all(|(key, value)| model.get(key) == Some(value));
    let is_equal = |map: &Contents| {
        let expected_entries = model
            .iter()
            .filter(|((keyspace_number, _), _)| expectations.keyspaces.contains(keyspace_number));
        expected_entries.eq(map.iter())
    };
    let is_correct = match errors.first_error {
        Some(_) => is_subset(&forward) && is_subset(&backward),
        None => is_equal(&forward) && is_equal(&backward),
    };
    if !is_correct {
        return Err(format!("a scan does not match the state after {commits} commits"));
    }
    for (method, keyspace_number, key, value) in point_reads {
        if value.as_deref() != model.get(&(keyspace_number, key.clone())).map(Vec::as_slice) {
            return Err(format!("{method} of {} returned a wrong value", key.escape_ascii()));
        }
    }
    errors.finish(db, commits)
}

struct ErrorCollector<'a> {
    expectations: &'a Expectations<'a>,
    /// The first corruption error.
    first_error: Option<Error>,
}

impl ErrorCollector<'_> {
    /// Records an expected corruption error and returns `None` for it. Any other error fails the
    /// test.
    fn collect<T>(&mut self, result: Result<T, Error>) -> Result<Option<T>, TestFailure> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(error) if (self.expectations.is_expected_error)(&error) => {
                self.first_error.get_or_insert(error);
                Ok(None)
            }
            Err(error) => Err(format!("a read failed with an unexpected error: {error}")),
        }
    }

    /// Runs `verify`, which must detect corruption if any read did, and must report no unexpected
    /// error.
    fn finish(mut self, db: &Db, commits: usize) -> Result<Examination, TestFailure> {
        let read_error = self.first_error.take();
        let verified = db.verify();
        match (self.collect(verified)?, read_error) {
            (Some(()), Some(error)) => Err(format!("verify succeeded, but a read failed: {error}")),
            (Some(()), None) => Ok(Examination::Correct(commits)),
            (None, read_error) => {
                let error =
                    read_error.or(self.first_error).expect("a failed verify records its error");
                Ok(Examination::CorruptionReported(error))
            }
        }
    }
}

/// Adds a cursor's entries to `map`, until the cursor ends or fails.
fn scan(
    keyspace_number: u8,
    keyspace: &Keyspace,
    forward: bool,
    options: &ReadOptions,
    map: &mut Contents,
) -> Result<(), Error> {
    let mut cursor = keyspace.cursor(options)?;
    let mut valid = if forward { cursor.seek_to_first()? } else { cursor.seek_to_last()? };
    while valid {
        map.insert((keyspace_number, cursor.key().to_vec()), cursor.value().to_vec());
        valid = if forward { cursor.next()? } else { cursor.prev()? };
    }
    Ok(())
}

/// Returns the number of commits that a complete scan contains, according to its counter key.
fn commits_in(map: &Contents, expectations: &Expectations<'_>) -> Result<usize, TestFailure> {
    let keyspace_number = expectations.keyspaces.first().copied().unwrap_or(0);
    let Some(value) = map.get(&(keyspace_number, COMMIT_COUNTER_KEY.to_vec())) else {
        return Ok(0);
    };
    let text = String::from_utf8_lossy(value);
    let count: usize =
        text.parse().map_err(|_| format!("the commit counter is not a number: {text:?}"))?;
    Ok(count + 1)
}
