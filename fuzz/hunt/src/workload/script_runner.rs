//! Runs a script against a database on a simulated disk with injected faults, and checks the result
//! of every call.
//!
//! Invariants checked:
//! 1. An injected error fails the database call in which it occurred, unless [`tolerated_reason`]
//!    allows the engine to hide it.
//! 2. An error is returned only after a fault, and matches the kind of fault.
//! 3. Reads return only data that was written.
//! 4. After a failed write or sync of the WAL or manifest, no write is acknowledged, and that file
//!    is not written or synced again.

use super::blobs::BlobOptions;
use super::change::Change;
use super::commit_tracker::{AllowedValues, CommitOutcome, CommitTracker, CrashKind, marker_key};
use super::consequence::{Consequence, TargetFile, tolerated_reason};
use super::files::{Files, read_files};
use super::history::{Commit, Contents, scan_named};
use super::injection::{Injection, InjectionKind};
use super::options::{open, other_keyspace_options};
use super::probe::{FaultProbe, fault_count};
use super::range::check_range;
use super::script::{SCRIPT_KEYSPACES, Step};
use crate::runner::TestFailure;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::Bound;
use std::sync::Arc;
use treering_lsm::file::name::{self, FileKind};
use treering_lsm::io::sim::{Call, SimDisk};
use treering_lsm::{
    Cursor, Db, Durability, Error, Keyspace, Options, PinnedSlice, Range, ReadOptions, Snapshot,
    WriteBatch, WriteOptions,
};

/// The number of consecutive attempts to open the database.
const OPEN_ATTEMPTS: usize = 2;
/// The number of attempts within which writes must resume once faults stop. One unit of background
/// work runs after each attempt.
const RESUME_ATTEMPTS: usize = 20;
/// The number of cursor moves after a seek.
const MOVES_AFTER_SEEK: usize = 3;

/// Executes script steps and checks their results.
#[derive(Debug)]
pub struct ScriptRunner<'a> {
    /// The disk that holds the database.
    pub disk: &'a SimDisk,
    /// The database, if it is open.
    pub db: Option<Db>,
    /// The model of the database's expected contents.
    pub tracker: CommitTracker,
    /// The number of database calls that returned an error.
    pub reported_errors: u64,
    /// The number of injected errors that the engine was allowed to hide, by reason.
    pub tolerated_errors: BTreeMap<&'static str, u64>,
    probe: &'a FaultProbe,
    kind: Option<InjectionKind>,
    flips_every_read: bool,
    options: &'a Options,
    snapshots: Vec<(Snapshot, AllowedValues)>,
}

