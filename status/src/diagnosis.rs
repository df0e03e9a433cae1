//! Derives the problems of a cluster from its status, with the commands that remedy them.
//!
//! `treering status` and the web console both show this diagnosis. Its texts can contain names and
//! error messages from users and other nodes, so callers escape them. Its commands are safe to
//! paste into a shell.

use crate::availability::{Availability, keyspaces_on};
use crate::duration::format_duration;
use crate::health::{
    DISK_FULL, HELD_RECORDS, LEADERLESS, STORAGE_FAILED, describe_certificate, describe_skew,
    fold_gauge, is_skewed, without_advice,
};
use crate::space::{has_room_to_drain, used_percent};
use crate::upgrade::is_too_old;
use serde::Serialize;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use treering_client::proto::{AutoscaleStatus, KeyspaceStatus, NodeStatus, StatusResponse};

/// A disk counts as nearly full once this percentage of the available space is used.
const DISK_WARNING_PERCENT: u64 = 90;
/// A title names at most this many nodes.
const NAMED_NODE_COUNT_MAX: usize = 5;
const RESTART_COMMAND: &str = "systemctl restart treering";
const LOG_COMMAND: &str = "journalctl -u treering -n 100";
/// The name of the cluster that `treering demo` runs.
pub const DEMO_CLUSTER: &str = "demo";

/// How urgent a problem is. The more urgent value sorts first.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Severity {
    /// Some requests or metadata changes fail.
    Critical,
    /// The cluster serves requests, but needs an operator.
    Warning,
}

/// One kind of fault, on all the nodes that have it.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Problem {
    /// How urgent the problem is.
    pub severity: Severity,
    /// A sentence that names the fault and its nodes.
    pub title: String,
    /// Sentences about the effect on the cluster.
    pub effects: Vec<String>,
    /// What each node reports. `treering status` prints these under the rows of the nodes.
    pub reports: Vec<String>,
    /// Alternatives, the most common one first.
    pub remedies: Vec<Remedy>,
}

/// A command, and the purpose for which to run it.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Remedy {
    /// When and where to run the command.
    pub purpose: String,
    /// A shell command.
    pub command: String,
}

fn remedy(purpose: impl Into<String>, command: impl Into<String>) -> Remedy {
    Remedy { purpose: purpose.into(), command: command.into() }
}

/// Returns true if a node reports a fault or has a wrong clock.
pub fn is_degraded(node: &NodeStatus) -> bool {
    !node.trouble.is_empty() || is_skewed(node.clock_skew_ms)
}

/// Names the state of a node that holds `replica_count` tablet replicas. Faults are in uppercase.
pub fn node_state(node: &NodeStatus, replica_count: usize) -> &'static str {
    match node.weight {
        _ if node.is_down => "DOWN",
        _ if is_degraded(node) => "DEGRADED",
        _ if is_drained(node, replica_count) => "drained",
        0 => "draining",
        _ => "up",
    }
}

fn is_drained(node: &NodeStatus, replica_count: usize) -> bool {
    node.weight == 0 && replica_count == 0 && fold_gauge(node, HELD_RECORDS, u64::max) == 0
}

fn down_nodes(status: &StatusResponse) -> BTreeSet<u64> {
    status.nodes.iter().filter(|node| node.is_down).map(|node| node.id).collect()
}

