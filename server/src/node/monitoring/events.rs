//! The event log: one line for each change that an operator needs to know about.
//!
//! Events are the differences between successive observations of the metadata, the failure
//! detector and the storage engine. Every node logs what it observes, so any one log shows the
//! history of the cluster while that node was running.

use super::health::StorageFault;
use crate::base::clock::Clock;
use crate::base::text::escape;
use crate::driver::Driver;
use crate::meta::{Meta, MetaState};
use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;
use std::sync::Arc;
use std::time::Duration;
use treering_cli::status::health::{describe_skew, is_skewed};
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::Cluster;
use treering_replication::membership::SKEW_MAX_MS;
use treering_replication::placement::{NodeSpec, ReplicationFactor};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A node that has just started reports the absence of a leader only after this long.
const ELECTION_GRACE: Duration = Duration::from_secs(10);

/// Logs the events of the cluster and of this node until the node shuts down.
pub async fn log_events(meta: Meta, driver: Arc<Driver>, clock: Clock) {
    tokio::join!(
        log_metadata_events(&meta, driver.inspect(|node| node.id()), clock),
        log_health_events(&meta, driver, clock)
    );
}

async fn log_metadata_events(meta: &Meta, node: NodeId, clock: Clock) {
    let mut states = meta.watch();
    // A new node replays the Raft log from before it joined. Do not log those changes as events.
    let first_state = states.wait_for(|state| state.cluster.node(node).is_some()).await;
    let Ok(first_state) = first_state.map(|state| Arc::clone(&state)) else { return };
    let (mut log, events) = MetadataLog::start(node, first_state, clock.elapsed());
    events.iter().for_each(Event::log);
    while states.changed().await.is_ok() {
        let state = Arc::clone(&states.borrow_and_update());
        log.observe(state, clock.elapsed()).iter().for_each(Event::log);
    }
}

