//! The recent history of request rates and latencies, in slots of the cluster time.
//!
//! Every node records its own history all the time, which only takes reading its counters once per
//! slot. A console that opens after an incident can therefore show it. Because all nodes use the
//! same slots, their samples can be summed whenever they arrive.

use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use std::collections::BTreeMap;
use std::time::Duration;
use treering_dataplane::base::wire::peer::TrafficSample;
use treering_dataplane::metrics::CallMetrics;

/// The length of a slot. It is part of the peer protocol.
pub(crate) const SLOT_MS: u64 = 2000;
/// The number of slots that a history keeps: 5 minutes, and the time until they are shown.
const SLOT_COUNT_MAX: u64 = 160;

const BUCKET_COUNT: usize = 21;

/// Returns the upper bound of a latency bucket in seconds. It is part of the peer protocol.
fn bucket_bound_s(bucket: usize) -> f64 {
    16e-6 * 2_f64.powi(bucket as i32)
}

/// A node's request counters since its start.
#[derive(Clone, Debug, Default)]
pub(crate) struct Totals {
    time: Duration,
    /// The reads and the writes that have succeeded.
    reads: u64,
    writes: u64,
    failed: u64,
    rejected: u64,
    latency_buckets: [u64; BUCKET_COUNT],
}

impl Totals {
    /// Reads the counters at the monotonic time `time`.
    pub(crate) fn read(calls: &CallMetrics, rejected: u64, time: Duration) -> Totals {
        let reads = calls.direct_read_count();
        let mut totals = Totals { time, reads, rejected, ..Totals::default() };
        for (method, [succeeded, failed]) in calls.latencies() {
            totals.failed += totals.add_latencies(failed);
            let count = totals.add_latencies(succeeded);
            match method {
                "write" | "transact" => totals.writes += count,
                _ => totals.reads += count,
            }
        }
        totals
    }

    /// Adds the observations of `histogram` to the buckets, and returns their number.
    fn add_latencies(&mut self, histogram: &Histogram) -> u64 {
        // The library exposes the buckets only through its encoders. Separate counters would cost
        // every request another contended write.
        let (mut registry, mut text) = (Registry::default(), String::new());
        registry.register("latency", "", histogram.clone());
        // Writing to a string cannot fail.
        let _ = encode(&mut text, &registry);
        let parse = |line: &str| {
            let (bound, count) = line.strip_prefix("latency_bucket{le=\"")?.split_once("\"} ")?;
            Some((bound.parse::<f64>().ok()?, count.parse::<u64>().ok()?))
        };
        let mut total = 0;
        for (bound_s, cumulative_count) in text.lines().filter_map(parse) {
            // The margin absorbs rounding errors.
            let bucket = (0..BUCKET_COUNT).find(|it| bound_s <= bucket_bound_s(*it) * 1.001);
            self.latency_buckets[bucket.unwrap_or(BUCKET_COUNT - 1)] += cumulative_count - total;
            total = cumulative_count;
        }
        total
    }

    /// Returns the rates between `earlier` and these totals.
    pub(crate) fn rates_since(&self, earlier: &Totals) -> TrafficSample {
        let seconds = self.time.saturating_sub(earlier.time).as_secs_f64().max(1e-3);
        let rate = |now: u64, before: u64| now.saturating_sub(before) as f64 / seconds;
        let buckets = self.latency_buckets.iter().zip(earlier.latency_buckets);
        TrafficSample {
            slot: 0,
            reads_per_s: rate(self.reads, earlier.reads),
            writes_per_s: rate(self.writes, earlier.writes),
            failed_per_s: rate(self.failed, earlier.failed),
            rejected_per_s: rate(self.rejected, earlier.rejected),
            latency_buckets: buckets.map(|(now, before)| rate(*now, before)).collect(),
        }
    }
}

/// Estimates a quantile of the latency in seconds, by linear interpolation within its bucket as
/// Prometheus does. Returns `None` if the sample has no timed requests.
pub(crate) fn latency_quantile_s(sample: &TrafficSample, quantile: f64) -> Option<f64> {
    let mut rank = quantile * sample.latency_buckets.iter().sum::<f64>();
    for (bucket, &rate) in sample.latency_buckets.iter().enumerate() {
        if rate > 0.0 && rank <= rate {
            let lower_s = bucket.checked_sub(1).map_or(0.0, bucket_bound_s);
            return Some(lower_s + (bucket_bound_s(bucket) - lower_s) * rank / rate);
        }
        rank -= rate;
    }
    None
}

