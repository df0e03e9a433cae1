//! Derives events from the failure detector, the storage engine and this node's observations.

use super::event::{Event, format_ids};
use crate::base::text::escape;
use crate::node::monitoring::health::StorageFault;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;
use std::time::Duration;
use treering_dataplane::driver::Driver;
use treering_meta::Meta;
use treering_replication::base::ids::NodeId;
use treering_replication::membership::SKEW_MAX_MS;
use treering_status::health::{describe_certificate, describe_skew, is_skewed};

/// A node that has just started reports the absence of a leader only after this long.
const ELECTION_GRACE: Duration = Duration::from_secs(10);

/// The conditions that change without an entry in the metadata log.
#[derive(Clone, Debug, Default)]
pub(super) struct Health {
    nodes: BTreeSet<NodeId>,
    leader: Option<NodeId>,
    voters: BTreeSet<NodeId>,
    down: BTreeSet<NodeId>,
    clock_skews_ms: BTreeMap<NodeId, i64>,
    storage: Option<StorageFault>,
    slowness: Option<String>,
    is_corrupt: bool,
    has_rejoined: bool,
    relays: BTreeMap<NodeId, NodeId>,
    /// Describes the expiry of the certificate, if it is near or past.
    certificate: Option<String>,
    reshard_count: u64,
}

impl Health {
    pub(super) fn observe(meta: &Meta, driver: &Driver) -> Health {
        let storage = StorageFault::of(&driver.store().db().health());
        let (nodes, down, reshard_count) = driver.inspect(|node| {
            let nodes = node.cluster().nodes().map(|node| node.id).collect();
            (nodes, node.down().collect(), node.reshard_count())
        });
        let (leader, voters) = meta.leader_and_voters();
        let (voters, clock_skews_ms) = (voters.into_iter().collect(), driver.clock_skews_ms());
        let slowness = meta.observations().slowness.clone();
        let has_rejoined = meta.observations().has_rejoined;
        let is_corrupt = meta.observations().corrupt_range_count > 0;
        let relays = meta.relays().clone();
        let certificate = meta.certificate_left_s().and_then(describe_certificate);
        Health {
            nodes,
            leader,
            voters,
            down,
            clock_skews_ms,
            storage,
            slowness,
            is_corrupt,
            has_rejoined,
            relays,
            certificate,
            reshard_count,
        }
    }
}

/// Derives events from successive observations of [`Health`].
#[derive(Default)]
pub(super) struct HealthLog {
    last: Health,
    /// Whether the current absence of a leader has been logged.
    is_leaderless: bool,
    /// Nodes whose clock has been logged as wrong.
    skewed: BTreeSet<NodeId>,
}

impl HealthLog {
    pub(super) fn observe(&mut self, health: Health, uptime: Duration) -> Vec<Event> {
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
        if new.reshard_count > old.reshard_count {
            let line = "this node has spread the split tablets of a keyspace over its threads";
            events.push(Event::Info(line.to_owned()));
        }
        own_changes(&old, new, &mut events);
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

/// Reports the changes of this node's speed, data, routes and certificate.
fn own_changes(old: &Health, new: &Health, events: &mut Vec<Event>) {
    events.extend(match (&old.slowness, &new.slowness) {
        (None, Some(cause)) => {
            Some(Event::Warn(format!("{cause}; the other nodes avoid this one")))
        }
        (Some(_), None) => Some(Event::Info("this node is as fast as the others again".to_owned())),
        _ => None,
    });
    if new.is_corrupt && !old.is_corrupt {
        events.push(Event::Error("this node has found corrupt data; check its disk".to_owned()));
    }
    if new.has_rejoined && !old.has_rejoined {
        let text = "this node has rejoined because its database was corrupt; check its disk";
        events.push(Event::Warn(text.to_owned()));
    }
    for (node, relay) in new.relays.iter().filter(|it| old.relays.get(it.0) != Some(it.1)) {
        events.push(Event::Warn(format!(
            "this node cannot connect to node {}, and reaches it through node {}; check the \
             network between them",
            node.0, relay.0
        )));
    }
    for node in old.relays.keys().filter(|node| !new.relays.contains_key(node)) {
        events.push(Event::Info(format!("this node no longer uses a relay to node {}", node.0)));
    }
    // The text changes once a day, or less often.
    if let Some(text) = new.certificate.as_ref().filter(|_| new.certificate != old.certificate) {
        events.push(Event::Warn(format!("{text}; renew it")));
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
    fn corruption_is_logged_each_time_it_appears() {
        let (mut log, health) = healthy();
        let counts = [true, true, false, true].map(|is_corrupt| {
            log.observe(Health { is_corrupt, ..health.clone() }, Duration::ZERO).len()
        });
        assert_eq!(counts, [1, 0, 0, 1]);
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
