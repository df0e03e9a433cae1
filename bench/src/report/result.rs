//! Merges per-thread statistics into a benchmark result and formats RocksDB's result line.

use crate::report::thread_stats::{Latencies, Operation, ThreadStats};
use std::fmt::Write;
use std::time::Instant;

/// The merged statistics of one benchmark run. Threads marked as excluded contribute only to
/// `writes`.
pub(crate) struct BenchmarkResult {
    /// Wall-clock time from the first thread's start to the last thread's finish.
    pub(crate) elapsed_seconds: f64,
    /// The sum of the threads' run times.
    pub(crate) thread_seconds: f64,
    pub(crate) operations: u64,
    pub(crate) bytes: u64,
    pub(crate) message: String,
    pub(crate) latencies: Vec<(Operation, Latencies)>,
    /// Number of write calls by all threads, including background threads.
    pub(crate) writes: u64,
}

impl BenchmarkResult {
    /// Merges the statistics of the threads of one run.
    pub(crate) fn merge(threads: &[ThreadStats<'_>]) -> BenchmarkResult {
        let included_threads = || threads.iter().filter(|thread| !thread.is_excluded);
        let start = included_threads().map(|thread| thread.start).min();
        let finish = included_threads().map(|thread| thread.finish).max();
        let seconds = |from: Instant, to: Instant| to.duration_since(from).as_secs_f64();
        let mut latencies = Vec::new();
        for (i, kind) in Operation::ALL.into_iter().enumerate() {
            let mut thread_latencies =
                included_threads().filter_map(|thread| thread.latencies[i].as_deref());
            if let Some(first) = thread_latencies.next() {
                let mut merged = first.clone();
                thread_latencies.for_each(|other| merged.merge(other));
                latencies.push((kind, merged));
            }
        }
        BenchmarkResult {
            elapsed_seconds: start.zip(finish).map_or(0.0, |(from, to)| seconds(from, to)),
            thread_seconds: included_threads()
                .map(|thread| seconds(thread.start, thread.finish))
                .sum(),
            operations: included_threads().map(|thread| thread.operation_count).sum(),
            bytes: included_threads().map(|thread| thread.bytes).sum(),
            // Like RocksDB, keep only the first non-empty message.
            message: included_threads()
                .map(|thread| thread.message.as_str())
                .find(|message| !message.is_empty())
                .unwrap_or_default()
                .to_owned(),
            latencies,
            writes: threads.iter().map(|thread| thread.writes).sum(),
        }
    }

    /// Returns the operation count, or 1 for a benchmark such as `compact` that counts none.
    fn operations_or_one(&self) -> u64 {
        self.operations.max(1)
    }

    /// Returns the operations per second of wall-clock time.
    pub(crate) fn operations_per_second(&self) -> f64 {
        self.operations_or_one() as f64 / self.elapsed_seconds.max(1e-9)
    }

    /// Returns the MB per second of wall-clock time, or `None` if no bytes were counted.
    pub(crate) fn megabytes_per_second(&self) -> Option<f64> {
        (self.bytes > 0).then(|| self.bytes as f64 / 1048576.0 / self.elapsed_seconds.max(1e-9))
    }

    /// Returns the mean time per operation in microseconds, across all threads.
    pub(crate) fn micros_per_operation(&self) -> f64 {
        self.thread_seconds * 1e6 / self.operations_or_one() as f64
    }

    /// Formats RocksDB's result line, without appending a newline. If `show_histograms` is true,
    /// the latency histograms follow it.
    pub(crate) fn text(&self, name: &str, show_histograms: bool) -> String {
        let mut text = format!(
            "{name:<12} : {:11.3} micros/op {} ops/sec {:.3} seconds {} operations;",
            self.micros_per_operation(),
            self.operations_per_second() as u64,
            self.elapsed_seconds,
            self.operations_or_one(),
        );
        // Writing to a `String` cannot fail.
        if let Some(rate) = self.megabytes_per_second() {
            let _ = write!(text, " {rate:6.1} MB/s");
        }
        if !self.message.is_empty() {
            let _ = write!(text, " {}", self.message);
        }
        if show_histograms {
            for (kind, latencies) in &self.latencies {
                let operation_name = kind.name();
                let _ = write!(
                    text,
                    "\nMicroseconds per {operation_name}:\n{}",
                    latencies.histogram.text()
                );
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_result() -> BenchmarkResult {
        BenchmarkResult {
            elapsed_seconds: 0.030,
            thread_seconds: 0.060,
            operations: 20_000,
            bytes: 2_320_000,
            message: "(12545 of 20000 found)\n".to_owned(),
            latencies: Vec::new(),
            writes: 0,
        }
    }

    #[test]
    fn result_line_matches_rocksdb() {
        assert_eq!(
            sample_result().text("readrandom", false),
            "readrandom   :       3.000 micros/op 666666 ops/sec 0.030 seconds 20000 operations;   \
             73.8 MB/s (12545 of 20000 found)\n"
        );
        let bare =
            BenchmarkResult { bytes: 0, message: String::new(), operations: 0, ..sample_result() };
        assert_eq!(
            bare.text("seekrandomwhilewriting", false),
            "seekrandomwhilewriting :   60000.000 micros/op 33 ops/sec 0.030 seconds 1 operations;"
        );
    }

    #[test]
    fn result_line_has_columns_parsed_by_benchmark_sh() {
        // The awk script checks `NF >= 10 && $8 == "seconds"`, then reads ops/sec from `$5` and
        // MB/s from `$11`.
        let line = sample_result().text("readrandom", false);
        let fields: Vec<&str> = line.split_whitespace().collect();
        assert_eq!((fields[7], fields[4], fields[10]), ("seconds", "666666", "73.8"));
    }
}
