//! The output of `keyspace list`.

use crate::command::status::render::settings_json;
use crate::command::status::retention;
use treering_cli::base::output::json_line;
use treering_cli::base::text::{align_columns, escape};
use treering_cli::options::factor::format_factor;
use treering_client::proto::{KeyspaceStatus, StatusResponse};
use treering_status::tablets::{is_fixed, split_target};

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
    let conflicts = match keyspace.last_writer_wins {
        _ if keyspace.engine == "raft" => "none",
        true => "last-writer-wins",
        false => "siblings",
    };
    let splits = match split_target(keyspace) {
        Some(target) if target as usize == keyspace.tablets.len() => " (splitting)".to_owned(),
        Some(target) => format!(" (splitting to {target})"),
        None if is_fixed(keyspace) => " (fixed)".to_owned(),
        None => String::new(),
    };
    [
        escape(&keyspace.name).to_string(),
        format_factor(&(keyspace.replicas, keyspace.datacenters.clone())),
        format!("{}{}", escape(&keyspace.engine), if keyspace.sloppy { " (sloppy)" } else { "" }),
        format!("{}{splits}", keyspace.tablets.len()),
        conflicts.to_owned(),
        retention::describe(status, keyspace).unwrap_or_else(|| "off".to_owned()),
    ]
}

/// Returns one JSON document per keyspace and line.
pub(crate) fn json_lines(status: &StatusResponse) -> String {
    let line = |keyspace: &KeyspaceStatus| {
        let mut object = settings_json(status, keyspace);
        object["tablet_count"] = keyspace.tablets.len().into();
        json_line(&object)
    };
    status.keyspaces.iter().map(line).collect()
}