impl<'a> ScriptRunner<'a> {
    /// Creates a runner without opening the database. `injection` must be the fault that `probe`
    /// was armed with.
    pub fn new(
        disk: &'a SimDisk,
        probe: &'a FaultProbe,
        injection: Option<Injection>,
        options: &'a Options,
        tracker: CommitTracker,
    ) -> ScriptRunner<'a> {
        ScriptRunner {
            disk,
            db: None,
            tracker,
            reported_errors: 0,
            tolerated_errors: BTreeMap::new(),
            probe,
            kind: injection.map(|injection| injection.kind),
            flips_every_read: injection.is_some_and(|injection| {
                injection.kind == InjectionKind::FlipRead && !injection.once
            }),
            options,
            snapshots: Vec::new(),
        }
    }

    /// Opens the database and runs the steps. Continues after expected errors, and stops at a power
    /// cut.
    ///
    /// # Errors
    /// Fails if an invariant is violated.
    pub fn run(&mut self, steps: &[Step]) -> Result<(), TestFailure> {
        self.run_limited(steps, usize::MAX)
    }

    /// Like [`ScriptRunner::run`], but runs at most `count` more steps after the first fault fires.
    ///
    /// # Errors
    /// Fails if an invariant is violated.
    pub fn run_limited(&mut self, steps: &[Step], count: usize) -> Result<(), TestFailure> {
        self.open()?;
        let mut remaining = count;
        for (number, step) in steps.iter().enumerate() {
            if fault_count(self.disk) > 0 {
                match remaining.checked_sub(1) {
                    Some(decremented) => remaining = decremented,
                    None => break,
                }
            }
            if self.disk.power_is_cut() {
                break;
            }
            self.run_step(step)
                .and_then(|()| self.probe.check())
                .map_err(|failure| format!("step {number} {}: {failure}", step_name(step)))?;
        }
        Ok(())
    }

    /// Checks the result of one database call against the errors injected during it. Returns `None`
    /// if the call failed with an acceptable error.
    fn check_result<T>(
        &mut self,
        injected_before: usize,
        result: Result<T, Error>,
    ) -> Result<Option<T>, TestFailure> {
        let injected = self.probe.injected_errors(injected_before);
        match result {
            Ok(value) => {
                for injected_error in injected {
                    let kind = self.kind.expect("an injected error implies an injection");
                    // With no open database, the call was an open or a close. Only an open deletes
                    // the ballast file (space reserved for a full disk).
                    let trace = if self.db.is_none() { self.probe.trace() } else { Vec::new() };
                    let open_calls = trace.get(injected_error.index..).unwrap_or_default();
                    let next = self.probe.call_at(injected_error.index + 1);
                    let reason = tolerated_reason(injected_error, kind, next, open_calls)
                        .ok_or_else(|| {
                            format!("{injected_error:?} was not reported to the caller")
                        })?;
                    *self.tolerated_errors.entry(reason).or_default() += 1;
                }
                Ok(Some(value))
            }
            Err(_) if self.disk.power_is_cut() => Ok(None),
            Err(error) => {
                self.check_error(&error)?;
                self.reported_errors += 1;
                Ok(None)
            }
        }
    }

    /// Checks that a fault has fired, and that `error` matches its kind.
    fn check_error(&self, error: &Error) -> Result<(), TestFailure> {
        let root = match error {
            Error::Poisoned { cause } => cause,
            error => error,
        };
        let is_expected = match (self.kind, root) {
            (None, _) => false,
            // The I/O layer must retry short transfers and interrupted calls.
            (
                Some(InjectionKind::ShortRead | InjectionKind::ShortWrite | InjectionKind::Eintr),
                _,
            ) => false,
            (Some(InjectionKind::FlipRead), root) => matches!(root, Error::Corruption { .. }),
            (Some(InjectionKind::Enospc), Error::NoSpace { .. }) => true,
            (Some(_), Error::Io { .. }) => true,
            // EAGAIN from the lock call looks like another process holding the lock.
            (Some(InjectionKind::Eagain), Error::Locked { .. }) => true,
            _ => false,
        };
        if is_expected && fault_count(self.disk) > 0 {
            return Ok(());
        }
        Err(format!(
            "injected {:?} {} times, which does not explain the error {error:?}",
            self.kind,
            fault_count(self.disk)
        ))
    }

    fn call<T>(
        &mut self,
        body: impl FnOnce(&Db) -> Result<T, Error>,
    ) -> Result<Option<T>, TestFailure> {
        let Some(db) = &self.db else { return Ok(None) };
        let injected_before = self.probe.injected_count();
        let result = body(db);
        self.check_result(injected_before, result)
    }

    /// Runs one step.
    ///
    /// # Errors
    /// Fails if an invariant is violated.
    pub fn run_step(&mut self, step: &Step) -> Result<(), TestFailure> {
        match step {
            Step::Reopen => {
                self.close()?;
                return self.open();
            }
            Step::Close => return self.close(),
            _ if self.db.is_none() => return Ok(()),
            _ => {}
        }
        match step {
            Step::Write { number, commit, durability } => self.write(*number, commit, *durability),
            Step::Flush => self.call_and_mark_durable(Db::flush),
            Step::Compact => self.call_and_mark_durable(Db::compact),
            Step::Background(count) => {
                (0..*count).try_for_each(|_| self.call(Db::step).map(|_| ()))
            }
            Step::WaitForCompactions => self.call(Db::wait_for_compactions).map(|_| ()),
            Step::Get(keys) => keys.iter().try_for_each(|(keyspace, key)| self.get(*keyspace, key)),
            Step::MultiGet(keyspace, keys) => self.multi_get(*keyspace, keys),
            Step::Scan { keyspace, lower, upper, reverse } => {
                let (lower_bound, upper_bound) = (lower.clone(), upper.clone());
                let options = ReadOptions { lower_bound, upper_bound, ..ReadOptions::default() };
                self.scan(*keyspace, options, *reverse)
            }
            Step::Seek(keyspace, keys) => keys.iter().try_for_each(|key| self.seek(*keyspace, key)),
            Step::TakeSnapshot => {
                let allowed_values = self.tracker.allowed_values().clone();
                self.snapshots.extend(self.db.as_ref().map(|db| (db.snapshot(), allowed_values)));
                Ok(())
            }
            Step::ScanSnapshots => self.scan_snapshots(),
            Step::ReleaseSnapshot => {
                if !self.snapshots.is_empty() {
                    self.snapshots.remove(0);
                }
                Ok(())
            }
            Step::CreateKeyspace(number) => {
                let name = SCRIPT_KEYSPACES[usize::from(*number)];
                let blobs = BlobOptions::of(&self.options.default_keyspace);
                let options = blobs.with(other_keyspace_options());
                let created = self.call(|db| db.create_keyspace(name, options))?;
                if created.is_some() {
                    self.check_acknowledged()?;
                }
                self.tracker.record_keyspace(name, created.is_some());
                Ok(())
            }
            Step::Verify => self.call(Db::verify).map(|_| ()),
            Step::Reopen | Step::Close => Ok(()),
        }
    }

    fn write(
        &mut self,
        number: usize,
        commit: &Arc<Commit>,
        durability: Durability,
    ) -> Result<(), TestFailure> {
        let Some(db) = &self.db else { return Ok(()) };
        let mut batch = WriteBatch::new();
        for change in commit.iter() {
            // Skip the commit if it uses a keyspace whose creation failed.
            let Some(keyspace) = keyspace_of(db, change.keyspace) else { return Ok(()) };
            let added = change.add_to(&mut batch, &keyspace);
            added.map_err(|error| format!("cannot add a change to the batch: {error}"))?;
        }
        let options = WriteOptions { durability: Some(durability) };
        let written = self.call(|db| db.write(&batch, &options))?;
        let outcome = match (written, durability) {
            (None, _) => CommitOutcome::Failed,
            (Some(()), Durability::Sync) => CommitOutcome::Durable,
            (Some(()), _) => CommitOutcome::Acknowledged,
        };
        self.tracker.record(number, commit, outcome);
        match written {
            Some(()) => self.check_acknowledged(),
            None => Ok(()),
        }
    }

    /// Called after a write is acknowledged. Fails if the database should be poisoned, that is,
    /// should reject all writes until it is reopened.
    fn check_acknowledged(&self) -> Result<(), TestFailure> {
        match self.probe.consequence() {
            Consequence::MustPoison => {
                Err("a write was acknowledged after a WAL or manifest write or sync failed"
                    .to_owned())
            }
            Consequence::None | Consequence::MayPoison => Ok(()),
        }
    }

    /// Runs a call whose success makes all acknowledged commits durable.
    fn call_and_mark_durable(
        &mut self,
        body: impl FnOnce(&Db) -> Result<(), Error>,
    ) -> Result<(), TestFailure> {
        if self.call(body)?.is_some() {
            self.tracker.record_durable();
        }
        Ok(())
    }

    fn get(&mut self, keyspace: u8, key: &[u8]) -> Result<(), TestFailure> {
        let actual = self.call(|db| match keyspace_of(db, keyspace) {
            Some(keyspace) => keyspace.get(key),
            None => Ok(None),
        })?;
        match actual {
            Some(actual) => self.check_value(keyspace, key, actual),
            None => Ok(()),
        }
    }

    fn check_value(
        &self,
        keyspace: u8,
        key: &[u8],
        actual: Option<PinnedSlice>,
    ) -> Result<(), TestFailure> {
        let candidates = self.tracker.allowed_values().get(&(keyspace, key.to_vec()));
        let is_allowed = match candidates {
            Some(candidates) => {
                candidates.iter().any(|candidate| candidate.as_deref() == actual.as_deref())
            }
            None => actual.is_none(),
        };
        if is_allowed {
            Ok(())
        } else {
            Err(format!("a read of {} returned a wrong value", key.escape_ascii()))
        }
    }

    fn multi_get(&mut self, keyspace: u8, keys: &[Vec<u8>]) -> Result<(), TestFailure> {
        let Some(keyspace_handle) = self.db.as_ref().and_then(|db| keyspace_of(db, keyspace))
        else {
            return Ok(());
        };
        let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
        let injected_before = self.probe.injected_count();
        let results = keyspace_handle.multi_get(&keys, &ReadOptions::default());
        let first_error = results.iter().find_map(|result| result.as_ref().err().cloned());
        self.check_result(injected_before, first_error.map_or(Ok(()), Err))?;
        for (key, result) in keys.iter().zip(results) {
            match result {
                Ok(actual) => self.check_value(keyspace, key, actual)?,
                Err(_) if self.disk.power_is_cut() => {}
                Err(error) => self.check_error(&error)?,
            }
        }
        Ok(())
    }

    /// Checks a scan. Entries returned before an error must also be correct.
    fn scan(
        &mut self,
        keyspace: u8,
        options: ReadOptions,
        reverse: bool,
    ) -> Result<(), TestFailure> {
        let mut actual = Vec::new();
        let completed = self.call(|db| {
            let Some(handle) = keyspace_of(db, keyspace) else { return Ok(()) };
            let mut range = bounded_range(&handle, &options)?;
            loop {
                let next = if reverse { range.next_back() } else { range.next() };
                let Some(entry) = next else { return Ok(()) };
                actual.push(entry?);
            }
        })?;
        let allowed_values = self.tracker.allowed_values();
        check_range(allowed_values, keyspace, &options, reverse, &actual, completed.is_some())
    }

    fn scan_snapshots(&mut self) -> Result<(), TestFailure> {
        for index in 0..self.snapshots.len() {
            for keyspace in 0..2 {
                let (snapshot, allowed_values) = &self.snapshots[index];
                let (snapshot, allowed_values) = (snapshot.clone(), allowed_values.clone());
                let options = ReadOptions { snapshot: Some(snapshot), ..ReadOptions::default() };
                let mut actual = Vec::new();
                let completed = self.call(|db| {
                    let Some(handle) = keyspace_of(db, keyspace) else { return Ok(()) };
                    for entry in bounded_range(&handle, &options)? {
                        actual.push(entry?);
                    }
                    Ok(())
                })?;
                check_range(
                    &allowed_values,
                    keyspace,
                    &options,
                    false,
                    &actual,
                    completed.is_some(),
                )
                .map_err(|failure| format!("snapshot {index}: {failure}"))?;
            }
        }
        Ok(())
    }

    /// Seeks to `key` and moves a few entries in each direction, checking the entries and their
    /// order.
    fn seek(&mut self, keyspace: u8, key: &[u8]) -> Result<(), TestFailure> {
        let mut forward = Vec::new();
        let lower = ReadOptions { lower_bound: Some(key.to_vec()), ..ReadOptions::default() };
        let completed = self.call(|db| {
            let Some(handle) = keyspace_of(db, keyspace) else { return Ok(()) };
            let mut cursor = handle.cursor(&ReadOptions::default())?;
            let mut valid = cursor.seek(key)?;
            while valid && forward.len() < MOVES_AFTER_SEEK {
                forward.push(current_entry(&cursor));
                valid = cursor.next()?;
            }
            Ok(())
        })?;
        let is_complete = completed.is_some() && forward.len() < MOVES_AFTER_SEEK;
        check_range(self.tracker.allowed_values(), keyspace, &lower, false, &forward, is_complete)?;
        let mut backward = Vec::new();
        let upper = [key, &[0]].concat();
        let upper = ReadOptions { upper_bound: Some(upper), ..ReadOptions::default() };
        let completed = self.call(|db| {
            let Some(handle) = keyspace_of(db, keyspace) else { return Ok(()) };
            let mut cursor = handle.cursor(&ReadOptions::default())?;
            let mut valid = cursor.seek_for_prev(key)?;
            while valid && backward.len() < MOVES_AFTER_SEEK {
                backward.push(current_entry(&cursor));
                valid = cursor.prev()?;
            }
            Ok(())
        })?;
        let is_complete = completed.is_some() && backward.len() < MOVES_AFTER_SEEK;
        check_range(self.tracker.allowed_values(), keyspace, &upper, true, &backward, is_complete)
    }

    /// Opens the database, retrying once on failure, and checks the recovered contents.
    fn open(&mut self) -> Result<(), TestFailure> {
        for _ in 0..OPEN_ATTEMPTS {
            if self.disk.power_is_cut() {
                return Ok(());
            }
            let disk_before = self.disk.after_kill();
            let (calls_before, injected_before) =
                (self.probe.call_count(), self.probe.injected_count());
            let opened = open(self.disk, self.options);
            let opened = self
                .check_result(injected_before, opened)
                .map_err(|failure| format!("open: {failure}"))?;
            match opened {
                Some(db) => {
                    self.db = Some(db);
                    return self.check_opened(calls_before);
                }
                None if self.disk.power_is_cut() => {}
                None => check_unchanged(&disk_before, &self.disk.after_kill())?,
            }
        }
        Ok(())
    }

    fn check_opened(&mut self, calls_before: usize) -> Result<(), TestFailure> {
        let is_wal_read = |(call, file): &(Call, TargetFile)| {
            *call == Call::Read && matches!(file, Some(FileKind::Wal(_) | FileKind::Ring))
        };
        // Recovery reads the WAL twice before it accepts a torn tail. That does not help if every
        // read is corrupted.
        if self.flips_every_read && self.probe.trace()[calls_before..].iter().any(is_wal_read) {
            self.tracker = self.tracker.after_unreadable_wal();
        }
        let Some(actual) = self.contents()? else {
            if self.flips_every_read {
                self.tracker = self.tracker.after_unverified_open();
            }
            return Ok(());
        };
        self.tracker
            .check(&actual, CrashKind::Kill)
            .map_err(|failure| format!("after open: {failure}"))?;
        let names = self.db.as_ref().map(Db::keyspace_names).unwrap_or_default();
        self.tracker.check_keyspaces(&names)?;
        self.tracker.reset_after_recovery(actual, names);
        Ok(())
    }

    /// Returns the contents of all keyspaces, or `None` if the database is closed or an injected
    /// fault failed the scan.
    ///
    /// # Errors
    /// Fails if an invariant is violated.
    pub fn contents(&mut self) -> Result<Option<Contents>, TestFailure> {
        // Do not fill the block cache, so that the script's own reads reach the disk.
        self.call(|db| {
            scan_named(
                db,
                &SCRIPT_KEYSPACES,
                &ReadOptions { fill_cache: false, ..ReadOptions::default() },
            )
        })
    }

    fn close(&mut self) -> Result<(), TestFailure> {
        self.snapshots.clear();
        let Some(db) = self.db.take() else { return Ok(()) };
        let injected_before = self.probe.injected_count();
        let closed = db.close();
        if self.check_result(injected_before, closed)?.is_some() {
            self.tracker.record_durable();
        }
        Ok(())
    }

    /// Checks the open database after the faults have stopped. It must contain every acknowledged
    /// commit, and must accept or reject writes as the injected errors require. `marker_number`
    /// must not be used by any earlier commit.
    ///
    /// # Errors
    /// Fails if an invariant is violated.
    pub fn check_after_faults(&mut self, marker_number: usize) -> Result<(), TestFailure> {
        let Some(db) = &self.db else { return Ok(()) };
        let actual = scan_named(db, &SCRIPT_KEYSPACES, &ReadOptions::default())
            .map_err(|error| format!("scan: {error}"))?;
        self.tracker.record_visible(&actual);
        self.tracker
            .check(&actual, CrashKind::Kill)
            .map_err(|failure| format!("before reopening: {failure}"))?;
        let consequence = self.probe.consequence();
        let mut last_error = None;
        for _ in 0..RESUME_ATTEMPTS {
            let commit = Arc::new(vec![Change::put(
                0,
                marker_key(marker_number),
                marker_number.to_string(),
            )]);
            let mut batch = WriteBatch::new();
            for change in commit.iter() {
                let added = change.add_to(&mut batch, db.default_keyspace());
                added.map_err(|error| error.to_string())?;
            }
            match db.write(&batch, &WriteOptions::sync()) {
                Ok(()) if consequence == Consequence::MustPoison => {
                    return Err("a write was accepted after a WAL or manifest failure".to_owned());
                }
                Ok(()) => {
                    self.tracker.record(marker_number, &commit, CommitOutcome::Durable);
                    return Ok(());
                }
                Err(error) => last_error = Some(error),
            }
            // Ignoring this error is safe: a persistent failure also fails the next write.
            let _ = db.step();
        }
        match (consequence, last_error) {
            (Consequence::None, Some(error)) => Err(format!("writes did not resume: {error}")),
            _ => Ok(()),
        }
    }
}

