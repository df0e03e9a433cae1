//! The cluster as a person wants to see it.

use crate::base::wire::v1::{KeyspaceStatus, NodeStatus, StatusResponse};
use serde_json::{Value, json};
use std::fmt::Write;

/// Cells of the drawn ring.
const RING_CELLS: usize = 64;

fn bytes(count: u64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB"];
    let (mut size, mut unit) = (count as f64, 0);
    while size >= 1024.0 && unit + 1 < units.len() {
        (size, unit) = (size / 1024.0, unit + 1);
    }
    if unit == 0 { format!("{count} B") } else { format!("{size:.1} {}", units[unit]) }
}

fn duration(seconds: u64) -> String {
    match seconds {
        0..=119 => format!("{seconds} s"),
        120..=7199 => format!("{} min", seconds / 60),
        7200..=172_799 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86400),
    }
}

/// The largest value of a gauge over the keyspaces of a node, or their sum.
fn gauge(node: &NodeStatus, name: &str, fold: fn(u64, u64) -> u64) -> u64 {
    node.gauges.iter().filter(|gauge| gauge.name == name).map(|gauge| gauge.value).fold(0, fold)
}

/// Tablets of a keyspace that a node holds.
fn held(keyspace: &KeyspaceStatus, node: u64) -> usize {
    keyspace.tablets.iter().filter(|tablet| tablet.members.contains(&node)).count()
}

/// Nodes, keyspaces, and what needs somebody's eyes.
pub(super) fn status(status: &StatusResponse) -> String {
    let mut text = String::new();
    let down = status.nodes.iter().filter(|node| node.is_down).count();
    let count = status.nodes.len();
    let nodes = if count == 1 { "node" } else { "nodes" };
    let all = if down == 0 { "all up".to_owned() } else { format!("{down} DOWN") };
    let _ = writeln!(
        text,
        "cluster {:?}: {count} {nodes}, {all}; epoch {}\n",
        status.cluster, status.epoch
    );
    let _ = writeln!(
        text,
        "  node  state   address                 place          weight  share  in tables  uptime   unverified for"
    );
    let slots: usize =
        status.keyspaces.iter().flat_map(|it| &it.tablets).map(|it| it.members.len()).sum();
    for node in &status.nodes {
        let state = match (node.is_down, node.trouble.is_empty(), node.weight) {
            (true, ..) => "DOWN",
            (_, false, _) => "TROUBLE",
            (.., 0) => "drains",
            _ => "up",
        };
        let held: usize = status.keyspaces.iter().map(|it| held(it, node.id)).sum();
        let share = 100.0 * held as f64 / slots.max(1) as f64;
        let leads = if status.leader == node.id { "*" } else { " " };
        let place = format!("{}/{}", node.datacenter, node.rack);
        let unverified = gauge(node, "oldest tablet not verified, ms", u64::max) / 1000;
        let (up, unverified) = match node.is_down {
            true => ("-".to_owned(), "-".to_owned()),
            false => (duration(node.uptime_s), duration(unverified)),
        };
        let _ = writeln!(
            text,
            "  {:>3}{leads}  {state:<7} {:<23} {place:<14} {:>6}  {share:>4.0}%  {:>9}  {up:<7}  {unverified}",
            node.id,
            node.address,
            node.weight,
            if node.is_down { "-".to_owned() } else { bytes(node.bytes) }
        );
        if !node.trouble.is_empty() {
            let _ = writeln!(text, "        {}", node.trouble);
        }
        let hints = ["hints noted", "hints delivered"];
        let [noted, delivered] = hints.map(|name| gauge(node, name, u64::saturating_add));
        if noted > 0 {
            let _ = writeln!(
                text,
                "        hints since its start: others missed {noted} writes; {delivered} delivered (one for all writes of a key)"
            );
        }
    }
    let _ = writeln!(text, "  * changes of the cluster go through it\n");
    for keyspace in &status.keyspaces {
        let replicas = match keyspace.datacenters.is_empty() {
            true => keyspace.replicas.to_string(),
            false => {
                let mut each: Vec<String> = keyspace
                    .datacenters
                    .iter()
                    .map(|(name, count)| format!("{name}={count}"))
                    .collect();
                each.sort();
                each.join(",")
            }
        };
        let moves = match (keyspace.moves_left, keyspace.moves_left_s.map(duration)) {
            (0, _) => " at rest".to_owned(),
            (count, None) => format!(", {count} still to move"),
            (count, Some(left)) => format!(", {count} still to move, about {left} left"),
        };
        let wins = if keyspace.last_writer_wins { ", last writer wins" } else { "" };
        let _ = writeln!(
            text,
            "  keyspace {:?}: factor {}, engine {}, {} tablets{moves}{wins}",
            keyspace.name,
            replicas,
            keyspace.engine,
            keyspace.tablets.len()
        );
    }
    text
}

