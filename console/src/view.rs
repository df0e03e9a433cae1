//! Turns the reports of the nodes into the JSON of a snapshot, without I/O.
//!
//! The size of a snapshot grows with the numbers of nodes and keyspaces, but not with the number of
//! tablets. Names and messages are escaped as in the terminal, so that they cannot reorder the text
//! around them. The page inserts all of them as text.

use crate::chart;
use crate::tables::top_tables;
use crate::traffic::History;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use treering_dataplane::base::wire::peer::{NodeReport, StorageReport, table_summary::Table};
use treering_dataplane::base::wire::v1::autoscale_settings::Mode;
use treering_dataplane::base::wire::v1::{
    ArchiveStatus, AutoscaleStatus, KeyspaceStatus, NodeStatus, StatusResponse,
};
use treering_replication::quorum::metrics::{
    HELD_RECORDS, HINTS_DELIVERED, HINTS_STORED, OLDEST_UNVERIFIED_MS,
};
use treering_status::availability::Availability;
use treering_status::compat::release;
use treering_status::diagnosis::{self, Problem};
use treering_status::health::{RAFT_LEADERS, fold_gauge};
use treering_status::hot_spots::{self, is_truncated};
use treering_status::tablets::{is_fixed, split_target};
use treering_status::text::{escape, escape_message};
use treering_status::upgrade;

/// The maximum number of hot keys, and of hot tablets, in a snapshot.
const HOT_SPOT_COUNT_MAX: usize = 10;

/// What a node has reported beyond its status.
pub(crate) struct Details {
    pub(crate) report: Arc<NodeReport>,
    /// The 99th percentile of the latency in the node's latest sample.
    pub(crate) p99_s: Option<f64>,
}

/// The result of one round of the collector.
#[derive(Default)]
pub(crate) struct Observation {
    pub(crate) time_ms: u64,
    pub(crate) interval: Duration,
    pub(crate) status: StatusResponse,
    /// The nodes that have responded, by ID.
    pub(crate) details: BTreeMap<u64, Details>,
    pub(crate) autoscaler: AutoscaleStatus,
    pub(crate) traffic: History,
    /// The slot at which the charts end.
    pub(crate) last_slot: u64,
}

/// Returns the snapshot.
pub(crate) fn render(observation: &Observation) -> Value {
    let Observation { status, details, autoscaler, .. } = observation;
    let mut replica_counts: BTreeMap<u64, usize> = BTreeMap::new();
    let tablets = status.keyspaces.iter().flat_map(|keyspace| &keyspace.tablets);
    for id in tablets.flat_map(|tablet| &tablet.members) {
        *replica_counts.entry(*id).or_default() += 1;
    }
    let nodes = status
        .nodes
        .iter()
        .map(|it| node(it, details.get(&it.id), replica_counts.get(&it.id).copied().unwrap_or(0)));
    let problems = diagnosis::diagnose(status).into_iter();
    let problems = problems.chain(diagnosis::diagnose_autoscaler(autoscaler)).map(escape_problem);
    let availability = Availability::of(status);
    let keyspaces = status.keyspaces.iter().map(|it| keyspace(it, observation, &availability));
    json!({
        "time_ms": observation.time_ms,
        "interval_ms": observation.interval.as_millis() as u64,
        "cluster": escape_message(&status.cluster),
        "epoch": status.epoch,
        "node": status.node,
        "leader": Some(status.leader).filter(|id| *id != 0),
        "problems": problems.collect::<Vec<_>>(),
        "upgrade": upgrade::describe(status),
        "nodes": nodes.collect::<Value>(),
        "keyspaces": keyspaces.collect::<Value>(),
        "dynamodb": dynamodb(details),
        "archive": status.archive.as_ref().map(archive),
        "hot_keys": hot_keys(status),
        "hot_tablets": hot_tablets(status),
        "events": events(status),
        "autoscaler": autoscaler_json(autoscaler),
        "charts": chart::render(&observation.traffic, observation.last_slot),
    })
}

