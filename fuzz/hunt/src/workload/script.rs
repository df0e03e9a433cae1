//! Scripts of database calls. A script is generated in advance, so the calls do not depend on which
//! faults occur while it runs.

use super::change::Change;
use super::commit_tracker::{MARKER_PREFIX, marker_key};
use super::history::Commit;
use super::options::KEYSPACE_NAMES;
use crate::runner::Random;
use std::sync::Arc;
use treering_lsm::Durability;

/// The names of the keyspaces that scripts use, indexed by keyspace number.
pub const SCRIPT_KEYSPACES: [&str; 6] =
    [KEYSPACE_NAMES[0], KEYSPACE_NAMES[1], "third", "fourth", "fifth", "sixth"];

/// One database call, or a group of related calls.
#[derive(Clone, Debug)]
pub enum Step {
    /// Writes a batch.
    Write {
        /// The number of the commit's marker key, which shows whether the commit was applied. See
        /// [`CommitTracker`](super::CommitTracker).
        number: usize,
        /// The batch's operations.
        commit: Arc<Commit>,
        /// The durability mode of the write.
        durability: Durability,
    },
    /// Calls `Db::flush`.
    Flush,
    /// Calls `Db::compact`.
    Compact,
    /// Runs this many units of background work.
    Background(u32),
    /// Calls `Db::wait_for_compactions`.
    WaitForCompactions,
    /// Reads each pair of keyspace number and key with `get`.
    Get(Vec<(u8, Vec<u8>)>),
    /// Reads keys of one keyspace with `multi_get`.
    MultiGet(u8, Vec<Vec<u8>>),
    /// Scans a range.
    Scan {
        /// The keyspace's number.
        keyspace: u8,
        /// The inclusive lower bound.
        lower: Option<Vec<u8>>,
        /// The exclusive upper bound.
        upper: Option<Vec<u8>>,
        /// True to scan backwards.
        reverse: bool,
    },
    /// Seeks to each key and moves a few entries in both directions.
    Seek(u8, Vec<Vec<u8>>),
    /// Takes a snapshot and keeps it.
    TakeSnapshot,
    /// Scans at every snapshot that is being kept.
    ScanSnapshots,
    /// Releases the oldest snapshot.
    ReleaseSnapshot,
    /// Creates the keyspace with this number.
    CreateKeyspace(u8),
    /// Calls `Db::verify`.
    Verify,
    /// Closes the database and opens it again.
    Reopen,
    /// Closes the database and leaves it closed.
    Close,
}

/// One in this many operations is a range delete.
const RANGE_DELETE_ONE_IN: u64 = 16;

/// Builds scripts with random keys and values.
#[derive(Debug)]
pub struct ScriptBuilder {
    /// The source of all random choices.
    pub random: Random,
    /// The number of keyspaces that steps use.
    pub keyspace_count: u8,
    /// The number of distinct keys.
    pub key_count: u64,
    /// The prefix of every generated key.
    pub key_prefix: Vec<u8>,
    number: usize,
    steps: Vec<Step>,
}

impl ScriptBuilder {
    /// Starts an empty script.
    pub fn new(random: Random) -> ScriptBuilder {
        ScriptBuilder::starting_at(random, 0)
    }

    /// Starts an empty script whose first marker key has this number.
    pub fn starting_at(random: Random, number: usize) -> ScriptBuilder {
        let (keyspace_count, key_count) = (2, 200);
        ScriptBuilder {
            random,
            keyspace_count,
            key_count,
            key_prefix: vec![],
            number,
            steps: vec![],
        }
    }

    /// Returns the number of the next marker key.
    pub fn next_marker_number(&self) -> usize {
        self.number
    }

    /// Removes and returns the steps built so far. Later steps form a new script, and marker
    /// numbers keep increasing.
    pub fn take_steps(&mut self) -> Vec<Step> {
        std::mem::take(&mut self.steps)
    }

