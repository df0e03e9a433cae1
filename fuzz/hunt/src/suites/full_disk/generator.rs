//! Generates the keys, values and commits that fill the database.

use super::config::{Config, EXPIRING, KeyOrder};
use crate::runner::Random;
use crate::workload::{Change, Commit, ingestible_changes};

/// The sizes of the files that can be ingested, as the capacity divided by these.
const INGEST_DIVISORS: [u64; 3] = [200, 40, 6];

pub(super) struct Generator<'a> {
    config: &'a Config,
    random: Random,
    /// The number of distinct keys so far.
    key_count: u64,
}

impl<'a> Generator<'a> {
    pub(super) fn new(config: &'a Config, random: Random) -> Generator<'a> {
        Generator { config, random, key_count: 0 }
    }

    /// Returns the contents of the files to ingest. Their keys interleave with those of other
    /// writes.
    pub(super) fn ingests(&mut self) -> Vec<Commit> {
        let divisors = INGEST_DIVISORS.iter().filter(|_| self.config.has_bulk_writes);
        let ingests = divisors.map(|divisor| {
            let mut changes = self.puts(self.config.capacity_bytes / divisor);
            changes.iter_mut().for_each(|change| change.keyspace = 0);
            self.key_count = 0;
            ingestible_changes(changes)
        });
        ingests.collect()
    }

    /// Returns puts whose keys and values take at least `bytes`.
    pub(super) fn puts(&mut self, bytes: u64) -> Commit {
        let (mut commit, mut total_bytes) = (Commit::new(), 0);
        while total_bytes < bytes {
            let ((keyspace, key), value) = (self.key_to_write(), self.value());
            total_bytes += (key.len() + value.len()) as u64;
            commit.push(Change::put(keyspace, key, value));
        }
        commit
    }

    /// Returns a small commit that mostly adds data.
    pub(super) fn commit(&mut self) -> Commit {
        let count = if self.random.one_in(2) { 1 } else { 1 + self.random.below(8) };
        (0..count).map(|_| self.change()).collect()
    }

    fn change(&mut self) -> Change {
        match self.random.below(400) {
            0 => {
                // The range holds 1 key, and its neighbours if the keys are dense.
                let (keyspace, start) = self.old_key();
                let end = [&start[..7], &[0xff; 2]].concat();
                Change::delete_range(keyspace, start.min(end[..8].to_vec()), end)
            }
            1..=12 => {
                let (keyspace, key) = self.old_key();
                Change::delete(keyspace, key)
            }
            13..=32 => match self.old_key() {
                // The model does not know which operands expire together.
                (EXPIRING, key) => Change::put(EXPIRING, key, self.value()),
                (keyspace, key) => Change::merge(keyspace, key, self.value()),
            },
            _ => {
                let (keyspace, key) = self.key_to_write();
                Change::put(keyspace, key, self.value())
            }
        }
    }

    fn key_to_write(&mut self) -> (u8, Vec<u8>) {
        if self.random.below(100) < self.config.overwrite_percent {
            return self.old_key();
        }
        self.key_count += 1;
        self.key(self.key_count)
    }

    fn old_key(&mut self) -> (u8, Vec<u8>) {
        let number = self.random.below(self.key_count + 1);
        self.key(number)
    }

    /// Returns the keyspace and the bytes of the `number`th key.
    fn key(&self, number: u64) -> (u8, Vec<u8>) {
        let mut random = Random::scrambled(number);
        let position = match self.config.key_order {
            KeyOrder::Ascending => number << 5,
            KeyOrder::Descending => !(number << 5),
            KeyOrder::Scattered => random.next_u64(),
        };
        let keyspace = random.below(self.config.keyspace_count.into()) as u8;
        let mut key = position.to_be_bytes().to_vec();
        key.extend(random_bytes(&mut random, self.config.key_bytes - key.len()));
        (keyspace, key)
    }

    fn value(&mut self) -> Vec<u8> {
        let mean_bytes = *self.random.pick(&self.config.value_bytes);
        let bytes = 8 + self.random.below(2 * mean_bytes) as usize;
        let random_count = if self.config.is_compressible { bytes / 2 } else { bytes };
        let mut value = random_bytes(&mut self.random, random_count);
        value.resize(bytes, b'x');
        value
    }
}

/// Returns `count` incompressible bytes.
pub(super) fn random_bytes(random: &mut Random, count: usize) -> Vec<u8> {
    let words: Vec<_> = (0..count.div_ceil(8)).map(|_| random.next_u64().to_le_bytes()).collect();
    words.as_flattened()[..count].to_vec()
}