/// The samples of the latest [`SLOT_COUNT_MAX`] slots, of one node or summed over several.
#[derive(Clone, Debug, Default)]
pub(crate) struct History(BTreeMap<u64, TrafficSample>);

impl History {
    pub(crate) fn get(&self, slot: u64) -> Option<&TrafficSample> {
        self.0.get(&slot)
    }

    pub(crate) fn last_slot(&self) -> Option<u64> {
        self.0.keys().next_back().copied()
    }

    /// Returns the samples after `slot`, oldest first.
    pub(crate) fn after(&self, slot: u64) -> Vec<TrafficSample> {
        self.0.range(slot.saturating_add(1)..).map(|(_, sample)| sample.clone()).collect()
    }

    /// Adds the rates of `sample` to those of its slot.
    pub(crate) fn add(&mut self, sample: &TrafficSample) {
        let sum = self.0.entry(sample.slot).or_default();
        sum.slot = sample.slot;
        sum.reads_per_s += sample.reads_per_s;
        sum.writes_per_s += sample.writes_per_s;
        sum.failed_per_s += sample.failed_per_s;
        sum.rejected_per_s += sample.rejected_per_s;
        sum.latency_buckets.resize(BUCKET_COUNT, 0.0);
        for (total, rate) in sum.latency_buckets.iter_mut().zip(&sample.latency_buckets) {
            *total += rate;
        }
        let oldest = (self.last_slot().unwrap_or(0) + 1).saturating_sub(SLOT_COUNT_MAX);
        while let Some(entry) = self.0.first_entry().filter(|entry| *entry.key() < oldest) {
            entry.remove();
        }
    }

    /// Records `rates` for `slot`, and for the slots since the last one, which a stalled process
    /// skips. Starts over if the time has stepped back.
    pub(crate) fn extend_to(&mut self, slot: u64, mut rates: TrafficSample) {
        if self.last_slot().is_some_and(|last| last >= slot) {
            self.0.clear();
        }
        let first = self.last_slot().map_or(slot, |last| last + 1);
        for skipped in first.max(slot.saturating_sub(SLOT_COUNT_MAX))..=slot {
            rates.slot = skipped;
            self.add(&rates);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus_client::metrics::histogram::exponential_buckets;

    #[test]
    fn rates_and_quantiles_cover_only_the_new_observations() {
        let histogram = Histogram::new(exponential_buckets(16e-6, 2.0, 20));
        let read = |seconds| {
            let mut totals = Totals { time: Duration::from_secs(seconds), ..Totals::default() };
            totals.reads = totals.add_latencies(&histogram);
            totals
        };
        (0..1000).for_each(|_| histogram.observe(5.0));
        let earlier = read(1);
        assert_eq!(latency_quantile_s(&read(2).rates_since(&earlier), 0.5), None);
        (0..98).for_each(|_| histogram.observe(100e-6));
        (0..2).for_each(|_| histogram.observe(60.0));
        let sample = read(3).rates_since(&earlier);
        assert_eq!(sample.reads_per_s, 50.0);
        let median_s = latency_quantile_s(&sample, 0.49).unwrap();
        assert!((median_s - 96e-6).abs() < 1e-9, "{median_s}");
        assert!(latency_quantile_s(&sample, 0.99).unwrap() > 8.0);
    }

    #[test]
    fn history_is_bounded_and_survives_steps_of_the_time() {
        let rates = TrafficSample { reads_per_s: 7.0, ..TrafficSample::default() };
        let mut history = History::default();
        let mut slots_after = |slot| {
            history.extend_to(slot, rates.clone());
            assert!(history.after(0).iter().all(|sample| sample.reads_per_s == 7.0));
            history.after(0).iter().map(|sample| sample.slot).collect::<Vec<_>>()
        };
        assert_eq!(slots_after(10), [10]);
        assert_eq!(slots_after(13), [10, 11, 12, 13]);
        assert_eq!(slots_after(1 << 40).len() as u64, SLOT_COUNT_MAX);
        assert_eq!(slots_after(12), [12]);
    }
}
