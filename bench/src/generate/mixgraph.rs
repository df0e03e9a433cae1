//! Generates the `mixgraph` workload, the social graph model from RocksDB's FAST '20 paper. It
//! mixes gets, puts and scans over hot and cold key ranges.
//!
//! Key range hotness follows a two-term exponential, and key hotness within a range follows a power
//! law. Value sizes and scan lengths follow generalized Pareto distributions. All formulas and
//! rounding match RocksDB.

use crate::generate::mersenne::Mersenne64;
use crate::generate::stream::ReadKeyStream;
use crate::generate::value::{ValueSpan, ValueStream};

/// RocksDB's cap on the value size, which applies regardless of the flags.
const VALUE_BYTES_MAX: i64 = 1 << 20;
const VALUE_BYTES_MIN: i64 = 10;
/// The operation ratios are scaled to integer shares of this total.
const SHARE_TOTAL: f64 = 1000.0;

/// The workload parameters, taken from the Mixgraph flags.
#[derive(Clone, Debug)]
pub(crate) struct MixOptions {
    pub num: u64,
    pub get_ratio: f64,
    pub put_ratio: f64,
    pub seek_ratio: f64,
    pub keyrange_dist: [f64; 4],
    pub keyrange_num: u64,
    pub key_dist: [f64; 2],
    /// Pareto parameters for value sizes: theta, k and sigma.
    pub value_size_pareto: [f64; 3],
    /// Pareto parameters for scan lengths: theta, k and sigma.
    pub scan_length_pareto: [f64; 3],
    pub value_bytes_max: i64,
    pub scan_length_max: i64,
}

/// One operation of the workload. `number` is the key number.
#[derive(Debug, PartialEq)]
pub(crate) enum MixOperation {
    Get { number: u64 },
    Put { number: u64, value: ValueSpan },
    Seek { number: u64, scan_length: u64 },
}

/// The operation sequence of one thread.
pub(crate) struct MixStream {
    read_keys: ReadKeyStream,
    pub(crate) values: ValueStream,
    options: MixOptions,
    /// Cumulative shares of gets, puts and seeks.
    cumulative_shares: [u64; 3],
    ranges: Option<KeyRanges>,
}

impl MixStream {
    /// Creates the stream for one thread.
    pub(crate) fn new(
        read_keys: ReadKeyStream,
        values: ValueStream,
        options: MixOptions,
    ) -> MixStream {
        let ratios = [options.get_ratio, options.put_ratio, options.seek_ratio];
        let total: f64 = ratios.iter().sum();
        let mut bound = 0;
        let cumulative_shares = ratios.map(|ratio| {
            bound += (SHARE_TOTAL * (ratio / total)).ceil() as u64;
            bound
        });
        let has_ranges = options.keyrange_dist.iter().any(|parameter| *parameter != 0.0);
        let ranges = has_ranges.then(|| KeyRanges::new(&options));
        MixStream { read_keys, values, options, cumulative_shares, ranges }
    }

    /// Returns the next operation.
    pub(crate) fn next(&mut self) -> MixOperation {
        self.read_keys.skip_database_selection();
        let random_number = self.read_keys.next_number();
        let fraction = random_number as f64 / self.options.num as f64;
        let number = self.key_number(random_number, fraction);
        let share = random_number % self.cumulative_shares[2];
        if share < self.cumulative_shares[0] {
            MixOperation::Get { number }
        } else if share < self.cumulative_shares[1] {
            let value_bytes_max = self.options.value_bytes_max.min(VALUE_BYTES_MAX);
            let size = match inverse_pareto_cdf(fraction, self.options.value_size_pareto) {
                size if size < VALUE_BYTES_MIN => VALUE_BYTES_MIN,
                size if size > value_bytes_max => size % value_bytes_max,
                size => size,
            };
            MixOperation::Put { number, value: self.values.next_with_length(size as usize) }
        } else {
            let length = inverse_pareto_cdf(fraction, self.options.scan_length_pareto)
                % self.options.scan_length_max;
            MixOperation::Seek { number, scan_length: length.max(0) as u64 }
        }
    }

    fn key_number(&self, random_number: u64, fraction: f64) -> u64 {
        let [a, b] = self.options.key_dist;
        if a == 0.0 || b == 0.0 {
            return random_number;
        }
        match &self.ranges {
            Some(ranges) => ranges.key_number(random_number, a, b),
            // RocksDB treats this random value as signed, so half of the key numbers are negative
            // and match no key that a fill writes. Do the same to reproduce its counts of found
            // keys.
            None => {
                let random_number =
                    Mersenne64::new(inverse_power_cdf(fraction, a, b) as u64).next() as i64;
                (random_number % self.options.num as i64) as u64
            }
        }
    }
}