fn escape_problem(mut problem: Problem) -> Problem {
    for text in problem.effects.iter_mut().chain(&mut problem.reports) {
        *text = escape_message(text);
    }
    problem
}

fn node(node: &NodeStatus, details: Option<&Details>, replica_count: usize) -> Value {
    let total = |name| fold_gauge(node, name, u64::saturating_add);
    let report = details.filter(|_| !node.is_down).map(|details| {
        let load = node.load.as_ref();
        json!({
            "version": release(node).map(escape_message),
            "uptime_s": node.uptime_s,
            "disk_bytes": node.bytes,
            "disk_capacity_bytes": load.map(|it| it.disk_capacity_bytes).filter(|it| *it > 0),
            "cpu_ratio": load.map(|load| f64::from(load.cpu_permille) / 1000.0),
            "requests_per_s": load.map(|load| load.requests_per_s),
            "p99_s": details.p99_s,
            "hints_stored": total(HINTS_STORED),
            "hints_delivered": total(HINTS_DELIVERED),
            "substitute_records": total(HELD_RECORDS),
            "raft_leaders": total(RAFT_LEADERS),
            "repair_age_s": fold_gauge(node, OLDEST_UNVERIFIED_MS, u64::max) / 1000,
            "storage": details.report.storage.as_ref().map(storage),
        })
    });
    json!({
        "id": node.id,
        "address": escape_message(&node.address),
        "datacenter": escape_message(&node.datacenter),
        "rack": escape_message(&node.rack),
        "weight": node.weight,
        "state": diagnosis::node_state(node, replica_count).to_lowercase(),
        "is_voter": node.is_voter,
        "down_s": node.down_s,
        "is_in_maintenance": node.is_in_maintenance,
        "replicas": replica_count,
        "report": report,
    })
}

fn storage(storage: &StorageReport) -> Value {
    let levels = storage.levels.iter().map(|it| json!({"files": it.files, "bytes": it.bytes}));
    json!({
        "levels": levels.collect::<Value>(),
        "memtable_bytes": storage.memtable_bytes,
        "debt_bytes": storage.debt_bytes,
    })
}

fn keyspace(
    keyspace: &KeyspaceStatus,
    observation: &Observation,
    availability: &Availability,
) -> Value {
    let datacenters: BTreeMap<_, _> = keyspace.datacenters.iter().collect();
    let datacenters: Vec<String> =
        datacenters.iter().map(|(name, count)| format!("{name}={count}")).collect();
    let factor = match datacenters.is_empty() {
        true => keyspace.replicas.to_string(),
        false => datacenters.join(", "),
    };
    let storage = observation.details.values().filter_map(|it| it.report.storage.as_ref());
    let sizes = storage.filter_map(|storage| storage.keyspace_bytes.get(&keyspace.id?));
    let gauges = observation.status.nodes.iter().flat_map(|node| &node.gauges);
    let ages_ms =
        gauges.filter(|it| it.name == OLDEST_UNVERIFIED_MS && it.keyspace == keyspace.name);
    let repair_age_s = ages_ms.map(|gauge| gauge.value / 1000).max().unwrap_or(0);
    json!({
        "id": keyspace.id,
        "name": escape_message(&keyspace.name),
        "engine": escape_message(&keyspace.engine),
        "factor": escape_message(&factor),
        "is_sloppy": keyspace.sloppy,
        "is_last_writer_wins": keyspace.last_writer_wins,
        "tablets": keyspace.tablets.len(),
        "has_fixed_tablets": is_fixed(keyspace),
        "split_target": split_target(keyspace),
        "tablet_bytes_mean": keyspace.tablet_bytes_mean,
        "tablet_bytes_max": keyspace.tablet_bytes_max,
        "unavailable_tablets": availability.unavailable(keyspace),
        "under_replicated_tablets": availability.under_replicated(keyspace),
        "moves_left": keyspace.moves_left,
        "moves_left_s": keyspace.moves_left_s,
        "disk_bytes": sizes.copied().fold(0, u64::saturating_add),
        "repair_age_s": (keyspace.engine == "quorum").then_some(repair_age_s),
    })
}

