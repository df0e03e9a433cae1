//! Health reports for monitoring and load shedding. A report is cheap enough to poll every second.
//!
//! [`Health`](crate::db::state::Health) determines whether writes are accepted. This module
//! combines that state with background errors, compaction debt and write throttling.
//! [`Db::stats`](crate::Db::stats) has the detailed counters.

use crate::base::error::Error;
use crate::base::options::MEMTABLE_COUNT_MAX;
use crate::db::state::DbInner;
use crate::job::pick;
use std::fmt;
use std::path::PathBuf;

/// The overall state of a database in a [`HealthReport`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum HealthState {
    /// Reads and writes run at full speed.
    Healthy,
    /// The database was opened with [`Db::open_read_only`](crate::Db::open_read_only). It serves
    /// reads and rejects writes.
    ReadOnly,
    /// The database serves reads, but writes or background work are impaired.
    Degraded {
        /// The causes, most severe first. Never empty.
        reasons: Vec<Degradation>,
    },
    /// The WAL or the manifest failed. Reads still work, but writes are rejected until the database
    /// is reopened.
    Poisoned {
        /// The [`Error::Poisoned`] that every write returns, or [`Error::Forked`] in a forked
        /// child.
        error: Error,
    },
    /// The database has been closed.
    Closed,
}

/// A reason why a database is [degraded](HealthState::Degraded).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Degradation {
    /// The disk is full or the quota is reached. Writes that add data return [`Error::NoSpace`]
    /// until space is freed.
    DiskFull {
        /// The file that could not be written.
        path: PathBuf,
    },
    /// The last flush failed and is being retried. Writes stall once all memtables are full.
    FlushFailing {
        /// The error of the last attempt.
        error: Error,
    },
    /// The last compaction failed and is being retried. Meanwhile, read and space amplification
    /// grow.
    CompactionFailing {
        /// The error of the last attempt.
        error: Error,
    },
    /// No spare memtable is left. If the active memtable fills up, writes stall until a flush
    /// finishes.
    LastMemtable,
    /// Writes are throttled because flushes or compactions are behind, or disk space is short.
    WritersSlowed {
        /// The write delay in nanoseconds per byte.
        nanos_per_byte: f64,
    },
}

/// The health of a database at one point in time. Returned by [`Db::health`](crate::Db::health).
/// Its `Display` output is a one-line summary.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HealthReport {
    /// The overall state.
    pub state: HealthState,
    /// The compaction debt: the number of bytes that must be compacted to bring all levels within
    /// their targets. Some debt is normal.
    pub debt_bytes: u64,
    /// The current write throttling delay in nanoseconds per byte, or 0 if writes are not
    /// throttled. The actual delay is higher once the last memtable is more than 87.5% full.
    pub pace_nanos_per_byte: f64,
    /// The number of spare memtables in addition to the active one, from 0 to 2.
    pub memtables_free: u64,
}

impl HealthReport {
    /// Returns `true` if the database currently accepts writes, even if it throttles them.
    pub fn accepts_writes(&self) -> bool {
        match &self.state {
            HealthState::Healthy => true,
            HealthState::ReadOnly => false,
            HealthState::Degraded { reasons } => {
                !reasons.iter().any(|reason| matches!(reason, Degradation::DiskFull { .. }))
            }
            HealthState::Poisoned { .. } | HealthState::Closed => false,
        }
    }
}

impl DbInner {
    /// Implements [`Db::health`](crate::Db::health).
    pub(crate) fn health_report(&self) -> HealthReport {
        if let Err(error) = self.check_process() {
            let state = HealthState::Poisoned { error };
            return HealthReport {
                state,
                debt_bytes: 0,
                pace_nanos_per_byte: 0.0,
                memtables_free: 0,
            };
        }
        let debt_bytes = {
            let versions = self.versions.lock();
            let keyspaces = versions.keyspaces().iter();
            keyspaces
                .map(|keyspace| pick::compaction_debt(&keyspace.version, &keyspace.record.options))
                .sum()
        };
        let memtables_free =
            (MEMTABLE_COUNT_MAX - 1).saturating_sub(self.schedule.frozen_count() as u64);
        let pace_nanos_per_byte = self.write_controller.delay_nanos_per_byte();
        let state = self.health_state(memtables_free, pace_nanos_per_byte);
        HealthReport { state, debt_bytes, pace_nanos_per_byte, memtables_free }
    }

    fn health_state(&self, memtables_free: u64, nanos_per_byte: f64) -> HealthState {
        let mut reasons = Vec::new();
        match self.check_writable() {
            Ok(()) => {}
            Err(Error::Closed) => return HealthState::Closed,
            Err(Error::ReadOnly) => return HealthState::ReadOnly,
            Err(Error::NoSpace { path }) => reasons.push(Degradation::DiskFull { path }),
            Err(error) => return HealthState::Poisoned { error },
        }
        // A full disk also fails flushes and compactions. Report it only once, as `DiskFull`.
        let is_not_disk_full = |error: &Error| !matches!(error, Error::NoSpace { .. });
        let (flush_failure, compaction_failure) = self.schedule.errors();
        let flush_failure =
            flush_failure.filter(is_not_disk_full).map(|error| Degradation::FlushFailing { error });
        let compaction_failure = compaction_failure.filter(is_not_disk_full);
        let compaction_failure =
            compaction_failure.map(|error| Degradation::CompactionFailing { error });
        reasons.extend(flush_failure.into_iter().chain(compaction_failure));
        if memtables_free == 0 {
            reasons.push(Degradation::LastMemtable);
        }
        if nanos_per_byte > 0.0 {
            reasons.push(Degradation::WritersSlowed { nanos_per_byte });
        }
        if reasons.is_empty() { HealthState::Healthy } else { HealthState::Degraded { reasons } }
    }
}

impl fmt::Display for HealthReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.state {
            HealthState::Healthy => write!(f, "healthy")?,
            HealthState::ReadOnly => write!(f, "read-only")?,
            HealthState::Poisoned { error } => write!(f, "poisoned: {error}")?,
            HealthState::Closed => write!(f, "closed")?,
            HealthState::Degraded { reasons } => {
                for (index, reason) in reasons.iter().enumerate() {
                    write!(f, "{}{reason}", if index == 0 { "degraded: " } else { "; " })?;
                }
            }
        }
        write!(
            f,
            " (compaction debt {:.1} MiB, {} of {} spare memtables free)",
            self.debt_bytes as f64 / f64::from(1 << 20),
            self.memtables_free,
            MEMTABLE_COUNT_MAX - 1
        )
    }
}

impl fmt::Display for Degradation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Degradation::DiskFull { path } => {
                write!(f, "disk full while writing {}", path.display())
            }
            Degradation::FlushFailing { error } => write!(f, "flushes are failing: {error}"),
            Degradation::CompactionFailing { error } => {
                write!(f, "compactions are failing: {error}")
            }
            Degradation::LastMemtable => write!(f, "no spare memtable is free"),
            Degradation::WritersSlowed { nanos_per_byte } => {
                write!(f, "writes are throttled by {nanos_per_byte:.1} ns/byte")
            }
        }
    }
}