    /// Appends a step.
    pub fn add(&mut self, step: Step) {
        self.steps.push(step);
    }

    /// Returns a random key.
    pub fn random_key(&mut self) -> Vec<u8> {
        let number = self.random.below(self.key_count);
        key_name(&self.key_prefix, number)
    }

    fn random_keys(&mut self, count: u64) -> Vec<Vec<u8>> {
        (0..count).map(|_| self.random_key()).collect()
    }

    /// Appends a commit of `count` random operations and a marker key. One in `delete_one_in` point
    /// operations is a delete. Each value is padded by fewer than `value_bytes` bytes.
    pub fn write(
        &mut self,
        durability: Durability,
        count: u64,
        delete_one_in: u64,
        value_bytes: u64,
    ) {
        let number = self.number;
        self.number += 1;
        let mut commit: Commit =
            (0..count).map(|_| self.random_change(number, delete_one_in, value_bytes)).collect();
        commit.push(Change::put(0, marker_key(number), number.to_string()));
        self.add(Step::Write { number, commit: Arc::new(commit), durability });
    }

    fn random_change(&mut self, number: usize, delete_one_in: u64, value_bytes: u64) -> Change {
        let keyspace = self.random.below(u64::from(self.keyspace_count)) as u8;
        if self.random.one_in(RANGE_DELETE_ONE_IN) {
            // Range deletes must not reach the marker keys, which sort last in the default
            // keyspace.
            let end_limit = if keyspace == 0 { MARKER_PREFIX } else { &[] };
            let (prefix, count) = (&self.key_prefix, self.key_count);
            let name = |number| key_name(prefix, number);
            return Change::random_range_delete(&mut self.random, keyspace, count, name, end_limit);
        }
        let key = self.random_key();
        let length = self.random.below(value_bytes);
        if self.random.one_in(delete_one_in) {
            return Change::delete(keyspace, key);
        }
        let mut value = format!("{number}:").into_bytes();
        value.resize(value.len() + length as usize, b'x');
        Change::put(keyspace, key, value)
    }

    /// Appends a commit of 1 to 4 small operations. One in `sync_one_in` such commits is synced.
    pub fn write_small(&mut self, sync_one_in: u64) {
        let durability =
            if self.random.one_in(sync_one_in) { Durability::Sync } else { Durability::Buffered };
        let count = 1 + self.random.below(4);
        self.write(durability, count, 5, 200);
    }

    /// Appends `count` point reads.
    pub fn get(&mut self, count: u64) {
        let keyspace_count = u64::from(self.keyspace_count);
        let keys = (0..count)
            .map(|_| (self.random.below(keyspace_count) as u8, self.random_key()))
            .collect();
        self.add(Step::Get(keys));
    }

    /// Appends a `multi_get` of `count` keys.
    pub fn multi_get(&mut self, count: u64) {
        let keyspace = self.random.below(u64::from(self.keyspace_count)) as u8;
        let keys = self.random_keys(count);
        self.add(Step::MultiGet(keyspace, keys));
    }

    /// Appends a scan in a random direction: of a whole keyspace if `whole`, otherwise of a random
    /// range.
    pub fn scan(&mut self, whole: bool) {
        let keyspace = self.random.below(u64::from(self.keyspace_count)) as u8;
        let mut bounds = self.random_keys(2);
        bounds.sort();
        let upper = bounds.pop().filter(|_| !whole);
        let lower = bounds.pop().filter(|_| !whole);
        let reverse = self.random.one_in(2);
        self.add(Step::Scan { keyspace, lower, upper, reverse });
    }

    /// Appends `count` seeks.
    pub fn seek(&mut self, count: u64) {
        let keyspace = self.random.below(u64::from(self.keyspace_count)) as u8;
        let keys = self.random_keys(count);
        self.add(Step::Seek(keyspace, keys));
    }
}

fn key_name(prefix: &[u8], number: u64) -> Vec<u8> {
    [prefix, format!("key{number:03}").as_bytes()].concat()
}