/// Who holds which part of the ring: a row a node, a column a part.
pub(super) fn ring(status: &StatusResponse, keyspace: &KeyspaceStatus) -> String {
    let mut text = String::new();
    let cells = RING_CELLS.min(keyspace.tablets.len().max(1));
    let each = keyspace.tablets.len().div_ceil(cells).max(1);
    let _ = writeln!(
        text,
        "keyspace {:?}: {} tablets, {each} in a column\n",
        keyspace.name,
        keyspace.tablets.len()
    );
    for node in &status.nodes {
        let row: String = keyspace
            .tablets
            .chunks(each)
            .map(|tablets| {
                let holds =
                    tablets.iter().filter(|tablet| tablet.members.contains(&node.id)).count();
                let comes = tablets
                    .iter()
                    .any(|it| it.moves_to.contains(&node.id) && !it.members.contains(&node.id));
                match (holds, comes) {
                    (_, true) => '+',
                    (0, _) => '·',
                    (holds, _) if holds == tablets.len() => '█',
                    _ => '▄',
                }
            })
            .collect();
        let _ = writeln!(text, "  {:>3} {row} {:>5} tablets", node.id, held(keyspace, node.id));
    }
    let _ = writeln!(text, "\n  █ holds all of it   ▄ some   · none   + is being copied there");
    text
}

/// A keyspace and who holds its tablets, for programs.
pub(super) fn keyspace_json(it: &KeyspaceStatus) -> Value {
    let tablets: Vec<Value> = it.tablets.iter().map(|it| json!({"members": it.members, "moves_to": it.moves_to, "is_switched": it.is_switched})).collect();
    json!({"name": it.name, "engine": it.engine, "replicas": it.replicas, "datacenters": it.datacenters, "last_writer_wins": it.last_writer_wins, "tablets": tablets, "moves_left": it.moves_left, "moves_left_s": it.moves_left_s})
}

/// All that is known, for programs.
pub(super) fn json(status: &StatusResponse) -> Value {
    let nodes: Vec<Value> = status.nodes.iter().map(|node| {
        let gauges: Vec<Value> = node.gauges.iter().map(|it| json!({"keyspace": it.keyspace, "name": it.name, "value": it.value})).collect();
        json!({
            "id": node.id, "address": node.address, "peer_address": node.peer_address, "datacenter": node.datacenter, "rack": node.rack, "weight": node.weight,
            "is_down": node.is_down, "is_voter": node.is_voter, "version": node.version, "uptime_s": node.uptime_s, "bytes": node.bytes, "trouble": node.trouble, "gauges": gauges,
        })
    }).collect();
    let keyspaces: Vec<Value> = status.keyspaces.iter().map(keyspace_json).collect();
    json!({"cluster": status.cluster, "epoch": status.epoch, "node": status.node, "leader": status.leader, "nodes": nodes, "keyspaces": keyspaces})
}
