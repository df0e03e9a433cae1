//! The Prometheus names of the values that the replication engines report.

use crate::node::monitoring::health::{
    RAFT_LEADERLESS, RAFT_MOVABLE_LEADERS, RAFT_UNLOADABLE, RAFT_UNUSABLE,
};
use prometheus_client::metrics::MetricType;
use treering_replication::quorum::metrics as quorum;
use treering_status::health::{RAFT_CHANGE_BYTES, RAFT_COPYING, RAFT_LEADERS};

/// How a value that a replication engine reports is exported to Prometheus.
pub(super) struct ReplicationMetric {
    /// The label under which the engine reports the value.
    pub(super) label: &'static str,
    /// The metric name, without the prefix `treering_` and the suffix `_total` of counters.
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    pub(super) kind: MetricType,
}

/// Returns the replication metrics. Each has one series per keyspace whose engine reports it.
pub(super) fn replication_metrics() -> impl Iterator<Item = &'static ReplicationMetric> {
    QUORUM_METRICS.iter().chain(&RAFT_METRICS)
}

/// Dashboards and alerts depend on the names, so they must not change.
static QUORUM_METRICS: [ReplicationMetric; 22] = [
    ReplicationMetric {
        label: quorum::REQUESTS_IN_FLIGHT,
        name: "replication_requests_in_work",
        help: "Requests in flight that this node is coordinating",
        kind: MetricType::Gauge,
    },
    ReplicationMetric {
        label: quorum::RECORDS_IN_FLIGHT,
        name: "replication_records_in_work",
        help: "Record updates in flight on the replicas of this node",
        kind: MetricType::Gauge,
    },
    ReplicationMetric {
        label: quorum::OLDEST_UNVERIFIED_MS,
        name: "replication_oldest_tablet_not_verified_ms",
        help: "Deprecated: treering_replication_oldest_tablet_not_verified_seconds in milliseconds",
        kind: MetricType::Gauge,
    },
    ReplicationMetric {
        label: quorum::HELD_RECORDS,
        name: "replication_substitute_records",
        help: "Records that this node holds as a substitute and has not handed back yet",
        kind: MetricType::Gauge,
    },
    ReplicationMetric {
        label: quorum::HELD_BYTES,
        name: "replication_substitute_bytes",
        help: "Size of the records that this node holds as a substitute",
        kind: MetricType::Gauge,
    },
    ReplicationMetric {
        label: quorum::RECORDS_HANDED_BACK,
        name: "replication_substitute_records_handed_back",
        help: "Held records that were deleted after the replicas had acknowledged them",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: quorum::HOLDS_REFUSED,
        name: "replication_substitute_refusals",
        help: "Writes that this node refused to hold, because its space for them was full",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: quorum::DIGEST_MISMATCHES,
        name: "replication_digest_mismatches",
        help: "Reads that fetched records from further replicas because their digests differed",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: quorum::HEAD_UPDATES,
        name: "replication_head_updates",
        help: "Updates of records in blob files that read only their version data",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: quorum::HEAD_FALLBACKS,
        name: "replication_head_fallbacks",
        help: "Updates of records in blob files that had to read the old values",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: quorum::READ_REPAIRS,
        name: "replication_read_repairs",
        help: "Reads that triggered a read repair",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: quorum::HINTS_STORED,
        name: "replication_hints_noted",
        help: "Hints stored for replicas that missed a write, one per key",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: quorum::HINTS_DELIVERED,
        name: "replication_hints_delivered",
        help: "Hints delivered to their replicas",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: quorum::EXCHANGES,
        name: "replication_exchanges",
        help: "Pairwise anti-entropy sessions started by this node",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: quorum::ENTRIES_EXCHANGED,
        name: "replication_entries_exchanged",
        help: "Differing entries sent or received in anti-entropy sessions that this node started",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: quorum::ROUNDS_COMPLETED,
        name: "replication_rounds_completed",
        help: "Repair rounds that found all replicas of a tablet equal",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: quorum::TOMBSTONES_PURGED,
        name: "replication_keys_forgotten",
        help: "Deleted or expired keys purged by tombstone garbage collection",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: quorum::TABLETS_COPIED,
        name: "replication_tablets_copied",
        help: "Tablets copied to this node from other replicas",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: quorum::TABLETS_REBUILDING,
        name: "replication_tablets_rebuilding",
        help: "Local tablet replicas that were dropped because of corruption, and are incomplete",
        kind: MetricType::Gauge,
    },
    ReplicationMetric {
        label: quorum::TABLETS_REBUILT,
        name: "replication_tablets_begun_anew_after_damage",
        help: "Rebuilds of a local tablet replica that were started because of corruption",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: quorum::TABLETS_REFINED,
        name: "replication_tablets_refined",
        help: "Local tablet replicas whose Merkle tree was recomputed after a split",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: quorum::RUNS_SKIPPED,
        name: "replication_tombstone_runs_skipped",
        help: "Runs of tombstones that scans skipped without reading them",
        kind: MetricType::Counter,
    },
];

