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
const BUCKET_COUNT: usize = bucket_index(NANOS_MAX) + 1;
/// Number of copies of the counters. More copies reduce contention between threads.
const STRIPE_COUNT: usize = 4;

/// Returns the index of the bucket that contains `nanos`.
const fn bucket_index(nanos: u64) -> usize {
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

const _: () =
    assert!(bucket_index(127) == 127 && bucket_index(128) == 128 && bucket_index(256) == 192);

#[repr(align(128))]
struct Stripe {
    min_nanos: AtomicU64,
    max_nanos: AtomicU64,
    counts: Box<[AtomicU64]>,
}

impl Default for Stripe {
    fn default() -> Stripe {
        Stripe {
            min_nanos: AtomicU64::new(u64::MAX),
            max_nanos: AtomicU64::new(0),
            counts: (0..BUCKET_COUNT).map(|_| AtomicU64::new(0)).collect(),
        }
    }
}

/// A lock-free histogram of durations.
#[derive(Default)]
pub struct Histogram {
    stripes: [Stripe; STRIPE_COUNT],
}

impl Histogram {
    /// Records one sample.
    #[inline]
    pub fn record(&self, duration: Duration) {
        let nanos = duration.as_nanos().min(u128::from(NANOS_MAX)) as u64;
        let stripe = &self.stripes[thread_stripe_index()];
        stripe.counts[bucket_index(nanos)].fetch_add(1, Ordering::Relaxed);
        if nanos > stripe.max_nanos.load(Ordering::Relaxed) {
            stripe.max_nanos.fetch_max(nanos, Ordering::Relaxed);
        }
        if nanos < stripe.min_nanos.load(Ordering::Relaxed) {
            stripe.min_nanos.fetch_min(nanos, Ordering::Relaxed);
        }
    }

    /// Returns a summary of the samples recorded so far.
    pub fn snapshot(&self) -> Latency {
        let mut counts = vec![0u64; BUCKET_COUNT];
        for stripe in &self.stripes {
            for (count, counter) in counts.iter_mut().zip(&stripe.counts) {
                *count += counter.load(Ordering::Relaxed);
            }
        }
        let count: u64 = counts.iter().sum();
        if count == 0 {
            return Latency::default();
        }
        let load_from_stripes = |field: fn(&Stripe) -> &AtomicU64| {
            self.stripes.iter().map(move |stripe| field(stripe).load(Ordering::Relaxed))
        };
        let lower_bound =
            |bucket: usize| bucket.checked_sub(1).map_or(0, |previous| upper_bound(previous) + 1);
        let midpoint = |bucket: usize| (lower_bound(bucket) + upper_bound(bucket)) / 2;
        let sum: u128 =
            counts.iter().enumerate().map(|(b, &n)| u128::from(n) * u128::from(midpoint(b))).sum();
        let max_nanos = load_from_stripes(|stripe| &stripe.max_nanos).max().unwrap_or(0);
        let min_nanos =
            load_from_stripes(|stripe| &stripe.min_nanos).min().unwrap_or(0).min(max_nanos);
        let value_at_quantile = |quantile: f64| {
            let rank = ((count as f64 * quantile).ceil() as u64).clamp(1, count);
            let mut cumulative_count = 0;
            let bucket = counts.iter().position(|bucket_count| {
                cumulative_count += bucket_count;
                cumulative_count >= rank
            });
            Duration::from_nanos(bucket.map_or(max_nanos, upper_bound).clamp(min_nanos, max_nanos))
        };
        Latency {
            count,
            min: Duration::from_nanos(min_nanos),
            mean: Duration::from_nanos(
                ((sum / u128::from(count)) as u64).clamp(min_nanos, max_nanos),
            ),
            p50: value_at_quantile(0.5),
            p90: value_at_quantile(0.9),
            p99: value_at_quantile(0.99),
            p99_9: value_at_quantile(0.999),
            p99_99: value_at_quantile(0.9999),
            max: Duration::from_nanos(max_nanos),
        }
    }

    /// Discards all samples.
    pub fn reset(&self) {
        for stripe in &self.stripes {
            stripe.counts.iter().for_each(|count| count.store(0, Ordering::Relaxed));
            stripe.max_nanos.store(0, Ordering::Relaxed);
            stripe.min_nanos.store(u64::MAX, Ordering::Relaxed);
        }
    }
}

#[inline]
fn thread_stripe_index() -> usize {
    static NEXT_STRIPE: AtomicU64 = AtomicU64::new(0);
    thread_local! {
        static STRIPE_INDEX: usize =
            NEXT_STRIPE.fetch_add(1, Ordering::Relaxed) as usize % STRIPE_COUNT;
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
        let mut lower_bound = 0;
        for bucket in 0..BUCKET_COUNT {
            let upper = upper_bound(bucket);
            assert_eq!(bucket_index(upper), bucket);
            assert_eq!(bucket_index(lower_bound), bucket, "lower bound {lower_bound}");
            lower_bound = upper + 1;
        }
        assert_eq!(lower_bound, NANOS_MAX + 1);
    }

    #[test]
    fn quantiles_are_within_one_bucket_of_exact_values() {
        for seed in 0..20 {
            let (mut random, histogram) = (Random::new(seed), Histogram::default());
            let mut samples: Vec<u64> = Vec::new();
            for _ in 0..random.below(5000) + 1 {
                let bits = random.below(42);
                samples.push(random.below(1 << bits) + 1);
            }
            samples.iter().for_each(|&nanos| histogram.record(Duration::from_nanos(nanos)));
            samples.sort_unstable();
            let latency = histogram.snapshot();
            assert_eq!(latency.count, samples.len() as u64);
            assert_eq!(latency.min.as_nanos() as u64, samples[0]);
            assert_eq!(latency.max.as_nanos() as u64, samples[samples.len() - 1]);
            let (mean, exact) =
                (latency.mean.as_nanos() as u64, samples.iter().sum::<u64>() / latency.count);
            assert!(
                mean.abs_diff(exact) <= exact / 64 + 1,
                "seed {seed}: mean {mean}, expected {exact}"
            );
            for (quantile, reported) in
                [(0.5, latency.p50), (0.9, latency.p90), (0.999, latency.p99_9)]
            {
                let rank = (samples.len() as f64 * quantile).ceil() as usize;
                let (exact, reported) = (samples[rank - 1], reported.as_nanos() as u64);
                assert!(exact <= reported && reported <= exact + exact / 64, "seed {seed}");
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
