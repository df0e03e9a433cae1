//! Progress bars, and the results as text or JSON.

use crate::settings::Settings;
use hdrhistogram::Histogram;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;

/// Latency histograms in microseconds, by operation name.
pub(crate) type Histograms = BTreeMap<&'static str, Histogram<u64>>;

/// The result of a workload or of the load phase.
pub(crate) struct Report {
    workload: String,
    /// The number of completed operations, or of records if there are no histograms.
    count: u64,
    seconds: f64,
    histograms: Histograms,
}

impl Report {
    /// Returns the report of a workload that consists of many timed operations.
    pub(crate) fn of_operations(workload: &str, histograms: Histograms, time: Duration) -> Report {
        let count = histograms.values().map(|histogram| histogram.len()).sum();
        Report { workload: workload.to_owned(), count, seconds: time.as_secs_f64(), histograms }
    }

    /// Returns the report of a bulk transfer of `count` records.
    pub(crate) fn of_records(workload: &str, count: u64, time: Duration) -> Report {
        Report { count, ..Report::of_operations(workload, Histograms::new(), time) }
    }

    pub(crate) fn print(&self, settings: &Settings) {
        if settings.json { self.print_json(settings) } else { self.print_text() }
    }

    fn per_second(&self) -> f64 {
        self.count as f64 / self.seconds
    }

    fn print_json(&self, settings: &Settings) {
        let summary = |(name, histogram): (&&str, &Histogram<u64>)| {
            let [p50, p99, p999] = percentiles(histogram);
            let summary = json!({
                "count": histogram.len(),
                "p50_us": p50,
                "p99_us": p99,
                "p99.9_us": p999,
                "max_us": histogram.max(),
            });
            ((*name).to_owned(), summary)
        };
        let operations: serde_json::Map<_, _> = self.histograms.iter().map(summary).collect();
        let document = json!({
            "target": format!("{:?}", settings.target),
            "workload": self.workload,
            "seconds": self.seconds,
            "completed": self.count,
            "per_second": self.per_second(),
            "clients": settings.clients,
            "threads": settings.threads,
            "rate": settings.rate,
            "operations": operations,
        });
        println!("{document}");
    }

    fn print_text(&self) {
        let Report { workload, count, seconds, histograms } = self;
        let per_second = self.per_second();
        if histograms.is_empty() {
            println!("{workload}: {count} records in {seconds:.2} s, {per_second:.0} per second");
            return;
        }
        println!("workload {workload}: {per_second:.0} operations per second");
        println!(
            "  {:<18} {:>10} {:>9} {:>9} {:>9} {:>9}",
            "latency (us)", "count", "p50", "p99", "p99.9", "max"
        );
        for (name, histogram) in histograms {
            let [p50, p99, p999] = percentiles(histogram);
            println!(
                "  {name:<18} {:>10} {p50:>9} {p99:>9} {p999:>9} {:>9}",
                histogram.len(),
                histogram.max()
            );
        }
    }
}

fn percentiles(histogram: &Histogram<u64>) -> [u64; 3] {
    [50.0, 99.0, 99.9].map(|percent| histogram.value_at_percentile(percent))
}

pub(crate) fn progress_bar(settings: &Settings, length: u64, template: &str) -> ProgressBar {
    let progress_bar = ProgressBar::new(length);
    if settings.json {
        progress_bar.set_draw_target(ProgressDrawTarget::hidden());
    }
    progress_bar.with_style(
        ProgressStyle::with_template(template).expect("the progress bar template is valid"),
    )
}
