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
    written: u64,
}

impl WriteStream {
    /// Creates the stream for one thread.
    pub(crate) fn new(
        random: Mersenne64,
        order: KeyOrder,
        values: ValueStream,
        entries_per_batch: u64,
    ) -> WriteStream {
        WriteStream { random, order, values, entries_per_batch, written: 0 }
    }

    /// Returns the next key number and the location of its value in the value buffer.
    #[inline]
    pub(crate) fn next(&mut self) -> (u64, ValueSpan) {
        let first_of_batch = self.written.is_multiple_of(self.entries_per_batch);
        let number = match &self.order {
            KeyOrder::Sequential => self.written,
            KeyOrder::Random(bound) => {
                if first_of_batch {
                    self.random.next();
                }
                self.random.next() % bound
            }
            KeyOrder::Unique(numbers) => u64::from(numbers[self.written as usize]),
        };
        self.written += 1;
        (number, self.values.next())
    }
}

/// The key numbers that `deleteseq` and `deleterandom` delete.
pub(crate) struct DeleteStream {
    random: Mersenne64,
    /// Exclusive upper bound of random key numbers, or `None` to delete sequentially.
    bound: Option<u64>,
    entries_per_batch: u64,
    deleted: u64,
}

impl DeleteStream {
    /// Creates the stream for one thread.
    pub(crate) fn new(
        random: Mersenne64,
        bound: Option<u64>,
        entries_per_batch: u64,
    ) -> DeleteStream {
        DeleteStream { random, bound, entries_per_batch, deleted: 0 }
    }

    /// Returns the next key number.
    #[inline]
    pub(crate) fn next(&mut self) -> u64 {
        let first_of_batch = self.deleted.is_multiple_of(self.entries_per_batch);
        let in_order = self.deleted;
        self.deleted += 1;
        match self.bound {
            None => in_order,
            Some(bound) => {
                if first_of_batch {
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
    done: u64,
}

impl ReadWriteStream {
    /// Creates the stream for one thread.
    pub(crate) fn new(
        random: Mersenne64,
        bound: u64,
        values: ValueStream,
        read_percent: u64,
    ) -> ReadWriteStream {
        ReadWriteStream { random, bound, values, read_percent, done: 0 }
    }

    /// Returns the next key number, with a value for a write or `None` for a read.
    #[inline]
    pub(crate) fn next(&mut self) -> (u64, Option<ValueSpan>) {
        self.random.next();
        let number = self.random.next() % self.bound;
        let is_read = self.done % 100 < self.read_percent;
        self.done += 1;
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
        let draw = self.random.next();
        if self.exp_range == 0.0 { draw % self.num } else { self.skewed(draw) }
    }

    /// Maps `random_number` to an exponentially skewed key number. RocksDB uses 80-bit floats here,
    /// so the 64-bit computation occasionally selects an adjacent rank.
    fn skewed(&self, draw: u64) -> u64 {
        const BIG: u64 = 1 << 62;
        let order = -((draw % BIG) as f64) / BIG as f64 * self.exp_range;
        let rank = (order.exp() * self.num as f64) as u64;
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
            let value = stream.values.at(span);
            entries.insert(number, [value[0], value[1], value[2], value[3]]);
        }
        entries
    }

    #[test]
    fn fillrandom_matches_rocksdb() {
        // The data written by RocksDB 7.8.3 for `db_bench --benchmarks=fillrandom --num=100
        // --writes=5 --seed=7`, dumped with `ldb`.
        let written = BTreeMap::from([
            (0x0e, *b"L*bQ"),
            (0x45, *b"axew"),
            (0x46, *b"bO{\\"),
            (0x56, *b"~@~T"),
        ]);
        let random = Mersenne64::new(7 + 1);
        assert_eq!(
            contents(WriteStream::new(random, KeyOrder::Random(100), values(), 1), 5),
            written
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
            let written: Vec<u64> = contents(stream, 6).into_keys().collect();
            assert_eq!(written, numbers, "{num}");
        }
    }

    #[test]
    fn batch_discards_one_random_number() {
        let mut single = WriteStream::new(Mersenne64::new(8), KeyOrder::Random(1000), values(), 1);
        let mut batched = WriteStream::new(Mersenne64::new(8), KeyOrder::Random(1000), values(), 3);
        let mut random = Mersenne64::new(8);
        let draws: Vec<u64> = (0..8).map(|_| random.next() % 1000).collect();
        assert_eq!([single.next().0, single.next().0], [draws[1], draws[3]]);
        let numbers: Vec<u64> = (0..6).map(|_| batched.next().0).collect();
        assert_eq!(numbers, [draws[1], draws[2], draws[3], draws[5], draws[6], draws[7]]);
    }

    #[test]
    fn reads_and_writes_repeat_in_cycles_of_100() {
        let mut stream = ReadWriteStream::new(Mersenne64::new(1), 1000, values(), 90);
        let writes: Vec<bool> = (0..200).map(|_| stream.next().1.is_some()).collect();
        assert!(writes.iter().enumerate().all(|(i, is_write)| *is_write == (i % 100 >= 90)));
    }
}
