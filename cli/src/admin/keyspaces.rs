//! The output of `keyspace list`.

use crate::base::output::json_line;
use crate::base::text::escape;
use crate::status::retention;
use serde_json::json;
use treering_client::proto::{KeyspaceStatus, StatusResponse};

/// Returns a table with a heading and one line per keyspace. The last column appears only if a
/// keyspace keeps changes.
pub(crate) fn table(status: &StatusResponse) -> String {
    let has_changes = status.keyspaces.iter().any(|it| it.change_retention.is_some());
    let column_count = if has_changes { 6 } else { 5 };
    let heading = ["NAME", "FACTOR", "ENGINE", "TABLETS", "CONFLICTS", "CHANGES"];
    let mut rows = vec![heading.map(str::to_owned)];
    rows.extend(status.keyspaces.iter().map(|keyspace| row(status, keyspace)));
    let widths: [usize; 6] = std::array::from_fn(|column| {
        rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0)
    });
    let line = |row: &[String; 6]| {
        let cells = row.iter().zip(widths).take(column_count).map(|(cell, width)| {
            // Format widths are limited to 16 bits, and names are not.
            cell.clone() + &" ".repeat(width - cell.chars().count() + 2)
        });
        cells.collect::<String>().trim_end().to_owned() + "\n"
    };
    rows.iter().map(line).collect()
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
    [
        escape(&keyspace.name).to_string(),
        if factors.is_empty() { keyspace.replicas.to_string() } else { factors.join(",") },
        format!("{}{}", escape(&keyspace.engine), if keyspace.sloppy { " (sloppy)" } else { "" }),
        keyspace.tablets.len().to_string(),
        conflicts.to_owned(),
        retention::describe(status, keyspace).unwrap_or_else(|| "off".to_owned()),
    ]
}

/// Returns one JSON document per keyspace and line.
pub(crate) fn json_lines(status: &StatusResponse) -> String {
    let line = |keyspace: &KeyspaceStatus| {
        json_line(&json!({
            "name": keyspace.name,
            "engine": keyspace.engine,
            "replicas": keyspace.replicas,
            "datacenters": keyspace.datacenters,
            "last_writer_wins": keyspace.last_writer_wins,
            "sloppy": keyspace.sloppy,
            "changes": retention::json(status, keyspace),
            "tablet_count": keyspace.tablets.len(),
            "moves_left": keyspace.moves_left,
        }))
    };
    status.keyspaces.iter().map(line).collect()
}
