//! Per-thread counters, latency histograms and progress output.
//!
//! Counting an operation takes no lock and writes only to memory that no other thread writes. The
//! clock is read per operation only if latencies are recorded. Progress and status lines are
//! considered only when the operation count reaches a threshold.

use crate::report::histogram::Histogram;
use crate::report::local_time;
use hdrhistogram::Histogram as Percentiles;
use std::io::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// The type of an operation. Each type has its own histogram.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Operation {
    Read,
    Write,
    Delete,
    Seek,
    Update,
    Compress,
    Uncompress,
    Crc,
    Other,
}

impl Operation {
    /// All operation types, in [`Operation::index`] order.
    pub(crate) const ALL: [Operation; 9] = [
        Operation::Read,
        Operation::Write,
        Operation::Delete,
        Operation::Seek,
        Operation::Update,
        Operation::Compress,
        Operation::Uncompress,
        Operation::Crc,
        Operation::Other,
    ];

    /// Returns the name used in `Microseconds per ...` headings and in the JSON report.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Operation::Read => "read",
            Operation::Write => "write",
            Operation::Delete => "delete",
            Operation::Seek => "seek",
            Operation::Update => "update",
            Operation::Compress => "compress",
            Operation::Uncompress => "uncompress",
            Operation::Crc => "crc",
            Operation::Other => "op",
        }
    }

    fn index(self) -> usize {
        self as usize
    }
}

/// The latencies of one operation type.
#[derive(Clone)]
pub(crate) struct Latencies {
    /// Latencies in microseconds, for the console output.
    pub(crate) histogram: Histogram,
    /// Latencies in nanoseconds, for the JSON report.
    pub(crate) percentiles: Option<Percentiles<u64>>,
}

impl Latencies {
    fn new(records_nanos: bool) -> Latencies {
        // The histogram resizes automatically. The constructor fails only for an invalid precision,
        // and 3 significant digits is valid.
        let percentiles = if records_nanos { Percentiles::new(3).ok() } else { None };
        Latencies { histogram: Histogram::new(), percentiles }
    }

    /// Adds another thread's latencies.
    pub(crate) fn merge(&mut self, other: &Latencies) {
        self.histogram.merge(&other.histogram);
        if let (Some(histogram), Some(other_histogram)) =
            (&mut self.percentiles, &other.percentiles)
        {
            // This fails only for out-of-range values, and the histogram resizes automatically.
            let _ = histogram.add(other_histogram);
        }
    }
}

/// Controls what threads record and print during a benchmark. All threads use the same options.
#[derive(Clone, Copy)]
pub(crate) struct ReportOptions<'a> {
    pub(crate) records_latencies: bool,
    /// Whether to also record latencies in nanoseconds, for the JSON report.
    pub(crate) records_nanos: bool,
    pub(crate) slow_micros: u64,
    /// Operations between status lines. With `--stats_interval_seconds`, operations between clock
    /// checks.
    pub(crate) interval: Option<u64>,
    pub(crate) interval_seconds: u64,
    /// Whether to show progress, which requires stderr to be a terminal. Ignored if `interval` is
    /// set.
    pub(crate) shows_progress: bool,
    /// Called after each status line of thread 0.
    pub(crate) on_status_line: Option<&'a (dyn Fn() + Sync)>,
}

/// An operation count padded to its own cache line. One benchmark thread writes it, and the CSV
/// reporter reads it.
#[derive(Default)]
#[repr(align(128))]
pub(crate) struct SharedCount(pub(crate) AtomicU64);

/// The statistics of one benchmark thread.
pub(crate) struct ThreadStats<'a> {
    pub(crate) id: usize,
    pub(crate) start: Instant,
    pub(crate) finish: Instant,
    pub(crate) operation_count: u64,
    pub(crate) bytes: u64,
    /// Number of keys put or deleted. `verify` uses it to replay the run.
    pub(crate) keys_written: u64,
    pub(crate) writes: u64,
    pub(crate) message: String,
    /// Whether to exclude this thread from the result, as for the background writer.
    pub(crate) is_excluded: bool,
    pub(crate) latencies: [Option<Box<Latencies>>; Operation::ALL.len()],
    report_options: ReportOptions<'a>,
    shared_count: Option<&'a SharedCount>,
    /// True if latencies are recorded or the count is published to the CSV reporter.
    needs_recording: bool,
    next_report: u64,
    last_operation: Instant,
    last_report: Instant,
    last_report_count: u64,
}

