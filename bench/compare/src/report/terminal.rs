//! Formats the results that are printed during a run.

use super::large::FIGURES;
use super::{Results, abbreviate, decimal};
use crate::data::ValueKind;
use crate::engines::{self, BenchResult};
use crate::large::Phase;
use crate::measure::Measurement;
use crate::workload::Workload;

/// Returns the median throughput of each engine, Treering's ratio to each peer, and any failures.
pub(crate) fn line(workload: &Workload, results: &Results) -> String {
    let mut line = format!("{:<26}", workload.name);
    for engine in engines::NAMES.iter().chain(&["device"]) {
        if let Some(summary) = results.throughput(workload.name, engine) {
            line += &format!(" {engine} {:>7}/s", abbreviate(summary.median));
        }
    }
    for peer in &engines::NAMES[1..] {
        if let Some(ratio) =
            results.ratio(workload.name, peer).filter(|_| workload.measures_throughput())
        {
            line += &format!("  {ratio:.2}x {peer}");
        }
    }
    for (engine, error) in results.failures.get(workload.name).into_iter().flatten() {
        line += &format!("\n  {engine} failed: {error}");
    }
    line
}

/// Returns the figures of one round of the large-value suite, or its error. `round` counts from 0.
pub(crate) fn large_round(
    values: ValueKind,
    engine: &str,
    round: usize,
    outcome: &BenchResult<Vec<(Phase, Measurement)>>,
) -> String {
    let heading = format!("round {}, {values}, {engine}", round + 1);
    let phases = match outcome {
        Ok(phases) => phases,
        Err(error) => return format!("{heading} failed: {error}"),
    };
    let figures = phases.iter().map(|(phase, measurement)| match phase {
        Phase::Settle => format!(
            "settled in {} s, {} GB written, {} GB on disk, peak RSS {} MiB",
            decimal(measurement.secs),
            decimal(measurement.written_bytes as f64 / 1e9),
            decimal(measurement.disk_bytes as f64 / 1e9),
            measurement.rss_bytes >> 20,
        ),
        Phase::FixedRate => format!(
            "at {}/s p99 {} µs, p99.99 {} µs",
            abbreviate(measurement.offered_per_sec as f64),
            decimal(measurement.latency.p99 as f64 / 1e3),
            decimal(measurement.latency.p9999 as f64 / 1e3),
        ),
        _ => format!("{} {}/s", phase.name(), abbreviate(measurement.ops_per_sec())),
    });
    let secs: f64 = phases.iter().map(|(_, measurement)| measurement.secs).sum();
    format!("{heading} ({secs:.0} s): {}", figures.collect::<Vec<_>>().join("; "))
}

/// Returns a heading and one line per figure, with the medians and the ratio to the best peer.
pub(crate) fn large_summary(values: ValueKind, results: &Results) -> String {
    let lines = FIGURES.iter().filter_map(|figure| {
        let medians = engines::ALL_NAMES.iter().filter_map(|engine| {
            let median = figure.summary(results, values, engine)?.median;
            Some(format!(" {engine} {:>7}", figure.formatter()(median)))
        });
        let medians: String = medians.collect();
        let lead = figure.lead(results, values);
        let lead = lead.map_or(String::new(), |(peer, lead)| format!("  {lead:.2}x {peer}"));
        (!medians.is_empty()).then(|| format!("  {:<22}{medians}{lead}\n", figure.name))
    });
    std::iter::once(format!("{values}\n")).chain(lines).collect()
}
