//! The recorded benchmark results, and the statistics that a run prints. `bench/pages` shows
//! them in the manual.

mod large;
pub(crate) mod terminal;

use crate::machine::{self, Machine};
use crate::measure::Measurement;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;

/// The circumstances of one invocation of this program.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Run {
    pub(crate) machine: Machine,
    pub(crate) commit: String,
    pub(crate) date: String,
    pub(crate) command: String,
    pub(crate) rounds: usize,
    pub(crate) secs: f64,
}

impl Run {
    /// Describes the current process, whose databases are in `directory`.
    pub(crate) fn current(directory: &Path, rounds: usize, secs: f64) -> Run {
        // Replace the data directory with a placeholder, because it is not needed to repeat the
        // run.
        let directory_text = directory.display().to_string();
        let arguments =
            std::env::args().skip(1).map(|argument| match argument.strip_suffix(&directory_text) {
                Some(flag @ ("" | "--dir=")) => format!("{flag}DIR"),
                _ => argument,
            });
        let command = format!(
            "cargo run --profile dist --manifest-path bench/compare/Cargo.toml -- {}",
            arguments.collect::<Vec<_>>().join(" ")
        );
        Run {
            machine: Machine::detect(directory),
            commit: machine::commit(),
            date: machine::today(),
            command: command.trim_end_matches([' ', '-']).to_owned(),
            rounds,
            secs,
        }
    }
}

/// All measurements, with the runs that produced them. This is the schema of the results file, so
/// the JSON names must not change.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Results {
    /// The most recent run.
    #[serde(flatten)]
    latest: Run,
    /// All runs, oldest first. A file without this list has only the run `latest`.
    #[serde(default)]
    pub(crate) runs: Vec<Run>,
    /// One measurement per round, keyed by workload and then by engine.
    #[serde(rename = "results")]
    pub(crate) measurements: BTreeMap<String, BTreeMap<String, Vec<Measurement>>>,
    /// Error messages of failed rounds, keyed by workload and then by engine.
    pub(crate) failures: BTreeMap<String, BTreeMap<String, String>>,
}

impl Results {
    pub(crate) fn load(path: &Path) -> Result<Results, String> {
        let text = std::fs::read_to_string(path).map_err(|e| format!("{}: {e}", path.display()))?;
        let mut results: Results =
            serde_json::from_str(&text).map_err(|e| format!("{}: {e}", path.display()))?;
        if results.runs.is_empty() {
            results.runs.push(results.latest.clone());
        }
        Ok(results)
    }

    /// Replaces the file at `path` atomically, so that an interruption cannot truncate it.
    pub(crate) fn save(&self, path: &Path) -> Result<(), String> {
        let text = serde_json::to_string_pretty(self).map_err(|error| error.to_string())?;
        let temporary = path.with_extension("json.tmp");
        write(&temporary, &text)?;
        std::fs::rename(&temporary, path).map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Makes `run` the origin of the measurements that are added from now on.
    pub(crate) fn start_run(&mut self, run: Run) {
        self.runs.push(run.clone());
        self.latest = run;
    }

    /// Returns the offered load of the fixed-rate `workload`, if it has results.
    pub(crate) fn offered_per_sec(&self, workload: &str) -> Option<u64> {
        let first = self.measurements.get(workload)?.values().flatten().next()?;
        Some(first.offered_per_sec)
    }

    /// Removes the measurements and the failure of `engine` in `workload`.
    pub(crate) fn remove(&mut self, workload: &str, engine: &str) {
        remove_entry(&mut self.measurements, workload, engine);
        remove_entry(&mut self.failures, workload, engine);
    }

    /// Adds one round, and clears a failure of an earlier attempt at it.
    pub(crate) fn add(&mut self, workload: &str, engine: &str, mut measurement: Measurement) {
        measurement.run = self.runs.len().saturating_sub(1);
        remove_entry(&mut self.failures, workload, engine);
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

fn remove_entry<T>(rows: &mut BTreeMap<String, BTreeMap<String, T>>, workload: &str, engine: &str) {
    let Some(by_engine) = rows.get_mut(workload) else { return };
    by_engine.remove(engine);
    if by_engine.is_empty() {
        rows.remove(workload);
    }
}

/// The median and range of a metric over the rounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Summary {
    pub(crate) median: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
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

/// Formats `value` with 2 decimals below 10, 1 below 100, and none otherwise.
pub(crate) fn decimal(value: f64) -> String {
    let decimals = usize::from(value < 10.0) + usize::from(value < 100.0);
    format!("{value:.decimals$}")
}

/// Writes `text` to `path`, creating parent directories as needed.
fn write(path: &Path, text: &str) -> Result<(), String> {
    let describe = |error: std::io::Error| format!("{}: {error}", path.display());
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent).map_err(describe)?;
    }
    std::fs::write(path, text).map_err(describe)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measure::Latency;

    fn sample_results() -> Results {
        let mut results = Results::default();
        results.start_run(Run { commit: "abc".to_owned(), rounds: 3, ..Run::default() });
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
    fn a_later_run_keeps_other_results_with_their_commits() {
        let mut results = sample_results();
        results.start_run(Run { commit: "def".to_owned(), ..Run::default() });
        results.remove("fillrandom", "treering");
        results.add("fillrandom", "treering", Measurement::default());
        let results: Results =
            serde_json::from_str(&serde_json::to_string(&results).unwrap()).unwrap();
        let commit =
            |workload, engine| &results.runs[results.rounds(workload, engine)[0].run].commit;
        assert_eq!(commit("overwrite_long", "treering"), "abc");
        assert_eq!(commit("fillrandom", "rocksdb"), "abc");
        assert_eq!(commit("fillrandom", "treering"), "def");
        assert_eq!(results.rounds("fillrandom", "rocksdb").len(), 3);
    }

    #[test]
    fn numbers_have_three_significant_digits() {
        let shown: Vec<String> =
            [1.234, 12.34, 999.4, 1234.0, 123_456.0, 1_234_567.0].map(abbreviate).to_vec();
        assert_eq!(shown, ["1.23", "12.3", "999", "1.23 K", "123 K", "1.23 M"]);
    }
}