/// Describes for how long a node has been down, and the rebuild of its replicas.
pub fn describe_absence(status: &StatusResponse, node: &NodeStatus) -> Option<String> {
    let rebuild = node.rebuild.as_ref()?;
    let mut keyspaces = keyspaces_on(status, node.id);
    let progress = match rebuild.starts_in_s {
        _ if !node.is_down => "has returned, and takes its share back within 10 s".to_owned(),
        _ if keyspaces.clone().next().is_none() => "it has no replicas".to_owned(),
        _ if !has_voter_majority(status) => {
            "its replicas are not rebuilt: the cluster metadata has no leader".to_owned()
        }
        _ if !rebuild.obstacle.is_empty() => {
            let extent = if rebuild.has_started { "all " } else { "" };
            format!("its replicas are not {extent}rebuilt: {}", rebuild.obstacle)
        }
        Some(seconds) => format!("its rebuild starts in {}", format_duration(seconds)),
        None if keyspaces.any(|it| it.moves_left > 0) => {
            "its replicas are being rebuilt".to_owned()
        }
        None => "its replicas are not rebuilt: rebalancing was stopped".to_owned(),
    };
    match node.down_s.filter(|_| node.is_down) {
        Some(seconds) => Some(format!("down for {}; {progress}", format_duration(seconds))),
        None => (rebuild.has_started && !node.is_down).then_some(progress),
    }
}

/// Describes the live nodes that `node` cannot reach directly, if there are any.
pub fn describe_links(status: &StatusResponse, node: &NodeStatus) -> Option<String> {
    let describe = |ids: &[u64], manner: &str| {
        let is_live = |id: &u64| status.nodes.iter().any(|it| it.id == *id && !it.is_down);
        let ids: Vec<u64> = ids.iter().copied().filter(is_live).collect();
        (!ids.is_empty()).then(|| title(ids.into_iter(), manner, manner).to_lowercase())
    };
    let parts = [
        describe(&node.unreachable, "not at all"),
        describe(&node.relayed, "only through another node"),
    ];
    let parts: Vec<String> = parts.into_iter().flatten().collect();
    (!parts.is_empty()).then(|| format!("reaches {}", parts.join(", and ")))
}

/// Returns the problems of the cluster, the most urgent first. A healthy cluster has none.
pub fn diagnose(status: &StatusResponse) -> Vec<Problem> {
    let checks = [
        outdated_binaries,
        outage,
        missing_leader,
        faults,
        broken_links,
        full_disks,
        overload,
        clock_skew,
        certificates,
        archive,
    ];
    let mut problems: Vec<Problem> = checks.iter().filter_map(|check| check(status)).collect();
    problems.sort_by_key(|problem| problem.severity);
    problems
}

/// Returns the failure that the autoscaler is retrying, if there is one.
pub fn diagnose_autoscaler(status: &AutoscaleStatus) -> Option<Problem> {
    (!status.problem.is_empty()).then(|| Problem {
        severity: Severity::Warning,
        title: "The autoscaler is retrying after a failure".to_owned(),
        effects: Vec::new(),
        reports: vec![status.problem.clone()],
        remedies: vec![
            remedy("Show its step and its history", "treering autoscale status"),
            remedy("Stop it until the cause is fixed", "treering autoscale off"),
        ],
    })
}

