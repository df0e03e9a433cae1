//! A commit history, for checking that a recovered database contains a prefix of its commits.
//!
//! In addition to its random operations, every commit writes its number to a counter key in both
//! keyspaces. The counter therefore gives the length of the surviving prefix. The database is
//! correct only if it equals the state after exactly that many commits.

use super::change::{Batch, Change, MapView};
use super::expiring::EXPIRING;
use super::options::KEYSPACE_NAMES;
use crate::runner::{Failure, Random};
use std::collections::BTreeMap;
use treering_lsm::{Db, Error, ReadOptions};

/// The contents of all keyspaces, keyed by keyspace number and key.
pub type Map = BTreeMap<(u8, Vec<u8>), Vec<u8>>;
/// The operations of one commit.
pub type Commit = Vec<Change>;

/// The key to which each commit writes its number.
pub const COUNTER: &[u8] = b"~commit";

/// The number of distinct keys per keyspace.
const KEYS: u64 = 300;
/// One in this many operations is a range delete.
const RANGE_ONE_IN: u64 = 12;
/// One in this many of the remaining operations is a merge.
const MERGE_ONE_IN: u64 = 8;

/// The commits that were attempted, and how many of them must survive a crash.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// Every attempted commit, in order.
    pub commits: Vec<Commit>,
    /// Commits `0..synced` must survive a power cut.
    pub synced: usize,
    /// Commits `0..acknowledged` must survive a process kill.
    pub acknowledged: usize,
}

impl History {
    /// Returns the contents after the first `count` commits, excluding the
    /// [`ExpiringKeyspace`](super::ExpiringKeyspace).
    pub fn state_after(&self, count: usize) -> Map {
        let mut map = MapView::new();
        let persistent =
            self.commits[..count].iter().flatten().filter(|it| it.keyspace != EXPIRING);
        persistent.for_each(|change| change.apply(&mut map));
        map.into_iter().map(|((at, key), value)| ((at, key.to_vec()), value.into_owned())).collect()
    }

    /// Checks that `actual` is the state after a prefix of at least `required` commits, and returns
    /// the length of that prefix.
    ///
    /// # Errors
    /// Fails if a required commit is lost, a commit is partially applied, or `actual` contains data
    /// that was never written.
    pub fn check_prefix(&self, found: &Map, required: usize) -> Result<usize, Failure> {
        let survived = commits_in(found)?;
        if survived < required {
            return Err(format!("only {survived} commits survived, expected at least {required}"));
        }
        if survived > self.commits.len() {
            return Err(format!("found {survived} commits, more than were attempted"));
        }
        let expected = self.state_after(survived);
        if *found != expected {
            let show = |key: &(u8, Vec<u8>)| format!("{}:{}", key.0, key.1.escape_ascii());
            let wrong = expected.iter().find(|(key, value)| found.get(*key) != Some(*value));
            let extra = found.iter().find(|(key, _)| !expected.contains_key(*key));
            return Err(format!(
                "contents do not match the state after {survived} commits: first wrong or missing \
                 key {:?}, first extra key {:?}",
                wrong.map(|(key, _)| show(key)),
                extra.map(|(key, _)| show(key)),
            ));
        }
        Ok(survived)
    }

    /// Truncates the history to the `surviving_count` commits that a recovery found. Recovery
    /// flushes them to tables, so they are now durable.
    pub fn rebase(&mut self, survived: usize) {
        // Collapse the surviving state into the last commit, so that long histories replay quickly.
        let state = self.state_after(survived);
        self.commits.truncate(survived);
        self.commits.iter_mut().for_each(|commit| *commit = Commit::new());
        if let Some(last) = self.commits.last_mut() {
            last.extend(
                state.into_iter().map(|((keyspace, key), value)| Change::put(keyspace, key, value)),
            );
        }
        self.synced = survived;
        self.acknowledged = survived;
    }
}

/// Returns the number of commits that `state` contains, according to its counter key.
fn commits_in(state: &Map) -> Result<usize, Failure> {
    let Some(value) = state.get(&(0, COUNTER.to_vec())) else { return Ok(0) };
    let text = String::from_utf8_lossy(value);
    let number: usize =
        text.parse().map_err(|_| format!("the commit counter is not a number: {text:?}"))?;
    Ok(number + 1)
}

/// Generates a random commit. The counter is written last, because an unbounded range delete in the
/// same commit may cover it.
pub fn random_commit(random: &mut Random, number: usize) -> Commit {
    let mut commit = Commit::new();
    for _ in 0..1 + random.below(4) {
        commit.push(random_change(random, number));
    }
    for keyspace in 0..2 {
        commit.push(Change::put(keyspace, COUNTER, number.to_string()));
    }
    commit
}

fn random_change(random: &mut Random, number: usize) -> Change {
    let name = |number: u64| format!("key{number:03}").into_bytes();
    let keyspace = random.below(2) as u8;
    if random.one_in(RANGE_ONE_IN) {
        return Change::draw_range(random, keyspace, KEYS, name, &[]);
    }
    let key = name(random.below(KEYS));
    if random.one_in(MERGE_ONE_IN) {
        return Change::merge(keyspace, key, format!("+{number}"));
    }
    let length = if random.one_in(100) { random.below(60_000) } else { random.below(200) };
    if random.one_in(5) {
        return Change::delete(keyspace, key);
    }
    let mut value = format!("{number}:").into_bytes();
    value.resize(value.len() + length as usize, b'x');
    Change::put(keyspace, key, value)
}

/// Adds the changes of `commit` to `batch` and returns the batch.
///
/// # Errors
/// Returns any storage engine error.
pub fn fill_batch<B: Batch>(mut batch: B, db: &Db, commit: &Commit) -> Result<B, Error> {
    let keyspaces = [db.default_keyspace().clone(), db.keyspace(KEYSPACE_NAMES[1])?];
    for change in commit {
        match change.keyspace {
            EXPIRING => change.add_to(&mut batch, &db.keyspace(super::expiring::NAME)?)?,
            number => change.add_to(&mut batch, &keyspaces[usize::from(number)])?,
        }
    }
    Ok(batch)
}

/// Returns the contents of both test keyspaces.
///
/// # Errors
/// Returns any storage engine error.
pub fn contents(db: &Db) -> Result<Map, Error> {
    scan(db, &ReadOptions::default())
}

/// Returns the contents of both test keyspaces, read with `options`.
///
/// # Errors
/// Returns any storage engine error.
pub fn scan(db: &Db, options: &ReadOptions) -> Result<Map, Error> {
    scan_named(db, &KEYSPACE_NAMES, options)
}

/// Returns the contents of the named keyspaces, skipping those that do not exist. Each is numbered
/// by its index in `names`.
///
/// # Errors
/// Returns any storage engine error.
pub fn scan_named(db: &Db, names: &[&str], options: &ReadOptions) -> Result<Map, Error> {
    let mut map = Map::new();
    for (number, name) in names.iter().enumerate() {
        let keyspace = match db.keyspace(name) {
            Err(Error::KeyspaceNotFound { .. }) => continue,
            other => other?,
        };
        for entry in keyspace.range(.., options)? {
            let (key, value) = entry?;
            map.insert((number as u8, key), value.to_vec());
        }
    }
    Ok(map)
}