impl<'a> ThreadStats<'a> {
    /// Creates empty statistics and starts the timer.
    pub(crate) fn start(
        id: usize,
        report_options: ReportOptions<'a>,
        shared_count: Option<&'a SharedCount>,
    ) -> ThreadStats<'a> {
        let now = Instant::now();
        ThreadStats {
            id,
            start: now,
            finish: now,
            operation_count: 0,
            bytes: 0,
            keys_written: 0,
            writes: 0,
            message: String::new(),
            is_excluded: false,
            latencies: Default::default(),
            report_options,
            shared_count,
            needs_recording: report_options.records_latencies || shared_count.is_some(),
            next_report: match report_options.interval {
                Some(operations) => operations,
                None if report_options.shows_progress => 100,
                None => u64::MAX,
            },
            last_operation: now,
            last_report: now,
            last_report_count: 0,
        }
    }

    /// Stops the timer.
    pub(crate) fn stop(&mut self) {
        self.finish = Instant::now();
    }

    /// Records the completion of `operations` operations as one latency sample.
    #[inline]
    pub(crate) fn finish_operations(&mut self, operations: u64, kind: Operation) {
        self.operation_count += operations;
        if self.needs_recording {
            self.record(kind);
        }
        if self.operation_count >= self.next_report {
            self.report();
        }
    }

    /// Records one write call that put or deleted `keys` keys.
    #[inline]
    pub(crate) fn count_write(&mut self, keys: u64) {
        self.writes += 1;
        self.keys_written += keys;
    }

    /// Excludes the time since the last operation, such as a rate limiter delay, from the next
    /// latency sample.
    pub(crate) fn reset_latency_timer(&mut self) {
        if self.report_options.records_latencies {
            self.last_operation = Instant::now();
        }
    }

    /// Returns the seconds since the timer started.
    pub(crate) fn elapsed_seconds(&self) -> f64 {
        self.start.elapsed().as_secs_f64()
    }

    /// Appends `message` to the text at the end of the result line.
    pub(crate) fn add_message(&mut self, message: &str) {
        if !self.message.is_empty() {
            self.message.push(' ');
        }
        self.message.push_str(message);
    }

    #[inline(never)]
    fn record(&mut self, kind: Operation) {
        if let Some(count) = self.shared_count {
            // Only this thread writes the counter, so a plain store is sufficient.
            count.0.store(self.operation_count, Ordering::Relaxed);
        }
        if !self.report_options.records_latencies {
            return;
        }
        let now = Instant::now();
        let nanos = now.duration_since(self.last_operation).as_nanos() as u64;
        self.last_operation = now;
        let records_nanos = self.report_options.records_nanos;
        let latencies = self.latencies[kind.index()]
            .get_or_insert_with(|| Box::new(Latencies::new(records_nanos)));
        latencies.histogram.add(nanos / 1000);
        if let Some(percentiles) = &mut latencies.percentiles {
            // This fails only for out-of-range values, and the histogram resizes automatically.
            let _ = percentiles.record(nanos);
        }
        if nanos / 1000 >= self.report_options.slow_micros && self.report_options.interval.is_none()
        {
            eprint!("long op: {} micros{:30}\r", nanos / 1000, "");
        }
    }

    #[cold]
    fn report(&mut self) {
        match self.report_options.interval {
            None => {
                eprint!("... finished {} ops{:30}\r", self.operation_count, "");
                let _ = std::io::stderr().flush();
                while self.next_report <= self.operation_count {
                    self.next_report += progress_step(self.next_report);
                }
            }
            Some(operations) => {
                while self.next_report <= self.operation_count {
                    self.next_report += operations;
                }
                let seconds = self.last_report.elapsed().as_secs_f64();
                if seconds >= self.report_options.interval_seconds as f64 {
                    self.print_status_line();
                }
            }
        }
    }

    fn print_status_line(&mut self) {
        let now = Instant::now();
        let interval = now.duration_since(self.last_report).as_secs_f64();
        let total = now.duration_since(self.start).as_secs_f64();
        let interval_ops = self.operation_count - self.last_report_count;
        eprintln!(
            "{} ... thread {}: ({interval_ops},{}) ops and ({:.1},{:.1}) ops/second in \
             ({interval:.6},{total:.6}) seconds",
            local_time::timestamp(),
            self.id,
            self.operation_count,
            interval_ops as f64 / interval,
            self.operation_count as f64 / total,
        );
        if self.id == 0
            && let Some(print) = self.report_options.on_status_line
        {
            print();
        }
        self.last_report = now;
        self.last_report_count = self.operation_count;
    }
}

/// Returns the number of operations until the next progress line, following RocksDB's schedule.
fn progress_step(operation_count: u64) -> u64 {
    match operation_count {
        0..1000 => 100,
        1000..5000 => 500,
        5000..10_000 => 1000,
        10_000..50_000 => 5000,
        50_000..100_000 => 10_000,
        100_000..500_000 => 50_000,
        _ => 100_000,
    }
}

#[cfg(test)]
pub(crate) const QUIET: ReportOptions<'static> = ReportOptions {
    records_latencies: false,
    records_nanos: false,
    slow_micros: u64::MAX,
    interval: None,
    interval_seconds: 0,
    shows_progress: false,
    on_status_line: None,
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_are_recorded_per_type_only_when_enabled() {
        let count = SharedCount::default();
        let mut stats = ThreadStats::start(0, QUIET, Some(&count));
        stats.finish_operations(5, Operation::Read);
        assert!(stats.latencies.iter().all(Option::is_none));
        assert_eq!(count.0.load(Ordering::Relaxed), 5);
        let report_options =
            ReportOptions { records_latencies: true, records_nanos: true, ..QUIET };
        let mut stats = ThreadStats::start(0, report_options, None);
        stats.finish_operations(1, Operation::Read);
        stats.finish_operations(1, Operation::Write);
        stats.finish_operations(1, Operation::Write);
        let sample_counts: Vec<u64> = stats
            .latencies
            .iter()
            .flatten()
            .filter_map(|latencies| latencies.percentiles.as_ref().map(|histogram| histogram.len()))
            .collect();
        assert_eq!(sample_counts, [1, 2]);
    }

    #[test]
    fn large_latencies_are_not_clamped() {
        let mut latencies = Latencies::new(true);
        let percentiles = latencies.percentiles.as_mut().unwrap();
        for nanos in [100, 5_000_000_000, 90_000_000_000] {
            percentiles.record(nanos).unwrap();
        }
        assert!(percentiles.max() >= 90_000_000_000);
        let mut other = Latencies::new(true);
        other.merge(&latencies);
        assert!(other.percentiles.is_some_and(|histogram| histogram.max() >= 90_000_000_000));
    }

    #[test]
    fn operation_index_matches_order_of_all() {
        for (i, kind) in Operation::ALL.into_iter().enumerate() {
            assert_eq!(kind.index(), i);
        }
    }
}
