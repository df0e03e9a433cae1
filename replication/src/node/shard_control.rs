//! The control shard's side of a divided node: maintains the routes, publishes its state to the
//! tablet shards, and reads theirs.

use super::board::{Board, View};
use super::host::{EngineHost, NewEngines, NodeState};
use super::reshard::Schedule;
use super::routes::{KeyspaceRoute, Routes};
use crate::base::ids::{Epoch, KeyspaceId, NodeId};
use crate::base::into_map::IntoMap;
use crate::base::token::Tablets;
use crate::cluster::Cluster;
use crate::protocol::{DirectReads, Identity, Output, shard_of_tablet};
use crate::request::Level;
use crate::storage::token_of;
use crate::version::{Incarnation, RecordView};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

#[derive(Debug, Default)]
pub(super) struct ShardControl {
    pub(super) routes: Arc<Routes>,
    /// Grows whenever the routes or the direct reads of any shard may have changed.
    pub(super) routes_version: u64,
    /// Set if the driver has enabled resharding.
    pub(super) resharding: Option<Schedule>,
    /// Set if the node has tablet shards.
    board: Option<Arc<Board>>,
    status_version: u64,
    /// The cluster state for the next view, or `None` if it has changed since the last one.
    cluster: Option<Arc<Cluster>>,
    incarnations: Option<(Incarnation, Incarnation)>,
    /// The newest epoch that all tablet shards have adopted.
    adopted_epoch: Epoch,
    /// The write counter at the start of the current step.
    loaded_counter: u64,
    /// The current step must publish a view.
    is_view_due: bool,
    /// The tablet shards must take a step, to see that view.
    wakes_shards: bool,
}

impl ShardControl {
    pub(super) fn divide(&mut self, routes: Routes, board: Arc<Board>) {
        (self.routes, self.board) = (Arc::new(routes), Some(board));
    }

    /// Returns the newest epoch that every shard has adopted, if the control shard has `cluster`.
    pub(super) fn adopted_epoch(&self, cluster: &Cluster) -> Epoch {
        if self.board.is_some() { self.adopted_epoch } else { cluster.epoch() }
    }

    /// Makes the current step publish a view.
    pub(super) fn request_view(&mut self) {
        self.is_view_due = true;
    }

    pub(super) fn on_incarnation(&mut self, incarnation: Incarnation) {
        let first = self.incarnations.map_or(incarnation, |(first, _)| first);
        self.incarnations = Some((first, incarnation));
        (self.is_view_due, self.wakes_shards) = (true, true);
    }

    pub(super) fn on_cluster_changed(&mut self, is_new_epoch: bool) {
        (self.cluster, self.is_view_due) = (None, true);
        self.wakes_shards |= is_new_epoch;
    }

    /// Updates the routes for a new epoch. Returns an engine for each new keyspace that the tablet
    /// shards do not take.
    pub(super) fn update_routes(&mut self, cluster: &Cluster, host: &EngineHost) -> NewEngines {
        let (routes, mut engines) = (Arc::make_mut(&mut self.routes), Vec::new());
        routes.epoch = cluster.epoch();
        self.routes_version += 1;
        routes.keyspaces.retain(|id, _| cluster.keyspace(*id).is_ok());
        for (id, keyspace) in cluster.keyspaces() {
            if let Some(route) = routes.keyspaces.get_mut(&id) {
                route.update(keyspace);
            } else if !host.engines.contains_key(&id)
                && let Some(engine) = host.create_engine(keyspace)
            {
                match engine.message_classifier().filter(|_| routes.shard_count > 0) {
                    Some(classify) => {
                        routes.keyspaces.insert(id, KeyspaceRoute::new(keyspace, classify));
                    }
                    None => engines.push((id, engine)),
                }
            }
        }
        engines
    }

    /// Begins a step: takes over the write counter of the tablet shards, and ends an incarnation
    /// that one of them has ended. Returns whether they have all adopted a newer epoch.
    pub(super) fn begin_step(&mut self, cluster: &Cluster, identity: &mut Identity) -> bool {
        let Some(board) = &self.board else { return false };
        self.loaded_counter = board.load_counter(identity);
        if !board.has_newer_status(&mut self.status_version) {
            return false;
        }
        self.routes_version += 1;
        let (mut adopted_epoch, mut ended) = (cluster.epoch(), 0);
        for status in board.statuses() {
            adopted_epoch = adopted_epoch.min(status.adopted_epoch);
            ended = ended.max(status.ended_incarnation);
        }
        // The other shards may use the incarnation until the next one begins, because the reasons
        // to end it concern only the tablets of one shard.
        if identity.incarnation().is_some_and(|current| current.birth <= ended) {
            identity.end();
        }
        std::mem::replace(&mut self.adopted_epoch, adopted_epoch) < adopted_epoch
    }

