//! Runs a list of operations under one configuration and records the output of every step.
//!
//! A session lasts from opening the database until it is closed or crashes. One run can have
//! several sessions.

use super::config::{Backend, Config, Shutdown};
use super::operations::{
    CursorMove, Operation, ReadTarget, Step, TRANSACTION_SLOTS, merge_operator_of,
};
use crate::runner::{TestFailure, panic_count};
use crate::workload::{
    BlobOptions, Change, ChangeKind, ScratchDir, bounds, keyspace_name, manual_environment,
    tiny_options,
};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tempfile::TempDir;
use treering_lsm::base::clock::SystemClock;
use treering_lsm::base::hash::key_hash;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{
    Background, Db, Environment, Error, IngestOptions, Keyspace, KeyspaceOptions, PinnedSlice,
    ReadOptions, Snapshot, Transaction, WriteBatch, WriteOptions,
};

/// The maximum number of entries read by a prefix scan.
const PREFIX_ENTRIES_MAX: usize = 50;
/// The maximum number of files in one ingest.
const INGESTED_FILES_MAX: usize = 2;

/// Optional instrumentation for a run.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RunOptions {
    /// The index of a step whose output is kept as text.
    pub(super) capture_step: Option<usize>,
    /// The session, and the I/O index within it, at which the power fails.
    pub(super) power_failure: Option<(usize, u64)>,
}

/// The result of a run.
#[derive(Debug)]
pub(super) struct RunOutput {
    /// The hash of each step's output.
    pub(super) output_hashes: Vec<u64>,
    /// The output of the step selected by `RunOptions::capture_step`.
    pub(super) captured_output: Option<String>,
    /// A summary of internal activity: compactions, trivial moves and files per level, and
    /// restarts. It shows whether two configurations really did different work.
    pub(super) activity: Vec<u64>,
    /// The trace hash and I/O count of each session. Empty for real files.
    pub(super) traces: Vec<(u64, u64)>,
    /// The disk at the time of the power failure, if there was one.
    pub(super) crashed_disk: Option<SimDisk>,
}

/// Where the database's files are stored.
enum Storage {
    Sim(SimDisk),
    Files(TempDir),
}

pub(super) struct Runner<'a> {
    pub(super) config: &'a Config,
    run_options: RunOptions,
    storage: Storage,
    db: Option<Db>,
    pub(super) keyspaces: Vec<Keyspace>,
    snapshots: BTreeMap<u64, Snapshot>,
    pub(super) transactions: [Option<Transaction>; TRANSACTION_SLOTS],
    /// The output of the current step.
    pub(super) output: Vec<u8>,
    run_output: RunOutput,
}

/// Runs `list` on a new database.
///
/// # Errors
/// Fails if the engine returns an error that the list does not provoke, if `verify` finds
/// corruption, or if a background thread panics.
pub(super) fn run_list(
    list: &[Step],
    config: &Config,
    run_options: RunOptions,
) -> Result<RunOutput, TestFailure> {
    let panics_before = panic_count();
    let mut runner = Runner::new(config, run_options)?;
    let result = runner.run_steps(list);
    if let Storage::Sim(disk) = &runner.storage {
        runner.run_output.traces.push((disk.trace(), disk.io_count()));
        if disk.power_is_cut() {
            runner.run_output.crashed_disk = Some(disk.clone());
            return Ok(runner.run_output);
        }
    }
    if !config.is_deterministic() && panic_count() > panics_before {
        return Err("a background thread panicked".to_owned());
    }
    let step_index = runner.run_output.output_hashes.len();
    result.map_err(|error| format!("step {step_index}: {error}"))?;
    Ok(runner.run_output)
}