fn outage(status: &StatusResponse) -> Option<Problem> {
    let down = down_nodes(status);
    let first = *down.first()?;
    let availability = Availability::of(status);
    let mut effects: Vec<String> =
        status.keyspaces.iter().filter_map(|it| describe_outage(it, &availability)).collect();
    let severity = if effects.is_empty() { Severity::Warning } else { Severity::Critical };
    if effects.is_empty() {
        let text = match status.keyspaces.iter().all(|it| availability.under_replicated(it) == 0) {
            true => "Every tablet has all of its replicas.",
            false => {
                "Every tablet still has a majority of its replicas. A node receives the writes \
                 that it missed when it returns."
            }
        };
        effects.push(text.to_owned());
    }
    let title = title(down.iter().copied(), "is down", "are down");
    let reports = status.nodes.iter().filter(|node| node.is_down);
    let reports =
        reports.filter_map(|it| Some(format!("Node {}: {}", it.id, describe_absence(status, it)?)));
    let mut problem =
        Problem { severity, title, effects, reports: reports.collect(), remedies: vec![] };
    if status.nodes.iter().all(|node| !node.is_down || is_too_old(status, node)) {
        // `outdated_binaries` has the remedy.
        return Some(problem);
    }
    if let Some(flags) = demo_flags(status) {
        let restart = |id| {
            remedy(format!("Start node {id} again"), format!("treering demo restart {id}{flags}"))
        };
        problem.remedies.extend(down.iter().map(restart));
        return Some(problem);
    }
    let purpose = match down.len() {
        1 => format!("Start node {first} again. With systemd, run on its host"),
        _ => "Start the nodes again. With systemd, run on each host".to_owned(),
    };
    problem.remedies.push(remedy(purpose, RESTART_COMMAND));
    let is_in_maintenance =
        |id: &u64| status.nodes.iter().any(|node| node.id == *id && node.is_in_maintenance);
    if let Some(id) = down.iter().copied().find(is_in_maintenance) {
        let command = format!("treering node maintenance {id} off");
        problem.remedies.push(remedy(format!("Then end the maintenance of node {id}"), command));
    }
    // Replacements and removals need the metadata majority, which `missing_leader` covers.
    let lost = down.iter().copied().find(|id| !is_in_maintenance(id));
    if let Some(lost) = lost.filter(|_| has_voter_majority(status)) {
        problem.remedies.extend(remedies_for_loss(status, &down, lost));
    }
    Some(problem)
}

/// Describes the requests to `keyspace` that fail.
fn describe_outage(keyspace: &KeyspaceStatus, availability: &Availability) -> Option<String> {
    let (name, total) = (&keyspace.name, keyspace.tablets.len());
    if keyspace.engine == "local" {
        return Some(format!("The entries of \"{name}\" on a node that is down are unavailable."));
    }
    let (count, dead_count) =
        (availability.unavailable(keyspace), availability.unreadable(keyspace));
    let effect = match keyspace.sloppy {
        true => "only sloppy quorums can serve them",
        false => "requests that need a majority fail",
    };
    let mut text =
        format!("{count} of {total} tablets of \"{name}\" lack a majority, so {effect}.");
    if dead_count > 0 {
        text +=
            &format!(" {dead_count} of them have no live replica, so their data is unreadable.");
    }
    (count > 0).then_some(text)
}

/// Returns the flags that select this cluster in `treering demo`, or `None` if it is no demo.
fn demo_flags(status: &StatusResponse) -> Option<String> {
    let first = status.nodes.iter().find(|node| node.id == 1 && status.cluster == DEMO_CLUSTER)?;
    let address = first.address.parse().ok().filter(|it: &SocketAddr| it.ip().is_loopback())?;
    Some(match first.address.as_str() {
        "127.0.0.1:4200" => String::new(),
        _ => format!(" --host {} --port {}", address.ip(), address.port()),
    })
}

/// Returns the alternatives for the case that the node `lost`, one of `down`, never returns.
fn remedies_for_loss(status: &StatusResponse, down: &BTreeSet<u64>, lost: u64) -> Vec<Remedy> {
    let availability = Availability::of(status);
    let unavailable = || status.keyspaces.iter().filter(|it| availability.unavailable(it) > 0);
    if unavailable().any(|keyspace| keyspace.engine == "raft") {
        return vec![plan_recovery(down)];
    }
    let location = location_flags(status, lost);
    let mut remedies = vec![remedy(
        format!(
            "If node {lost} is lost for good, start a replacement with its settings and an empty \
             directory"
        ),
        format!("treering serve --join {} --replace {lost}{location}", seed(status)),
    )];
    let fits_without_it = |keyspace: &KeyspaceStatus| {
        let rest = || status.nodes.iter().filter(|node| node.id != lost && node.weight > 0);
        let fits_in = |(name, count): (&String, &u32)| {
            rest().filter(|node| node.datacenter == *name).count() >= *count as usize
        };
        rest().count() >= keyspace.replicas as usize && keyspace.datacenters.iter().all(fits_in)
    };
    if status.keyspaces.iter().all(fits_without_it) {
        let command = format!("treering node remove {lost} --dead");
        let purpose = match keyspaces_on(status, lost).next() {
            Some(_) => "Or remove it, and let the others rebuild its replicas",
            None => "Or remove it",
        };
        remedies.push(remedy(purpose, command));
    }
    let has_last_copies =
        |it: &KeyspaceStatus| it.engine == "local" || availability.unreadable(it) > 0;
    let warning = if status.keyspaces.iter().any(has_last_copies) {
        " (this discards data that no live node has)"
    } else if unavailable().next().is_some() {
        " (this can lose acknowledged writes)"
    } else {
        " (this loses writes at level ONE or ANY that only it has)"
    };
    remedies.iter_mut().for_each(|it| it.purpose += warning);
    remedies
}

