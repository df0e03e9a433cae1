//! Latency histograms that support concurrent recording.
//!
//! ```text
//! nanoseconds:  0..128 by 1 │ 128..256 by 2 │ 256..512 by 4 │ ... 64 buckets per power of 2
//! ```
//!
//! The buckets are laid out as in HdrHistogram with 2 significant digits, so a reported value
//! exceeds the recorded one by less than 1/64. Recording increments one counter and checks the
//! minimum and maximum. To reduce contention, each thread records into one of several copies
//! (*stripes*) of the counters. The mean is estimated from the bucket midpoints, because keeping an
//! exact sum would roughly double the cost of recording.
//!
//! The `hdrhistogram` crate is not used because it records through `&mut self`, and putting it
//! behind a mutex is 2 to 3 times slower than this implementation.
//!
//! Guarantees:
//! 1. Recording never locks, allocates or blocks.
//! 2. No sample is lost, except that a sample recorded during a reset may or may not be kept.
//! 3. A snapshot can miss only the samples that are being recorded concurrently with it.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Base-2 logarithm of the number of linear buckets per power of 2.
const SUB_BUCKET_BITS: u32 = 6;
const SUB_BUCKETS: usize = 1 << SUB_BUCKET_BITS;
/// Longest duration that can be recorded, about 73 minutes. Longer ones are clamped to it.
const NANOS_MAX: u64 = (1 << 42) - 1;
const BUCKETS: usize = bucket_of(NANOS_MAX) + 1;
/// Number of copies of the counters. More copies reduce contention between threads.
const STRIPES: usize = 4;

/// Returns the index of the bucket that contains `nanos`.
const fn bucket_of(nanos: u64) -> usize {
    let shift = (63 - (nanos | 1).leading_zeros()).saturating_sub(SUB_BUCKET_BITS);
    ((shift as usize) << SUB_BUCKET_BITS) + (nanos >> shift) as usize
}

/// Returns the inclusive upper bound of `bucket` in nanoseconds.
fn upper_bound(bucket: usize) -> u64 {
    if bucket < 2 * SUB_BUCKETS {
        return bucket as u64;
    }
    let shift = (bucket >> SUB_BUCKET_BITS) - 1;
    let first = ((bucket & (SUB_BUCKETS - 1)) + SUB_BUCKETS) as u64;
    ((first + 1) << shift) - 1
}

const _: () = assert!(bucket_of(127) == 127 && bucket_of(128) == 128 && bucket_of(256) == 192);

#[repr(align(128))]
struct Stripe {
    smallest: AtomicU64,
    largest: AtomicU64,
    counts: Box<[AtomicU64]>,
}

impl Stripe {
    fn new() -> Stripe {
        Stripe {
            smallest: AtomicU64::new(u64::MAX),
            largest: AtomicU64::new(0),
            counts: (0..BUCKETS).map(|_| AtomicU64::new(0)).collect(),
        }
    }
}

/// A lock-free histogram of durations.
pub struct Histogram {
    stripes: [Stripe; STRIPES],
}

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram { stripes: std::array::from_fn(|_| Stripe::new()) }
    }
}

impl Histogram {
    /// Records one sample.
    #[inline]
    pub fn record(&self, duration: Duration) {
        let nanos = duration.as_nanos().min(u128::from(NANOS_MAX)) as u64;
        let stripe = &self.stripes[stripe_of_thread()];
        stripe.counts[bucket_of(nanos)].fetch_add(1, Ordering::Relaxed);
        if nanos > stripe.largest.load(Ordering::Relaxed) {
            stripe.largest.fetch_max(nanos, Ordering::Relaxed);
        }
        if nanos < stripe.smallest.load(Ordering::Relaxed) {
            stripe.smallest.fetch_min(nanos, Ordering::Relaxed);
        }
    }

