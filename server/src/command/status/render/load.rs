//! Renders the load of the nodes, and their hot tablets and hot keys.

use super::format_bytes;
use serde_json::{Value, json};
use treering_cli::base::text::{escape, escape_key};
use treering_client::proto::{HotKey, NodeLoad, StatusResponse, TabletLoad};
use treering_status::hot_spots::{HotSpot, hot_keys, hot_tablets, is_truncated};

/// The maximum number of hot tablets, and of hot keys, in the text form.
const LINE_COUNT_MAX: usize = 5;

fn rate<T>(spot: &HotSpot<'_, T>) -> String {
    let noun = if spot.nodes.len() == 1 { "node" } else { "nodes" };
    let nodes: Vec<String> = spot.nodes.iter().map(u64::to_string).collect();
    format!("{:.0} requests/s on {noun} {}", spot.requests_per_s, nodes.join(", "))
}

/// Returns a line for each of the hottest tablets and keys.
pub(super) fn hot_spots(status: &StatusResponse) -> String {
    let tablets = hot_tablets(status).into_iter().take(LINE_COUNT_MAX).map(|spot| {
        let TabletLoad { keyspace, tablet, disk_bytes, .. } = spot.first;
        let (keyspace, size) = (escape(keyspace), format_bytes(*disk_bytes));
        format!("  hot tablet {tablet} of \"{keyspace}\" ({size} on disk): {}\n", rate(&spot))
    });
    let keys = hot_keys(status).into_iter().take(LINE_COUNT_MAX).map(|spot| {
        let key = spot.first;
        format!(
            "  hot key \"{}\"{} in tablet {} of \"{}\": {}\n",
            escape_key(&key.key_prefix, b""),
            if is_truncated(key) { "..." } else { "" },
            key.tablet,
            escape(&key.keyspace),
            rate(&spot)
        )
    });
    tablets.chain(keys).collect()
}

/// Renders the load of one node as JSON.
pub(super) fn json(load: &NodeLoad) -> Value {
    let tablet_json = |tablet: &TabletLoad| {
        json!({
            "keyspace": tablet.keyspace,
            "tablet": tablet.tablet,
            "requests_per_s": tablet.requests_per_s.round() as u64,
            "bytes_per_s": tablet.bytes_per_s.round() as u64,
            "disk_bytes": tablet.disk_bytes,
        })
    };
    let key_json = |key: &HotKey| {
        json!({
            "keyspace": key.keyspace,
            "tablet": key.tablet,
            "key": escape(&key.key_prefix).to_string(),
            "is_truncated": is_truncated(key),
            "requests_per_s": key.requests_per_s.round() as u64,
        })
    };
    json!({
        "cpu_permille": load.cpu_permille,
        "requests_per_s": load.requests_per_s,
        "rejected_per_s": load.rejected_per_s,
        "disk_used_bytes": load.disk_used_bytes,
        "disk_capacity_bytes": load.disk_capacity_bytes,
        "disk_reserve_bytes": load.disk_reserve_bytes,
        "hot_tablets": load.hot_tablets.iter().map(tablet_json).collect::<Value>(),
        "hot_keys": load.hot_keys.iter().map(key_json).collect::<Value>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_client::proto::NodeStatus;

    #[test]
    fn hot_key_is_summed_over_nodes_and_escaped() {
        let key = HotKey {
            keyspace: "a\nb".to_owned(),
            key_prefix: b"\x1b[2J\xff".to_vec().into(),
            key_bytes: 100,
            tablet: 7,
            requests_per_s: 50.0,
            ..HotKey::default()
        };
        let load = NodeLoad { hot_keys: vec![key], ..NodeLoad::default() };
        let node = |id| NodeStatus { id, load: Some(load.clone()), ..NodeStatus::default() };
        let status = StatusResponse { nodes: vec![node(1), node(3)], ..StatusResponse::default() };
        let line = r#"  hot key "\x1b[2J\xff"... in tablet 7 of "a\nb": 100 requests/s on nodes"#;
        assert_eq!(hot_spots(&status), format!("{line} 1, 3\n"));
        assert_eq!(json(&load)["hot_keys"][0]["key"], r"\x1b[2J\xff");
    }
}