async fn log_health_events(meta: &Meta, driver: Arc<Driver>, clock: Clock) {
    let (mut log, started_at) = (HealthLog::default(), clock.elapsed());
    // A strong reference would keep the driver's threads alive after the shutdown.
    let weak_driver = Arc::downgrade(&driver);
    drop(driver);
    while let Some(driver) = weak_driver.upgrade() {
        let meta = meta.clone();
        // The storage engine's health report may have to wait for a manifest write.
        let observing = tokio::task::spawn_blocking(move || {
            let health = Health::observe(&meta, &driver);
            (!driver.is_draining()).then_some(health)
        });
        let Ok(Some(health)) = observing.await else { return };
        log.observe(health, clock.elapsed() - started_at).iter().for_each(Event::log);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A line of the log. User text in it is already escaped.
#[derive(Debug, Eq, PartialEq)]
enum Event {
    Info(String),
    Warn(String),
    Error(String),
}

impl Event {
    fn log(&self) {
        match self {
            Event::Info(line) => tracing::info!("{line}"),
            Event::Warn(line) => tracing::warn!("{line}"),
            Event::Error(line) => tracing::error!("{line}"),
        }
    }
}

/// Derives events from successive states of the metadata.
struct MetadataLog {
    last: Arc<MetaState>,
    rebalancing_since: Option<Duration>,
    /// Nodes with weight 0 that still hold replicas.
    draining: BTreeSet<NodeId>,
}

impl MetadataLog {
    fn start(node: NodeId, state: Arc<MetaState>, now: Duration) -> (MetadataLog, Vec<Event>) {
        let cluster = &state.cluster;
        let mut lines = vec![format!(
            "this is node {} of cluster \"{}\" (nodes: {})",
            node.0,
            escape(&state.name),
            format_ids(cluster.nodes().map(|node| node.id))
        )];
        let draining = cluster.nodes().filter(|node| node.weight == 0).map(|node| node.id);
        let draining = draining.filter(|node| holds_replicas(cluster, *node)).collect();
        let mut log = MetadataLog { last: state, rebalancing_since: None, draining };
        log.rebalancing_changes(now, &mut lines);
        (log, lines.into_iter().map(Event::Info).collect())
    }

    fn observe(&mut self, state: Arc<MetaState>, now: Duration) -> Vec<Event> {
        let (old, mut lines) = (std::mem::replace(&mut self.last, state), Vec::new());
        membership_changes(&old, &self.last, &mut lines);
        self.node_changes(&old, &mut lines);
        keyspace_changes(&old.cluster, &self.last.cluster, &mut lines);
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
                keyspace.tablets().count()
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

fn format_ids(nodes: impl IntoIterator<Item = NodeId>) -> String {
    nodes.into_iter().map(|node| node.0.to_string()).collect::<Vec<_>>().join(", ")
}

/// The conditions that change without an entry in the metadata log.
#[derive(Clone, Debug, Default)]
struct Health {
    nodes: BTreeSet<NodeId>,
    leader: Option<NodeId>,
    voters: BTreeSet<NodeId>,
    down: BTreeSet<NodeId>,
    clock_skews_ms: BTreeMap<NodeId, i64>,
    storage: Option<StorageFault>,
}

impl Health {
    fn observe(meta: &Meta, driver: &Driver) -> Health {
        let storage = StorageFault::of(&driver.store().db().health());
        let (nodes, down) = driver.inspect(|node| {
            (node.cluster().nodes().map(|node| node.id).collect(), node.down().collect())
        });
        let (leader, voters) = meta.leader_and_voters();
        let (voters, clock_skews_ms) = (voters.into_iter().collect(), driver.clock_skews_ms());
        Health { nodes, leader, voters, down, clock_skews_ms, storage }
    }
}

/// Derives events from successive observations of [`Health`].
#[derive(Default)]
struct HealthLog {
    last: Health,
    /// Whether the current absence of a leader has been logged.
    is_leaderless: bool,
    /// Nodes whose clock has been logged as wrong.
    skewed: BTreeSet<NodeId>,
}

impl HealthLog {
    fn observe(&mut self, health: Health, uptime: Duration) -> Vec<Event> {
        let (old, mut events) = (std::mem::replace(&mut self.last, health), Vec::new());
        let new = &self.last;
        for node in new.down.difference(&old.down) {
            events.push(Event::Warn(format!("node {} is down", node.0)));
        }
        for node in old.down.difference(&new.down).filter(|node| new.nodes.contains(node)) {
            events.push(Event::Info(format!("node {} is up", node.0)));
        }
        if new.voters != old.voters {
            let voters = format_ids(new.voters.iter().copied());
            events.push(Event::Info(format!("metadata voters: {voters}")));
        }
        // The storage engine reports a new error on each retry. Log only a change in the kind of
        // fault.
        if new.storage.as_ref().map(discriminant) != old.storage.as_ref().map(discriminant) {
            events.push(match (&old.storage, &new.storage) {
                (_, Some(fault)) => Event::Error(escape(&fault.to_string()).to_string()),
                (Some(StorageFault::DiskFull), None) => {
                    Event::Info("disk space recovered: writes are accepted again".to_owned())
                }
                (_, None) => Event::Info("the storage engine has recovered".to_owned()),
            });
        }
        events.extend(self.leader_change(old.leader, uptime));
        self.skew_changes(&mut events);
        events
    }

    fn leader_change(&mut self, old: Option<NodeId>, uptime: Duration) -> Option<Event> {
        if let Some(leader) = self.last.leader {
            self.is_leaderless = false;
            let line = format!("node {} is the metadata leader", leader.0);
            return (old != Some(leader)).then_some(Event::Info(line));
        }
        if self.is_leaderless || old.is_none() && uptime < ELECTION_GRACE {
            return None;
        }
        self.is_leaderless = true;
        Some(Event::Warn(format!(
            "no metadata leader: nodes and keyspaces cannot be changed until a majority of the \
             voters ({}) elects one",
            format_ids(self.last.voters.iter().copied())
        )))
    }

    fn skew_changes(&mut self, events: &mut Vec<Event>) {
        self.skewed.retain(|node| self.last.nodes.contains(node));
        for (&node, &skew_ms) in &self.last.clock_skews_ms {
            if is_skewed(skew_ms) && self.skewed.insert(node) {
                events.push(Event::Warn(format!(
                    "the clock of node {} is {}: check its time synchronization",
                    node.0,
                    describe_skew(skew_ms)
                )));
            }
            // The lower threshold keeps a clock near the limit from flooding the log.
            if skew_ms.unsigned_abs() <= SKEW_MAX_MS * 4 / 5 && self.skewed.remove(&node) {
                events.push(Event::Info(format!("the clock of node {} is in sync again", node.0)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    /// Returns a log that has observed a healthy cluster, and that observation.
    fn healthy() -> (HealthLog, Health) {
        let (mut log, all) = (HealthLog::default(), nodes(&[1, 2, 3]));
        let health = Health {
            nodes: all.clone(),
            leader: Some(NodeId(1)),
            voters: all,
            ..Health::default()
        };
        assert_eq!(log.observe(health.clone(), Duration::ZERO).len(), 2);
        (log, health)
    }

    #[test]
    fn missing_leader_is_logged_once_and_not_during_startup() {
        let mut log = HealthLog::default();
        let counts = [Duration::ZERO, ELECTION_GRACE, 2 * ELECTION_GRACE]
            .map(|uptime| log.observe(Health::default(), uptime).len());
        assert_eq!(counts, [0, 1, 0]);
    }

    #[test]
    fn removed_node_is_not_logged_as_up() {
        let (mut log, health) = healthy();
        let events = log.observe(Health { down: nodes(&[3]), ..health.clone() }, Duration::ZERO);
        assert_eq!(events, [Event::Warn("node 3 is down".to_owned())]);
        assert_eq!(log.observe(Health { nodes: nodes(&[1, 2]), ..health }, Duration::ZERO), []);
    }

    #[test]
    fn skew_near_the_limit_is_logged_once() {
        let (mut log, health) = healthy();
        let counts = [501, 499, 502, 0, -3000].map(|skew_ms| {
            let clock_skews_ms = [(NodeId(2), skew_ms)].into();
            log.observe(Health { clock_skews_ms, ..health.clone() }, Duration::ZERO).len()
        });
        assert_eq!(counts, [1, 0, 0, 1, 1]);
    }

    #[test]
    fn storage_fault_is_logged_once_with_its_text_escaped() {
        let (mut log, health) = healthy();
        let mut observe = |error: Option<&str>| {
            let storage = error.map(|error| StorageFault::Background(error.to_owned()));
            log.observe(Health { storage, ..health.clone() }, Duration::ZERO)
        };
        assert!(
            matches!(&observe(Some("a\nb"))[..], [Event::Error(line)] if line.ends_with(r"a\nb"))
        );
        assert_eq!(observe(Some("another file")), []);
        assert!(matches!(observe(None)[..], [Event::Info(_)]));
    }
}
