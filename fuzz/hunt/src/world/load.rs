//! A mixed workload for one thread, over the keys that it owns in a [`Ledger`]. It issues puts,
//! deletes, range deletes and batches across both keyspaces, and checks each read immediately.

use super::ledger::{Ledger, Place, Plan};
use super::sizes::NAMES;
use crate::drive::{Random, Failure};
use treering_lsm::{Db, Durability, Error, Keyspace, ReadOptions, WriteBatch, WriteOptions};

/// The maximum number of operations in a batch.
const BATCH_MAX: u64 = 12;
/// The maximum number of keys in a range delete.
const RANGE_KEYS_MAX: u64 = 40;
/// The number of keys that a scan covers.
const SCAN_KEYS: usize = 50;
/// One in this many writes uses `Durability::Sync`.
const SYNC_ONE_IN: u64 = 20;

/// The reason why a step failed.
#[derive(Clone, Debug)]
pub enum Trouble {
    /// The write returned an error. The next step retries the same operation.
    Refused(Error),
    /// A read failed or returned wrong data.
    Found(Failure),
}

impl Trouble {
    fn reading(error: Error) -> Trouble {
        Trouble::Found(format!("a read failed: {error}"))
    }
}

/// A generated write operation.
#[derive(Clone, Debug)]
struct Operation {
    /// The distinct keys to write, with their new versions.
    parts: Vec<(Place, u32)>,
    /// True if the keys are consecutive in one keyspace and are removed by one range delete.
    is_range: bool,
    durability: Durability,
}

/// Generates one thread's reads and writes, and keeps the ledger up to date.
pub struct Load<'a> {
    ledger: &'a Ledger,
    keyspaces: Vec<Keyspace>,
    db: &'a Db,
    thread: usize,
    random: Random,
    refused: Option<Operation>,
}

