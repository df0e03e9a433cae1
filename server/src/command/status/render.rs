//! Renders the cluster status as text and as JSON.
//!
//! In the status messages, a tablet is a token range of a keyspace, `members` are its replicas, and
//! a move is its migration to other nodes. `trouble` describes a node's storage or Raft fault, if
//! it has one.
//!
//! Names, addresses and error messages come from users and from other nodes, so the text forms
//! escape them.

mod events;
mod load;
mod problems;

use crate::command::status::{archive, retention, tablets};
use serde_json::{Value, json};
use std::fmt::Write;
use treering_cli::base::duration::format_duration;
use treering_cli::base::text::{counted, escape, escape_message};
use treering_cli::options::factor::format_factor;
use treering_client::proto::{KeyspaceStatus, NodeLoad, NodeStatus, StatusResponse};
use treering_status::availability::Availability;
use treering_status::diagnosis::{describe_absence, describe_links, is_degraded, node_state};
use treering_status::health::{
    HELD_BYTES, HELD_RECORDS, HINTS_DELIVERED, HINTS_STORED, OLDEST_UNVERIFIED_MS, RAFT_COPYING,
    RAFT_LEADERS, describe_certificate, describe_skew, fold_gauge, is_skewed, without_advice,
};
use treering_status::size::format_bytes;
use treering_status::{compat, upgrade};

/// The maximum number of columns in the diagram of `treering ring`.
const RING_COLUMN_COUNT_MAX: usize = 64;
/// The number of events that `treering status` shows while the cluster has a problem.
const PROBLEM_EVENT_COUNT: usize = 5;

/// Returns the number of tablets of `keyspace` that have a replica on `node`.
fn count_replicas(keyspace: &KeyspaceStatus, node: u64) -> usize {
    keyspace.tablets.iter().filter(|tablet| tablet.members.contains(&node)).count()
}

fn voters(status: &StatusResponse) -> impl Iterator<Item = u64> {
    status.nodes.iter().filter(|node| node.is_voter).map(|node| node.id)
}

/// Summarizes the faults of the cluster. The result is empty if the cluster is healthy.
fn faults(status: &StatusResponse) -> Vec<String> {
    let down_count = status.nodes.iter().filter(|node| node.is_down).count();
    let degraded_count =
        status.nodes.iter().filter(|node| !node.is_down && is_degraded(node)).count();
    let availability = Availability::of(status);
    // The replicas of a node that was removed as dead are missing, although no node is down.
    let lacks_replicas = status.keyspaces.iter().any(|it| availability.unavailable(it) > 0);
    let faults = [
        (down_count > 0).then(|| format!("{down_count} DOWN")),
        (degraded_count > 0).then(|| format!("{degraded_count} DEGRADED")),
        (status.leader == 0).then(|| "NO LEADER".to_owned()),
        (lacks_replicas && down_count == 0).then(|| "UNAVAILABLE TABLETS".to_owned()),
    ];
    faults.into_iter().flatten().collect()
}

/// Renders the output of `treering status`.
pub(crate) fn status(status: &StatusResponse) -> String {
    let availability = Availability::of(status);
    let keyspaces: String =
        status.keyspaces.iter().map(|it| keyspace_line(status, it, &availability)).collect();
    let archive =
        status.archive.as_ref().map_or(String::new(), |it| format!("  {}", archive::summary(it)));
    let problems = problems::problems(status);
    let event_count = if problems.is_empty() { 0 } else { PROBLEM_EVENT_COUNT };
    let upgrade = upgrade::describe(status).map_or(String::new(), |it| format!("\n{it}\n"));
    let notes =
        upgrade + &load::hot_spots(status) + &events::latest(status, event_count) + &problems;
    format!("{}\n{}\n{keyspaces}{archive}{notes}", heading(status), node_table(status))
}

/// Renders the output of `treering status --events`.
pub(crate) fn all_events(status: &StatusResponse) -> String {
    heading(status) + &events::latest(status, usize::MAX)
}