    /// Ends a step: publishes the write counter, and a view if the step has requested one.
    pub(super) fn end_step(&mut self, host: &mut EngineHost, node: NodeState<'_>) {
        let Some(board) = &self.board else { return };
        board.store_counter(&host.identity, self.loaded_counter);
        let progress = board.statuses().map(|status| status.resharding.clone());
        if let Some(schedule) = &mut self.resharding
            && schedule.advance(&mut host.io, node, &mut self.routes, progress)
        {
            self.routes_version += 1;
            (self.is_view_due, self.wakes_shards) = (true, true);
        }
        if std::mem::take(&mut self.is_view_due) {
            let cluster = self.cluster.get_or_insert_with(|| Arc::new(node.cluster.clone()));
            board.publish_view(View {
                cluster: Arc::clone(cluster),
                routes: Arc::clone(&self.routes),
                peers: node.peers.clone(),
                last_dots: host.counter_history.last_dots().collect(),
                incarnations: self.incarnations,
                saved_epoch: node.saved_epoch,
                synced_epoch: node.synced_epoch,
                resharding: self.resharding.as_ref().and_then(|it| it.attempt.clone()),
            });
        }
        if std::mem::take(&mut self.wakes_shards) {
            (1..=self.routes.shard_count)
                .for_each(|it| host.io.outputs.push_other(Output::Wake(it)));
        }
    }

    /// Adds the peers that the engines of the tablet shards have sent messages to.
    pub(super) fn take_contacted(&self, contacted: &mut BTreeSet<NodeId>) {
        for mut status in self.board.iter().flat_map(|board| board.statuses()) {
            contacted.append(&mut status.contacted);
        }
    }

    /// Returns whether all engines that the tablet shards have in `epoch` have loaded their state.
    pub(super) fn are_ready(&self, epoch: Epoch) -> bool {
        self.board.iter().flat_map(|board| board.statuses()).all(|it| it.ready_epoch >= epoch)
    }

    /// Returns the read fast path of each divided keyspace.
    pub(super) fn direct_reads(&self) -> BTreeMap<KeyspaceId, Arc<dyn DirectReads>> {
        let statuses = self.board.iter().flat_map(|board| board.statuses());
        let parts: Vec<_> = statuses.map(|status| status.direct_reads.clone()).collect();
        let combine = |(&keyspace, &KeyspaceRoute { shard_tablets: tablets, .. })| {
            let shards = parts.iter().map(|part| part.get(&keyspace).cloned()).collect();
            let reads = ShardedReads { keyspace, tablets, shards, owners: OnceLock::new() };
            (keyspace, Arc::new(reads) as Arc<dyn DirectReads>)
        };
        self.routes.keyspaces.iter().map(combine).into_map()
    }
}

/// Passes each direct read to the engine that owns its tablet.
#[derive(Debug)]
struct ShardedReads {
    keyspace: KeyspaceId,
    tablets: Tablets,
    /// Indexed by shard, minus 1.
    shards: Vec<Option<Arc<dyn DirectReads>>>,
    /// For each tablet, its index in `shards`. The first read computes them.
    owners: OnceLock<Box<[u8]>>,
}

impl ShardedReads {
    #[inline(always)]
    fn owner(&self, key: &[u8]) -> Option<&dyn DirectReads> {
        let owner = self.owners.get()?[self.tablets.of(token_of(key)).0 as usize];
        self.shards[usize::from(owner)].as_deref()
    }

    #[cold]
    #[inline(never)]
    fn begin_first(&self, key: &[u8], level: Level) -> Option<u32> {
        let owner = |tablet| (shard_of_tablet(self.keyspace, tablet, self.shards.len()) - 1) as u8;
        self.owners.get_or_init(|| self.tablets.all().map(owner).collect());
        self.begin(key, level)
    }
}

impl DirectReads for ShardedReads {
    fn begin(&self, key: &[u8], level: Level) -> Option<u32> {
        match self.owners.get() {
            Some(_) => self.owner(key)?.begin(key, level),
            None => self.begin_first(key, level),
        }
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