fn inverse_pareto_cdf(fraction: f64, [theta, k, sigma]: [f64; 3]) -> i64 {
    let value = if k == 0.0 {
        theta - sigma * fraction.ln()
    } else {
        theta + sigma * (fraction.powf(-k) - 1.0) / k
    };
    value.ceil() as i64
}

fn inverse_power_cdf(fraction: f64, a: f64, b: f64) -> i64 {
    (fraction / a).powf(1.0 / b).ceil() as i64
}

/// The interval of random values that select one key range. Hotter ranges have wider intervals.
#[derive(Clone, Copy)]
struct KeyRange {
    start: u64,
    width: u64,
}

struct KeyRanges {
    ranges: Vec<KeyRange>,
    keys_per_range: u64,
    total_width: u64,
}

impl KeyRanges {
    fn new(options: &MixOptions) -> KeyRanges {
        let count = options.keyrange_num.max(1);
        let [a, b, c, d] = options.keyrange_dist;
        let mut scale = 0.0;
        let mut total_width = 0;
        let mut ranges = Vec::new();
        for position in (1..=count).rev() {
            let x = position as f64;
            let mut share = a * (b * x).exp() + c * (d * x).exp();
            if share < 1e-16 {
                share = 0.0;
            }
            if scale == 0.0 && share > 0.0 {
                scale = (1.0 / share).floor() + 1.0;
            }
            let width = (scale * share).floor() as u64;
            ranges.push(KeyRange { start: 0, width });
            total_width += width;
        }
        // Shuffle hot and cold ranges. The seed depends only on the distribution, so every run
        // produces the same order.
        let mut random = Mersenne64::new(total_width);
        for i in 0..ranges.len() {
            let other_index = (random.next() % count) as usize;
            ranges.swap(i, other_index);
        }
        let mut start = 0;
        for range in &mut ranges {
            range.start = start;
            start += range.width;
        }
        let keys_per_range = (options.num / count).max(1);
        KeyRanges { ranges, keys_per_range, total_width: total_width.max(1) }
    }

    fn key_number(&self, random_number: u64, a: f64, b: f64) -> u64 {
        let position = random_number % self.total_width;
        let next_range_index = self.ranges.partition_point(|range| range.start <= position);
        let range = next_range_index.saturating_sub(1) as u64;
        let fraction = (random_number % self.keys_per_range) as f64 / self.keys_per_range as f64;
        let offset =
            Mersenne64::new(inverse_power_cdf(fraction, a, b) as u64).next() % self.keys_per_range;
        self.keys_per_range * range + offset
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generate::value::{ValueBuffer, ValueSize};

    fn options() -> MixOptions {
        MixOptions {
            num: 10_000,
            get_ratio: 0.83,
            put_ratio: 0.14,
            seek_ratio: 0.03,
            keyrange_dist: [14.18, -2.917, 0.0164, -0.08082],
            keyrange_num: 30,
            key_dist: [0.002312, 0.3467],
            value_size_pareto: [0.0, 0.2615, 25.45],
            scan_length_pareto: [0.0, 2.517, 14.236],
            value_bytes_max: 1024,
            scan_length_max: 10_000,
        }
    }

    fn counts(options: MixOptions, operations: usize) -> [u64; 3] {
        let values = ValueStream::new(ValueBuffer::new(0.5, 1 << 20), ValueSize::Fixed(100), 0);
        let read_keys = ReadKeyStream::new(Mersenne64::new(1235), options.num, 0.0);
        let num = options.num;
        let mut stream = MixStream::new(read_keys, values, options);
        let mut counts = [0; 3];
        for _ in 0..operations {
            let (kind, number) = match stream.next() {
                MixOperation::Get { number } => (0, number),
                MixOperation::Put { number, value } => {
                    assert!((10..=1024).contains(&value.length));
                    (1, number)
                }
                MixOperation::Seek { number, scan_length } => {
                    assert!(scan_length < 10_000);
                    (2, number)
                }
            };
            assert!(number < num);
            counts[kind] += 1;
        }
        counts
    }

    #[test]
    fn operation_mix_matches_ratios() {
        let [gets, puts, seeks] = counts(options(), 20_000);
        assert!((16_300..16_900).contains(&gets), "{gets}");
        assert!((2600..3000).contains(&puts), "{puts}");
        assert!((500..700).contains(&seeks), "{seeks}");
        let uniform = MixOptions { key_dist: [0.0, 0.0], ..options() };
        assert_eq!(
            counts(uniform, 20_000),
            [gets, puts, seeks],
            "the key distribution must not affect the operation mix"
        );
    }
}
