//! The recorded results of a benchmark run, and the statistics that the reports derive from them.

pub(crate) mod chart;
pub(crate) mod markdown;
pub(crate) mod terminal;

use crate::machine::{self, Machine};
use crate::measure::Measurement;
use crate::workload::{self, Workload};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;

/// All measurements of a run, with the machine, commit and commands that produced them. This is the
/// schema of the results file, so the JSON names must not change.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Results {
    pub(crate) machine: Machine,
    pub(crate) commit: String,
    pub(crate) date: String,
    pub(crate) command: String,
    pub(crate) rounds: usize,
    pub(crate) secs: f64,
    /// One measurement per round, keyed by workload and then by engine.
    #[serde(rename = "results")]
    pub(crate) measurements: BTreeMap<String, BTreeMap<String, Vec<Measurement>>>,
    /// Error messages of failed rounds, keyed by workload and then by engine.
    pub(crate) failures: BTreeMap<String, BTreeMap<String, String>>,
}

impl Results {
    pub(crate) fn load(path: &Path) -> Result<Results, String> {
        let text = std::fs::read_to_string(path).map_err(|e| format!("{}: {e}", path.display()))?;
        serde_json::from_str(&text).map_err(|e| format!("{}: {e}", path.display()))
    }

    pub(crate) fn save(&self, path: &Path) -> Result<(), String> {
        let text = serde_json::to_string_pretty(self).map_err(|error| error.to_string())?;
        write(path, &text)
    }

    /// Records the machine, commit, date and command line of the current run.
    pub(crate) fn record_run(&mut self, directory: &Path, rounds: usize, secs: f64) {
        self.machine = Machine::detect(directory);
        self.commit = machine::commit();
        self.date = machine::today();
        // Replace the data directory with a placeholder, because it is not needed to repeat the
        // run.
        let directory_text = directory.display().to_string();
        let arguments: Vec<String> = std::env::args()
            .skip(1)
            .map(|argument| argument.replace(&directory_text, "DIR"))
            .collect();
        let command = format!(
            "cargo run --release --manifest-path bench/compare/Cargo.toml -- {}",
            arguments.join(" ")
        );
        // Reproducing a resumed run requires all of its commands.
        self.command = match self.command.is_empty() {
            true => command.trim_end_matches([' ', '-']).to_owned(),
            false => format!("{}\n{command}", self.command),
        };
        self.rounds = rounds;
        self.secs = secs;
    }

    pub(crate) fn contains(&self, workload: &str) -> bool {
        self.measurements.contains_key(workload)
    }

    pub(crate) fn remove(&mut self, workload: &str) {
        self.measurements.remove(workload);
        self.failures.remove(workload);
    }

    pub(crate) fn add(&mut self, workload: &str, engine: &str, measurement: Measurement) {
        let by_engine = self.measurements.entry(workload.to_owned()).or_default();
        by_engine.entry(engine.to_owned()).or_default().push(measurement);
    }

    pub(crate) fn add_failure(&mut self, workload: &str, engine: &str, error: String) {
        let by_engine = self.failures.entry(workload.to_owned()).or_default();
        by_engine.insert(engine.to_owned(), error);
    }

    /// Returns the measurements of `engine` in `workload`, one per round.
    pub(crate) fn rounds(&self, workload: &str, engine: &str) -> &[Measurement] {
        self.measurements
            .get(workload)
            .and_then(|by_engine| by_engine.get(engine))
            .map_or(&[], Vec::as_slice)
    }

    /// Summarizes `metric` over the rounds. Returns `None` if there are no measurements.
    pub(crate) fn summary(
        &self,
        workload: &str,
        engine: &str,
        metric: impl Fn(&Measurement) -> f64,
    ) -> Option<Summary> {
        let mut values: Vec<f64> = self.rounds(workload, engine).iter().map(metric).collect();
        values.sort_by(f64::total_cmp);
        let (min, max) = (*values.first()?, *values.last()?);
        let middle = values.len() / 2;
        let median = match values.len() % 2 {
            1 => values[middle],
            _ => (values[middle - 1] + values[middle]) / 2.0,
        };
        Some(Summary { median, min, max })
    }

