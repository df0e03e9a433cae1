//! The output of `keyspace list`.

use crate::base::output::json_line;
use crate::base::text::{align_columns, escape};
use crate::status::{retention, tablets};
use serde_json::json;
use treering_client::proto::{KeyspaceStatus, StatusResponse};

/// Returns a table with a heading and one line per keyspace. The last column appears only if a
/// keyspace keeps changes.
pub(crate) fn table(status: &StatusResponse) -> String {
    let heading = ["NAME", "FACTOR", "ENGINE", "TABLETS", "CONFLICTS", "CHANGES"];
    let mut rows = vec![heading.map(str::to_owned)];
    rows.extend(status.keyspaces.iter().map(|keyspace| row(status, keyspace)));
    if status.keyspaces.iter().all(|it| it.change_retention.is_none()) {
        rows.iter_mut().for_each(|[.., changes]| changes.clear());
    }
    align_columns(&rows)
}

fn row(status: &StatusResponse, keyspace: &KeyspaceStatus) -> [String; 6] {
    let datacenters = keyspace.datacenters.iter();
    let mut factors: Vec<_> = datacenters
        .map(|(name, replica_count)| format!("{}={replica_count}", escape(name)))
        .collect();
    factors.sort();
    let conflicts = match keyspace.last_writer_wins {
        _ if keyspace.engine == "raft" => "none",
        true => "last-writer-wins",
        false => "siblings",
    };
    let splits = match tablets::split_target(keyspace) {
        Some(target) if target as usize == keyspace.tablets.len() => " (splitting)".to_owned(),
        Some(target) => format!(" (splitting to {target})"),
        None if tablets::is_fixed(keyspace) => " (fixed)".to_owned(),
        None => String::new(),
    };
    [
        escape(&keyspace.name).to_string(),
        if factors.is_empty() { keyspace.replicas.to_string() } else { factors.join(",") },
        format!("{}{}", escape(&keyspace.engine), if keyspace.sloppy { " (sloppy)" } else { "" }),
        format!("{}{splits}", keyspace.tablets.len()),
        conflicts.to_owned(),
        retention::describe(status, keyspace).unwrap_or_else(|| "off".to_owned()),
    ]
}

/// Returns one JSON document per keyspace and line.
pub(crate) fn json_lines(status: &StatusResponse) -> String {
    let line = |keyspace: &KeyspaceStatus| {
        let object = json!({
            "name": keyspace.name,
            "engine": keyspace.engine,
            "replicas": keyspace.replicas,
            "datacenters": keyspace.datacenters,
            "last_writer_wins": keyspace.last_writer_wins,
            "sloppy": keyspace.sloppy,
            "changes": retention::json(status, keyspace),
            "tablet_count": keyspace.tablets.len(),
            "moves_left": keyspace.moves_left,
        });
        json_line(&tablets::extend_json(object, keyspace))
    };
    status.keyspaces.iter().map(line).collect()
}
