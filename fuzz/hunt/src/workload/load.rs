//! A mixed workload for one thread, over the keys that it owns in a [`Ledger`]. It issues puts,
//! deletes, range deletes and batches across both keyspaces, and checks each read immediately.

use super::child::ChildExit;
use super::ledger::{KeyId, Ledger, LedgerLayout};
use super::options::KEYSPACE_NAMES;
use crate::runner::{Random, TestFailure};
use std::time::Duration;
use treering_lsm::{
    Clock, Db, Durability, Error, Keyspace, ReadOptions, SystemClock, WriteBatch, WriteOptions,
};

/// The maximum number of operations in a batch.
const BATCH_KEYS_MAX: u64 = 12;
/// The maximum number of keys in a range delete.
const RANGE_KEYS_MAX: u64 = 40;
/// The delay between write retries on a full disk.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_millis(1);
/// The number of keys that a scan covers.
const SCAN_KEY_COUNT: usize = 50;
/// One in this many writes uses `Durability::Sync`.
const SYNC_ONE_IN: u64 = 20;

/// The reason why a step failed.
#[derive(Clone, Debug)]
pub enum StepError {
    /// The write returned an error. The next step retries the same operation.
    WriteFailed(Error),
    /// A read failed or returned wrong data.
    TestFailure(TestFailure),
}

impl StepError {
    fn from_read(error: Error) -> StepError {
        StepError::TestFailure(format!("a read failed: {error}"))
    }
}

/// A generated write operation.
#[derive(Clone, Debug)]
struct Operation {
    /// The distinct keys to write, with their new versions.
    key_versions: Vec<(KeyId, u32)>,
    /// True if the keys are consecutive in one keyspace and are removed by one range delete.
    is_range_delete: bool,
    durability: Durability,
}

/// Generates one thread's reads and writes, and keeps the ledger up to date.
pub struct LoadGenerator<'a> {
    ledger: &'a Ledger,
    keyspaces: Vec<Keyspace>,
    db: &'a Db,
    thread: usize,
    random: Random,
    failed_write: Option<Operation>,
}