/// Merges the nodes' lists of tables.
fn dynamodb(details: &BTreeMap<u64, Details>) -> Value {
    let summaries = || details.values().filter_map(|it| it.report.dynamodb.as_ref());
    let mut by_name = BTreeMap::new();
    for table in summaries().flat_map(|it| &it.tables) {
        let add = |sum: &mut Table| {
            sum.reads = sum.reads.saturating_add(table.reads);
            sum.writes = sum.writes.saturating_add(table.writes);
            sum.index_lag_ms = sum.index_lag_ms.max(table.index_lag_ms);
        };
        by_name
            .entry((&table.keyspace, &table.name))
            .and_modify(add)
            .or_insert_with(|| table.clone());
    }
    let tables = top_tables(by_name.into_values()).into_iter().map(|table| {
        json!({
            "keyspace": escape_message(&table.keyspace),
            "name": escape_message(&table.name),
            "indexes": table.indexes,
            "backfills": table.backfills,
            "has_stream": table.has_stream,
            "reads": table.reads,
            "writes": table.writes,
            "index_lag_s": table.index_lag_ms.map(|it| it / 1000),
        })
    });
    let count = summaries().map(|it| it.count).max().unwrap_or(0);
    json!({"count": count, "tables": tables.collect::<Value>()})
}

fn archive(archive: &ArchiveStatus) -> Value {
    let escape_all = |texts: &[String]| Value::from_iter(texts.iter().map(|it| escape_message(it)));
    let keyspaces = archive.keyspaces.iter().map(|keyspace| {
        let windows = keyspace.windows.iter();
        let windows = windows.map(|it| json!({"first_ms": it.first_ms, "last_ms": it.last_ms}));
        let has_lag = !keyspace.is_dropped && !keyspace.windows.is_empty();
        json!({
            "name": escape_message(&keyspace.name),
            "is_continuous": keyspace.is_continuous,
            "is_dropped": keyspace.is_dropped,
            "windows": windows.collect::<Value>(),
            "lag_s": has_lag.then_some(archive.now_ms.saturating_sub(keyspace.protected_ms) / 1000),
            "protected_ms": keyspace.protected_ms,
            "base_bytes": keyspace.base_bytes,
            "pending_percent": keyspace.pending_percent,
        })
    });
    json!({
        "is_running": archive.is_running,
        "target": escape_message(&archive.target),
        "keep_ms": archive.keep_ms,
        "interval_ms": archive.interval_ms,
        "bandwidth_bytes": archive.bandwidth_bytes,
        "backlog_bytes": archive.backlog_bytes,
        "now_ms": archive.now_ms,
        "problems": escape_all(&archive.problems),
        "keyspaces": keyspaces.collect::<Value>(),
        "omitted_keyspaces": escape_all(&archive.omitted_keyspaces),
    })
}

fn hot_keys(status: &StatusResponse) -> Value {
    let spots = hot_spots::hot_keys(status).into_iter().take(HOT_SPOT_COUNT_MAX);
    let spots = spots.map(|spot| {
        json!({
            "keyspace": escape_message(&spot.first.keyspace),
            "tablet": spot.first.tablet,
            "key": escape(&spot.first.key_prefix).to_string(),
            "is_truncated": is_truncated(spot.first),
            "requests_per_s": spot.requests_per_s,
            "nodes": spot.nodes,
        })
    });
    spots.collect()
}

fn hot_tablets(status: &StatusResponse) -> Value {
    let spots = hot_spots::hot_tablets(status).into_iter().take(HOT_SPOT_COUNT_MAX);
    let spots = spots.map(|spot| {
        json!({
            "keyspace": escape_message(&spot.first.keyspace),
            "tablet": spot.first.tablet,
            "disk_bytes": spot.first.disk_bytes,
            "requests_per_s": spot.requests_per_s,
            "nodes": spot.nodes,
        })
    });
    spots.collect()
}

