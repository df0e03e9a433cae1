//! Renders the recent events of the cluster, as the responding node has logged them.

use chrono::DateTime;
use serde_json::{Value, json};
use treering_cli::base::text::escape_message;
use treering_client::proto::{ClusterEvent, StatusResponse};

/// Returns a paragraph with the latest `count` events, or nothing if there are none.
pub(super) fn latest(status: &StatusResponse, count: usize) -> String {
    let line = |event: &ClusterEvent| {
        let time = DateTime::from_timestamp((event.time_ms / 1000) as i64, 0).unwrap_or_default();
        escape_message(&format!("  {} {:<7} {}", time.naive_utc(), event.severity, event.text))
            + "\n"
    };
    let events = &status.events[status.events.len().saturating_sub(count)..];
    if events.is_empty() {
        return String::new();
    }
    format!("\nRecent events on node {} (UTC):\n", status.node)
        + &String::from_iter(events.iter().map(line))
}

pub(super) fn json(status: &StatusResponse) -> Value {
    let events = status.events.iter();
    events
        .map(|it| json!({"time_ms": it.time_ms, "severity": it.severity, "text": it.text}))
        .collect()
}