static RAFT_METRICS: [ReplicationMetric; 25] = [
    ReplicationMetric {
        label: RAFT_LEADERS,
        name: "replication_raft_leaders",
        help: "Tablets whose Raft group this node leads",
        kind: MetricType::Gauge,
    },
    ReplicationMetric {
        label: RAFT_MOVABLE_LEADERS,
        name: "replication_raft_movable_leaders",
        help: "Raft groups that this node leads, and in which another voter could take over",
        kind: MetricType::Gauge,
    },
    ReplicationMetric {
        label: "raft replicas",
        name: "replication_raft_replicas",
        help: "Raft replicas on this node, including leaders and learners",
        kind: MetricType::Gauge,
    },
    ReplicationMetric {
        label: RAFT_LEADERLESS,
        name: "replication_raft_leaderless",
        help: "Raft replicas on this node that know no live leader",
        kind: MetricType::Gauge,
    },
    ReplicationMetric {
        label: RAFT_COPYING,
        name: "replication_raft_copying",
        help: "Raft replicas on this node that lack data until they receive a snapshot",
        kind: MetricType::Gauge,
    },
    ReplicationMetric {
        label: RAFT_UNLOADABLE,
        name: "replication_raft_unloadable",
        help: "Unusable Raft replicas whose votes or log are corrupt, so that the node must rejoin",
        kind: MetricType::Gauge,
    },
    ReplicationMetric {
        label: RAFT_UNUSABLE,
        name: "replication_raft_unusable",
        help: "Raft replicas on this node that are corrupt or cannot write to the store",
        kind: MetricType::Gauge,
    },
    ReplicationMetric {
        label: "raft elections",
        name: "replication_raft_elections",
        help: "Raft elections that this node has won",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: "raft snapshots",
        name: "replication_raft_snapshots",
        help: "Raft snapshots that this node has received",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: "raft truncations",
        name: "replication_raft_truncations",
        help: "Truncations of the Raft logs on this node",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: "raft retries deduplicated",
        name: "replication_raft_retries_deduplicated",
        help: "Retried writes that returned the result of an earlier attempt",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: "raft membership changes",
        name: "replication_raft_membership_changes",
        help: "Changes of voters or learners that this node proposed as a leader",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: "raft recoveries",
        name: "replication_raft_recoveries",
        help: "Raft groups that this node restarted after the loss of a majority",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: "raft keys expired",
        name: "replication_raft_keys_expired",
        help: "Expired keys whose deletion this node proposed as a leader",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: "raft intents",
        name: "replication_raft_intents",
        help: "Prepared and unresolved transactions in the tablets that this node leads",
        kind: MetricType::Gauge,
    },
    ReplicationMetric {
        label: RAFT_CHANGE_BYTES,
        name: "replication_raft_change_bytes",
        help: "Size of the retained changes of the tablets that this node leads",
        kind: MetricType::Gauge,
    },
    ReplicationMetric {
        label: "raft distributed transactions",
        name: "replication_raft_distributed_transactions",
        help: "Transactions across partitions that this node has coordinated, including retries",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: "raft transactions aborted",
        name: "replication_raft_transactions_aborted",
        help: "Transactions across partitions that this node has aborted",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: "raft lock waits",
        name: "replication_raft_lock_waits",
        help: "Times that a request on this node has waited for a transaction's locks",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: "raft transactions withdrawn",
        name: "replication_raft_transactions_withdrawn",
        help: "Attempts of transactions across partitions that were restarted because of a split",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: "raft splits",
        name: "replication_raft_splits",
        help: "Raft replicas on this node that have split with their complete data",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: "raft forced splits",
        name: "replication_raft_forced_splits",
        help: "Raft replicas on this node that missed a split, and whose halves need snapshots",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: "raft tails",
        name: "replication_raft_tails",
        help: "Times that this node has fetched log entries of a group that has already split",
        kind: MetricType::Counter,
    },
    ReplicationMetric {
        label: "raft unsplit",
        name: "replication_raft_unsplit",
        help: "Raft groups on this node that wait for a split, counting both old and new ones",
        kind: MetricType::Gauge,
    },
    ReplicationMetric {
        label: "raft layers",
        name: "replication_raft_layers",
        help: "Raft groups on this node that keep or use state from before a split",
        kind: MetricType::Gauge,
    },
];

#[cfg(test)]
mod tests {
    use super::*;
    use treering_replication::node::builtin_engine;

    #[test]
    fn every_engine_label_is_exported_with_its_type() {
        let kind = |label: &str| {
            replication_metrics().find(|metric| metric.label == label).map(|metric| metric.kind)
        };
        let mut label_count = 0;
        for name in ["quorum", "raft", "local"] {
            let engine = builtin_engine(name).unwrap();
            for (label, _) in engine.gauges() {
                assert!(matches!(kind(label), Some(MetricType::Gauge)), "{name}: {label}");
                label_count += 1;
            }
            for (label, _) in engine.counters() {
                assert!(matches!(kind(label), Some(MetricType::Counter)), "{name}: {label}");
                label_count += 1;
            }
        }
        assert_eq!(
            label_count,
            replication_metrics().count(),
            "no engine reports one of the metrics"
        );
    }
}
