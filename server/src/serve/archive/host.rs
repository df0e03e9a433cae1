//! This node, as the archive uses it.

use super::calls::Calls;
use super::digests;
use super::reads::Reader;
use super::targets::Targets;
use crate::node::engines::is_archived;
use crate::service::{AdminService, keyspace_status};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use treering_archive::base::span::Span;
use treering_archive::cluster::{
    Bounds, ChangePage, Digests, Hold, Host, Record, Replicas, ScanPage,
};
use treering_archive::storage::Store;
use treering_archive::{Definition, ErrorKind, Key, Result};
use treering_dataplane::driver::Driver;
use treering_meta::{Meta, MetaError};
use treering_replication::base::ids::{Epoch, KeyspaceId, NodeId};
use treering_replication::base::token::Token;
use treering_replication::cluster::{Feature, Settings};
use treering_replication::membership::NodeLoad;
use treering_replication::request::{BoundsRequest, ChangeHold, Level, Version};
use treering_replication::storage;

/// The backlog may take this fraction of the free space. All of it can be in one tablet, and thus
/// on the fullest node.
const FREE_SPACE_DIVISOR: u64 = 4;

pub(super) struct NodeHost {
    driver: Arc<Driver>,
    meta: Meta,
    calls: Arc<Calls>,
    targets: Targets,
    /// The last result of [`Host::keyspaces`], which visits every tablet.
    keyspaces: Mutex<Option<(Epoch, BTreeMap<u32, Definition>)>>,
}

fn stored_span(span: &Span) -> storage::Span {
    storage::Span { start: span.start.clone(), end: span.end.clone() }
}

impl NodeHost {
    pub(super) fn new(admin: &AdminService, calls: Arc<Calls>, targets: Targets) -> NodeHost {
        let (driver, meta) = (Arc::clone(&admin.driver), admin.meta.clone());
        NodeHost { driver, meta, calls, targets, keyspaces: Mutex::default() }
    }

    fn reader(&self, keyspace: u32) -> Reader<'_> {
        Reader { driver: &self.driver, keyspace: KeyspaceId(keyspace) }
    }

    fn settings(&self, keyspace: u32) -> Result<Settings> {
        let state = self.meta.state();
        let found = state.cluster.keyspace(KeyspaceId(keyspace));
        Ok(found.map_err(|error| ErrorKind::Unavailable.with_message(error))?.settings().clone())
    }

    /// Returns the last report of each live node that holds data.
    fn loads(&self) -> Vec<Option<NodeLoad>> {
        let state = self.meta.state();
        let nodes =
            self.meta.live(state.cluster.nodes().filter(|it| it.weight > 0).map(|it| it.id));
        self.driver.inspect(|node| nodes.iter().map(|id| node.load(*id)).collect())
    }

    fn live(&self, nodes: impl Iterator<Item = NodeId>) -> Vec<u64> {
        self.meta.live(nodes).into_iter().map(|node| node.0).collect()
    }
}

#[tonic::async_trait]
impl Host for NodeHost {
    fn cluster(&self) -> (u64, String) {
        (self.meta.cluster(), self.meta.state().name.clone())
    }

    fn now_ms(&self) -> u64 {
        self.driver.now_ms()
    }

    fn record(&self) -> Arc<Record> {
        self.meta.archive()
    }

    async fn replace_record(&self, next: Record) -> Result<bool> {
        self.meta.replace_archive(Arc::new(next)).await.map_err(|error| match error {
            MetaError::Refused(_) => ErrorKind::Invalid.with_message(error),
            MetaError::NoLeader => ErrorKind::Unavailable.with_message(error),
        })
    }

    async fn abdicate(&self) {
        // The coordinator limits the rate, and may ask again in the same term.
        self.meta.abdicate(&mut 0).await;
    }

    fn keyspaces(&self) -> BTreeMap<u32, Definition> {
        let (state, mut cached) = (self.meta.state(), self.keyspaces.lock());
        let cluster = &state.cluster;
        cached.take_if(|(epoch, _)| *epoch != cluster.epoch());
        let (_, definitions) = cached.get_or_insert_with(|| {
            let all = cluster.keyspaces().filter(|(_, it)| is_archived(it.settings()));
            let all = all.map(|(id, it)| (id.0, Definition::of(&keyspace_status(id, it, None))));
            (cluster.epoch(), all.collect())
        });
        definitions.clone()
    }

    fn live_nodes(&self) -> Vec<u64> {
        self.live(self.meta.state().addresses.keys().copied())
    }

    fn replicas(&self, keyspace: u32, token: u64) -> Replicas {
        let (state, mut replicas) = (self.meta.state(), Replicas::default());
        if let Ok(keyspace) = state.cluster.keyspace(KeyspaceId(keyspace)) {
            let nodes = keyspace.tablet(keyspace.tablet_of(Token(token))).members().read;
            (replicas.live, replicas.count) = (self.live(nodes.iter().copied()), nodes.len());
        }
        replicas
    }

    fn backlog_bytes_max(&self) -> u64 {
        let known = self.loads().into_iter().flatten().filter(|load| load.disk_capacity_bytes > 0);
        let free_bytes =
            known.map(|load| load.disk_capacity_bytes.saturating_sub(load.disk_used_bytes)).min();
        // Until the first report, only the limit of each tablet applies.
        free_bytes.unwrap_or(u64::MAX) / FREE_SPACE_DIVISOR
    }

    fn can_shift(&self) -> bool {
        self.meta.state().cluster.allows(Feature::ArchiveShifts)
    }

    fn scan_rate_max(&self) -> Option<u64> {
        *self.driver.archive_rate_max()
    }

    fn open(&self, target: &str) -> Result<(Arc<dyn Store>, Option<Key>)> {
        self.targets.open(target)
    }

    async fn call(&self, node: u64, task: Bytes) -> Result<Bytes> {
        let reply = self.calls.call(NodeId(node), task).await;
        reply.map_err(|status| ErrorKind::Unavailable.with_message(status.message()))
    }

    async fn bounds(&self, keyspace: u32, span: &Span, close: u64, hold: Hold) -> Result<Bounds> {
        let mut request = BoundsRequest::of_range(span.first_token()..=span.last_token());
        request.close = Version(close);
        request.hold.insert(ChangeHold::new(hold.id, hold.ttl_ms)).released =
            Version(hold.released);
        let (stream, mut bounds) =
            (self.reader(keyspace).bounds(request).await?, Bounds::default());
        (bounds.latest, bounds.held_bytes) = (stream.latest.0, stream.held_bytes);
        Ok(bounds)
    }

    async fn changes(&self, keyspace: u32, span: &Span, after: u64) -> Result<ChangePage> {
        self.reader(keyspace).changes(stored_span(span), Version(after)).await
    }

    async fn scan(&self, keyspace: u32, span: &Span) -> Result<ScanPage> {
        let is_raft = self.settings(keyspace)?.uses_consensus();
        let level = if is_raft { Level::Linearizable } else { Level::Quorum };
        self.reader(keyspace).scan(stored_span(span), level).await
    }

    async fn digests(&self, keyspace: u32, first: u64, last: u64) -> Result<Digests> {
        let (driver, state) = (Arc::clone(&self.driver), self.meta.state());
        let read =
            move || digests::read(&driver, &state.cluster, KeyspaceId(keyspace), first..=last);
        let result = tokio::task::spawn_blocking(read).await;
        result.map_err(|error| ErrorKind::Unavailable.with_message(error))?
    }
}
