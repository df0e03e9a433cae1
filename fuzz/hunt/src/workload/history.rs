//! A commit history, for checking that a recovered database contains a prefix of its commits.
//!
//! In addition to its random operations, every commit writes its number to a counter key in both
//! keyspaces. The counter therefore gives the length of the surviving prefix. The database is
//! correct only if it equals the state after exactly that many commits.

use super::change::{Batch, Change, MapView};
use super::expiring::EXPIRING_KEYSPACE;
use super::options::KEYSPACE_NAMES;
use crate::runner::{Random, TestFailure};
use std::collections::BTreeMap;
use treering_lsm::{Db, Error, ReadOptions};

/// The contents of the keyspaces without a TTL, keyed by keyspace number and key.
pub type Contents = BTreeMap<(u8, Vec<u8>), Vec<u8>>;
/// The operations of one commit.
pub type Commit = Vec<Change>;

/// The key to which each commit writes its number.
pub const COMMIT_COUNTER_KEY: &[u8] = b"~commit";

/// The number of distinct keys per keyspace.
const KEY_COUNT: u64 = 300;
/// One in this many operations is a range delete.
const RANGE_DELETE_ONE_IN: u64 = 12;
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
    pub fn state_after(&self, count: usize) -> Contents {
        let mut map = MapView::new();
        let persistent = self.commits[..count]
            .iter()
            .flatten()
            .filter(|change| change.keyspace != EXPIRING_KEYSPACE);
        persistent.for_each(|change| change.apply(&mut map));
        map.into_iter()
            .map(|((keyspace, key), value)| ((keyspace, key.to_vec()), value.into_owned()))
            .collect()
    }

    /// Checks that `actual` is the state after a prefix of at least `required` commits, and returns
    /// the length of that prefix.
    ///
    /// # Errors
    /// Fails if a required commit is lost, a commit is partially applied, or `actual` contains data
    /// that was never written.
    pub fn check_prefix(&self, actual: &Contents, required: usize) -> Result<usize, TestFailure> {
        let surviving_count = commits_in(actual)?;
        if surviving_count < required {
            return Err(format!(
                "only {surviving_count} commits survived, expected at least {required}"
            ));
        }
        if surviving_count > self.commits.len() {
            return Err(format!("found {surviving_count} commits, more than were attempted"));
        }
        let expected = self.state_after(surviving_count);
        if *actual != expected {
            let format_key = |key: &(u8, Vec<u8>)| format!("{}:{}", key.0, key.1.escape_ascii());
            let wrong = expected.iter().find(|(key, value)| actual.get(*key) != Some(*value));
            let extra = actual.iter().find(|(key, _)| !expected.contains_key(*key));
            return Err(format!(
                "contents do not match the state after {surviving_count} commits: first wrong or \
                 missing key {:?}, first extra key {:?}",
                wrong.map(|(key, _)| format_key(key)),
                extra.map(|(key, _)| format_key(key)),
            ));
        }
        Ok(surviving_count)
    }

    /// Truncates the history to the `surviving_count` commits that a recovery found. Recovery
    /// flushes them to tables, so they are now durable.
    pub fn reset_after_recovery(&mut self, surviving_count: usize) {
        // Collapse the surviving state into the last commit, so that long histories replay quickly.
        let state = self.state_after(surviving_count);
        self.commits.truncate(surviving_count);
        self.commits.iter_mut().for_each(|commit| *commit = Commit::new());
        if let Some(last) = self.commits.last_mut() {
            last.extend(
                state.into_iter().map(|((keyspace, key), value)| Change::put(keyspace, key, value)),
            );
        }
        self.synced = surviving_count;
        self.acknowledged = surviving_count;
    }
}

/// Returns the number of commits that `state` contains, according to its counter key.
fn commits_in(state: &Contents) -> Result<usize, TestFailure> {
    let Some(value) = state.get(&(0, COMMIT_COUNTER_KEY.to_vec())) else { return Ok(0) };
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
        commit.push(Change::put(keyspace, COMMIT_COUNTER_KEY, number.to_string()));
    }
    commit
}

fn random_change(random: &mut Random, number: usize) -> Change {
    let key_name = |number: u64| format!("key{number:03}").into_bytes();
    let keyspace = random.below(2) as u8;
    if random.one_in(RANGE_DELETE_ONE_IN) {
        return Change::random_range_delete(random, keyspace, KEY_COUNT, key_name, &[]);
    }
    let key = key_name(random.below(KEY_COUNT));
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
            EXPIRING_KEYSPACE => change.add_to(&mut batch, &db.keyspace(super::expiring::NAME)?)?,
            number => change.add_to(&mut batch, &keyspaces[usize::from(number)])?,
        }
    }
    Ok(batch)
}

/// Returns the contents of both test keyspaces.
///
/// # Errors
/// Returns any storage engine error.
pub fn contents(db: &Db) -> Result<Contents, Error> {
    scan(db, &ReadOptions::default())
}

/// Returns the contents of both test keyspaces, read with `options`.
///
/// # Errors
/// Returns any storage engine error.
pub fn scan(db: &Db, options: &ReadOptions) -> Result<Contents, Error> {
    scan_named(db, &KEYSPACE_NAMES, options)
}

/// Returns the contents of the named keyspaces, skipping those that do not exist. Each is numbered
/// by its index in `names`.
///
/// # Errors
/// Returns any storage engine error.
pub fn scan_named(db: &Db, names: &[&str], options: &ReadOptions) -> Result<Contents, Error> {
    let mut map = Contents::new();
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