fn heading(status: &StatusResponse) -> String {
    let faults = faults(status);
    let health = if faults.is_empty() { "all up".to_owned() } else { faults.join(", ") };
    let leader = match status.leader {
        0 => "none (nodes and keyspaces cannot be changed)".to_owned(),
        leader => format!("node {leader}"),
    };
    let voters: Vec<String> = voters(status).map(|id| id.to_string()).collect();
    format!(
        "cluster \"{}\": {}, {health}; epoch {}\nmetadata leader: {leader}; voters: {}\n",
        escape(&status.cluster),
        counted(status.nodes.len() as u64, "node"),
        status.epoch,
        voters.join(", ")
    )
}

fn node_table(status: &StatusResponse) -> String {
    let header = [
        "node",
        "state",
        "address",
        "dc/rack",
        "weight",
        "owns",
        "on disk",
        "uptime",
        "repair age",
        "cpu",
        "requests/s",
        "release",
    ];
    let mut rows = vec![(header.map(str::to_owned), Vec::new())];
    rows.extend(status.nodes.iter().map(|node| (node_row(status, node), node_notes(status, node))));
    let width = |column: usize| rows.iter().map(|(row, _)| row[column].chars().count()).max();
    let widths: Vec<usize> = (0..header.len()).filter_map(width).collect();
    let mut text = String::new();
    for (row, notes) in &rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("  {cell:<width$}"));
        let _ = writeln!(text, "{}", cells.collect::<String>().trim_end());
        for note in notes {
            let _ = writeln!(text, "        {note}");
        }
    }
    text
}

fn node_row(status: &StatusResponse, node: &NodeStatus) -> [String; 12] {
    let node_replica_count: usize =
        status.keyspaces.iter().map(|it| count_replicas(it, node.id)).sum();
    let tablets = status.keyspaces.iter().flat_map(|it| &it.tablets);
    let total_replica_count: usize = tablets.map(|it| it.members.len()).sum();
    let state = node_state(node, node_replica_count);
    let if_up = |text: String| if node.is_down { "-".to_owned() } else { text };
    let load = |text: fn(&NodeLoad) -> String| node.load.as_ref().map_or("-".to_owned(), text);
    [
        node.id.to_string(),
        state.to_owned(),
        escape(&node.address).to_string(),
        format!("{}/{}", escape(&node.datacenter), escape(&node.rack)),
        node.weight.to_string(),
        format!("{:.0}%", 100.0 * node_replica_count as f64 / total_replica_count.max(1) as f64),
        if_up(format_bytes(node.bytes)),
        if_up(format_duration(node.uptime_s)),
        if_up(format_duration(fold_gauge(node, OLDEST_UNVERIFIED_MS, u64::max) / 1000)),
        load(|load| format!("{:.0}%", f64::from(load.cpu_permille) / 10.0)),
        load(|load| load.requests_per_s.to_string()),
        escape(compat::release(node).unwrap_or("-")).to_string(),
    ]
}

/// Returns the lines that are printed under the row of a node.
fn node_notes(status: &StatusResponse, node: &NodeStatus) -> Vec<String> {
    let [stored, delivered] =
        [HINTS_STORED, HINTS_DELIVERED].map(|name| fold_gauge(node, name, u64::saturating_add));
    let [held_count, held_bytes] =
        [HELD_RECORDS, HELD_BYTES].map(|name| fold_gauge(node, name, u64::saturating_add));
    let [leader_count, copying_count] =
        [RAFT_LEADERS, RAFT_COPYING].map(|name| fold_gauge(node, name, u64::saturating_add));
    let skew = is_skewed(node.clock_skew_ms).then(|| describe_skew(node.clock_skew_ms));
    let rejected_per_s = node.load.as_ref().map_or(0, |load| load.rejected_per_s);
    let absence = describe_absence(status, node).map(|text| escape_message(&text));
    let names_maintenance = absence.as_ref().is_some_and(|it| it.ends_with("in maintenance"));
    let notes = [
        (!node.trouble.is_empty()).then(|| escape(without_advice(&node.trouble)).to_string()),
        absence,
        node.is_starting.then(|| "is starting, and serves no clients yet".to_owned()),
        (node.is_in_maintenance && !names_maintenance).then(|| "is in maintenance".to_owned()),
        node.is_limited_by_space.then(|| "its disk space limits its share".to_owned()),
        describe_links(status, node),
        node.certificate_left_s.and_then(describe_certificate),
        skew.map(|skew| format!("clock is {skew}: check its time synchronization")),
        (rejected_per_s > 0).then(|| format!("overloaded: rejects {rejected_per_s} requests/s")),
        (node.balancing_paused_s > 0).then(|| {
            let remainder = format_duration(node.balancing_paused_s);
            format!("suspends balancing by load for another {remainder}, after stop-rebalancing")
        }),
        node.is_auto_split_off.then(|| {
            "starts no splits while it is the metadata leader (--auto-split=false)".to_owned()
        }),
        (leader_count > 0).then(|| format!("leads {}", counted(leader_count, "raft tablet"))),
        (copying_count > 0)
            .then(|| format!("receives {}", counted(copying_count, "raft snapshot"))),
        (held_count > 0).then(|| {
            let records = counted(held_count, "record");
            format!("holds {records} ({}) as a substitute", format_bytes(held_bytes))
        }),
        (stored > 0).then(|| {
            format!("hints since startup: {stored} stored, {delivered} delivered (one per key)")
        }),
    ];
    notes.into_iter().flatten().collect()
}

