//! The metrics of the `raft` engine.

use super::ReplicationMetric;
use crate::node::health::{RAFT_COPYING, RAFT_LEADERLESS, RAFT_LEADERS, RAFT_UNUSABLE};
use prometheus_client::metrics::MetricType;

/// Dashboards and alerts depend on the names, so they must not change.
pub(super) static METRICS: [ReplicationMetric; 12] = [
    ReplicationMetric {
        label: RAFT_LEADERS,
        name: "replication_raft_leaders",
        help: "Tablets whose Raft group this node leads",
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
        help: "Raft replicas on this node that know no leader",
        kind: MetricType::Gauge,
    },
    ReplicationMetric {
        label: RAFT_COPYING,
        name: "replication_raft_copying",
        help: "Raft replicas on this node that lack data until they receive a snapshot",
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
];