impl<'a> Load<'a> {
    /// Creates the generator for `thread`.
    ///
    /// # Errors
    /// Fails if either test keyspace does not exist.
    pub fn new(
        db: &'a Db,
        ledger: &'a Ledger,
        thread: usize,
        random: Random,
    ) -> Result<Load<'a>, Error> {
        let keyspaces = NAMES.iter().map(|name| db.keyspace(name)).collect::<Result<_, _>>()?;
        Ok(Load { ledger, keyspaces, db, thread, random, refused: None })
    }

    /// Returns true if a failed write is waiting to be retried.
    pub fn was_refused(&self) -> bool {
        self.refused.is_some()
    }

    /// Writes every key once, in order.
    ///
    /// # Errors
    /// Fails if a write returns an error.
    pub fn fill(&mut self) -> Result<(), Trouble> {
        for key in 0..self.ledger.plan().keys {
            let places =
                (0..NAMES.len()).map(|keyspace| Place { thread: self.thread, keyspace, key });
            let parts = places.map(|place| (place, self.put_version(place))).collect();
            self.write(Operation { parts, is_range: false, durability: Durability::Buffered })?;
        }
        Ok(())
    }

    /// Retries the failed write if there is one, and otherwise performs a random operation.
    ///
    /// # Errors
    /// See [`StepError`].
    pub fn step(&mut self) -> Result<(), Trouble> {
        if let Some(operation) = self.refused.take() {
            return self.write(operation);
        }
        match self.random.below(40) {
            0..=23 => {
                let operation = self.draw(1);
                self.write(operation)
            }
            24 => {
                let operation = self.draw_range();
                self.write(operation)
            }
            25..=31 => {
                let count = 2 + self.random.below(BATCH_MAX - 1);
                let operation = self.draw(count);
                self.write(operation)
            }
            _ => self.read(),
        }
    }

    /// Performs a random get, scan or snapshot read, and checks the result.
    ///
    /// # Errors
    /// See [`StepError`]. The snapshot check includes a write, which can also fail.
    pub fn read(&mut self) -> Result<(), Trouble> {
        match self.random.below(8) {
            0 => self.scan(),
            1 => self.snapshot(),
            _ => self.get(),
        }
    }

    fn draw(&mut self, count: u64) -> Operation {
        let mut parts: Vec<(Place, u32)> = Vec::new();
        for _ in 0..count {
            let place = self.place();
            if parts.iter().any(|(taken, _)| *taken == place) {
                continue;
            }
            let put = self.put_version(place);
            let version = if self.random.one_in(5) { put + 1 } else { put };
            parts.push((place, version));
        }
        Operation { parts, is_range: false, durability: self.durability() }
    }

    fn draw_range(&mut self) -> Operation {
        let first = self.place();
        let end = first.key + 1 + self.random.below(RANGE_KEYS_MAX) as usize;
        let places =
            (first.key..end.min(self.ledger.plan().keys)).map(|key| Place { key, ..first });
        let parts = places.map(|place| (place, self.put_version(place) + 1)).collect();
        Operation { parts, is_range: true, durability: self.durability() }
    }

    fn durability(&mut self) -> Durability {
        if self.random.one_in(SYNC_ONE_IN) { Durability::Sync } else { Durability::Buffered }
    }

    fn place(&mut self) -> Place {
        let keyspace = self.random.below(NAMES.len() as u64) as usize;
        let key = self.random.below(self.ledger.plan().keys as u64) as usize;
        Place { thread: self.thread, keyspace, key }
    }

    /// Returns the key's next put (odd) version. Adding 1 gives a delete version.
    fn put_version(&self, place: Place) -> u32 {
        (self.ledger.expected(place).committed + 1) | 1
    }

    fn write(&mut self, operation: Operation) -> Result<(), Trouble> {
        self.ledger.issue(self.thread, &operation.parts);
        match self.issue(&operation) {
            Ok(()) => {
                self.ledger.acknowledge(self.thread, &operation.parts);
                Ok(())
            }
            Err(error) => {
                self.refused = Some(operation);
                Err(Trouble::Refused(error))
            }
        }
    }

    fn issue(&self, operation: &Operation) -> Result<(), Error> {
        let options = WriteOptions { durability: Some(operation.durability) };
        let plan = self.ledger.plan();
        if let (true, [(first, _), .., (last, _)]) = (operation.is_range, &operation.parts[..]) {
            let (start, end) = (Plan::key(*first), Plan::key(*last));
            return self.keyspaces[first.keyspace]
                .delete_range_with(&start[..]..=&end[..], &options);
        }
        if let [(place, version)] = operation.parts[..] {
            let keyspace = &self.keyspaces[place.keyspace];
            return match plan.value(place, version) {
                Some(value) => keyspace.put_with(&Plan::key(place), &value, &options),
                None => keyspace.delete_with(&Plan::key(place), &options),
            };
        }
        let mut batch = WriteBatch::new();
        for (place, version) in &operation.parts {
            let keyspace = &self.keyspaces[place.keyspace];
            match plan.value(*place, *version) {
                Some(value) => batch.put(keyspace, &Plan::key(*place), &value)?,
                None => batch.delete(keyspace, &Plan::key(*place))?,
            }
        }
        self.db.write(&batch, &options)
    }

    fn get(&mut self) -> Result<(), Trouble> {
        let place = self.place();
        let found = self.keyspaces[place.keyspace].get(&Plan::key(place));
        let found = found.map_err(Trouble::reading)?;
        self.ledger.check(place, found.as_deref()).map_err(Trouble::Found)
    }

    /// Checks a short scan in a random direction.
    fn scan(&mut self) -> Result<(), Trouble> {
        let first = self.place();
        let end = (first.key + SCAN_KEYS).min(self.ledger.plan().keys);
        let [lower, upper] = [first.key, end].map(|key| Plan::key(Place { key, ..first }));
        let range =
            self.keyspaces[first.keyspace].range(&lower[..]..&upper[..], &ReadOptions::default());
        let range = range.map_err(Trouble::reading)?;
        let backwards = self.random.one_in(2);
        let entries: Result<Vec<_>, Error> =
            if backwards { range.rev().collect() } else { range.collect() };
        let mut entries = entries.map_err(Trouble::reading)?;
        if backwards {
            entries.reverse();
        }
        let mut entries = entries.into_iter().peekable();
        for key in first.key..end {
            let place = Place { key, ..first };
            let bytes = Plan::key(place);
            let found = entries.next_if(|(key, _)| *key == bytes);
            let found = found.as_ref().map(|(_, value)| &value[..]);
            self.ledger
                .check(place, found)
                .map_err(|failure| Trouble::Found(format!("scan: {failure}")))?;
        }
        match entries.next() {
            None => Ok(()),
            Some((key, _)) => {
                Err(Trouble::Found(format!("scan: unexpected key {}", key.escape_ascii())))
            }
        }
    }

    /// Checks that a snapshot still returns a key's old value after the key is overwritten.
    fn snapshot(&mut self) -> Result<(), Trouble> {
        let place = self.place();
        if self.was_refused() {
            return self.get();
        }
        let options = ReadOptions { snapshot: Some(self.db.snapshot()), ..ReadOptions::default() };
        let before = self.ledger.expected(place).committed;
        let parts = vec![(place, self.put_version(place))];
        self.write(Operation { parts, is_range: false, durability: Durability::Buffered })?;
        let found = self.keyspaces[place.keyspace].get_with(&Plan::key(place), &options);
        let found = found.map_err(Trouble::reading)?;
        match self.ledger.plan().value(place, before).as_deref() == found.as_deref() {
            true => Ok(()),
            false => Err(Trouble::Found(format!(
                "snapshot: {}",
                self.ledger.mismatch(place, found.as_deref())
            ))),
        }
    }
}
