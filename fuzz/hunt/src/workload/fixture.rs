//! Fixtures for the corruption suites: the files of a small database, together with every state
//! that recovery may produce from them.

use super::change::Change;
use super::files::{Files, read_files};
use super::history::{COMMIT_COUNTER_KEY, Commit, Contents, History};
use super::options::{KEYSPACE_NAMES, open};
use super::write_path::WritePath;
use crate::runner::{Random, TestFailure};
use std::collections::BTreeSet;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{Db, Durability, KeyspaceOptions, Options};

/// One in this many operations is a range delete.
const RANGE_DELETE_ONE_IN: u64 = 16;

/// How a fixture's database is shut down.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Shutdown {
    /// Flushed and then closed, so the WAL holds no live data.
    Flushed,
    /// Closed cleanly, so every write is durable.
    Closed,
    /// Killed. Unsynced writes are guaranteed to survive only if the files are intact.
    Killed,
}

/// The parameters from which a [`Fixture`] is built.
#[derive(Clone, Debug)]
pub struct FixtureSpec {
    /// The seed for all random choices.
    pub seed: u64,
    /// The database options, including those of the default keyspace.
    pub options: Options,
    /// The options of the second keyspace.
    pub other_keyspace: KeyspaceOptions,
    /// The total number of commits.
    pub commit_count: usize,
    /// The number of distinct keys per keyspace.
    pub key_count: u64,
    /// The exclusive upper bound on the length of a value.
    pub value_bytes_end: u64,
    /// The number of commits between flushes, or 0 for no flushes. Every third flush is followed by
    /// a compaction.
    pub flush_every: usize,
    /// One in this many commits is synced, or none if 0.
    pub sync_one_in: u64,
    /// The number of times that the database is opened, written and closed before the final run.
    /// This leaves data from older epochs in the WAL files.
    pub earlier_runs: usize,
    /// How the final run ends.
    pub shutdown: Shutdown,
}

/// The files of a database that is not open, and its expected contents.
#[derive(Clone, Debug)]
pub struct Fixture {
    /// The files in the database directory.
    pub files: Files,
    /// The options with which to open the database.
    pub options: Options,
    /// The number of commits that WAL corruption must never remove without an error.
    pub synced_commits: usize,
    /// The contents after each number of commits from `synced_commits` up to the total.
    states: Vec<Contents>,
    /// For each keyspace, every key that was written, and next to each a key that never was.
    pub keys: [Vec<Vec<u8>>; KEYSPACE_NAMES.len()],
    /// Copies of the directory at earlier points in time, oldest first.
    pub older_files: Vec<Files>,
}

impl Fixture {
    /// Builds a fixture. The same spec always produces the same bytes.
    ///
    /// # Errors
    /// Fails on any storage engine error, because no fault is injected.
    pub fn create(spec: &FixtureSpec) -> Result<Fixture, TestFailure> {
        let mut random = Random::scrambled(spec.seed);
        let mut history = History::default();
        let mut disk = SimDisk::new(spec.seed);
        let to_failure = |error: treering_lsm::Error| format!("cannot build the fixture: {error}");
        let runs = spec.earlier_runs + 1;
        let mut older_files = Vec::new();
        let mut save_files = |disk: &SimDisk| {
            read_files(disk).map(|files| older_files.push(files)).map_err(|error| error.to_string())
        };
        for run in 0..runs {
            let db = open(&disk, &spec.options).map_err(to_failure)?;
            if run == 0 {
                db.create_keyspace(KEYSPACE_NAMES[1], spec.other_keyspace.clone())
                    .map_err(to_failure)?;
            }
            save_files(&disk)?;
            for half in [1, 2] {
                let target_count = spec.commit_count * (2 * run + half) / (2 * runs);
                write_commits(&db, spec, &mut random, &mut history, target_count)
                    .map_err(to_failure)?;
                save_files(&disk)?;
            }
            if run + 1 < runs || spec.shutdown != Shutdown::Killed {
                if spec.shutdown == Shutdown::Flushed {
                    db.flush().map_err(to_failure)?;
                }
                db.close().map_err(to_failure)?;
                history.synced = history.acknowledged;
            } else {
                let next_disk = disk.after_kill();
                drop(db);
                disk = next_disk;
            }
        }
        let files = read_files(&disk).map_err(|error| error.to_string())?;
        let fixture = Fixture::from_history(files, spec.options.clone(), &history);
        Ok(Fixture { older_files, ..fixture })
    }

    /// Creates a fixture from files that contain the commits of `history`.
    fn from_history(files: Files, options: Options, history: &History) -> Fixture {
        let mut keys = [BTreeSet::new(), BTreeSet::new()];
        for Change { keyspace, key, .. } in history.commits.iter().flatten() {
            let keys = &mut keys[usize::from(*keyspace)];
            keys.insert(key.clone());
            keys.insert([key, &b"-"[..]].concat());
        }
        let commit_counts = history.synced..=history.commits.len();
        Fixture {
            files,
            options,
            synced_commits: history.synced,
            states: commit_counts.map(|count| history.state_after(count)).collect(),
            keys: keys.map(|keys| keys.into_iter().collect()),
            older_files: Vec::new(),
        }
    }

    /// Returns the total number of commits.
    pub fn commit_count(&self) -> usize {
        self.synced_commits + self.states.len() - 1
    }

    /// Returns the contents after `count` commits, or `None` if recovery cannot produce that count.
    pub fn state_after(&self, count: usize) -> Option<&Contents> {
        self.states.get(count.checked_sub(self.synced_commits)?)
    }
}

/// Writes commits until the history has `target_count` of them.
fn write_commits(
    db: &Db,
    spec: &FixtureSpec,
    random: &mut Random,
    history: &mut History,
    target_count: usize,
) -> treering_lsm::Result<()> {
    while history.commits.len() < target_count {
        let number = history.commits.len();
        let commit = small_commit(spec, random, number);
        let sync = spec.sync_one_in > 0 && random.one_in(spec.sync_one_in);
        let durability = if sync { Durability::Sync } else { Durability::Buffered };
        WritePath::Batch.write(db, history, commit, durability)?;
        if spec.flush_every > 0 && (number + 1).is_multiple_of(spec.flush_every) {
            db.flush()?;
            // Flushed commits are as durable as synced ones.
            history.synced = history.acknowledged;
            if (number + 1).is_multiple_of(3 * spec.flush_every) {
                db.compact()?;
            }
        }
    }
    Ok(())
}

/// Generates a commit that writes the counter and one random operation to each keyspace.
fn small_commit(spec: &FixtureSpec, random: &mut Random, number: usize) -> Commit {
    let mut commit = Commit::new();
    for keyspace in 0..KEYSPACE_NAMES.len() as u8 {
        commit.push(Change::put(keyspace, COMMIT_COUNTER_KEY, number.to_string()));
        let key_name = |number: u64| format!("key{number:03}").into_bytes();
        if random.one_in(RANGE_DELETE_ONE_IN) {
            commit.push(Change::random_range_delete(
                random,
                keyspace,
                spec.key_count,
                key_name,
                COMMIT_COUNTER_KEY,
            ));
            continue;
        }
        let key = key_name(random.below(spec.key_count));
        let letter = b'a' + (number % 26) as u8;
        let value = vec![letter; random.below(spec.value_bytes_end) as usize];
        commit.push(match random.one_in(4) {
            true => Change::delete(keyspace, key),
            false => Change::put(keyspace, key, value),
        });
    }
    commit
}