fn events(status: &StatusResponse) -> Value {
    let events = status.events.iter().rev().map(|event| {
        let text = escape_message(&event.text);
        json!({"time_ms": event.time_ms, "kind": event.severity, "text": text})
    });
    events.collect()
}

fn autoscaler_json(status: &AutoscaleStatus) -> Value {
    let settings = status.settings.unwrap_or_default();
    let history = status.history.iter().rev().map(|event| {
        let (kind, text) = (escape_message(&event.kind), escape_message(&event.text));
        json!({"time_ms": event.time_ms, "kind": kind, "text": text})
    });
    let mode = match settings.mode() {
        Mode::On => "on",
        Mode::DryRun => "dry-run",
        Mode::Off | Mode::Unspecified => "off",
    };
    json!({
        "mode": mode,
        "min_nodes": settings.min_nodes(),
        "max_nodes": settings.max_nodes,
        "target_percent": settings.target_percent(),
        "data_nodes": status.data_nodes,
        "step": status.step.as_ref().map(|step| escape_message(&step.text)),
        "explanation": escape_message(&status.explanation),
        "history": history.collect::<Value>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_dataplane::base::wire::v1::{ArchivedKeyspace, HotKey, NodeLoad, TabletStatus};
    use treering_status::text::is_unprintable;

    /// Returns an observation of 100 nodes, in which every name and message is `text`.
    fn observe(text: &str, tablet_count: u64) -> Observation {
        let node = |id| {
            let key_prefix = text.to_owned().into();
            let key = HotKey { keyspace: text.into(), key_prefix, token: id, ..HotKey::default() };
            NodeStatus {
                id,
                address: text.into(),
                datacenter: text.into(),
                rack: text.into(),
                version: text.into(),
                trouble: text.into(),
                is_down: id <= 2,
                load: Some(NodeLoad { hot_keys: vec![key], ..NodeLoad::default() }),
                ..NodeStatus::default()
            }
        };
        let tablet = |index: u64| {
            let members = (index..index + 3).map(|id| id % 100 + 1).collect();
            TabletStatus { members, ..TabletStatus::default() }
        };
        let keyspace = KeyspaceStatus {
            name: text.into(),
            engine: text.into(),
            datacenters: [(text.into(), 3)].into(),
            tablets: (0..tablet_count).map(tablet).collect(),
            ..KeyspaceStatus::default()
        };
        let archive = ArchiveStatus {
            is_running: true,
            target: text.into(),
            problems: vec![text.into()],
            keyspaces: vec![ArchivedKeyspace { name: text.into(), ..ArchivedKeyspace::default() }],
            omitted_keyspaces: vec![text.into()],
            ..ArchiveStatus::default()
        };
        let details = |id| (id, Details { report: Arc::default(), p99_s: None });
        Observation {
            status: StatusResponse {
                cluster: text.into(),
                nodes: (1..=100).map(node).collect(),
                keyspaces: vec![keyspace],
                archive: Some(archive),
                ..StatusResponse::default()
            },
            details: (1..=100).map(details).collect(),
            autoscaler: AutoscaleStatus { problem: text.into(), ..AutoscaleStatus::default() },
            ..Observation::default()
        }
    }

    #[test]
    fn snapshot_stays_small_with_many_tablets() {
        let snapshot = render(&observe("name", 65_536));
        assert_eq!(snapshot["hot_keys"].as_array().unwrap().len(), HOT_SPOT_COUNT_MAX);
        assert_eq!(snapshot["keyspaces"][0]["unavailable_tablets"], 1311);
        assert!(snapshot.to_string().len() < 100_000);
    }

    #[test]
    fn release_that_misreports_its_number_is_shown_by_its_true_one() {
        assert_eq!(render(&observe("0.1.0", 4))["nodes"][2]["report"]["version"], "0.2.0");
    }

    #[test]
    fn user_text_cannot_reorder_the_page() {
        let json = render(&observe("a\u{202e}b", 4)).to_string();
        assert!(json.contains(r"a\\xe2\\x80\\xaeb"));
        assert!(!json.contains(is_unprintable));
    }
}