fn plan_recovery(down: &BTreeSet<u64>) -> Remedy {
    let ids: Vec<String> = down.iter().map(u64::to_string).collect();
    remedy(
        "If the nodes that are down are lost for good, see what a recovery would lose",
        format!("treering recover --dead {} --dry-run", ids.join(",")),
    )
}

fn has_voter_majority(status: &StatusResponse) -> bool {
    let voters = || status.nodes.iter().filter(|node| node.is_voter);
    2 * voters().filter(|node| !node.is_down).count() > voters().count()
}

fn missing_leader(status: &StatusResponse) -> Option<Problem> {
    let down = down_nodes(status);
    let (severity, cause, remedy) = match has_voter_majority(status) || down.is_empty() {
        true if status.leader != 0 => return None,
        true => (
            Severity::Warning,
            "A majority of the voters is up, so an election should end within seconds.",
            remedy("If this lasts, compare the views of the nodes", "treering status"),
        ),
        false => (Severity::Critical, "A majority of the voters is down.", plan_recovery(&down)),
    };
    Some(Problem {
        severity,
        title: "The cluster metadata has no leader".to_owned(),
        effects: vec![format!("Nodes and keyspaces cannot be changed. {cause}")],
        reports: Vec::new(),
        remedies: vec![remedy],
    })
}

fn faults(status: &StatusResponse) -> Option<Problem> {
    let describe = |node: &NodeStatus| {
        (!node.trouble.is_empty()).then(|| without_advice(&node.trouble).to_owned())
    };
    let (mut problem, _) = on_live_nodes(status, ["is degraded", "are degraded"], describe)?;
    // A fault arrives as text, which starts with the fixed part of its message.
    let find = |start: &str| {
        status.nodes.iter().find(|node| node.trouble.starts_with(start)).map(|node| node.id)
    };
    if let Some(id) = find(DISK_FULL) {
        problem.remedies.extend(make_room(status, id));
    }
    if let Some(id) = find(STORAGE_FAILED) {
        let purpose = format!("Restart node {id}. With systemd, run on its host");
        problem.remedies.push(remedy(purpose, RESTART_COMMAND));
    }
    // Replicas that lack a leader during an outage need only the remedies of that.
    let is_explained =
        |it: &NodeStatus| it.trouble.is_empty() || it.trouble.starts_with(LEADERLESS);
    if down_nodes(status).is_empty() || !status.nodes.iter().all(is_explained) {
        let purpose = "Read the log of a degraded node. With systemd, run on its host";
        problem.remedies.push(remedy(purpose, LOG_COMMAND));
    }
    Some(problem)
}

fn broken_links(status: &StatusResponse) -> Option<Problem> {
    let predicates = ["cannot reach all other nodes directly"; 2];
    let (problem, first) = on_live_nodes(status, predicates, |node| describe_links(status, node))?;
    let purpose = format!(
        "Check the routes and firewalls between the peer ports. Node {first} logs the changes"
    );
    Some(Problem { remedies: vec![remedy(purpose, LOG_COMMAND)], ..problem })
}