impl<'a> Runner<'a> {
    fn new(config: &'a Config, run_options: RunOptions) -> Result<Runner<'a>, TestFailure> {
        let storage = match config.backend {
            Backend::Sim | Backend::SimThreads => Storage::Sim(SimDisk::new(config.seed)),
            Backend::Files(_) => {
                let directory = tempfile::tempdir();
                Storage::Files(
                    directory
                        .map_err(|error| format!("cannot create a temporary directory: {error}"))?,
                )
            }
        };
        let run_output = RunOutput {
            output_hashes: Vec::new(),
            captured_output: None,
            activity: Vec::new(),
            traces: Vec::new(),
            crashed_disk: None,
        };
        Ok(Runner {
            config,
            run_options,
            storage,
            db: None,
            keyspaces: Vec::new(),
            snapshots: BTreeMap::new(),
            transactions: [const { None }; TRANSACTION_SLOTS],
            output: Vec::new(),
            run_output,
        })
    }

    pub(super) fn db(&self) -> &Db {
        self.db.as_ref().expect("the database is open between operations")
    }

    fn open(&mut self) -> Result<(), Error> {
        let mut options = self.config.options.clone();
        options.default_keyspace = self.keyspace_options(0);
        if let Storage::Sim(disk) = &self.storage {
            let session = self.run_output.traces.len();
            if let Some((_, index)) = self
                .run_options
                .power_failure
                .filter(|(failing_session, _)| *failing_session == session)
            {
                disk.cut_power_at(index);
            }
        }
        let db = Db::open_in(self.environment()?, self.path("db"), options)?;
        self.keyspaces.clear();
        for name in db.keyspace_names() {
            self.keyspaces.push(db.keyspace(&name)?);
        }
        self.db = Some(db);
        Ok(())
    }

    pub(super) fn environment(&self) -> Result<Environment, Error> {
        match (&self.storage, self.config.backend) {
            (Storage::Files(_), Backend::Files(io_backend)) => Environment::system(io_backend),
            (Storage::Sim(disk), backend) => {
                let mut environment = manual_environment(disk);
                if backend == Backend::SimThreads {
                    environment.clock = Arc::new(SystemClock::new());
                    environment.background = Background::Threads;
                }
                Ok(environment)
            }
            (Storage::Files(_), _) => unreachable!("only the `Files` backend creates a directory"),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        match &self.storage {
            Storage::Files(directory) => directory.path().join(name),
            Storage::Sim(_) => Path::new("/").join(name),
        }
    }

    pub(super) fn scratch_directory(&self) -> Result<ScratchDir, Error> {
        Ok(ScratchDir::new(self.environment()?.disk, self.path("aside")))
    }

    /// Returns the configuration's options for a keyspace, with the merge operator that the list
    /// requires.
    fn keyspace_options(&self, keyspace_index: usize) -> KeyspaceOptions {
        let config = self.config;
        let options = if keyspace_index == 0 {
            &config.options.default_keyspace
        } else {
            &config.keyspace_options
        };
        let mut options = options.clone();
        options.merge_operator = Some(merge_operator_of(keyspace_index).to_owned());
        options
    }

    fn run_steps(&mut self, list: &[Step]) -> Result<(), Error> {
        self.open()?;
        for (index, step) in list.iter().enumerate() {
            self.output.clear();
            self.perturb(step.id)?;
            self.execute(&step.operation, step.id)?;
            self.run_output.output_hashes.push(key_hash(&self.output));
            if self.run_options.capture_step == Some(index) {
                self.run_output.captured_output = Some(self.output.escape_ascii().to_string());
            }
        }
        self.release_snapshots();
        self.db().verify()?;
        self.record_activity();
        self.keyspaces.clear();
        self.db.take().expect("the database is open between operations").close()
    }

    fn execute(&mut self, operation: &Operation, step_id: u64) -> Result<(), Error> {
        match operation {
            Operation::Write(Change { keyspace, key, kind }) => {
                let keyspace = self.keyspace(usize::from(*keyspace));
                let result = match kind {
                    ChangeKind::Put(value) => keyspace.put(key, value),
                    ChangeKind::Merge(operand) => keyspace.merge(key, operand),
                    ChangeKind::Delete => keyspace.delete(key),
                    ChangeKind::DeleteRangeTo(end) => keyspace.delete_range(bounds(key, end)),
                };
                self.record_rejection(result)
            }
            Operation::Batch(writes) => self.write_batch(writes),
            Operation::IndexedBatch(accesses) => self.indexed_batch(accesses),
            Operation::Transaction(slot, accesses) => self.transaction(*slot, accesses),
            Operation::Commit(slot) => self.commit(*slot),
            Operation::Ingest(keyspace_index, changes) => {
                let (table_options, ingest_options) =
                    (tiny_options().default_keyspace, IngestOptions::default());
                self.scratch_directory()?.ingest(
                    self.keyspace(*keyspace_index),
                    changes,
                    INGESTED_FILES_MAX,
                    &table_options,
                    &ingest_options,
                )
            }
            Operation::ExportAndIngest(target, (start, end), to) => {
                let (from, options) =
                    (self.keyspace(target.keyspace_index), self.read_options(*target, step_id));
                let scratch = self.scratch_directory()?;
                let count = scratch.export_and_ingest(
                    from,
                    bounds(start, end),
                    &options,
                    self.keyspace(*to),
                )?;
                self.output.extend_from_slice(&count.to_le_bytes());
                Ok(())
            }
            Operation::Get(target, key) => {
                let value = self
                    .keyspace(target.keyspace_index)
                    .get_with(key, &self.read_options(*target, step_id))?;
                self.record_value(value.as_ref());
                Ok(())
            }
            Operation::MultiGet(target, keys) => {
                let slices: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
                let value = self
                    .keyspace(target.keyspace_index)
                    .multi_get(&slices, &self.read_options(*target, step_id));
                value.into_iter().try_for_each(|value| {
                    self.record_value(value?.as_ref());
                    Ok(())
                })
            }
            Operation::Range(target, (low, high), take_from_front) => {
                let bounds = (as_slice(low), as_slice(high));
                let mut range = self
                    .keyspace(target.keyspace_index)
                    .range(bounds, &self.read_options(*target, step_id))?;
                for front in take_from_front {
                    let entry = if *front { range.next() } else { range.next_back() };
                    self.record_entry(entry.transpose()?);
                }
                Ok(())
            }
            Operation::Prefix(target, prefix) => {
                let range = self
                    .keyspace(target.keyspace_index)
                    .prefix(prefix, &self.read_options(*target, step_id))?;
                range.take(PREFIX_ENTRIES_MAX).try_for_each(|entry| {
                    self.record_entry(Some(entry?));
                    Ok(())
                })
            }
            Operation::Cursor(target, bounds, moves) => {
                self.run_cursor(*target, bounds, moves, step_id)
            }
            Operation::FullScan(target) => {
                let options = self.read_options(*target, step_id);
                for entry in self.keyspace(target.keyspace_index).range(.., &options)? {
                    self.record_entry(Some(entry?));
                }
                for entry in self.keyspace(target.keyspace_index).range(.., &options)?.rev() {
                    self.record_entry(Some(entry?));
                }
                Ok(())
            }
            Operation::Snapshot(slot) => {
                let snapshot = self.db().snapshot();
                self.snapshots.insert(*slot, snapshot);
                Ok(())
            }
            Operation::Release(slot) => {
                self.snapshots.remove(slot);
                Ok(())
            }
            Operation::CreateKeyspace => {
                let keyspace_index = self.keyspaces.len();
                let created = self.db().create_keyspace(
                    &keyspace_name(keyspace_index),
                    self.keyspace_options(keyspace_index),
                )?;
                self.keyspaces.push(created);
                Ok(())
            }
            Operation::DropKeyspace => match self.keyspaces.len() {
                // Reducing the list may have removed the matching `CreateKeyspace`.
                1 => Ok(()),
                count => {
                    self.keyspaces.truncate(count - 1);
                    self.db().drop_keyspace(&keyspace_name(count - 1))
                }
            },
            Operation::SetOptions(keyspace_index, requested) => {
                let keyspace_index = keyspace_index % self.keyspaces.len();
                let configured = self.keyspace_options(keyspace_index);
                let mut options = requested.as_deref().unwrap_or(&configured).clone();
                let blobs = match self.config.changes_blob_options {
                    true => BlobOptions::random_or_off(&mut self.step_random(step_id)),
                    false => BlobOptions::of(&configured),
                };
                blobs.apply_to(&mut options);
                (options.merge_operator, options.ttl) = (configured.merge_operator, configured.ttl);
                self.keyspaces[keyspace_index].set_options(options)
            }
            Operation::EndPhase => self.end_phase(step_id),
        }
    }

    /// Returns a keyspace by index. The index wraps around, because reducing the list may have
    /// removed a `CreateKeyspace`.
    pub(super) fn keyspace(&self, keyspace_index: usize) -> &Keyspace {
        &self.keyspaces[keyspace_index % self.keyspaces.len()]
    }

    fn read_options(&self, target: ReadTarget, step_id: u64) -> ReadOptions {
        let mut random = self.step_random(!step_id);
        let mut is_due = |one_in: u64| one_in > 0 && random.one_in(one_in);
        ReadOptions {
            fill_cache: !is_due(self.config.no_fill_cache_one_in),
            read_ahead: !is_due(self.config.no_read_ahead_one_in),
            snapshot: target.slot.and_then(|slot| self.snapshots.get(&slot)).cloned(),
            ..ReadOptions::default()
        }
    }

    /// Records the rejection of an empty key as output, so that the error text must be the same
    /// under every configuration. Other errors are returned.
    pub(super) fn record_rejection(&mut self, result: Result<(), Error>) -> Result<(), Error> {
        match result {
            Err(error @ Error::KeyTooLarge { .. }) => {
                self.output.extend_from_slice(error.to_string().as_bytes());
                Ok(())
            }
            other => other,
        }
    }

    fn write_batch(&mut self, changes: &[Change]) -> Result<(), Error> {
        let mut batch = WriteBatch::new();
        for change in changes {
            let keyspace = self.keyspace(usize::from(change.keyspace));
            let added = change.add_to(&mut batch, keyspace);
            self.record_rejection(added)?;
        }
        self.db().write(&batch, &WriteOptions::default())
    }

    fn run_cursor(
        &mut self,
        target: ReadTarget,
        bounds: &(Option<Vec<u8>>, Option<Vec<u8>>),
        moves: &[CursorMove],
        step_id: u64,
    ) -> Result<(), Error> {
        let mut options = self.read_options(target, step_id);
        (options.lower_bound, options.upper_bound) = bounds.clone();
        let mut cursor = self.keyspace(target.keyspace_index).cursor(&options)?;
        for step in moves {
            let moved = match step {
                CursorMove::First => cursor.seek_to_first(),
                CursorMove::Last => cursor.seek_to_last(),
                CursorMove::Seek(key) => cursor.seek(key),
                CursorMove::SeekForPrev(key) => cursor.seek_for_prev(key),
                CursorMove::Next => cursor.next(),
                CursorMove::Prev => cursor.prev(),
            };
            let entry = moved?.then(|| (cursor.key().to_vec(), cursor.pin_value()));
            self.record_entry(entry);
        }
        Ok(())
    }

    /// Releases all snapshots and open transactions.
    fn release_snapshots(&mut self) {
        self.snapshots.clear();
        self.transactions.fill_with(|| None);
    }

    /// Ends a phase and, if the configuration asks for it, restarts the database.
    fn end_phase(&mut self, step_id: u64) -> Result<(), Error> {
        self.release_snapshots();
        let (shutdowns, mut random) = (&self.config.shutdowns, self.step_random(step_id ^ 1 << 40));
        if shutdowns.is_empty() || !random.one_in(self.config.shutdown_one_in) {
            return Ok(());
        }
        let shutdown = *random.pick(shutdowns);
        self.record_activity();
        self.run_output.activity.push(1 + shutdown as u64);
        self.keyspaces.clear();
        let db = self.db.take().expect("the database is open between operations");
        let next_disk = match (&self.storage, shutdown) {
            (Storage::Files(_), _) => {
                db.close()?;
                None
            }
            (Storage::Sim(disk), Shutdown::Kill) => {
                let next_disk = disk.after_kill();
                self.run_output.traces.push((disk.trace(), disk.io_count()));
                Some(next_disk)
            }
            (Storage::Sim(disk), Shutdown::Close) => {
                db.close()?;
                self.run_output.traces.push((disk.trace(), disk.io_count()));
                Some(disk.after_kill())
            }
        };
        if let Some(disk) = next_disk {
            self.storage = Storage::Sim(disk);
        }
        self.open()
    }

    /// Records the per-level statistics of the session that is ending.
    fn record_activity(&mut self) {
        for keyspace in self.db().stats().keyspaces {
            for level in keyspace.levels {
                self.run_output.activity.extend([level.compactions, level.moves, level.files]);
            }
        }
    }

    pub(super) fn record_value(&mut self, value: Option<&PinnedSlice>) {
        match value {
            Some(value) => {
                self.output.push(b'=');
                self.output.extend_from_slice(value);
            }
            None => self.output.push(b'-'),
        }
        self.output.push(b'\n');
    }

    pub(super) fn record_entry(&mut self, entry: Option<(Vec<u8>, PinnedSlice)>) {
        if let Some((key, _)) = &entry {
            self.output.extend_from_slice(key);
        }
        self.record_value(entry.map(|(_, value)| value).as_ref());
    }
}

fn as_slice(bound: &Bound<Vec<u8>>) -> Bound<&[u8]> {
    match bound {
        Bound::Included(key) => Bound::Included(key),
        Bound::Excluded(key) => Bound::Excluded(key),
        Bound::Unbounded => Bound::Unbounded,
    }
}
