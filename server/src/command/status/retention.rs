//! Describes the change stream of a keyspace.

use serde_json::{Value, json};
use treering_cli::base::duration::format_duration;
use treering_client::proto::{KeyspaceStatus, StatusResponse};
use treering_status::health::RAFT_CHANGE_BYTES;
use treering_status::size::format_bytes;

/// Returns the size of one copy of the retained changes, which the tablets' leaders report.
fn retained_bytes(status: &StatusResponse, keyspace: &KeyspaceStatus) -> u64 {
    let gauges = status.nodes.iter().flat_map(|node| &node.gauges);
    let gauges = gauges.filter(|it| it.name == RAFT_CHANGE_BYTES && it.keyspace == keyspace.name);
    gauges.map(|it| it.value).fold(0, u64::saturating_add)
}

/// Returns a text such as "24 h (1.5 MiB of 16.0 GiB)", or `None` if the stream is off.
pub(crate) fn describe(status: &StatusResponse, keyspace: &KeyspaceStatus) -> Option<String> {
    let retention = keyspace.change_retention?;
    Some(format!(
        "{}{} ({} of {})",
        format_duration(retention.keep_ms.div_ceil(1000)),
        if retention.old_values { " with old values" } else { "" },
        format_bytes(retained_bytes(status, keyspace)),
        format_bytes(retention.bytes_max)
    ))
}

/// Like [`describe`], as JSON.
pub(crate) fn json(status: &StatusResponse, keyspace: &KeyspaceStatus) -> Option<Value> {
    let retention = keyspace.change_retention?;
    Some(json!({
        "keep_ms": retention.keep_ms,
        "old_values": retention.old_values,
        "bytes": retained_bytes(status, keyspace),
        "bytes_max": retention.bytes_max,
    }))
}