fn certificates(status: &StatusResponse) -> Option<Problem> {
    let describe = |node: &NodeStatus| describe_certificate(node.certificate_left_s?);
    let predicates = ["needs a new certificate", "need new certificates"];
    let (mut problem, _) = on_live_nodes(status, predicates, describe)?;
    if status.nodes.iter().any(|node| node.certificate_left_s.is_some_and(i64::is_negative)) {
        problem.severity = Severity::Critical;
        problem
            .effects
            .push("New connections to a node with an expired certificate fail.".to_owned());
    }
    let purpose = "Replace the files, which a node reloads within 10 s. To see when one expires";
    Some(Problem {
        remedies: vec![remedy(purpose, "openssl x509 -noout -enddate -in FILE")],
        ..problem
    })
}

fn archive(status: &StatusResponse) -> Option<Problem> {
    let archive = status.archive.as_ref().filter(|it| !it.problems.is_empty())?;
    let purpose = "Check the target, and the nodes' access to it. To see what can be restored";
    Some(Problem {
        severity: Severity::Warning,
        title: "The archive needs attention".to_owned(),
        effects: archive.problems.clone(),
        reports: Vec::new(),
        remedies: vec![remedy(purpose, "treering archive status")],
    })
}

fn make_room(status: &StatusResponse, id: u64) -> Vec<Remedy> {
    let holds_data = |it: &NodeStatus| !is_drained(it, keyspaces_on(status, it.id).count());
    if status.nodes.iter().any(|it| it.id == id && !holds_data(it)) {
        // Other files can leave a node too little space even for deletes.
        let mut purpose =
            format!("Node {id} is drained. If this lasts, free space on it, or remove it");
        if status.keyspaces.iter().any(|it| it.engine == "local") {
            purpose += " (this discards its entries of local keyspaces)";
        }
        return vec![remedy(purpose, format!("treering node remove {id}"))];
    }
    let mut remedies = vec![match has_room_to_drain(status, id) {
        true => remedy(
            format!("Free space on node {id}, or move its data to the other nodes"),
            format!("treering node drain {id}"),
        ),
        false => remedy(
            format!(
                "Too few nodes have room for the data of node {id}. If this lasts, free space or \
                 add a node"
            ),
            format!("treering serve --join {}", seed(status)),
        ),
    }];
    let mut draining = status.nodes.iter().filter(|it| it.weight == 0 && holds_data(it));
    if let Some(NodeStatus { id, .. }) = draining.find(|it| !has_room_to_drain(status, it.id)) {
        let purpose = format!(
            "The drain of node {id} may lack the room to finish. To cancel it, restore the node's \
             weight, which is 100 by default"
        );
        remedies.push(remedy(purpose, format!("treering node set-weight {id} 100")));
    }
    remedies
}

fn full_disks(status: &StatusResponse) -> Option<Problem> {
    let describe = |node: &NodeStatus| {
        let percent = used_percent(node);
        (node.trouble.is_empty() && percent >= DISK_WARNING_PERCENT)
            .then(|| format!("uses {percent}% of its disk space"))
    };
    let predicates = ["is running out of disk space", "are running out of disk space"];
    let (problem, first) = on_live_nodes(status, predicates, describe)?;
    Some(Problem { remedies: make_room(status, first), ..problem })
}

fn overload(status: &StatusResponse) -> Option<Problem> {
    let describe = |node: &NodeStatus| {
        let rate = node.load.as_ref()?.rejected_per_s;
        (rate > 0).then(|| format!("rejects {rate} requests/s"))
    };
    let (problem, _) = on_live_nodes(status, ["is overloaded", "are overloaded"], describe)?;
    let command = format!("treering serve --join {}", seed(status));
    Some(Problem { remedies: vec![remedy("Reduce the load, or add a node", command)], ..problem })
}