    /// Returns a summary of the samples recorded so far.
    pub fn snapshot(&self) -> Latency {
        let mut counts = vec![0u64; BUCKETS];
        for stripe in &self.stripes {
            for (count, counted) in counts.iter_mut().zip(&stripe.counts) {
                *count += counted.load(Ordering::Relaxed);
            }
        }
        let count: u64 = counts.iter().sum();
        if count == 0 {
            return Latency::default();
        }
        let loads = |part: fn(&Stripe) -> &AtomicU64| {
            self.stripes.iter().map(move |stripe| part(stripe).load(Ordering::Relaxed))
        };
        let lower = |bucket: usize| bucket.checked_sub(1).map_or(0, |below| upper_bound(below) + 1);
        let middle = |bucket: usize| (lower(bucket) + upper_bound(bucket)) / 2;
        let sum: u128 =
            counts.iter().enumerate().map(|(b, &n)| u128::from(n) * u128::from(middle(b))).sum();
        let largest = loads(|stripe| &stripe.largest).max().unwrap_or(0);
        let smallest = loads(|stripe| &stripe.smallest).min().unwrap_or(0).min(largest);
        let quantile = |share: f64| {
            let rank = ((count as f64 * share).ceil() as u64).clamp(1, count);
            let mut seen = 0;
            let bucket = counts.iter().position(|bucket| {
                seen += bucket;
                seen >= rank
            });
            Duration::from_nanos(bucket.map_or(largest, upper_bound).clamp(smallest, largest))
        };
        Latency {
            count,
            min: Duration::from_nanos(smallest),
            mean: Duration::from_nanos(((sum / u128::from(count)) as u64).clamp(smallest, largest)),
            p50: quantile(0.5),
            p90: quantile(0.9),
            p99: quantile(0.99),
            p99_9: quantile(0.999),
            p99_99: quantile(0.9999),
            max: Duration::from_nanos(largest),
        }
    }

    /// Discards all samples.
    pub fn reset(&self) {
        for stripe in &self.stripes {
            stripe.counts.iter().for_each(|count| count.store(0, Ordering::Relaxed));
            stripe.largest.store(0, Ordering::Relaxed);
            stripe.smallest.store(u64::MAX, Ordering::Relaxed);
        }
    }
}

#[inline]
fn stripe_of_thread() -> usize {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    thread_local! {
        static STRIPE_INDEX: usize = NEXT.fetch_add(1, Ordering::Relaxed) as usize % STRIPES;
    }
    STRIPE_INDEX.with(|index| *index)
}

impl fmt::Debug for Histogram {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.snapshot().fmt(f)
    }
}

/// A summary of the latency distribution of one kind of operation.
///
/// Percentiles are never below the true value and at most 1.6% above it. The mean is within 1.6% of
/// the true value.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Latency {
    /// Number of samples. If it is 0, all other fields are zero.
    pub count: u64,
    /// Minimum latency.
    pub min: Duration,
    /// Mean latency.
    pub mean: Duration,
    /// Median latency.
    pub p50: Duration,
    /// 90th percentile.
    pub p90: Duration,
    /// 99th percentile.
    pub p99: Duration,
    /// 99.9th percentile.
    pub p99_9: Duration,
    /// 99.99th percentile.
    pub p99_99: Duration,
    /// Maximum latency.
    pub max: Duration,
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_random::Random;

    #[test]
    fn buckets_are_contiguous_and_ordered() {
        let mut edge = 0;
        for bucket in 0..BUCKETS {
            let upper = upper_bound(bucket);
            assert_eq!(bucket_of(upper), bucket);
            assert_eq!(bucket_of(edge), bucket, "lower bound {edge}");
            edge = upper + 1;
        }
        assert_eq!(edge, NANOS_MAX + 1);
    }

    #[test]
    fn quantiles_are_within_one_bucket_of_exact_values() {
        for seed in 0..20 {
            let (mut random, histogram) = (Random::new(seed), Histogram::default());
            let mut all: Vec<u64> = Vec::new();
            for _ in 0..random.below(5000) + 1 {
                let size = random.below(42);
                all.push(random.below(1 << size) + 1);
            }
            all.iter().for_each(|&nanos| histogram.record(Duration::from_nanos(nanos)));
            all.sort_unstable();
            let found = histogram.snapshot();
            assert_eq!(found.count, all.len() as u64);
            assert_eq!(found.min.as_nanos() as u64, all[0]);
            assert_eq!(found.max.as_nanos() as u64, all[all.len() - 1]);
            let (mean, exact) =
                (found.mean.as_nanos() as u64, all.iter().sum::<u64>() / found.count);
            assert!(
                mean.abs_diff(exact) <= exact / 64 + 1,
                "seed {seed}: mean {mean}, expected {exact}"
            );
            for (share, quantile) in [(0.5, found.p50), (0.9, found.p90), (0.999, found.p99_9)] {
                let rank = (all.len() as f64 * share).ceil() as usize;
                let (exact, quantile) = (all[rank - 1], quantile.as_nanos() as u64);
                assert!(exact <= quantile && quantile <= exact + exact / 64, "seed {seed}");
            }
            histogram.reset();
            assert_eq!(histogram.snapshot(), Latency::default());
        }
    }

    #[test]
    fn concurrent_recording_loses_no_samples() {
        let histogram = Histogram::default();
        std::thread::scope(|scope| {
            for thread in 0..8 {
                let histogram = &histogram;
                scope.spawn(move || {
                    for i in 0..10_000 {
                        histogram.record(Duration::from_nanos(thread * 1000 + i % 3));
                    }
                });
            }
        });
        assert_eq!(histogram.snapshot().count, 80_000);
    }
}
