//! Deterministic operation sequences for benchmark threads.
//!
//! The workloads execute these streams and `verify` replays them, so the two always agree. The
//! streams consume random numbers in the same order as RocksDB (checked against 7.8.3). Each batch
//! or single operation discards one number, which RocksDB uses to select a database, and then uses
//! one number per key. Sequential writes use none.

use crate::generate::mersenne::Mersenne64;
use crate::generate::value::{ValueSpan, ValueStream};
use std::sync::Arc;

/// The order in which a benchmark writes keys.
pub(crate) enum KeyOrder {
    /// Ascending key numbers, starting at 0.
    Sequential,
    /// Random key numbers below the bound. Numbers may repeat.
    Random(u64),
    /// A permutation in which each key number appears once.
    Unique(Arc<Vec<u32>>),
}

/// The writes of the fill benchmarks, `overwrite`, `updaterandom` and the background writer.
pub(crate) struct WriteStream {
    random: Mersenne64,
    order: KeyOrder,
    pub(crate) values: ValueStream,
    entries_per_batch: u64,
    write_count: u64,
}

impl WriteStream {
    /// Creates the stream for one thread.
    pub(crate) fn new(
        random: Mersenne64,
        order: KeyOrder,
        values: ValueStream,
        entries_per_batch: u64,
    ) -> WriteStream {
        WriteStream { random, order, values, entries_per_batch, write_count: 0 }
    }

    /// Returns the next key number and the location of its value in the value buffer.
    #[inline]
    pub(crate) fn next(&mut self) -> (u64, ValueSpan) {
        let is_first_of_batch = self.write_count.is_multiple_of(self.entries_per_batch);
        let number = match &self.order {
            KeyOrder::Sequential => self.write_count,
            KeyOrder::Random(bound) => {
                if is_first_of_batch {
                    self.random.next();
                }
                self.random.next() % bound
            }
            KeyOrder::Unique(numbers) => u64::from(numbers[self.write_count as usize]),
        };
        self.write_count += 1;
        (number, self.values.next())
    }
}

/// The key numbers that `deleteseq` and `deleterandom` delete.
pub(crate) struct DeleteStream {
    random: Mersenne64,
    /// Exclusive upper bound of random key numbers, or `None` to delete sequentially.
    bound: Option<u64>,
    entries_per_batch: u64,
    delete_count: u64,
}

impl DeleteStream {
    /// Creates the stream for one thread.
    pub(crate) fn new(
        random: Mersenne64,
        bound: Option<u64>,
        entries_per_batch: u64,
    ) -> DeleteStream {
        DeleteStream { random, bound, entries_per_batch, delete_count: 0 }
    }

    /// Returns the next key number.
    #[inline]
    pub(crate) fn next(&mut self) -> u64 {
        let is_first_of_batch = self.delete_count.is_multiple_of(self.entries_per_batch);
        let sequential_number = self.delete_count;
        self.delete_count += 1;
        match self.bound {
            None => sequential_number,
            Some(bound) => {
                if is_first_of_batch {
                    self.random.next();
                }
                self.random.next() % bound
            }
        }
    }
}

/// The operations of `readrandomwriterandom`. Each cycle of 100 operations has `read_percent` reads
/// followed by writes.
pub(crate) struct ReadWriteStream {
    random: Mersenne64,
    bound: u64,
    pub(crate) values: ValueStream,
    read_percent: u64,
    operation_count: u64,
}

impl ReadWriteStream {
    /// Creates the stream for one thread.
    pub(crate) fn new(
        random: Mersenne64,
        bound: u64,
        values: ValueStream,
        read_percent: u64,
    ) -> ReadWriteStream {
        ReadWriteStream { random, bound, values, read_percent, operation_count: 0 }
    }

    /// Returns the next key number, with a value for a write or `None` for a read.
    #[inline]
    pub(crate) fn next(&mut self) -> (u64, Option<ValueSpan>) {
        self.random.next();
        let number = self.random.next() % self.bound;
        let is_read = self.operation_count % 100 < self.read_percent;
        self.operation_count += 1;
        (number, if is_read { None } else { Some(self.values.next()) })
    }
}

/// Random key numbers for the read benchmarks.
pub(crate) struct ReadKeyStream {
    random: Mersenne64,
    num: u64,
    /// The value of `--read_random_exp_range`. 0 is uniform, and larger values are more skewed.
    exp_range: f64,
}

impl ReadKeyStream {
    /// Creates the stream for one thread.
    pub(crate) fn new(random: Mersenne64, num: u64, exp_range: f64) -> ReadKeyStream {
        ReadKeyStream { random, num, exp_range }
    }

    /// Discards the random number that RocksDB uses to select a database.
    #[inline]
    pub(crate) fn skip_database_selection(&mut self) {
        self.random.next();
    }

