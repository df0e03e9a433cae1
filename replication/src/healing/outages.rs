//! Records since when each node has been down, as one node observes it.

use crate::base::ids::NodeId;
use crate::cluster::Cluster;
use std::collections::BTreeMap;
use std::time::Duration;

/// An outage ends once the node has been up for this long, so that a crash loop counts as one
/// outage. Outages that begin within this time of each other count as simultaneous.
pub(crate) const SETTLING_TIME: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, Default)]
struct History {
    /// The start of the outage that has not ended yet.
    down_since: Option<Duration>,
    /// `None` while the node is down.
    up_since: Option<Duration>,
    /// The number of keyspaces that exclude the node.
    exclusion_count: usize,
}

/// The outages of the cluster's nodes. Times are readings of one monotonic clock.
#[derive(Clone, Debug)]
pub struct Outages {
    pub(super) delay: Option<Duration>,
    nodes: BTreeMap<NodeId, History>,
    now: Duration,
}

impl Outages {
    /// Creates an empty record. A node that is down for `delay` is rebuilt; `None` means never.
    pub fn new(delay: Option<Duration>) -> Outages {
        Outages { delay, nodes: BTreeMap::new(), now: Duration::ZERO }
    }

    /// Records which nodes are down now. Call it about once a second.
    pub fn observe(&mut self, now: Duration, cluster: &Cluster, is_down: impl Fn(NodeId) -> bool) {
        let settling_time = self.settling_time();
        self.now = now;
        self.nodes.retain(|id, _| cluster.node(*id).is_some());
        for id in cluster.nodes().map(|node| node.id) {
            let history = self.nodes.entry(id).or_default();
            let count = cluster.keyspaces().filter(|(_, it)| it.excluded().contains(&id)).count();
            if count > std::mem::replace(&mut history.exclusion_count, count) {
                // Another node may have noticed the outage first.
                history.up_since = None;
            }
            if is_down(id) {
                history.up_since = None;
                history.down_since.get_or_insert(now);
            } else if now >= *history.up_since.get_or_insert(now) + settling_time {
                history.down_since = None;
            }
        }
    }

    /// Returns for how long `node` has been down, or `None` if it is up.
    pub fn down_for(&self, node: NodeId) -> Option<Duration> {
        let history = self.nodes.get(&node).filter(|history| history.up_since.is_none())?;
        Some(self.now - history.down_since?)
    }

    /// Returns whether `node` has been up for long enough to take its share back.
    pub(super) fn has_returned(&self, node: NodeId) -> bool {
        let up_since = self.nodes.get(&node).and_then(|history| history.up_since);
        up_since.is_some_and(|since| self.now >= since + self.settling_time())
    }

    /// Returns whether both nodes are down, and went down at about the same time.
    pub(super) fn are_simultaneous(&self, one: NodeId, other: NodeId) -> bool {
        let both = self.down_for(one).zip(self.down_for(other));
        both.is_some_and(|(one, other)| one.abs_diff(other) < self.settling_time())
    }

    fn settling_time(&self) -> Duration {
        self.delay.map_or(SETTLING_TIME, |delay| delay.min(SETTLING_TIME))
    }
}
