//! The control shard's side of a divided node: publishes its state to the tablet shards, and acts
//! on theirs.

use super::Node;
use super::board::{Board, View};
use super::routes::Routes;
use crate::base::ids::{Epoch, KeyspaceId};
use crate::base::token::Tablets;
use crate::cluster::Cluster;
use crate::engine::{Action, DirectReads, Level, shard_of_tablet};
use crate::store::token_of;
use crate::version::{Incarnation, RecordView};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct ShardControl {
    pub(super) board: Arc<Board>,
    status_version: u64,
    /// The cluster state for the next view, or `None` if it has changed since the last one.
    pub(super) cluster: Option<Arc<Cluster>>,
    incarnations: Option<(Incarnation, Incarnation)>,
    /// The newest epoch that all tablet shards have adopted.
    adopted_epoch: Epoch,
    /// The current step must publish a view.
    pub(super) is_view_due: bool,
    /// The tablet shards must take a step, to see the latest view.
    pub(super) wakes_shards: bool,
}

impl ShardControl {
    pub(super) fn new(board: Arc<Board>) -> ShardControl {
        ShardControl {
            board,
            status_version: 0,
            cluster: None,
            incarnations: None,
            adopted_epoch: Epoch(0),
            is_view_due: false,
            wakes_shards: false,
        }
    }

    pub(super) fn begin_incarnation(&mut self, incarnation: Incarnation) {
        let first = self.incarnations.map_or(incarnation, |(first, _)| first);
        self.incarnations = Some((first, incarnation));
        (self.is_view_due, self.wakes_shards) = (true, true);
    }
}

impl Node {
    /// Returns the routes for the current epoch. Without tablet shards, they all lead to shard 0.
    pub fn routes(&self) -> &Arc<Routes> {
        &self.routes
    }

    /// Returns the newest epoch that every shard has adopted. [`Node::direct_reads`] covers the
    /// keyspaces of that epoch.
    pub fn adopted_epoch(&self) -> Epoch {
        self.shards.as_ref().map_or(self.cluster.epoch(), |shards| shards.adopted_epoch)
    }

    /// Makes the current step publish a view.
    pub(super) fn request_view(&mut self) {
        if let Some(shards) = &mut self.shards {
            shards.is_view_due = true;
        }
    }

    /// Publishes a view, if this step has requested one.
    pub(super) fn publish_view(&mut self) {
        let Some(shards) = self.shards.as_mut().filter(|shards| shards.is_view_due) else { return };
        shards.is_view_due = false;
        let cluster = shards.cluster.get_or_insert_with(|| Arc::new(self.cluster.clone()));
        shards.board.publish_view(View {
            cluster: Arc::clone(cluster),
            routes: Arc::clone(&self.routes),
            peers: self.peers.clone(),
            last_dots: self.host.counter_history.last_dots().collect(),
            incarnations: shards.incarnations,
            saved_epoch: self.saved_epoch,
            synced_epoch: self.synced_epoch,
            allows_sloppy_quorums: self.features.is_enabled,
        });
    }

    /// Acts on the incarnations that tablet shards have ended, and the epochs they have adopted.
    pub(super) fn follow_shards(&mut self, actions: &mut Vec<Action>) {
        let Some(shards) = &mut self.shards else { return };
        if !shards.board.has_newer_status(&mut shards.status_version) {
            return;
        }
        let (mut adopted_epoch, mut ended) = (self.cluster.epoch(), 0);
        for status in shards.board.statuses() {
            adopted_epoch = adopted_epoch.min(status.adopted_epoch);
            ended = ended.max(status.ended_incarnation);
        }
        // The other shards may use the incarnation until the next one begins, because the reasons
        // to end it concern only the tablets of one shard.
        if self.host.identity.incarnation().is_some_and(|current| current.birth <= ended) {
            self.host.identity.end();
        }
        if std::mem::replace(&mut shards.adopted_epoch, adopted_epoch) < adopted_epoch {
            self.on_epoch_adopted(actions);
        }
    }

    /// Schedules a probe of each peer that any engine has sent a message to.
    pub(super) fn request_probes(&mut self) {
        let mut contacted = std::mem::take(&mut self.host.contacted);
        for mut status in self.shards.iter().flat_map(|shards| shards.board.statuses()) {
            contacted.append(&mut status.contacted);
        }
        contacted.into_iter().for_each(|peer| self.peers.request_probe(peer));
    }

    pub(super) fn are_shards_ready(&self) -> bool {
        let mut statuses = self.shards.iter().flat_map(|shards| shards.board.statuses());
        statuses.all(|status| status.ready_epoch >= self.cluster.epoch())
    }

    /// Returns the read fast path of each divided keyspace.
    pub(super) fn sharded_reads(&self) -> BTreeMap<KeyspaceId, Arc<dyn DirectReads>> {
        let statuses = self.shards.iter().flat_map(|shards| shards.board.statuses());
        let parts: Vec<_> = statuses.map(|status| status.direct_reads.clone()).collect();
        let combine = |(&keyspace, &(tablets, _))| {
            let shards = parts.iter().map(|part| part.get(&keyspace).cloned()).collect();
            (keyspace, Arc::new(ShardedReads { keyspace, tablets, shards }) as Arc<dyn DirectReads>)
        };
        self.routes.keyspaces.iter().map(combine).collect()
    }
}

/// Passes each direct read to the engine that owns its tablet.
#[derive(Debug)]
struct ShardedReads {
    keyspace: KeyspaceId,
    tablets: Tablets,
    /// Indexed by shard, minus 1.
    shards: Vec<Option<Arc<dyn DirectReads>>>,
}

impl ShardedReads {
    #[inline]
    fn owner(&self, key: &[u8]) -> Option<&dyn DirectReads> {
        let tablet = self.tablets.of(token_of(key));
        self.shards[shard_of_tablet(self.keyspace, tablet, self.shards.len()) - 1].as_deref()
    }
}

impl DirectReads for ShardedReads {
    fn begin(&self, key: &[u8], level: Level) -> Option<u32> {
        self.owner(key)?.begin(key, level)
    }

    fn end<'a>(
        &self,
        token: u32,
        key: &[u8],
        level: Level,
        stored: Option<&'a [u8]>,
        wall_ms: u64,
    ) -> Option<RecordView<'a>> {
        self.owner(key)?.end(token, key, level, stored, wall_ms)
    }
}
