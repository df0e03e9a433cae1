//! Formats the progress line that is printed after each workload.

use super::{Results, abbreviate};
use crate::engines;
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
