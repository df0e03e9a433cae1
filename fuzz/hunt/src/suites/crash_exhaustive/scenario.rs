//! Executes the steps of one sequence on a database and tracks the state that recovery must
//! preserve.

use super::Step;
use super::start::Start;
use crate::runner::TestFailure;
use crate::workload::{
    COMMIT_COUNTER_KEY, Change, Commit, Contents, ExpiringKeyspace, History, ScratchDir, WritePath,
    contents, scan, tiny_options,
};
use std::sync::Arc;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{Db, Durability, Environment, Error, ReadOptions, Snapshot};

/// A checkpoint that was attempted.
struct Checkpoint {
    directory: String,
    /// The number of commits before the checkpoint.
    commits: usize,
    /// True once `Db::checkpoint` has returned successfully.
    is_complete: bool,
}

/// The commits, checkpoints and option changes that were attempted, and which of them succeeded.
#[derive(Default)]
pub(super) struct ExpectedState {
    pub(super) history: History,
    pub(super) expiring: ExpiringKeyspace,
    checkpoints: Vec<Checkpoint>,
    /// The number of option changes that were attempted and the number that succeeded.
    options_attempted: u32,
    options_set: u32,
}

impl ExpectedState {
    /// Returns the state before the first step.
    pub(super) fn at(start: &Start) -> ExpectedState {
        ExpectedState { history: start.history.clone(), ..ExpectedState::default() }
    }

    /// Returns the number of checkpoints and option changes that succeeded and must therefore
    /// survive.
    pub(super) fn completed_count(&self) -> usize {
        self.checkpoints.iter().filter(|checkpoint| checkpoint.is_complete).count()
            + self.options_set as usize
    }

    /// Checks that each completed checkpoint contains exactly the commits before it. An interrupted
    /// checkpoint must either contain the same or fail to open.
    pub(super) fn check_checkpoints(&self, disk: &SimDisk) -> Result<(), TestFailure> {
        for Checkpoint { directory, commits, is_complete } in &self.checkpoints {
            let environment = Environment::manual(Arc::new(disk.clone()));
            let actual = match Db::open_read_only_in(environment, directory, tiny_options()) {
                Err(_) if !is_complete => continue,
                opened => opened.and_then(|checkpoint| contents(&checkpoint)),
            };
            let actual = actual.map_err(|error| format!("{directory}: {error}"))?;
            if actual != self.history.state_after(*commits) {
                return Err(format!(
                    "checkpoint {directory} does not match the first {commits} commits"
                ));
            }
        }
        Ok(())
    }

    /// Checks that the options come from the last successful change or from a later attempted one.
    /// The block size encodes the number of the change.
    pub(super) fn check_options(&self, db: &Db) -> Result<(), TestFailure> {
        let options = db.default_keyspace().options().map_err(|error| error.to_string())?;
        let change_number = options.block_bytes / tiny_options().default_keyspace.block_bytes - 1;
        match (self.options_set..=self.options_attempted).contains(&change_number) {
            true => Ok(()),
            false => Err(format!(
                "found the options of change {change_number}, but {} changes succeeded and {} were \
                 attempted",
                self.options_set, self.options_attempted
            )),
        }
    }
}

/// An open database that executes steps, and its expected state.
pub(super) struct Scenario<'a> {
    disk: &'a SimDisk,
    start: &'a Start,
    db: Db,
    pub(super) expected: ExpectedState,
    snapshots: Vec<(Snapshot, Contents)>,
}

