//! Chooses the replica from which a tablet restarts after its majority was removed.
//!
//! The survivors stop changing their logs and exchange how recent they are. The best one reports
//! itself, and the cluster state makes it the only replica. The metadata log accepts one report, so
//! a wrong choice could lose more writes but never divide the group.

use crate::base::ids::{Epoch, NodeId};
use crate::raft::io::Io;
use crate::raft::io::message::Message;
use crate::raft::state::layout::Recency;
use std::collections::BTreeMap;

const INTERVAL_US: u64 = 500_000;

#[derive(Debug)]
pub(super) struct Survey {
    /// The `since` epoch of the tablet state that lost its majority.
    pub(super) since: Epoch,
    others: BTreeMap<NodeId, Recency>,
    next_us: u64,
}

impl Survey {
    pub(super) fn new(since: Epoch) -> Survey {
        Survey { since, others: BTreeMap::new(), next_us: 0 }
    }

    pub(super) fn record(&mut self, from: NodeId, since: Epoch, recency: Recency) {
        if since == self.since {
            self.others.insert(from, recency);
        }
    }

    pub(super) fn tick(&mut self, io: &mut Io<'_, '_>, recency: Recency) {
        if io.now_us() < self.next_us {
            return;
        }
        self.next_us = io.now_us() + INTERVAL_US;
        let (node, since) = (io.cx.node, self.since);
        let replicas = io.placement().members().all();
        let survivors: Vec<NodeId> =
            replicas.filter(|it| io.cx.cluster.node(*it).is_some()).collect();
        let is_chosen = if survivors.contains(&node) {
            survivors.iter().for_each(|to| io.send(*to, &Message::Survivor { since, recency }));
            let is_behind = |other: &NodeId| {
                self.others.get(other).is_some_and(|it| (it, other) < (&recency, &node))
            };
            survivors.iter().all(|other| *other == node || is_behind(other))
        } else {
            // Without survivors, the tablet restarts empty.
            survivors.is_empty()
                && io.cx.keyspace().goal().replicas(io.tablet).first() == Some(&node)
        };
        if is_chosen {
            io.report(node, since);
        }
    }
}