fn outdated_binaries(status: &StatusResponse) -> Option<Problem> {
    let outdated = || status.nodes.iter().filter(|it| is_too_old(status, it)).map(|it| it.id);
    let first = outdated().next()?;
    let purpose = format!("Install the new release on node {first}, and restart it");
    Some(Problem {
        severity: Severity::Warning,
        title: title(outdated(), "runs too old a release", "run too old a release"),
        effects: vec!["The upgrade is finalized, so that release counts as down.".to_owned()],
        reports: Vec::new(),
        remedies: vec![remedy(purpose, RESTART_COMMAND)],
    })
}

fn clock_skew(status: &StatusResponse) -> Option<Problem> {
    let describe = |node: &NodeStatus| {
        let skew_ms = node.clock_skew_ms;
        is_skewed(skew_ms).then(|| format!("clock is {}", describe_skew(skew_ms)))
    };
    let predicates = ["has a wrong clock", "have wrong clocks"];
    let (problem, first) = on_live_nodes(status, predicates, describe)?;
    let purpose = format!("Check the time synchronization on the host of node {first}");
    Some(Problem { remedies: vec![remedy(purpose, "timedatectl status")], ..problem })
}

/// Returns a warning without remedies about the live nodes for which `describe` returns a text,
/// and the ID of the first one.
fn on_live_nodes(
    status: &StatusResponse,
    [singular, plural]: [&str; 2],
    describe: impl Fn(&NodeStatus) -> Option<String>,
) -> Option<(Problem, u64)> {
    let live = status.nodes.iter().filter(|node| !node.is_down);
    let found: Vec<_> = live.filter_map(|node| Some((node.id, describe(node)?))).collect();
    let &(first, _) = found.first()?;
    let problem = Problem {
        severity: Severity::Warning,
        title: title(found.iter().map(|(id, _)| *id), singular, plural),
        effects: Vec::new(),
        reports: found.iter().map(|(id, text)| format!("Node {id}: {text}")).collect(),
        remedies: Vec::new(),
    };
    Some((problem, first))
}

/// Returns a sentence such as "Node 3 is down" or "Nodes 1, 2 and 3 are down".
fn title(ids: impl Iterator<Item = u64>, singular: &str, plural: &str) -> String {
    let ids: Vec<String> = ids.map(|id| id.to_string()).collect();
    match &ids[..] {
        [id] => format!("Node {id} {singular}"),
        [others @ .., last] if ids.len() <= NAMED_NODE_COUNT_MAX => {
            format!("Nodes {} and {last} {plural}", others.join(", "))
        }
        _ => format!("{} nodes {plural}", ids.len()),
    }
}

/// Returns `text` as one word for a shell, or `None` if it has unusual characters.
fn shell_word(text: &str) -> Option<String> {
    let is_plain = text.starts_with(|it: char| it.is_ascii_alphanumeric() || it == '[')
        && text.chars().all(|it| it.is_ascii_alphanumeric() || ".:-_[]".contains(it));
    is_plain.then(|| if text.contains(['[', ']']) { format!("'{text}'") } else { text.to_owned() })
}

/// Returns the peer address of a live node, or a placeholder.
fn seed(status: &StatusResponse) -> String {
    let mut live = status.nodes.iter().filter(|node| !node.is_down);
    live.find_map(|node| shell_word(&node.peer_address)).unwrap_or_else(|| "HOST:PORT".to_owned())
}

/// Returns the flags that place a new node in the datacenter and the rack of the node `id`.
fn location_flags(status: &StatusResponse, id: u64) -> String {
    let nodes = status.nodes.iter().filter(|node| node.id == id);
    let names = nodes.flat_map(|node| [("datacenter", &node.datacenter), ("rack", &node.rack)]);
    let flag = |(flag, name): (&str, &String)| {
        format!(" --{flag} {}", shell_word(name).unwrap_or_else(|| flag.to_uppercase()))
    };
    names.filter(|(_, name)| !name.is_empty()).map(flag).collect()
}

#[cfg(test)]
mod tests;