impl<'a> Scenario<'a> {
    /// Opens the database on `disk`, which is a copy of the disk of `start`.
    pub(super) fn open(disk: &'a SimDisk, start: &'a Start) -> Result<Scenario<'a>, Error> {
        let mut expected = ExpectedState::at(start);
        let db = expected.expiring.open(disk)?;
        expected.expiring.create(&db)?;
        Ok(Scenario { disk, start, db, expected, snapshots: Vec::new() })
    }

    pub(super) fn step(&mut self, step: Step) -> Result<(), Error> {
        let commit_number = self.expected.history.commits.len();
        let value = |length: usize| {
            let mut value = format!("{commit_number}:").into_bytes();
            value.resize(length, b'x');
            value
        };
        let put = |keyspace, key: &str, length| Change::put(keyspace, key, value(length));
        let buffered = Durability::Buffered;
        match step {
            Step::Put => self.write(vec![put(0, "a", 20)], buffered),
            Step::SyncedPut => self.write(vec![put(0, "b", 20)], Durability::Sync),
            Step::Batch => {
                let commit = vec![put(0, "a", 9), put(1, "a", 300), Change::delete(0, "b")];
                self.write(commit, buffered)
            }
            Step::Delete => self.write(vec![Change::delete(0, "a")], buffered),
            Step::DeleteRange => {
                let ranges = [("b", ""), ("a", "b")];
                let ranges = (0..)
                    .zip(ranges)
                    .map(|(keyspace, (start, end))| Change::delete_range(keyspace, start, end));
                self.write(ranges.collect(), buffered)
            }
            Step::LargePut => self.write(vec![put(0, "b", 9_000)], buffered),
            Step::Merge => {
                let commit = (0..2)
                    .map(|keyspace| Change::merge(keyspace, "a", format!("+{commit_number}")));
                self.write_with(WritePath::IndexedBatch, commit.collect(), buffered)
            }
            Step::LargeBatch => {
                let commit = vec![
                    put(0, "a", 9_000),
                    Change::delete_range(1, "a", "b"),
                    put(0, "b", 9_000),
                    // The last write to a key in a batch wins.
                    put(0, "a", 20),
                    put(1, "b", 20),
                ];
                self.write_with(WritePath::LargeBatch, commit, buffered)
            }
            Step::Transaction => {
                let commit = vec![put(0, "b", 20), Change::delete(1, "a"), put(1, "b", 300)];
                self.write_with(WritePath::Transaction, commit, buffered)
            }
            Step::Ingest => {
                let commit = vec![
                    put(0, "a", 20),
                    Change::delete(0, "b"),
                    Change::put(0, COMMIT_COUNTER_KEY, commit_number.to_string()),
                ];
                let scratch = ScratchDir::on_sim_disk(self.disk);
                let write_path = WritePath::Ingest(&scratch);
                write_path.write(&self.db, &mut self.expected.history, commit, buffered)
            }
            Step::ExpiringPut => {
                let commit =
                    vec![self.expected.expiring.next_change(commit_number), put(1, "b", 20)];
                self.write(commit, buffered)
            }
            Step::DropKeyspace => self.expected.expiring.recreate(&self.db),
            Step::AdvanceClock => {
                self.expected.expiring.advance_clock();
                self.db.step().map(|_| ())
            }
            Step::Flush => self.db.flush(),
            Step::Compact => self.db.compact(),
            Step::Background => self.db.step().map(|_| ()),
            Step::Snapshot => {
                let state = self.expected.history.state_after(commit_number);
                self.snapshots.push((self.db.snapshot(), state));
                Ok(())
            }
            Step::SetOptions => {
                let mut options = tiny_options().default_keyspace;
                self.expected.options_attempted += 1;
                options.block_bytes *= 1 + self.expected.options_attempted;
                let blobs = self.start.blob_options;
                blobs[self.expected.options_attempted as usize % blobs.len()]
                    .apply_to(&mut options);
                self.db.default_keyspace().set_options(options)?;
                self.expected.options_set = self.expected.options_attempted;
                Ok(())
            }
            Step::Checkpoint => {
                let directory = format!("/copy {}", self.expected.checkpoints.len());
                self.expected.checkpoints.push(Checkpoint {
                    directory,
                    commits: commit_number,
                    is_complete: false,
                });
                let checkpoint =
                    self.expected.checkpoints.last_mut().expect("a checkpoint was just pushed");
                self.db.checkpoint(&checkpoint.directory)?;
                checkpoint.is_complete = true;
                Ok(())
            }
            Step::Reopen => {
                // Snapshots do not survive a reopen.
                self.snapshots.clear();
                self.db.clone().close()?;
                self.db = self.expected.expiring.open(self.disk)?;
                // Closing made all commits durable.
                self.expected.history.synced = commit_number;
                Ok(())
            }
        }
    }

    fn write(&mut self, commit: Commit, durability: Durability) -> Result<(), Error> {
        self.write_with(WritePath::Batch, commit, durability)
    }

    fn write_with(
        &mut self,
        write_path: WritePath<'_>,
        mut commit: Commit,
        durability: Durability,
    ) -> Result<(), Error> {
        let commit_number = self.expected.history.commits.len().to_string().into_bytes();
        for keyspace in 0..2 {
            commit.push(Change::put(keyspace, COMMIT_COUNTER_KEY, commit_number.clone()));
        }
        write_path.write(&self.db, &mut self.expected.history, commit, durability)
    }

    /// Checks the open database, its snapshots, its options and its checkpoints against the
    /// expected state.
    pub(super) fn check(&self) -> Result<(), TestFailure> {
        let history = &self.expected.history;
        let expected_state = history.state_after(history.commits.len());
        let actual = contents(&self.db).map_err(|error| format!("scan failed: {error}"))?;
        if actual != expected_state {
            return Err("the contents of the open database differ from what was written".to_owned());
        }
        for (snapshot, state) in &self.snapshots {
            let options =
                ReadOptions { snapshot: Some(snapshot.clone()), ..ReadOptions::default() };
            let actual = scan(&self.db, &options)
                .map_err(|error| format!("scan at a snapshot failed: {error}"))?;
            if actual != *state {
                return Err(format!(
                    "the contents of the snapshot at sequence number {} changed",
                    snapshot.sequence()
                ));
            }
        }
        self.expected.expiring.check(&self.db, history.commits.len())?;
        self.expected.check_options(&self.db)?;
        self.expected.check_checkpoints(&self.disk.after_kill())
    }
}
