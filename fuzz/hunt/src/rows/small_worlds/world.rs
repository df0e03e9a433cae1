//! Executes the steps of one sequence on a database and tracks the state that recovery must
//! preserve.

use super::Step;
use crate::drive::Failure;
use crate::world::{
    Aside, COUNTER, Change, Commit, History, Map, Passing, Way, contents, scan, tiny_options,
};
use std::sync::Arc;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{Db, Durability, Environment, Error, ReadOptions, Snapshot};

/// A checkpoint that was attempted.
struct Copy {
    directory: String,
    /// The number of commits before the checkpoint.
    commits: usize,
    /// True once `Db::checkpoint` has returned successfully.
    is_made: bool,
}

/// The commits, checkpoints and option changes that were attempted, and which of them succeeded.
#[derive(Default)]
pub(super) struct Past {
    pub(super) history: History,
    pub(super) passing: Passing,
    copies: Vec<Copy>,
    /// The number of option changes that were attempted and the number that succeeded.
    options_tried: u32,
    options_set: u32,
}

impl Past {
    /// Returns the number of checkpoints and option changes that succeeded and must therefore
    /// survive.
    pub(super) fn promises(&self) -> usize {
        self.copies.iter().filter(|copy| copy.is_made).count() + self.options_set as usize
    }

    /// Checks that each completed checkpoint contains exactly the commits before it. An interrupted
    /// checkpoint must either contain the same or fail to open.
    pub(super) fn check_copies(&self, disk: &SimDisk) -> Result<(), Failure> {
        for Copy { directory, commits, is_made } in &self.copies {
            let environment = Environment::manual(Arc::new(disk.clone()));
            let found = match Db::open_read_only_in(environment, directory, tiny_options()) {
                Err(_) if !is_made => continue,
                opened => opened.and_then(|copy| contents(&copy)),
            };
            let found = found.map_err(|error| format!("{directory}: {error}"))?;
            if found != self.history.state_after(*commits) {
                return Err(format!("checkpoint {directory} does not match the first {commits} commits"));
            }
        }
        Ok(())
    }

    /// Checks that the options come from the last successful change or from a later attempted one.
    /// The block size encodes the number of the change.
    pub(super) fn check_options(&self, db: &Db) -> Result<(), Failure> {
        let options = db.default_keyspace().options().map_err(|error| error.to_string())?;
        let found = options.block_bytes / tiny_options().default_keyspace.block_bytes - 1;
        match (self.options_set..=self.options_tried).contains(&found) {
            true => Ok(()),
            false => Err(format!(
                "found the options of change {found}, but {} changes succeeded and {} were attempted",
                self.options_set, self.options_tried
            )),
        }
    }
}

/// An open database that executes steps, and its expected state.
pub(super) struct World<'a> {
    disk: &'a SimDisk,
    db: Db,
    pub(super) past: Past,
    snapshots: Vec<(Snapshot, Map)>,
}

impl<'a> World<'a> {
    /// Opens the database on `disk`.
    pub(super) fn open(disk: &'a SimDisk) -> Result<World<'a>, Error> {
        let mut past = Past::default();
        let db = past.passing.open(disk)?;
        past.passing.make(&db)?;
        Ok(World { disk, db, past, snapshots: Vec::new() })
    }

    pub(super) fn step(&mut self, step: Step) -> Result<(), Error> {
        let number = self.past.history.commits.len();
        let value = |length: usize| {
            let mut value = format!("{number}:").into_bytes();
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
                    .map(|(at, (start, end))| Change::delete_range(at, start, end));
                self.write(ranges.collect(), buffered)
            }
            Step::LargePut => self.write(vec![put(0, "b", 9_000)], buffered),
            Step::Merge => {
                let commit = (0..2).map(|at| Change::merge(at, "a", format!("+{number}")));
                self.write_by(Way::IndexedBatch, commit.collect(), buffered)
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
                self.write_by(Way::LargeBatch, commit, buffered)
            }
            Step::Transaction => {
                let commit = vec![put(0, "b", 20), Change::delete(1, "a"), put(1, "b", 300)];
                self.write_by(Way::Transaction, commit, buffered)
            }
            Step::Ingest => {
                let commit = vec![
                    put(0, "a", 20),
                    Change::delete(0, "b"),
                    Change::put(0, COUNTER, number.to_string()),
                ];
                let way = Way::Ingest(&Aside::on(self.disk));
                way.write(&self.db, &mut self.past.history, commit, buffered)
            }
            Step::Passing => {
                let commit = vec![self.past.passing.change(number), put(1, "b", 20)];
                self.write(commit, buffered)
            }
            Step::DropKeyspace => self.past.passing.drop_and_make(&self.db),
            Step::Wait => {
                self.past.passing.wait();
                self.db.step().map(|_| ())
            }
            Step::Flush => self.db.flush(),
            Step::Compact => self.db.compact(),
            Step::Background => self.db.step().map(|_| ()),
            Step::Snapshot => {
                let state = self.past.history.state_after(number);
                self.snapshots.push((self.db.snapshot(), state));
                Ok(())
            }
            Step::SetOptions => {
                let mut options = tiny_options().default_keyspace;
                self.past.options_tried += 1;
                options.block_bytes *= 1 + self.past.options_tried;
                self.db.default_keyspace().set_options(options)?;
                self.past.options_set = self.past.options_tried;
                Ok(())
            }
            Step::Checkpoint => {
                let directory = format!("/copy {}", self.past.copies.len());
                self.past.copies.push(Copy { directory, commits: number, is_made: false });
                let copy = self.past.copies.last_mut().expect("a checkpoint was just pushed");
                self.db.checkpoint(&copy.directory)?;
                copy.is_made = true;
                Ok(())
            }
            Step::Reopen => {
                // Snapshots do not survive a reopen.
                self.snapshots.clear();
                self.db.clone().close()?;
                self.db = self.past.passing.open(self.disk)?;
                // Closing made all commits durable.
                self.past.history.synced = number;
                Ok(())
            }
        }
    }

    fn write(&mut self, commit: Commit, durability: Durability) -> Result<(), Error> {
        self.write_by(Way::Batch, commit, durability)
    }

    fn write_by(
        &mut self,
        way: Way<'_>,
        mut commit: Commit,
        durability: Durability,
    ) -> Result<(), Error> {
        let number = self.past.history.commits.len().to_string().into_bytes();
        for keyspace in 0..2 {
            commit.push(Change::put(keyspace, COUNTER, number.clone()));
        }
        way.write(&self.db, &mut self.past.history, commit, durability)
    }

    /// Checks the open database, its snapshots, its options and its checkpoints against the
    /// expected state.
    pub(super) fn check(&self) -> Result<(), Failure> {
        let history = &self.past.history;
        let now = history.state_after(history.commits.len());
        let found = contents(&self.db).map_err(|error| format!("scan failed: {error}"))?;
        if found != now {
            return Err("the contents of the open database differ from what was written".to_owned());
        }
        for (snapshot, state) in &self.snapshots {
            let options =
                ReadOptions { snapshot: Some(snapshot.clone()), ..ReadOptions::default() };
            let found = scan(&self.db, &options).map_err(|error| format!("scan at a snapshot failed: {error}"))?;
            if found != *state {
                return Err(format!("the contents of the snapshot at sequence number {} changed", snapshot.sequence()));
            }
        }
        self.past.passing.check(&self.db, history.commits.len())?;
        self.past.check_options(&self.db)?;
        self.past.check_copies(&self.disk.after_kill())
    }
}