fn keyspace_line(
    status: &StatusResponse,
    keyspace: &KeyspaceStatus,
    availability: &Availability,
) -> String {
    let factor = format_factor(&(keyspace.replicas, keyspace.datacenters.clone()));
    // A tablet without a majority does not move.
    let time_left = keyspace.moves_left_s.filter(|_| availability.unavailable(keyspace) == 0);
    let rebalancing = match (keyspace.moves_left, time_left.map(format_duration)) {
        (0, _) => "no pending moves".to_owned(),
        (count, None) => format!("rebalancing ({count} to move)"),
        (count, Some(time_left)) => {
            format!("rebalancing ({count} to move, about {time_left} left)")
        }
    };
    let lacking =
        match [availability.under_replicated(keyspace), availability.unavailable(keyspace)] {
            [0, 0] => String::new(),
            [0, unavailable] => format!(" ({unavailable} UNAVAILABLE)"),
            [count, 0] => format!(" ({count} under-replicated)"),
            [count, unavailable] => {
                format!(" ({count} under-replicated, {unavailable} UNAVAILABLE)")
            }
        };
    let changes = retention::describe(status, keyspace)
        .map_or(String::new(), |it| format!(", keeps changes for {it}"));
    let notes = tablets::notes(status, keyspace);
    let notes: String = notes.iter().map(|note| format!("        {note}\n")).collect();
    format!(
        "  keyspace \"{}\": replication factor {factor}, engine {}{}{}, {}{lacking}, \
         {rebalancing}{changes}\n{notes}",
        escape(&keyspace.name),
        escape(&keyspace.engine),
        if keyspace.sloppy { ", sloppy" } else { "" },
        if keyspace.last_writer_wins { ", last writer wins" } else { "" },
        counted(keyspace.tablets.len() as u64, "tablet")
    )
}

/// Renders the output of `treering ring`: one row per node, and one column per range of tablets.
pub(crate) fn ring(status: &StatusResponse, keyspace: &KeyspaceStatus) -> String {
    let mut text = String::new();
    let column_count = RING_COLUMN_COUNT_MAX.min(keyspace.tablets.len().max(1));
    let tablets_per_column = keyspace.tablets.len().div_ceil(column_count).max(1);
    let _ = writeln!(
        text,
        "keyspace \"{}\": {}, {tablets_per_column} per column\n",
        escape(&keyspace.name),
        counted(keyspace.tablets.len() as u64, "tablet")
    );
    for node in &status.nodes {
        let row: String = keyspace
            .tablets
            .chunks(tablets_per_column)
            .map(|tablets| {
                let replica_count =
                    tablets.iter().filter(|tablet| tablet.members.contains(&node.id)).count();
                let is_incoming = tablets.iter().any(|tablet| {
                    tablet.moves_to.contains(&node.id) && !tablet.members.contains(&node.id)
                });
                match (replica_count, is_incoming) {
                    (_, true) => '+',
                    (0, _) => '·',
                    (replica_count, _) if replica_count == tablets.len() => '█',
                    _ => '▄',
                }
            })
            .collect();
        let _ = writeln!(
            text,
            "  {:>3} {row} {:>5} tablets",
            node.id,
            count_replicas(keyspace, node.id)
        );
    }
    let _ = writeln!(text, "\n  █ replica of all tablets   ▄ of some   · of none   + incoming");
    text
}

