//! A snapshot of the latency histograms, with one row per operation type.

use crate::base::histogram::Latency;
use crate::db::observability::TimedOperation;
use crate::db::state::DbInner;
use std::fmt;

/// Latency distributions by operation type, since the database was opened or
/// [`Db::reset_stats`](crate::Db::reset_stats) was last called. Returned by
/// [`Db::histograms`](crate::Db::histograms).
///
/// The `Display` output is a human-readable table in microseconds.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Latencies {
    /// Single-key reads, excluding `get_async`.
    pub get: Latency,
    /// Calls to `multi_get`. Each call is one sample, regardless of the number of keys.
    pub multi_get: Latency,
    /// Single writes and batches, including throttling and the WAL sync. Excludes transactions.
    pub write: Latency,
    /// The time that each `Sync` write spent waiting for its WAL sync.
    pub sync_wait: Latency,
    /// Cursor seeks, including seeks to the first or last key.
    pub seek: Latency,
    /// Flushes, including failed ones.
    pub flush: Latency,
    /// Compactions, including trivial moves and failed compactions.
    pub compaction: Latency,
    /// WAL syncs. One sync can serve many writes (group commit).
    pub wal_sync: Latency,
}

impl Latencies {
    /// Returns each distribution with its display name.
    pub fn rows(&self) -> [(&'static str, &Latency); 8] {
        [
            ("get", &self.get),
            ("multi_get", &self.multi_get),
            ("write", &self.write),
            ("sync wait", &self.sync_wait),
            ("seek", &self.seek),
            ("flush", &self.flush),
            ("compaction", &self.compaction),
            ("wal sync", &self.wal_sync),
        ]
    }
}

impl fmt::Display for Latencies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<10} {:>10}", "op (us)", "count")?;
        for title in ["min", "mean", "p50", "p90", "p99", "p99.9", "p99.99", "max"] {
            write!(f, " {title:>9}")?;
        }
        for (name, latency) in self.rows().into_iter().filter(|(_, latency)| latency.count > 0) {
            write!(f, "\n{name:<10} {:>10}", latency.count)?;
            let percentiles =
                [latency.p50, latency.p90, latency.p99, latency.p99_9, latency.p99_99];
            for time in
                [latency.min, latency.mean].into_iter().chain(percentiles).chain([latency.max])
            {
                write!(f, " {:>9.1}", time.as_nanos() as f64 / 1000.0)?;
            }
        }
        writeln!(f)
    }
}

impl DbInner {
    /// Implements [`Db::histograms`](crate::Db::histograms).
    pub(crate) fn latencies(&self) -> Option<Latencies> {
        let histograms = self.histograms.as_ref()?;
        let snapshot_of = |operation| histograms.get(operation).snapshot();
        Some(Latencies {
            get: snapshot_of(TimedOperation::Get),
            multi_get: snapshot_of(TimedOperation::MultiGet),
            write: snapshot_of(TimedOperation::Write),
            sync_wait: snapshot_of(TimedOperation::SyncWait),
            seek: snapshot_of(TimedOperation::Seek),
            flush: snapshot_of(TimedOperation::Flush),
            compaction: snapshot_of(TimedOperation::Compaction),
            wal_sync: snapshot_of(TimedOperation::WalSync),
        })
    }
}
