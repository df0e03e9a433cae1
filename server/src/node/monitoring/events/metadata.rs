//! Derives events from the changes of the metadata.

use super::event::{Event, format_ids};
use crate::base::text::escape;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use treering_meta::MetaState;
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::cluster::Cluster;
use treering_replication::placement::{NodeSpec, ReplicationFactor};

/// Derives events from successive states of the metadata.
pub(super) struct MetadataLog {
    last: Arc<MetaState>,
    rebalancing_since: Option<Duration>,
    splitting_since: BTreeMap<KeyspaceId, Duration>,
    /// Nodes with weight 0 that still hold replicas.
    draining: BTreeSet<NodeId>,
}

impl MetadataLog {
    pub(super) fn start(
        node: NodeId,
        state: Arc<MetaState>,
        now: Duration,
    ) -> (MetadataLog, Vec<Event>) {
        let cluster = &state.cluster;
        let mut lines = vec![format!(
            "this is node {} of cluster \"{}\" (nodes: {})",
            node.0,
            escape(&state.name),
            format_ids(cluster.nodes().map(|node| node.id))
        )];
        let draining = cluster.nodes().filter(|node| node.weight == 0).map(|node| node.id);
        let draining = draining.filter(|node| holds_replicas(cluster, *node)).collect();
        let splitting = cluster.keyspaces().filter(|(_, keyspace)| keyspace.is_splitting());
        let splitting_since = splitting.map(|(id, _)| (id, now)).collect();
        let mut log =
            MetadataLog { last: state, rebalancing_since: None, splitting_since, draining };
        log.rebalancing_changes(now, &mut lines);
        (log, lines.into_iter().map(Event::Info).collect())
    }

    pub(super) fn observe(&mut self, state: Arc<MetaState>, now: Duration) -> Vec<Event> {
        let (old, mut lines) = (std::mem::replace(&mut self.last, state), Vec::new());
        membership_changes(&old, &self.last, &mut lines);
        self.node_changes(&old, &mut lines);
        keyspace_changes(&old.cluster, &self.last.cluster, &mut lines);
        self.split_changes(&old.cluster, now, &mut lines);
        healing_changes(&old.cluster, &self.last.cluster, &mut lines);
        self.rebalancing_changes(now, &mut lines);
        lines.into_iter().map(Event::Info).collect()
    }

    /// Reports changes of weight, location and address.
    fn node_changes(&mut self, old: &MetaState, lines: &mut Vec<String>) {
        for node in self.last.cluster.nodes() {
            let (Some(old_node), id) = (old.cluster.node(node.id), node.id.0) else { continue };
            if old_node.weight != node.weight && node.weight == 0 {
                self.draining.insert(node.id);
                lines.push(format!("node {id} is draining"));
            } else if old_node.weight != node.weight {
                self.draining.remove(&node.id);
                let (from, to) = (old_node.weight, node.weight);
                lines.push(format!("node {id} changed its weight from {from} to {to}"));
            }
            if (&old_node.datacenter, &old_node.rack) != (&node.datacenter, &node.rack) {
                lines.push(format!("node {id} is now in {}", format_location(node)));
            }
            if old.addresses.get(&node.id) != self.last.addresses.get(&node.id) {
                lines.push(format!("node {id} is now at {}", format_address(&self.last, node.id)));
            }
        }
    }

    /// Reports the start and end of splits, and whether they are automatic.
    fn split_changes(&mut self, old: &Cluster, now: Duration, lines: &mut Vec<String>) {
        let cluster = &self.last.cluster;
        self.splitting_since.retain(|id, _| cluster.keyspace(*id).is_ok());
        for (id, keyspace) in cluster.keyspaces() {
            let name = escape(&keyspace.settings().name);
            let mut report = |text: &str| lines.push(format!("keyspace \"{name}\" {text}"));
            let (old, first) = (old.keyspace(id).ok(), keyspace.first_tablets());
            match (old.map(|it| it.splits_automatically()), keyspace.splits_automatically()) {
                (Some(false), true) => report("splits automatically"),
                (Some(true), false) => report("no longer splits automatically"),
                _ => {}
            }
            let from = old.map_or(first, |it| it.settings().tablets).count();
            let to = keyspace.target_tablets().count();
            if to > from && old.is_none_or(|it| it.target_tablets().count() != to) {
                self.splitting_since.entry(id).or_insert(now);
                report(&format!("will split from {from} to {to} tablets"));
            }
            if !keyspace.is_splitting()
                && let Some(since) = self.splitting_since.remove(&id)
            {
                let seconds = now.saturating_sub(since).as_secs_f64();
                report(&format!("has {to} tablets after {seconds:.1} s"));
            }
        }
    }