/// Renders a keyspace and the replicas of its tablets as JSON.
pub(crate) fn keyspace_json(status: &StatusResponse, keyspace: &KeyspaceStatus) -> Value {
    let availability = Availability::of(status);
    let tablets = keyspace.tablets.iter().map(|tablet| {
        json!({
            "members": tablet.members,
            "moves_to": tablet.moves_to,
            "is_switched": tablet.is_switched,
        })
    });
    let mut object = settings_json(status, keyspace);
    object["tablets"] = tablets.collect();
    object["under_replicated_tablets"] = availability.under_replicated(keyspace).into();
    object["unavailable_tablets"] = availability.unavailable(keyspace).into();
    object["moves_left_s"] = keyspace.moves_left_s.into();
    object
}

/// Returns the JSON members of a keyspace that `keyspace list` prints too.
pub(crate) fn settings_json(status: &StatusResponse, keyspace: &KeyspaceStatus) -> Value {
    json!({
        "name": keyspace.name,
        "engine": keyspace.engine,
        "replicas": keyspace.replicas,
        "datacenters": keyspace.datacenters,
        "last_writer_wins": keyspace.last_writer_wins,
        "sloppy": keyspace.sloppy,
        "changes": retention::json(status, keyspace),
        "moves_left": keyspace.moves_left,
        "target_tablets": keyspace.target_tablets.max(keyspace.tablets.len() as u32),
        "splits_left": keyspace.splits_left,
        "splits_automatically": keyspace.splits_automatically,
        "tablet_bytes_mean": keyspace.tablet_bytes_mean,
        "tablet_bytes_max": keyspace.tablet_bytes_max,
    })
}

fn node_json(node: &NodeStatus) -> Value {
    let gauges = node.gauges.iter();
    let gauges = gauges
        .map(|gauge| json!({"keyspace": gauge.keyspace, "name": gauge.name, "value": gauge.value}));
    json!({
        "id": node.id,
        "address": node.address,
        "peer_address": node.peer_address,
        "datacenter": node.datacenter,
        "rack": node.rack,
        "weight": node.weight,
        "is_down": node.is_down,
        "is_voter": node.is_voter,
        "version": node.version,
        "supported_version": Some(node.supported_version).filter(|it| *it > 0),
        "uptime_s": node.uptime_s,
        "bytes": node.bytes,
        "trouble": node.trouble,
        "clock_skew_ms": node.clock_skew_ms,
        "balancing_paused_s": node.balancing_paused_s,
        "is_auto_split_off": node.is_auto_split_off,
        "down_s": node.down_s,
        "is_starting": node.is_starting,
        "is_in_maintenance": node.is_in_maintenance,
        "is_limited_by_space": node.is_limited_by_space,
        "rebuild": node.rebuild.as_ref().map(|it| json!({
            "starts_in_s": it.starts_in_s,
            "has_started": it.has_started,
            "obstacle": it.obstacle,
        })),
        "unreachable": node.unreachable,
        "relayed": node.relayed,
        "certificate_left_s": node.certificate_left_s,
        "memtable_bytes": node.memtable_bytes,
        "load": node.load.as_ref().map(load::json),
        "gauges": gauges.collect::<Value>(),
    })
}

