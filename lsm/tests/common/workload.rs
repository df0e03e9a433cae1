//! A random write workload, and a check that a recovered database contains a prefix of its commits.
//!
//! In addition to its random operations, every commit writes its own number to `COUNTER_KEY` in
//! both keyspaces ("default" and "other"). That key identifies the prefix that a database contains.

use super::Random;
use std::collections::BTreeMap;
use treering_lsm::{Db, Durability, ReadOptions, WriteBatch, WriteOptions};

/// Database contents: a map from (keyspace index, key) to value.
pub type Map = BTreeMap<(u8, Vec<u8>), Vec<u8>>;
/// The operations of one commit, each as (keyspace index, key, value). `None` is a delete.
pub type Commit = Vec<(u8, Vec<u8>, Option<Vec<u8>>)>;

pub const COUNTER_KEY: &[u8] = b"~commit";
/// The commits that were attempted, and how many of them must survive a crash.
#[derive(Default)]
pub struct History {
    pub commits: Vec<Commit>,
    /// Commits `0..synced` must survive a power cut, and `0..acknowledged` a process kill.
    pub synced: usize,
    pub acknowledged: usize,
}

impl History {
    pub fn state_after(&self, count: usize) -> Map {
        let mut map = Map::new();
        for (keyspace, key, value) in self.commits[..count].iter().flatten() {
            match value {
                Some(value) => map.insert((*keyspace, key.clone()), value.clone()),
                None => map.remove(&(*keyspace, key.clone())),
            };
        }
        map
    }
}

pub fn random_commit(random: &mut Random, number: usize) -> Commit {
    let mut commit = Commit::new();
    for _ in 0..1 + random.below(4) {
        let key = format!("key{:03}", random.below(300)).into_bytes();
        let length = if random.one_in(100) { random.below(60_000) } else { random.below(200) };
        let value = (!random.one_in(5)).then(|| {
            format!("{number}:")
                .into_bytes()
                .into_iter()
                .chain(std::iter::repeat_n(b'x', length as usize))
                .collect()
        });
        commit.push((random.below(2) as u8, key, value));
    }
    for keyspace in 0..2 {
        commit.push((keyspace, COUNTER_KEY.to_vec(), Some(number.to_string().into_bytes())));
    }
    commit
}

/// Runs `count` random operations (commits, flushes, compactions and background steps), and records
/// the commits in `history`. Stops at the first error, such as a simulated power cut.
pub fn run_workload(
    db: &Db,
    random: &mut Random,
    history: &mut History,
    count: usize,
) -> Result<(), treering_lsm::Error> {
    let keyspaces = [db.default_keyspace().clone(), db.keyspace("other")?];
    for _ in 0..count {
        match random.below(40) {
            0 => db.flush()?,
            1 => db.compact()?,
            2..=8 => {
                db.step()?;
            }
            _ => {
                let commit = random_commit(random, history.commits.len());
                let mut batch = WriteBatch::new();
                for (keyspace, key, value) in &commit {
                    let keyspace = &keyspaces[usize::from(*keyspace)];
                    match value {
                        Some(value) => batch.put(keyspace, key, value)?,
                        None => batch.delete(keyspace, key)?,
                    }
                }
                history.commits.push(commit);
                let sync = random.one_in(5);
                let durability = Some(if sync { Durability::Sync } else { Durability::Buffered });
                db.write(&batch, &WriteOptions { durability })?;
                history.acknowledged = history.commits.len();
                if sync {
                    history.synced = history.acknowledged;
                }
            }
        }
    }
    Ok(())
}

pub fn contents(db: &Db) -> Map {
    let mut map = Map::new();
    for (number, name) in ["default", "other"].iter().enumerate() {
        let Ok(keyspace) = db.keyspace(name) else { continue };
        for entry in keyspace.range(.., &ReadOptions::default()).unwrap() {
            let (key, value) = entry.unwrap();
            map.insert((number as u8, key), value.to_vec());
        }
    }
    map
}

/// Returns the number of commits that `state` contains, according to its `COUNTER_KEY`.
pub fn commits_in(state: &Map) -> usize {
    let counter = state
        .get(&(0, COUNTER_KEY.to_vec()))
        .map(|value| String::from_utf8(value.clone()).unwrap());
    counter.map_or(0, |text| text.parse::<usize>().unwrap() + 1)
}

/// Asserts that `actual` is the state after a prefix of `history` with at least `min_commits`
/// commits, and returns the length of that prefix. `context` labels the panic message.
pub fn check_prefix(context: &str, actual: &Map, history: &History, min_commits: usize) -> usize {
    let survived = commits_in(actual);
    assert!(
        survived >= min_commits,
        "{context}: {survived} commits survived, expected at least {min_commits}"
    );
    assert!(
        survived <= history.commits.len(),
        "{context}: the database contains a commit that was never attempted"
    );
    let expected = history.state_after(survived);
    if *actual != expected {
        let wrong = expected.iter().find(|(key, value)| actual.get(*key) != Some(*value));
        let extra = actual.iter().find(|(key, _)| !expected.contains_key(*key));
        panic!(
            "{context}: contents differ from the state after {survived} commits; first missing or \
             wrong key {:?}, first extra key {:?}",
            wrong.map(|(key, _)| (key.0, key.1.escape_ascii().to_string())),
            extra.map(|(key, _)| (key.0, key.1.escape_ascii().to_string()))
        );
    }
    survived
}
