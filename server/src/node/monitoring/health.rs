//! The conditions that `status` and the event log report as faults of a node.

use treering_lsm::{Degradation, HealthReport, HealthState};
use treering_replication::membership::SKEW_MAX_MS;

// The gauges of the `raft` engine that `status` shows.
pub(crate) const RAFT_LEADERS: &str = "raft leaders";
pub(crate) const RAFT_LEADERLESS: &str = "raft leaderless";
pub(crate) const RAFT_COPYING: &str = "raft copying";
pub(crate) const RAFT_UNUSABLE: &str = "raft unusable";

/// A storage fault that needs an operator. Write throttling is not one.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum StorageFault {
    #[error("disk full: writes are rejected until space is freed; free some or drain the node")]
    DiskFull,
    #[error("flush or compaction is failing and will be retried: {0}")]
    Background(String),
    #[error("the storage engine rejects writes until the node is restarted: {0}")]
    Failed(String),
}

impl StorageFault {
    /// Returns the most serious fault in `report`, if there is one.
    pub(crate) fn of(report: &HealthReport) -> Option<StorageFault> {
        match &report.state {
            HealthState::Degraded { reasons } => reasons.iter().find_map(|reason| match reason {
                Degradation::DiskFull { .. } => Some(StorageFault::DiskFull),
                Degradation::FlushFailing { error } | Degradation::CompactionFailing { error } => {
                    Some(StorageFault::Background(error.to_string()))
                }
                _ => None,
            }),
            _ if report.accepts_writes() => None,
            _ => Some(StorageFault::Failed(report.to_string())),
        }
    }
}

/// Describes the faults of a node's Raft replicas. `total` sums a gauge over all keyspaces.
pub(crate) fn describe_raft_fault(total: impl Fn(&str) -> u64) -> Option<String> {
    match (total(RAFT_UNUSABLE), total(RAFT_LEADERLESS)) {
        (0, 0) => None,
        (0, count) => Some(format!(
            "raft replicas without a leader: {count}; unless an election is in progress, a \
             majority of their voters is down or unreachable"
        )),
        (count, _) => Some(format!(
            "unusable raft replicas: {count}; check the disk, and replace the node if this lasts"
        )),
    }
}

/// Returns true if a clock that is `skew_ms` from the cluster time counts as wrong.
pub(crate) fn is_skewed(skew_ms: i64) -> bool {
    skew_ms.unsigned_abs() > SKEW_MAX_MS
}

/// Describes a skew, for example as "3600.0 s ahead of the cluster time".
pub(crate) fn describe_skew(skew_ms: i64) -> String {
    let direction = if skew_ms < 0 { "behind" } else { "ahead of" };
    format!("{:.1} s {direction} the cluster time", skew_ms.unsigned_abs() as f64 / 1000.0)
}