    /// Returns a uniformly distributed key number.
    #[inline]
    pub(crate) fn next_uniform(&mut self) -> u64 {
        self.random.next() % self.num
    }

    /// Returns a key number, skewed according to `exp_range`.
    #[inline]
    pub(crate) fn next_number(&mut self) -> u64 {
        let random_number = self.random.next();
        if self.exp_range == 0.0 {
            random_number % self.num
        } else {
            self.skewed_number(random_number)
        }
    }

    /// Maps `random_number` to an exponentially skewed key number. RocksDB uses 80-bit floats here,
    /// so the 64-bit computation occasionally selects an adjacent rank.
    fn skewed_number(&self, random_number: u64) -> u64 {
        const RANDOM_RANGE: u64 = 1 << 62;
        let exponent =
            -((random_number % RANDOM_RANGE) as f64) / RANDOM_RANGE as f64 * self.exp_range;
        let rank = (exponent.exp() * self.num as f64) as u64;
        rank.wrapping_mul(0x5bd1_e995) % self.num
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generate::shuffle::shuffled;
    use crate::generate::value::{ValueBuffer, ValueSize};
    use std::collections::BTreeMap;

    fn values() -> ValueStream {
        ValueStream::new(ValueBuffer::new(0.5, 100), ValueSize::Fixed(100), 0)
    }

    /// Applies `count` writes and returns the first 4 bytes of the final value of each key number.
    fn contents(mut stream: WriteStream, count: usize) -> BTreeMap<u64, [u8; 4]> {
        let mut entries = BTreeMap::new();
        for _ in 0..count {
            let (number, span) = stream.next();
            let value = stream.values.slice(span);
            entries.insert(number, [value[0], value[1], value[2], value[3]]);
        }
        entries
    }

    #[test]
    fn fillrandom_matches_rocksdb() {
        // The data written by RocksDB 7.8.3 for `db_bench --benchmarks=fillrandom --num=100
        // --writes=5 --seed=7`, dumped with `ldb`.
        let expected = BTreeMap::from([
            (0x0e, *b"L*bQ"),
            (0x45, *b"axew"),
            (0x46, *b"bO{\\"),
            (0x56, *b"~@~T"),
        ]);
        let random = Mersenne64::new(7 + 1);
        assert_eq!(
            contents(WriteStream::new(random, KeyOrder::Random(100), values(), 1), 5),
            expected
        );
    }

    #[test]
    fn filluniquerandom_matches_rocksdb() {
        // The keys written by RocksDB 7.8.3 for `filluniquerandom --writes=6 --seed=7`. The sizes
        // cover both sides of the change of shuffle algorithm at 65,536 keys.
        for (num, numbers) in [
            (100, [0x33, 0x34, 0x37, 0x4c, 0x57, 0x5d]),
            (65_535, [0xc95, 0x1802, 0x2a00, 0x614b, 0x897e, 0xf8fd]),
            (65_536, [0x54d9, 0x93bb, 0x9e52, 0xb591, 0xcf09, 0xd8de]),
            (100_000, [0x93bb, 0xb591, 0xd8de, 0x10c81, 0x12fbd, 0x15968]),
        ] {
            let order = KeyOrder::Unique(Arc::new(shuffled(num, 7)));
            let stream = WriteStream::new(Mersenne64::new(8), order, values(), 1);
            let written_numbers: Vec<u64> = contents(stream, 6).into_keys().collect();
            assert_eq!(written_numbers, numbers, "{num}");
        }
    }

    #[test]
    fn batch_discards_one_random_number() {
        let mut single = WriteStream::new(Mersenne64::new(8), KeyOrder::Random(1000), values(), 1);
        let mut batched = WriteStream::new(Mersenne64::new(8), KeyOrder::Random(1000), values(), 3);
        let mut random = Mersenne64::new(8);
        let random_numbers: Vec<u64> = (0..8).map(|_| random.next() % 1000).collect();
        assert_eq!([single.next().0, single.next().0], [random_numbers[1], random_numbers[3]]);
        let numbers: Vec<u64> = (0..6).map(|_| batched.next().0).collect();
        assert_eq!(
            numbers,
            [
                random_numbers[1],
                random_numbers[2],
                random_numbers[3],
                random_numbers[5],
                random_numbers[6],
                random_numbers[7]
            ]
        );
    }

    #[test]
    fn reads_and_writes_repeat_in_cycles_of_100() {
        let mut stream = ReadWriteStream::new(Mersenne64::new(1), 1000, values(), 90);
        let writes: Vec<bool> = (0..200).map(|_| stream.next().1.is_some()).collect();
        assert!(writes.iter().enumerate().all(|(i, is_write)| *is_write == (i % 100 >= 90)));
    }
}