fn step_name(step: &Step) -> String {
    let text = format!("{step:?}");
    text.split([' ', '(', '{']).next().unwrap_or_default().to_owned()
}

fn keyspace_of(db: &Db, number: u8) -> Option<Keyspace> {
    match number {
        0 => Some(db.default_keyspace().clone()),
        number => db.keyspace(SCRIPT_KEYSPACES[usize::from(number)]).ok(),
    }
}

fn current_entry(cursor: &Cursor) -> (Vec<u8>, PinnedSlice) {
    (cursor.key().to_vec(), cursor.pin_value())
}

fn bounded_range(keyspace: &Keyspace, options: &ReadOptions) -> Result<Range, Error> {
    let lower = options.lower_bound.as_deref().map_or(Bound::Unbounded, Bound::Included);
    let upper = options.upper_bound.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
    keyspace.range((lower, upper), options)
}

/// Checks that a failed open left the existing files unchanged, unless it installed a new manifest.
/// The lock, ballast and temporary files are exempt.
fn check_unchanged(before: &SimDisk, after: &SimDisk) -> Result<(), TestFailure> {
    let files = |disk| match read_files(disk) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Files::new()),
        other => other.map_err(|error| format!("cannot read the database files: {error}")),
    };
    let (before, after) = (files(before)?, files(after)?);
    if before.get(name::CURRENT) != after.get(name::CURRENT) {
        return Ok(());
    }
    let must_match =
        |file: &str| !matches!(file, name::LOCK | name::BALLAST) && !file.ends_with(".tmp");
    match before.iter().find(|(file, bytes)| must_match(file) && after.get(*file) != Some(*bytes)) {
        Some((file, _)) => Err(format!("a failed open changed {file}")),
        None => Ok(()),
    }
}
