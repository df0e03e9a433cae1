//! The control shard's side of resharding: starts, commits and withdraws the attempts.

use super::attempt::{Attempt, Progress};
use crate::base::ids::{Epoch, KeyspaceId, NodeId, TabletId};
use crate::cluster::Keyspace;
use crate::node::host::NodeState;
use crate::node::io::{Io, RESHARD_TOKEN};
use crate::node::routes::{KeyspaceRoute, Routes};
use crate::protocol::shard_of_tablet;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// How long the shards may take to stop. The node rejects the keyspace's requests meanwhile.
const STOP_TIMEOUT_US: u64 = 50_000;
/// An attempt waits for 1 to 5 times this long, so that the nodes rarely stop together.
const DELAY_US: u64 = 500_000;
/// Each failure doubles that delay, up to about 10 minutes.
const DOUBLING_COUNT_MAX: u32 = 8;

/// The current attempt of a node, and the time of its next one.
#[derive(Debug, Default)]
pub(in crate::node) struct Schedule {
    pub(in crate::node) attempt: Option<Attempt>,
    /// The number of attempts that have changed the routes.
    pub(in crate::node) commit_count: u64,
    last_number: u64,
    failure_count: u32,
    /// The epoch in which the keyspaces were last examined.
    epoch: Epoch,
    /// When to examine them again.
    due_us: Option<u64>,
    deadline_us: u64,
}

impl Schedule {
    /// Takes the next step. Returns true if the attempt has changed, and perhaps the routes.
    pub(in crate::node) fn advance(
        &mut self,
        io: &mut Io,
        node: NodeState<'_>,
        routes: &mut Arc<Routes>,
        mut shards: impl Iterator<Item = Progress>,
    ) -> bool {
        let Some(attempt) = &mut self.attempt else { return self.start_if_due(io, node, routes) };
        let number = attempt.number;
        if attempt.handovers.is_some() {
            if !shards.all(|it| matches!(it, Progress::Done(done) if done == number)) {
                return false;
            }
            self.failure_count = 0;
        } else if node.cluster.epoch() != self.epoch || self.deadline_us <= io.now.steady_us {
            self.failure_count = (self.failure_count + 1).min(DOUBLING_COUNT_MAX);
        } else {
            let handovers = shards.map(|progress| match progress {
                Progress::Stopped(stopped, handover) if stopped == number => Some(handover),
                _ => None,
            });
            attempt.handovers = handovers.collect();
            if attempt.handovers.is_some() {
                let keyspace =
                    node.cluster.keyspace(attempt.keyspace).expect("it is the same epoch");
                let route = Arc::make_mut(routes).keyspaces.entry(attempt.keyspace);
                route.and_modify(|route| *route = KeyspaceRoute::new(keyspace, route.classify));
                self.commit_count += 1;
            }
            return attempt.handovers.is_some();
        }
        self.attempt = None;
        self.delay(io, node.id);
        true
    }

    fn delay(&mut self, io: &Io, node: NodeId) {
        let hash = xxh3_64([node.0, self.last_number].map(u64::to_le_bytes).as_flattened());
        let delay_us = (DELAY_US + hash % (4 * DELAY_US)) << self.failure_count;
        self.due_us = Some(io.now.steady_us + delay_us);
    }

    fn start_if_due(&mut self, io: &mut Io, node: NodeState<'_>, routes: &Routes) -> bool {
        if self.due_us.is_none() && self.epoch != node.cluster.epoch() {
            self.delay(io, node.id);
        }
        if self.due_us.take_if(|due_us| *due_us <= io.now.steady_us).is_none() {
            return false;
        }
        self.epoch = node.cluster.epoch();
        let keyspaces = node.cluster.keyspaces();
        let uneven: Vec<_> = keyspaces.filter(|it| is_worthwhile(node.id, routes, *it)).collect();
        if uneven.is_empty() {
            return false;
        }
        self.last_number += 1;
        let (keyspace, _) = uneven[self.last_number as usize % uneven.len()];
        self.attempt = Some(Attempt { number: self.last_number, keyspace, handovers: None });
        self.deadline_us = io.now.steady_us + STOP_TIMEOUT_US;
        io.wake_after(STOP_TIMEOUT_US, RESHARD_TOKEN);
        true
    }
}

/// Returns whether resharding would take a third of the replicas off the busiest shard. It waits
/// for moves, because it would restart their copies.
fn is_worthwhile(node: NodeId, routes: &Routes, (id, keyspace): (KeyspaceId, &Keyspace)) -> bool {
    let busiest_count = |shift: u32| {
        let mut counts = vec![0; routes.shard_count + 1];
        for (tablet, _) in keyspace.tablets().filter(|(_, it)| it.members().contains(node)) {
            counts[shard_of_tablet(id, TabletId(tablet.0 >> shift), routes.shard_count)] += 1;
        }
        counts.into_iter().fold(1, u32::max)
    };
    let shift = routes.keyspaces.get(&id).map_or(0, |route| route.shard_shift);
    shift > 0
        && keyspace.moving().next().is_none()
        && 3 * busiest_count(0) <= 2 * busiest_count(shift)
}
