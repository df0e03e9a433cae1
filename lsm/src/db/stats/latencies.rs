//! A snapshot of the latency histograms, with one row per operation type.

use crate::base::histogram::Latency;
use crate::db::observability::Timed;
use crate::db::state::Engine;
use std::fmt;

/// How long the operations of a database took, since it was opened or [`Db::reset_stats`](crate::Db::reset_stats). Made by
/// [`Db::histograms`](crate::Db::histograms); its `Display` is a table for a person.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Latencies {
    /// Gets of one key. Not those by `get_async`.
    pub get: Latency,
    /// Calls of `multi_get`, each with all its keys.
    pub multi_get: Latency,
    /// Puts, deletes and batches: all that the caller waits for, the pace and the sync included. Not transactions.
    pub write: Latency,
    /// The part of writes of class Sync that waits for the device, alone or in a group.
    pub sync_wait: Latency,
    /// Seeks of cursors, to a key or an end.
    pub seek: Latency,
    /// Flushes, those that failed included.
    pub flush: Latency,
    /// Compactions, moves and those that failed included.
    pub compaction: Latency,
    /// Syncs of the log: one serves all writes that wait for it.
    pub wal_sync: Latency,
}

impl Latencies {
    /// Every row with its name.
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
        write!(f, "{:<10} {:>10}", "us", "count")?;
        for title in ["min", "mean", "p50", "p90", "p99", "p99.9", "p99.99", "max"] {
            write!(f, " {title:>9}")?;
        }
        for (name, row) in self.rows().into_iter().filter(|(_, row)| row.count > 0) {
            write!(f, "\n{name:<10} {:>10}", row.count)?;
            let shares = [row.p50, row.p90, row.p99, row.p99_9, row.p99_99];
            for time in [row.min, row.mean].into_iter().chain(shares).chain([row.max]) {
                write!(f, " {:>9.1}", time.as_nanos() as f64 / 1000.0)?;
            }
        }
        writeln!(f)
    }
}

impl Engine {
    /// See [`Db::histograms`](crate::Db::histograms).
    pub(crate) fn latencies(&self) -> Option<Latencies> {
        let histograms = self.histograms.as_ref()?;
        let of = |what| histograms.of(what).snapshot();
        Some(Latencies {
            get: of(Timed::Get),
            multi_get: of(Timed::MultiGet),
            write: of(Timed::Write),
            sync_wait: of(Timed::SyncWait),
            seek: of(Timed::Seek),
            flush: of(Timed::Flush),
            compaction: of(Timed::Compaction),
            wal_sync: of(Timed::WalSync),
        })
    }
}
