//! The rows of the large-value suite, and Treering's ratio to the best peer of each.

use super::{Results, Summary, abbreviate, decimal};
use crate::data::ValueKind;
use crate::engines;
use crate::large::Phase;
use crate::measure::Measurement;

/// One figure that the reports show for each kind of value.
#[derive(Clone, Copy)]
pub(crate) struct Figure {
    pub(crate) name: &'static str,
    phase: Phase,
    value: fn(&Measurement) -> f64,
    is_throughput: bool,
}

const fn throughput(name: &'static str, phase: Phase) -> Figure {
    Figure { name, phase, value: Measurement::ops_per_sec, is_throughput: true }
}

const fn cost(name: &'static str, phase: Phase, value: fn(&Measurement) -> f64) -> Figure {
    Figure { name, phase, value, is_throughput: false }
}

pub(crate) const FIGURES: [Figure; 9] = [
    throughput("fillrandom (ops/s)", Phase::Fill),
    throughput("overwrite (ops/s)", Phase::Overwrite),
    throughput("readrandom (ops/s)", Phase::ReadRandom),
    throughput("seekrandom_10 (ops/s)", Phase::SeekRandom),
    cost("Settling (s)", Phase::Settle, |m| m.secs),
    cost("Written (GB)", Phase::Settle, |m| m.written_bytes as f64 / 1e9),
    cost("Disk used (GB)", Phase::Settle, |m| m.disk_bytes as f64 / 1e9),
    cost("Put p99 (µs)", Phase::FixedRate, |m| m.latency.p99 as f64 / 1e3),
    cost("Put p99.99 (µs)", Phase::FixedRate, |m| m.latency.p9999 as f64 / 1e3),
];

impl Figure {
    pub(crate) fn summary(
        self,
        results: &Results,
        values: ValueKind,
        engine: &str,
    ) -> Option<Summary> {
        results.summary(&self.phase.row(values), engine, self.value)
    }

    pub(crate) fn formatter(self) -> fn(f64) -> String {
        if self.is_throughput { abbreviate } else { decimal }
    }

    /// Returns the peer with the best median, and the factor by which Treering is better: its
    /// throughput divided by the peer's, or the peer's cost divided by its own.
    pub(crate) fn lead(self, results: &Results, values: ValueKind) -> Option<(&'static str, f64)> {
        let ours = self.summary(results, values, "treering")?.median;
        let leads = engines::ALL_NAMES[1..].iter().filter_map(|peer| {
            let theirs = self.summary(results, values, peer)?.median;
            Some((*peer, if self.is_throughput { ours / theirs } else { theirs / ours }))
        });
        leads.filter(|(_, lead)| lead.is_finite()).min_by(|a, b| a.1.total_cmp(&b.1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn best_peer_is_chosen_for_each_figure() {
        let mut results = Results::default();
        for (engine, ops, written_bytes) in
            [("treering", 600, 10), ("rocksdb", 300, 30), ("blobdb", 200, 8)]
        {
            let measurement = Measurement { ops, secs: 1.0, written_bytes, ..Default::default() };
            results.add(&Phase::Fill.row(ValueKind::Synthetic(4000)), engine, measurement.clone());
            results.add(&Phase::Settle.row(ValueKind::Synthetic(4000)), engine, measurement);
        }
        let lead = |name: &str| {
            let figure = FIGURES.iter().find(|figure| figure.name.starts_with(name)).unwrap();
            figure
                .lead(&results, ValueKind::Synthetic(4000))
                .map(|(peer, lead)| format!("{lead:.2} {peer}"))
        };
        assert_eq!(lead("fillrandom").unwrap(), "2.00 rocksdb");
        assert_eq!(lead("Written").unwrap(), "0.80 blobdb");
        assert_eq!(lead("Put p99"), None);
    }
}
