//! The conditions that `status` and the event log report as faults of a node.

use crate::node::identity;
use std::collections::BTreeSet;
use treering_lsm::{Db, Degradation, HealthReport, HealthState};
use treering_meta as meta;
use treering_replication::node::Gauges;
use treering_status::health::{DISK_FULL, LEADERLESS, STORAGE_FAILED};

// The gauges of the `raft` engine that indicate a fault.
pub(crate) const RAFT_LEADERLESS: &str = "raft leaderless";
pub(crate) const RAFT_UNUSABLE: &str = "raft unusable";
pub(crate) const RAFT_UNLOADABLE: &str = "raft unloadable";
/// The gauge that counts the leaderships that another replica could take over.
pub(crate) const RAFT_MOVABLE_LEADERS: &str = "raft movable leaders";

/// A storage fault that needs an operator. Write throttling is not one.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum StorageFault {
    #[error("{DISK_FULL}")]
    DiskFull,
    #[error("flush or compaction is failing and will be retried: {0}")]
    Background(String),
    #[error("{STORAGE_FAILED}{0}")]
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

/// Describes the faults of a node's Raft replicas.
pub(crate) fn describe_raft_fault(gauges: &Gauges) -> Option<String> {
    match (gauge_total(gauges, RAFT_UNUSABLE), gauge_total(gauges, RAFT_LEADERLESS)) {
        (0, 0) => None,
        (0, count) => Some(format!(
            "{LEADERLESS}{count}; unless an election is in progress, a majority of their voters is \
             down or unreachable"
        )),
        (count, _) => Some(format!(
            "unusable raft replicas: {count}; check the disk, and see the log of the node"
        )),
    }
}

/// Returns the sum of a gauge over all keyspaces.
pub(crate) fn gauge_total(gauges: &Gauges, name: &str) -> u64 {
    let values = gauges.iter().flat_map(|(_, gauges)| gauges);
    values.filter(|(label, _)| *label == name).map(|(_, value)| value).sum()
}

/// Describes the Raft replicas that the node cannot load, if there are any. The storage engine may
/// know no corruption then: a split deletes a corrupt replica, and its children stay unloadable.
pub(crate) fn describe_unloadable(gauges: &Gauges) -> Option<String> {
    (gauge_total(gauges, RAFT_UNLOADABLE) > 0)
        .then(|| "corrupt data in the node's Raft votes or logs".to_owned())
}

/// Returns the keyspaces of the storage engine in which it has found corruption, each with its
/// number of corrupt key ranges. Deleted ranges only wait for a compaction.
pub(crate) fn corrupt_keyspaces(db: &Db, with_deleted: bool) -> Vec<(String, u64)> {
    let count = |name: String| {
        // The keyspace may have just been dropped.
        let ranges = db.keyspace(&name).ok()?.corrupt_ranges();
        let count = ranges.iter().filter(|range| with_deleted || !range.is_deleted).count();
        (count > 0).then_some((name, count as u64))
    };
    db.keyspace_names().into_iter().filter_map(count).collect()
}

/// Returns whether the keyspace of the storage engine with this name has replicas on other nodes.
pub(crate) fn holds_tablets(name: &str) -> bool {
    ![identity::KEYSPACE, meta::KEYSPACE, "system"].contains(&name)
}

/// Describes the result of [`corrupt_keyspaces`], unless it is empty.
pub(crate) fn describe_corruption(keyspaces: &[(String, u64)]) -> Option<String> {
    let part = |(name, _): &(String, u64)| match name.as_str() {
        name if holds_tablets(name) => "tablets",
        meta::KEYSPACE => "cluster metadata",
        _ => "own state",
    };
    let parts = Vec::from_iter(keyspaces.iter().map(part).collect::<BTreeSet<_>>());
    (!parts.is_empty()).then(|| format!("corrupt data in the node's {}", parts.join(" and ")))
}