    /// Reports the start and end of rebalancing, and completed drains.
    fn rebalancing_changes(&mut self, now: Duration, lines: &mut Vec<String>) {
        let cluster = &self.last.cluster;
        let mut pending_counts = cluster.keyspaces().map(|(_, keyspace)| keyspace.moves_left());
        match self.rebalancing_since {
            None => {
                let count: usize = pending_counts.sum();
                if count > 0 {
                    self.rebalancing_since = Some(now);
                    lines.push(format!("rebalancing started (tablets to move: {count})"));
                }
            }
            Some(since) if pending_counts.all(|count| count == 0) => {
                self.rebalancing_since = None;
                let seconds = now.saturating_sub(since).as_secs_f64();
                lines.push(format!("rebalancing finished after {seconds:.1} s"));
            }
            Some(_) => {}
        }
        self.draining.retain(|node| {
            let is_drained = !holds_replicas(cluster, *node);
            if is_drained && cluster.node(*node).is_some() {
                lines.push(format!("node {} is drained and can be removed", node.0));
            }
            !is_drained
        });
    }
}

/// Reports joins, removals and replacements. A replacement adds and removes a node in one entry.
fn membership_changes(old: &MetaState, new: &MetaState, lines: &mut Vec<String>) {
    let added: Vec<&NodeSpec> =
        new.cluster.nodes().filter(|node| old.cluster.node(node.id).is_none()).collect();
    let removed: Vec<&NodeSpec> =
        old.cluster.nodes().filter(|node| new.cluster.node(node.id).is_none()).collect();
    let details = |node: &NodeSpec| {
        format!(
            "at {} in {} with weight {}",
            format_address(new, node.id),
            format_location(node),
            node.weight
        )
    };
    if let ([node], [replaced]) = (&added[..], &removed[..]) {
        return lines.push(format!(
            "node {} replaced node {} {}",
            node.id.0,
            replaced.id.0,
            details(node)
        ));
    }
    lines.extend(added.iter().map(|node| format!("node {} joined {}", node.id.0, details(node))));
    lines.extend(removed.iter().map(|node| format!("node {} was removed", node.id.0)));
}

fn keyspace_changes(old: &Cluster, new: &Cluster, lines: &mut Vec<String>) {
    for (_, keyspace) in old.keyspaces().filter(|(id, _)| new.keyspace(*id).is_err()) {
        lines.push(format!("keyspace \"{}\" was dropped", escape(&keyspace.settings().name)));
    }
    for (id, keyspace) in new.keyspaces() {
        let settings = keyspace.settings();
        let name = escape(&settings.name);
        match old.keyspace(id) {
            Err(_) => lines.push(format!(
                "keyspace \"{name}\" was created (replication factor: {}, tablets: {})",
                format_factor(&settings.factor),
                keyspace.first_tablets().count()
            )),
            Ok(old_keyspace) if old_keyspace.settings().factor != settings.factor => {
                lines.push(format!(
                    "keyspace \"{name}\" changed its replication factor from {} to {}",
                    format_factor(&old_keyspace.settings().factor),
                    format_factor(&settings.factor)
                ))
            }
            Ok(_) => {}
        }
        let retention = keyspace.change_retention();
        if retention != old.keyspace(id).ok().and_then(|it| it.change_retention()) {
            lines.push(match retention.map(|it| it.keep_ms.div_ceil(1000)) {
                Some(keep_s) => format!("keyspace \"{name}\" keeps its changes for {keep_s} s"),
                None => format!("keyspace \"{name}\" no longer keeps its changes"),
            });
        }
    }
}

fn healing_changes(old: &Cluster, new: &Cluster, lines: &mut Vec<String>) {
    let excluded = [old, new].map(Cluster::excluded);
    let has_new_factor = new.keyspaces().any(|(id, keyspace)| {
        old.keyspace(id).is_ok_and(|it| it.settings().factor != keyspace.settings().factor)
    });
    for node in new.nodes().map(|node| node.id) {
        let exclusion = match excluded.each_ref().map(|nodes| nodes.contains(&node)) {
            [false, true] if has_new_factor => {
                Some("is down, so the lower factor drops its replicas")
            }
            [false, true] => Some("stays down, so the other nodes rebuild its replicas"),
            [true, false] => Some("takes its share of the replicas back"),
            [true, true] if holds_replicas(old, node) && !holds_replicas(new, node) => {
                Some("has no replicas any more")
            }
            _ => None,
        };
        let maintenance = match [old, new].map(|cluster| cluster.maintenance().contains(&node)) {
            [false, true] => Some("is in maintenance"),
            [true, false] => Some("is no longer in maintenance"),
            _ => None,
        };
        lines.extend(
            exclusion.into_iter().chain(maintenance).map(|it| format!("node {} {it}", node.0)),
        );
    }
}

fn holds_replicas(cluster: &Cluster, node: NodeId) -> bool {
    cluster.keyspaces().any(|(_, keyspace)| keyspace.is_held_by(node))
}

fn format_address(state: &MetaState, node: NodeId) -> String {
    escape(state.addresses.get(&node).map_or("", |address| &address.client)).to_string()
}

fn format_location(node: &NodeSpec) -> String {
    format!("{}/{}", escape(&node.datacenter), escape(&node.rack))
}

fn format_factor(factor: &ReplicationFactor) -> String {
    match factor {
        ReplicationFactor::Total(count) => count.to_string(),
        ReplicationFactor::PerDatacenter(counts) => {
            let counts = counts.iter().map(|(name, count)| format!("{}={count}", escape(name)));
            counts.collect::<Vec<_>>().join(",")
        }
    }
}