/// Renders the output of `treering status --json`.
pub(crate) fn json(status: &StatusResponse) -> Value {
    json!({
        "cluster": status.cluster,
        "epoch": status.epoch,
        "node": status.node,
        "leader": status.leader,
        "voters": voters(status).collect::<Value>(),
        "has_extended_raft": status.has_extended_raft,
        "cluster_version": Some(status.cluster_version).filter(|it| *it > 0),
        "upgrade": upgrade::describe(status),
        "is_healthy": faults(status).is_empty(),
        "nodes": status.nodes.iter().map(node_json).collect::<Value>(),
        "keyspaces": status.keyspaces.iter().map(|it| keyspace_json(status, it)).collect::<Value>(),
        "events": events::json(status),
        "archive": status.archive.as_ref().map(archive::json),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_client::proto::{ArchiveStatus, TabletStatus};

    fn healthy() -> StatusResponse {
        let node = |id| NodeStatus { id, weight: 100, is_voter: id != 3, ..NodeStatus::default() };
        let tablets = vec![TabletStatus { members: vec![1, 2], ..TabletStatus::default() }];
        StatusResponse {
            leader: 2,
            nodes: (1..=3).map(node).collect(),
            keyspaces: vec![KeyspaceStatus { tablets, ..KeyspaceStatus::default() }],
            ..StatusResponse::default()
        }
    }

    #[test]
    fn heading_is_all_up_only_without_faults() {
        let render_with = |change: fn(&mut StatusResponse)| {
            let mut cluster = healthy();
            change(&mut cluster);
            let text = status(&cluster);
            assert_eq!(json(&cluster)["is_healthy"], text.contains("all up"));
            text
        };
        let text = render_with(|response| response.nodes[0].clock_skew_ms = 500);
        assert!(
            text.contains("all up; epoch 0\nmetadata leader: node 2; voters: 1, 2\n"),
            "{text}"
        );
        for (text, expected) in [
            (render_with(|response| response.nodes[0].is_down = true), "3 nodes, 1 DOWN;"),
            (
                render_with(|response| response.nodes[0].trouble = "disk full".to_owned()),
                "3 nodes, 1 DEGRADED;",
            ),
            (
                render_with(|response| response.nodes[0].clock_skew_ms = -501),
                "3 nodes, 1 DEGRADED;",
            ),
            (
                render_with(|response| response.leader = 0),
                "3 nodes, NO LEADER; epoch 0\nmetadata leader: none",
            ),
        ] {
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn problem_of_the_archive_is_shown_but_leaves_the_cluster_healthy() {
        let archive = ArchiveStatus { is_running: true, target: "/a".to_owned(), ..<_>::default() };
        let mut cluster = StatusResponse { archive: Some(archive), ..healthy() };
        assert!(status(&cluster).ends_with("running, updated 0 s ago, no window is listed yet\n"));
        cluster.archive.as_mut().unwrap().problems.push("disk\nfull".to_owned());
        let (text, document) = (status(&cluster), json(&cluster));
        assert!(text.contains("The archive needs attention.\n  disk\\nfull\n"), "{text}");
        assert_eq!(document["archive"]["problems"][0], "disk\nfull");
        assert_eq!(document["is_healthy"], true);
    }

    #[test]
    fn user_text_cannot_add_lines_or_control_the_terminal() {
        let render = |text: &str| {
            let mut cluster = healthy();
            cluster.events.push(Default::default());
            cluster.nodes[2].is_voter = true;
            let (node, keyspace) = (&mut cluster.nodes[0], &mut cluster.keyspaces[0]);
            (node.is_down, node.down_s, node.rebuild) = (true, Some(1), Some(Default::default()));
            keyspace.datacenters.insert(text.to_owned(), 1);
            for field in [
                &mut cluster.cluster,
                &mut node.address,
                &mut node.datacenter,
                &mut node.rack,
                &mut node.trouble,
                &mut node.rebuild.as_mut().unwrap().obstacle,
                &mut cluster.events[0].text,
                &mut keyspace.name,
                &mut keyspace.engine,
            ] {
                *field = text.to_owned();
            }
            status(&cluster) + &ring(&cluster, &cluster.keyspaces[0])
        };
        let text = render("a\n\x1b[2J");
        assert_eq!(text.lines().count(), render("a").lines().count(), "{text}");
        assert_eq!(text.matches(r"a\n\x1b[2J").count(), 12, "{text}");
    }

    #[test]
    fn raft_tablet_whose_old_replicas_are_down_is_shown_as_unavailable() {
        let node = |id| NodeStatus { id, weight: 100, is_down: id > 4, ..NodeStatus::default() };
        let (members, moves_to) = (vec![4, 5, 6], vec![1, 2, 3]);
        let tablets = vec![TabletStatus { members, moves_to, is_switched: true }];
        let keyspace =
            KeyspaceStatus { engine: "raft".to_owned(), replicas: 3, tablets, ..<_>::default() };
        let (nodes, keyspaces) = ((1..=6).map(node).collect(), vec![keyspace]);
        let text = status(&StatusResponse { leader: 1, nodes, keyspaces, ..<_>::default() });
        assert!(text.contains("1 tablet (1 UNAVAILABLE)"), "{text}");
    }
}