impl<'a> LoadGenerator<'a> {
    /// Creates the generator for `thread`.
    ///
    /// # Errors
    /// Fails if either test keyspace does not exist.
    pub fn new(
        db: &'a Db,
        ledger: &'a Ledger,
        thread: usize,
        random: Random,
    ) -> Result<LoadGenerator<'a>, Error> {
        let keyspaces =
            KEYSPACE_NAMES.iter().map(|name| db.keyspace(name)).collect::<Result<_, _>>()?;
        Ok(LoadGenerator { ledger, keyspaces, db, thread, random, failed_write: None })
    }

    /// Returns true if a failed write is waiting to be retried.
    pub fn has_failed_write(&self) -> bool {
        self.failed_write.is_some()
    }

    /// Writes every key once, in order.
    ///
    /// # Errors
    /// Fails if a write returns an error.
    pub fn fill(&mut self) -> Result<(), StepError> {
        for key in 0..self.ledger.layout().keys {
            let key_ids = (0..KEYSPACE_NAMES.len()).map(|keyspace| KeyId {
                thread: self.thread,
                keyspace,
                key,
            });
            let key_versions =
                key_ids.map(|key_id| (key_id, self.next_put_version(key_id))).collect();
            self.write(Operation {
                key_versions,
                is_range_delete: false,
                durability: Durability::Buffered,
            })?;
        }
        Ok(())
    }

    /// Retries the failed write if there is one, and otherwise performs a random operation.
    ///
    /// # Errors
    /// See [`StepError`].
    pub fn step(&mut self) -> Result<(), StepError> {
        if let Some(operation) = self.failed_write.take() {
            return self.write(operation);
        }
        match self.random.below(40) {
            0..=23 => {
                let operation = self.random_write(1);
                self.write(operation)
            }
            24 => {
                let operation = self.random_range_delete();
                self.write(operation)
            }
            25..=31 => {
                let count = 2 + self.random.below(BATCH_KEYS_MAX - 1);
                let operation = self.random_write(count);
                self.write(operation)
            }
            _ => self.read(),
        }
    }

    /// Performs a random get, scan or snapshot read, and checks the result.
    ///
    /// # Errors
    /// See [`StepError`]. The snapshot check includes a write, which can also fail.
    pub fn read(&mut self) -> Result<(), StepError> {
        match self.random.below(8) {
            0 => self.scan(),
            1 => self.snapshot(),
            _ => self.get(),
        }
    }

    fn random_write(&mut self, count: u64) -> Operation {
        let mut key_versions: Vec<(KeyId, u32)> = Vec::new();
        for _ in 0..count {
            let key_id = self.random_key_id();
            if key_versions.iter().any(|(existing, _)| *existing == key_id) {
                continue;
            }
            let put = self.next_put_version(key_id);
            let version = if self.random.one_in(5) { put + 1 } else { put };
            key_versions.push((key_id, version));
        }
        Operation { key_versions, is_range_delete: false, durability: self.random_durability() }
    }

    fn random_range_delete(&mut self) -> Operation {
        let first = self.random_key_id();
        let end = first.key + 1 + self.random.below(RANGE_KEYS_MAX) as usize;
        let key_ids =
            (first.key..end.min(self.ledger.layout().keys)).map(|key| KeyId { key, ..first });
        let key_versions =
            key_ids.map(|key_id| (key_id, self.next_put_version(key_id) + 1)).collect();
        Operation { key_versions, is_range_delete: true, durability: self.random_durability() }
    }

    fn random_durability(&mut self) -> Durability {
        if self.random.one_in(SYNC_ONE_IN) { Durability::Sync } else { Durability::Buffered }
    }

    fn random_key_id(&mut self) -> KeyId {
        let keyspace = self.random.below(KEYSPACE_NAMES.len() as u64) as usize;
        let key = self.random.below(self.ledger.layout().keys as u64) as usize;
        KeyId { thread: self.thread, keyspace, key }
    }

    /// Returns the key's next put (odd) version. Adding 1 gives a delete version.
    fn next_put_version(&self, key_id: KeyId) -> u32 {
        (self.ledger.versions(key_id).committed + 1) | 1
    }

    fn write(&mut self, operation: Operation) -> Result<(), StepError> {
        self.ledger.issue(self.thread, &operation.key_versions);
        match self.issue(&operation) {
            Ok(()) => {
                self.ledger.acknowledge(self.thread, &operation.key_versions);
                Ok(())
            }
            Err(error) => {
                self.failed_write = Some(operation);
                Err(StepError::WriteFailed(error))
            }
        }
    }

    fn issue(&self, operation: &Operation) -> Result<(), Error> {
        let options = WriteOptions { durability: Some(operation.durability) };
        let layout = self.ledger.layout();
        if let (true, [(first, _), .., (last, _)]) =
            (operation.is_range_delete, &operation.key_versions[..])
        {
            let (start, end) = (LedgerLayout::key(*first), LedgerLayout::key(*last));
            return self.keyspaces[first.keyspace]
                .delete_range_with(&start[..]..=&end[..], &options);
        }
        if let [(key_id, version)] = operation.key_versions[..] {
            let keyspace = &self.keyspaces[key_id.keyspace];
            return match layout.value(key_id, version) {
                Some(value) => keyspace.put_with(&LedgerLayout::key(key_id), &value, &options),
                None => keyspace.delete_with(&LedgerLayout::key(key_id), &options),
            };
        }
        let mut batch = WriteBatch::new();
        for (key_id, version) in &operation.key_versions {
            let keyspace = &self.keyspaces[key_id.keyspace];
            match layout.value(*key_id, *version) {
                Some(value) => batch.put(keyspace, &LedgerLayout::key(*key_id), &value)?,
                None => batch.delete(keyspace, &LedgerLayout::key(*key_id))?,
            }
        }
        self.db.write(&batch, &options)
    }

    fn get(&mut self) -> Result<(), StepError> {
        let key_id = self.random_key_id();
        let actual = self.keyspaces[key_id.keyspace].get(&LedgerLayout::key(key_id));
        let actual = actual.map_err(StepError::from_read)?;
        self.ledger.check(key_id, actual.as_deref()).map_err(StepError::TestFailure)
    }

    /// Checks a short scan in a random direction.
    fn scan(&mut self) -> Result<(), StepError> {
        let first = self.random_key_id();
        let end = (first.key + SCAN_KEY_COUNT).min(self.ledger.layout().keys);
        let [lower, upper] = [first.key, end].map(|key| LedgerLayout::key(KeyId { key, ..first }));
        let range =
            self.keyspaces[first.keyspace].range(&lower[..]..&upper[..], &ReadOptions::default());
        let range = range.map_err(StepError::from_read)?;
        let backwards = self.random.one_in(2);
        let entries: Result<Vec<_>, Error> =
            if backwards { range.rev().collect() } else { range.collect() };
        let mut entries = entries.map_err(StepError::from_read)?;
        if backwards {
            entries.reverse();
        }
        let mut entries = entries.into_iter().peekable();
        for key in first.key..end {
            let key_id = KeyId { key, ..first };
            let bytes = LedgerLayout::key(key_id);
            let actual = entries.next_if(|(key, _)| *key == bytes);
            let actual = actual.as_ref().map(|(_, value)| &value[..]);
            self.ledger
                .check(key_id, actual)
                .map_err(|failure| StepError::TestFailure(format!("scan: {failure}")))?;
        }
        match entries.next() {
            None => Ok(()),
            Some((key, _)) => {
                Err(StepError::TestFailure(format!("scan: unexpected key {}", key.escape_ascii())))
            }
        }
    }

    /// Checks that a snapshot still returns a key's old value after the key is overwritten.
    fn snapshot(&mut self) -> Result<(), StepError> {
        let key_id = self.random_key_id();
        if self.has_failed_write() {
            return self.get();
        }
        let options = ReadOptions { snapshot: Some(self.db.snapshot()), ..ReadOptions::default() };
        let old_version = self.ledger.versions(key_id).committed;
        let key_versions = vec![(key_id, self.next_put_version(key_id))];
        self.write(Operation {
            key_versions,
            is_range_delete: false,
            durability: Durability::Buffered,
        })?;
        let actual = self.keyspaces[key_id.keyspace].get_with(&LedgerLayout::key(key_id), &options);
        let actual = actual.map_err(StepError::from_read)?;
        match self.ledger.layout().value(key_id, old_version).as_deref() == actual.as_deref() {
            true => Ok(()),
            false => Err(StepError::TestFailure(format!(
                "snapshot: {}",
                self.ledger.describe_mismatch(key_id, actual.as_deref())
            ))),
        }
    }
}

/// Runs the load of `thread` in a child process until it fails. A write that finds the disk full is
/// retried if `retry_when_full`, which is called each time, returns true.
pub fn write_until_failure(
    db: &Db,
    ledger: &Ledger,
    thread: usize,
    random: Random,
    retry_when_full: impl Fn() -> bool,
) -> ChildExit {
    let mut load = match LoadGenerator::new(db, ledger, thread, random) {
        Ok(load) => load,
        Err(error) => return ChildExit::from_error(error),
    };
    loop {
        match load.step() {
            Ok(()) => {}
            Err(StepError::WriteFailed(Error::NoSpace { .. })) if retry_when_full() => {
                SystemClock::new().sleep(DISK_FULL_RETRY_DELAY);
            }
            Err(StepError::WriteFailed(error)) => return ChildExit::from_error(error),
            Err(StepError::TestFailure(failure)) => return ChildExit::TestFailure(failure),
        }
    }
}
