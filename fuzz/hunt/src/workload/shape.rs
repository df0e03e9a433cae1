//! A load of a random shape, extremes included: the number of keyspaces, the sizes of keys and
//! values, and the options. It has keyspaces of its own, so it can follow any other workload.

use super::blobs::BlobOptions;
use super::options::random_keyspace_options;
use crate::runner::{Random, TestFailure};
use std::collections::BTreeMap;
use treering_lsm::base::options::MEMORY_LIMIT_MIN;
use treering_lsm::limits::KEY_BYTES_MAX;
use treering_lsm::{Db, Error, Keyspace, KeyspaceOptions, Options, ReadOptions};

/// The most writes of one load.
const WRITE_COUNT_MAX: u64 = 20_000;
/// A load of long keys with a shared prefix is this many times larger.
const LONG_KEY_FACTOR: u64 = 12;

/// The choices of one load.
#[derive(Clone, Debug)]
pub(super) struct Shape {
    keyspace_count: u64,
    pub(super) key_bytes: usize,
    /// If true, keys differ only in their last 8 bytes, and otherwise in their first 8.
    has_shared_prefix: bool,
    is_ascending: bool,
    value_bytes: usize,
    is_compressible: bool,
    write_count: u64,
    /// The number of distinct keys.
    key_count: u64,
    delete_one_in: u64,
    flush_one_in: u64,
    step_one_in: u64,
    has_least_memory: bool,
    has_default_memtables: bool,
    keyspace_options: KeyspaceOptions,
}

/// The seed of the value that each key has, by the number of the key.
pub(super) type Written = BTreeMap<u64, u64>;

impl Shape {
    /// Returns a shape that writes about `bytes`, or `WRITE_COUNT_MAX` entries if that is less.
    pub(super) fn random(random: &mut Random, bytes: u64) -> Shape {
        let key_bytes =
            random.weighted(&[(8, 4), (24, 2), (200, 2), (2_048, 2), (KEY_BYTES_MAX, 2)]);
        let value_bytes = *random.pick(&[0, 20, 300, 1_000, 1_000, 10_000]);
        let has_shared_prefix = random.one_in(2);
        // Tables store little of a shared prefix, except in their indexes.
        let fills_indexes = has_shared_prefix && key_bytes >= 2_048;
        let bytes = if fills_indexes { LONG_KEY_FACTOR * bytes } else { bytes };
        let write_count = (bytes / (key_bytes + value_bytes) as u64).clamp(50, WRITE_COUNT_MAX);
        let mut keyspace_options = KeyspaceOptions::default();
        match random.below(4) {
            0 => {}
            1 => keyspace_options.blob_min_bytes = None,
            _ => {
                keyspace_options =
                    BlobOptions::random_or_off(random).with(random_keyspace_options(random))
            }
        }
        Shape {
            keyspace_count: random.weighted(&[
                (1, 24),
                (3, 8),
                (30, 4),
                (100, 2),
                (500, 1),
                (2_000, 1),
            ]),
            key_bytes,
            has_shared_prefix,
            is_ascending: random.one_in(3),
            value_bytes,
            is_compressible: random.one_in(3),
            write_count,
            key_count: 1 + write_count / *random.pick(&[1, 1, 3, 30]),
            delete_one_in: *random.pick(&[3, 30, u64::MAX]),
            flush_one_in: *random.pick(&[1 + write_count / 10, u64::MAX, u64::MAX]),
            step_one_in: *random.pick(&[1, 30, u64::MAX]),
            has_least_memory: random.one_in(2),
            has_default_memtables: random.one_in(2),
            keyspace_options,
        }
    }

    /// Returns `options` with the memory settings of this shape.
    pub(super) fn options(&self, options: &Options) -> Options {
        let mut options = options.clone();
        if self.has_default_memtables || self.has_least_memory {
            options.write_buffer_bytes = None;
        }
        if self.has_least_memory {
            options.memory_limit = MEMORY_LIMIT_MIN;
        }
        options
    }

    fn key(&self, number: u64) -> Vec<u8> {
        let mut key = vec![b'k'; self.key_bytes];
        let start = if self.has_shared_prefix { self.key_bytes - 8 } else { 0 };
        key[start..start + 8].copy_from_slice(&number.to_be_bytes());
        key
    }

    fn value(&self, seed: u64) -> Vec<u8> {
        let mut random = Random::scrambled(seed);
        let word = || if self.is_compressible { seed } else { random.next_u64() };
        std::iter::repeat_with(word).flat_map(u64::to_le_bytes).take(self.value_bytes).collect()
    }

    /// Writes to the keyspaces in turn, until the load ends or the database is full.
    pub(super) fn write(&self, db: &Db, random: &mut Random) -> Result<Written, Error> {
        let mut written = Written::new();
        match self.write_all(db, random, &mut written) {
            Ok(()) | Err(Error::NoSpace { .. }) => Ok(written),
            Err(error) => Err(error),
        }
    }

    fn write_all(&self, db: &Db, random: &mut Random, written: &mut Written) -> Result<(), Error> {
        let create =
            |index| db.create_keyspace(&keyspace_name(index), self.keyspace_options.clone());
        let keyspaces =
            (0..self.keyspace_count).map(create).collect::<Result<Vec<Keyspace>, _>>()?;
        for index in 0..self.write_count {
            let number = if self.is_ascending {
                index % self.key_count
            } else {
                random.below(self.key_count)
            };
            let (keyspace, key) =
                (&keyspaces[(number % self.keyspace_count) as usize], self.key(number));
            if random.one_in(self.delete_one_in) {
                keyspace.delete(&key)?;
                written.remove(&number);
            } else {
                keyspace.put(&key, &self.value(index))?;
                written.insert(number, index);
            }
            if random.one_in(self.flush_one_in) {
                db.flush()?;
            }
            if random.one_in(self.step_one_in) {
                db.step()?;
            }
        }
        Ok(())
    }

    /// Checks that the keyspaces of the load hold exactly what was `written`.
    pub(super) fn check(&self, db: &Db, written: &Written) -> Result<(), TestFailure> {
        let mut expected: BTreeMap<u64, Vec<(u64, u64)>> = BTreeMap::new();
        for (&number, &seed) in written {
            expected.entry(number % self.keyspace_count).or_default().push((number, seed));
        }
        for index in 0..self.keyspace_count {
            let expected = expected.remove(&index).unwrap_or_default();
            let scan = |keyspace: Keyspace| -> Result<Vec<_>, Error> {
                let entries = keyspace.range(.., &ReadOptions::default())?;
                entries.map(|entry| entry.map(|(key, value)| (key, value.to_vec()))).collect()
            };
            let actual = match db.keyspace(&keyspace_name(index)).and_then(scan) {
                Err(Error::KeyspaceNotFound { .. }) => Vec::new(),
                result => result.map_err(|error| error.to_string())?,
            };
            let expected =
                expected.iter().map(|&(number, seed)| (self.key(number), self.value(seed)));
            if !expected.eq(actual) {
                return Err(format!("{:?} differs from what was written", keyspace_name(index)));
            }
        }
        Ok(())
    }
}

fn keyspace_name(index: u64) -> String {
    format!("shape {index}")
}
