//! The migration rules for tablets that are Raft groups.
//!
//! Only a group can change its voters safely, so the cluster state waits for its reports. They are
//! [`Command::Copied`](super::Command::Copied) entries, which name either a node or the [`GROUP`]:
//!
//! | state of the tablet | reporter | meaning | result |
//! | --- | --- | --- | --- |
//! | never moved | the group | its founders have stored their configuration | it may move |
//! | split | the group of each half | it has taken over from its parent | it may move or split |
//! | copying | a new replica | it is a learner that has caught up | switched, after the last one |
//! | switched | the group | its voters are the new replicas | settled |
//! | lost its majority | a survivor | it has the most recent data | it is the only replica |
//!
//! A tablet loses its majority only when an operator removes half of its voters from the cluster.
//! The last transition can lose acknowledged writes.

use super::keyspace::same_nodes;
use super::{Cluster, Keyspace, Phase, Settings, Tablet};
use crate::base::ids::{Epoch, KeyspaceId, NodeId, TabletId};

/// The name of the replication engine that runs one Raft group per tablet.
pub const RAFT: &str = "raft";

/// The reporter that represents a whole group. No node has this id.
pub(crate) const GROUP: NodeId = NodeId(0);

/// The `since` epoch of a tablet that has never moved. A replica that sees it knows the group's
/// first configuration.
pub(crate) const FOUNDING_EPOCH: Epoch = Epoch(0);

impl Settings {
    /// Returns whether each tablet is a Raft group, which needs a majority of its replicas to move.
    pub fn uses_consensus(&self) -> bool {
        self.engine == RAFT
    }
}

impl Tablet {
    /// Returns whether the nodes for which `remains` holds are no majority of the tablet's voters.
    /// After a switch, the old and the new replicas may both be voters.
    pub fn has_lost_majority(&self, remains: impl Fn(NodeId) -> bool) -> bool {
        let is_lost =
            |set: &[NodeId]| 2 * set.iter().filter(|it| remains(**it)).count() <= set.len();
        is_lost(&self.old) || self.phase == Phase::Switched && is_lost(&self.new)
    }
}

impl Keyspace {
    /// Returns whether the tablet cannot move or split until its group has reported that it exists.
    pub(crate) fn awaits_group(&self, id: TabletId) -> bool {
        let tablet = self.tablet(id);
        match tablet.since {
            // Both would overwrite the epoch by which the founders recognize a new group.
            FOUNDING_EPOCH => {
                self.splits.target.is_some() || !same_nodes(&tablet.old, self.goal.replicas(id))
            }
            _ => self.awaits_split(id),
        }
    }

    pub(super) fn awaits_any_group(&self) -> bool {
        self.settings.tablets.all().any(|id| self.awaits_group(id))
    }

    /// Returns whether the group's report lets no tablet advance: it stays on its replicas, and
    /// other groups have yet to report. A split has one such report for nearly every tablet.
    pub(super) fn is_inert_report(&self, id: TabletId) -> bool {
        let count = self.settings.tablets.count();
        self.has_tablet(id)
            && self.awaits_group(id)
            && self.tablet(id).old == self.goal.replicas(id)
            && (id.0 + 1..count).chain(0..id.0).any(|other| self.awaits_group(TabletId(other)))
    }
}

impl Cluster {
    /// Returns the replicas with which a report settles a tablet, or `None` if it is not awaited.
    pub(super) fn reported_replicas(
        &self,
        keyspace: KeyspaceId,
        id: TabletId,
        reporter: NodeId,
        since: Epoch,
    ) -> Option<Vec<NodeId>> {
        let keyspace = self.keyspaces.get(&keyspace).filter(|it| it.settings.uses_consensus())?;
        let tablet = keyspace.tablets.get(id.0 as usize).filter(|it| it.since == since)?;
        let remains = |node| self.nodes.contains_key(&node);
        match tablet.phase {
            Phase::Copying => None,
            _ if tablet.has_lost_majority(remains) => remains(reporter).then(|| vec![reporter]),
            _ if reporter != GROUP => None,
            Phase::Switched => Some(tablet.new.clone()),
            Phase::Settled => keyspace.awaits_group(id).then(|| tablet.old.clone()),
        }
    }

    /// Settles a tablet if it awaits this report. Returns whether it did.
    pub(super) fn record_group_report(
        &mut self,
        keyspace: KeyspaceId,
        id: TabletId,
        reporter: NodeId,
        since: Epoch,
    ) -> bool {
        let replicas = self.reported_replicas(keyspace, id, reporter, since);
        let Some((replicas, keyspace)) = replicas.zip(self.keyspaces.get_mut(&keyspace)) else {
            return false;
        };
        let settled = Tablet::settled(replicas, Epoch(self.epoch.0 + 1));
        Keyspace::make_mut(keyspace).tablets[id.0 as usize] = settled;
        true
    }
}
