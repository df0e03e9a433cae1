//! The gauges, fault messages, clock skew and certificate with which a node reports its health.

use treering_client::proto::NodeStatus;

pub const OLDEST_UNVERIFIED_MS: &str = "oldest tablet not verified, ms";
pub const HELD_RECORDS: &str = "records held as substitute";
pub const HELD_BYTES: &str = "bytes held as substitute";
pub const HINTS_STORED: &str = "hints noted";
pub const HINTS_DELIVERED: &str = "hints delivered";
/// The gauge that counts the Raft groups that a node leads.
pub const RAFT_LEADERS: &str = "raft leaders";
/// The gauge that counts the Raft snapshots that a node receives.
pub const RAFT_COPYING: &str = "raft copying";
/// The gauge of the retained changes of the tablets that a node leads.
pub const RAFT_CHANGE_BYTES: &str = "raft change bytes";

/// The fault of a node whose disk is full.
pub const DISK_FULL: &str =
    "disk full: writes are rejected until space is freed; free some or drain the node";
/// The start of the fault of a node whose raft replicas have no leader.
pub const LEADERLESS: &str = "raft replicas without a leader: ";
/// The start of the fault of a node whose storage engine has failed.
pub const STORAGE_FAILED: &str = "the storage engine rejects writes until the node is restarted: ";

const SKEW_MAX_MS: u64 = 500;
/// The expiry of a certificate is reported from this many days before it.
const CERTIFICATE_WARNING_DAYS: i64 = 14;

/// Combines the values of the gauge `name` over all keyspaces of a node with `fold`.
pub fn fold_gauge(node: &NodeStatus, name: &str, fold: fn(u64, u64) -> u64) -> u64 {
    node.gauges.iter().filter(|gauge| gauge.name == name).map(|gauge| gauge.value).fold(0, fold)
}

/// Describes a certificate that is valid for `left_s` more seconds, unless that is long enough.
pub fn describe_certificate(left_s: i64) -> Option<String> {
    let predicate = match left_s.div_euclid(86_400) {
        ..0 => "has expired".to_owned(),
        0 => "expires within 1 day".to_owned(),
        days @ ..CERTIFICATE_WARNING_DAYS => format!("expires within {} days", days + 1),
        _ => return None,
    };
    Some(format!("the TLS certificate or its CA {predicate}"))
}

/// Returns a node's fault as it is shown beside the remedies, which know whether a drain can help.
/// The commands of earlier releases need the whole of [`DISK_FULL`] to recognize that fault.
pub fn without_advice(trouble: &str) -> &str {
    trouble.split_once(';').filter(|_| trouble == DISK_FULL).map_or(trouble, |it| it.0)
}

/// Returns true if a clock that is `skew_ms` from the cluster time counts as wrong.
pub fn is_skewed(skew_ms: i64) -> bool {
    skew_ms.unsigned_abs() > SKEW_MAX_MS
}

/// Describes a skew, for example as "3600.0 s ahead of the cluster time".
pub fn describe_skew(skew_ms: i64) -> String {
    let direction = if skew_ms < 0 { "behind" } else { "ahead of" };
    format!("{:.1} s {direction} the cluster time", skew_ms.unsigned_abs() as f64 / 1000.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_replication::membership;
    use treering_replication::quorum::metrics;

    #[test]
    fn gauges_and_skew_limit_are_those_of_the_nodes() {
        assert_eq!(OLDEST_UNVERIFIED_MS, metrics::OLDEST_UNVERIFIED_MS);
        assert_eq!([HELD_RECORDS, HELD_BYTES], [metrics::HELD_RECORDS, metrics::HELD_BYTES]);
        assert_eq!(HINTS_STORED, metrics::HINTS_STORED);
        assert_eq!(HINTS_DELIVERED, metrics::HINTS_DELIVERED);
        assert_eq!(SKEW_MAX_MS, membership::SKEW_MAX_MS);
    }
}