    pub(crate) fn throughput(&self, workload: &str, engine: &str) -> Option<Summary> {
        self.summary(workload, engine, Measurement::ops_per_sec)
    }

    /// Returns Treering's median throughput divided by that of `peer`.
    pub(crate) fn ratio(&self, workload: &str, peer: &str) -> Option<f64> {
        let ours = self.throughput(workload, "treering")?.median;
        Some(ours / self.throughput(workload, peer)?.median)
    }
}

/// Returns the bytes written to storage per byte of keys and values.
pub(crate) fn write_amplification(measurement: &Measurement) -> f64 {
    measurement.written_bytes as f64 / measurement.user_bytes.max(1) as f64
}

/// Returns the bytes on disk per uncompressed byte of live keys and values.
pub(crate) fn space_amplification(measurement: &Measurement) -> f64 {
    measurement.disk_bytes as f64 / measurement.live_bytes.max(1) as f64
}

/// The median and range of a metric over the rounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Summary {
    pub(crate) median: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

/// Returns the workloads that have results, in execution order.
pub(crate) fn recorded_workloads(results: &Results) -> Vec<Workload> {
    workload::all().into_iter().filter(|workload| results.contains(workload.name)).collect()
}

/// Formats `value` with 3 significant digits and a K or M suffix.
pub(crate) fn abbreviate(value: f64) -> String {
    let (scaled, unit) = match value {
        v if v >= 1e6 => (v / 1e6, " M"),
        v if v >= 1e3 => (v / 1e3, " K"),
        v => (v, ""),
    };
    let digits = if scaled >= 100.0 { 0 } else { usize::from(scaled < 10.0) + 1 };
    format!("{scaled:.digits$}{unit}")
}

/// Writes `text` to `path`, creating parent directories as needed.
pub(crate) fn write(path: &Path, text: &str) -> Result<(), String> {
    let describe = |error: std::io::Error| format!("{}: {error}", path.display());
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent).map_err(describe)?;
    }
    std::fs::write(path, text).map_err(describe)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::measure::Latency;

    pub(crate) fn sample_results() -> Results {
        let mut results = Results { rounds: 3, ..Results::default() };
        let run = |ops: u64, p999: u64| Measurement {
            ops,
            secs: 1.0,
            latency: Latency { p50: 1, p99: 2, p999, p9999: 4 * p999, max: 8 * p999, stride: 1 },
            cpu_secs: 1.0,
            written_bytes: 300,
            user_bytes: 100,
            disk_bytes: 110,
            live_bytes: 100,
            rss_bytes: 1 << 20,
            ..Measurement::default()
        };
        for ops in [300, 100, 200] {
            results.add("fillrandom", "treering", run(ops * 10, 100));
            results.add("fillrandom", "rocksdb", run(ops, 1000));
            results.add("overwrite_long", "treering", run(ops * 10, 1000));
            results.add("overwrite_long", "rocksdb", run(ops, 1000));
        }
        results.add_failure("fillrandom", "fjall", "open | failed".to_owned());
        results
    }

    #[test]
    fn ratios_compare_medians() {
        let results = sample_results();
        let summary = results.throughput("fillrandom", "rocksdb").unwrap();
        assert_eq!(summary, Summary { median: 200.0, min: 100.0, max: 300.0 });
        assert_eq!(results.ratio("fillrandom", "rocksdb"), Some(10.0));
        assert!(results.ratio("readseq", "rocksdb").is_none());
    }

    #[test]
    fn numbers_have_three_significant_digits() {
        let shown: Vec<String> =
            [1.234, 12.34, 999.4, 1234.0, 123_456.0, 1_234_567.0].map(abbreviate).to_vec();
        assert_eq!(shown, ["1.23", "12.3", "999", "1.23 K", "123 K", "1.23 M"]);
    }
}
