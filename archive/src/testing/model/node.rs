//! A [`Host`] with a real [`Worker`], on the state that the nodes of a cluster share.

use super::bucket::{Bucket, fail_if};
use super::chance::{below, count, fires, travel};
use super::keyspace::Keyspace;
use crate::base::span::Span;
use crate::cluster::{Bounds, ChangePage, Digests, Hold, Host, Record, Replicas, ScanPage};
use crate::storage::Store;
use crate::{Definition, ErrorKind, Key, Result, Worker};
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;
use treering_client::unstable::tablet_of;

pub(super) const NODE_COUNT: u64 = 4;

#[derive(Clone, Default)]
pub(crate) struct Metadata {
    record: Arc<Record>,
    pub(crate) keyspaces: BTreeMap<u32, Definition>,
}

#[derive(Clone, Default)]
pub(crate) struct State {
    pub(crate) scan_rate_max: Option<u64>,
    pub(super) cluster_id: u64,
    /// The cluster time at which the simulated clock started.
    pub(crate) epoch_ms: u64,
    pub(crate) metadata: Metadata,
    /// The metadata of the nodes that are behind.
    pub(super) stale: BTreeMap<u64, Metadata>,
    /// By ID, including the dropped ones.
    pub(crate) keyspaces: Vec<Keyspace>,
    pub(crate) dead: Option<u64>,
    pub(crate) fails_scans: bool,
    pub(crate) is_upgrading: bool,
    pub(crate) scan_delay_ms: u64,
    /// The time that each node takes to read changes.
    pub(crate) log_delays_ms: [u64; NODE_COUNT as usize],
    /// A keyspace and its tablet.
    pub(crate) without_majority: Option<(u32, usize)>,
    pub(crate) abdication_count: u32,
    /// By default, the few tablets of the model are not divided.
    pub(crate) part_count_min: Option<u32>,
    /// The nodes that are configured for another bucket.
    pub(crate) buckets: BTreeMap<u64, Bucket>,
    /// The running tasks, and their nodes.
    pub(crate) tasks: Vec<(u64, AbortHandle)>,
}

impl State {
    fn metadata_of(&self, node: u64) -> &Metadata {
        self.stale.get(&node).unwrap_or(&self.metadata)
    }

    /// Returns the index and the node of each live replica of the tablet with `token`.
    fn replicas(&self, keyspace: u32, token: u64) -> Vec<(usize, u64)> {
        let count = self.keyspaces[keyspace as usize].definition.tablets as usize;
        let tablet = tablet_of(token, count);
        let live_count = if self.without_majority == Some((keyspace, tablet)) { 1 } else { 3 };
        let nodes = (tablet as u64..).take(live_count).map(|it| it % NODE_COUNT);
        nodes.enumerate().filter(|it| Some(it.1) != self.dead).collect()
    }
}

#[derive(Clone)]
pub(crate) struct Node {
    pub(super) id: u64,
    pub(super) started: Instant,
    pub(super) state: Arc<Mutex<State>>,
    pub(super) bucket: Bucket,
    pub(super) workers: Weak<Vec<Worker>>,
}

impl Node {
    async fn request<T>(
        &self,
        id: u32,
        span: &Span,
        serve: impl FnOnce(&mut Keyspace, u64) -> T,
    ) -> Result<T> {
        travel().await;
        fail_if(!self.state.lock().metadata.keyspaces.contains_key(&id), "no such keyspace")?;
        let has_split = self.state.lock().keyspaces[id as usize].has_split(span);
        count("request for a tablet that has split", has_split.into());
        fail_if(has_split, "the tablet has split")?;
        let now_ms = self.now_ms();
        let response = serve(&mut self.state.lock().keyspaces[id as usize], now_ms);
        travel().await;
        fail_if(fires("failed read", 60), "timeout").map(|()| response)
    }
}

#[async_trait]
impl Host for Node {
    fn cluster(&self) -> (u64, String) {
        (self.state.lock().cluster_id, "model".to_owned())
    }

    fn now_ms(&self) -> u64 {
        self.state.lock().epoch_ms + self.started.elapsed().as_millis() as u64
    }

    fn record(&self) -> Arc<Record> {
        Arc::clone(&self.state.lock().metadata_of(self.id).record)
    }

    async fn replace_record(&self, next: Record) -> Result<bool> {
        let state = Arc::clone(&self.state);
        let proposal = async move {
            travel().await;
            let record = &mut state.lock().metadata.record;
            let is_next = next.revision == record.revision + 1;
            count("conflict of records", (!is_next).into());
            is_next.then(|| *record = Arc::new(next)).is_some()
        };
        fail_if(fires("lost proposal", 50), "timeout")?;
        let proposal = tokio::spawn(proposal);
        fail_if(fires("late proposal", 50), "timeout")?;
        let is_replaced = proposal.await.unwrap();
        travel().await;
        self.state.lock().stale.remove(&self.id);
        Ok(is_replaced)
    }

    async fn abdicate(&self) {
        self.state.lock().abdication_count += 1;
    }

    fn keyspaces(&self) -> BTreeMap<u32, Definition> {
        self.state.lock().metadata_of(self.id).keyspaces.clone()
    }

    fn live_nodes(&self) -> Vec<u64> {
        let dead = self.state.lock().dead;
        (0..NODE_COUNT).filter(|node| Some(*node) != dead).collect()
    }

    fn part_count_min(&self) -> u32 {
        self.state.lock().part_count_min.unwrap_or(1)
    }

    fn replicas(&self, keyspace: u32, token: u64) -> Replicas {
        let replicas = self.state.lock().replicas(keyspace, token);
        Replicas { live: replicas.into_iter().map(|it| it.1).collect(), count: 3 }
    }

    fn can_shift(&self) -> bool {
        !self.state.lock().is_upgrading
    }

    fn scan_rate_max(&self) -> Option<u64> {
        self.state.lock().scan_rate_max
    }

    fn backlog_bytes_max(&self) -> u64 {
        1 << 30
    }

    fn open(&self, _: &str) -> Result<(Arc<dyn Store>, Option<Key>)> {
        let bucket = self.state.lock().buckets.get(&self.id).unwrap_or(&self.bucket).clone();
        Ok((Arc::new(bucket), self.bucket.lock().contents.key.clone()))
    }

    async fn call(&self, node: u64, task: Bytes) -> Result<Bytes> {
        fail_if(self.state.lock().dead == Some(node), "connection refused")?;
        let (workers, mut running) = (self.workers.upgrade().unwrap(), JoinSet::new());
        let handle = running.spawn(async move { workers[node as usize].execute(&task).await });
        self.state.lock().tasks.push((node, handle));
        let reply = running.join_next().await.unwrap();
        let is_killed = reply.as_ref().is_err_and(|error| error.is_cancelled());
        count("killed task", is_killed.into());
        while is_killed && self.state.lock().dead == Some(node) {
            travel().await;
        }
        fail_if(is_killed, "connection reset")?;
        let reply = reply.unwrap();
        fail_if(fires("lost reply", 60), "connection reset").map(|()| reply)
    }

    async fn bounds(&self, keyspace: u32, span: &Span, close: u64, hold: Hold) -> Result<Bounds> {
        fail_if(fires("tablet without a leader", 100), "no leader")?;
        self.request(keyspace, span, |it, now_ms| it.raft.bounds(span, close, hold, now_ms)).await
    }

    async fn changes(&self, keyspace: u32, span: &Span, after: u64) -> Result<ChangePage> {
        let delay = Duration::from_millis(self.state.lock().log_delays_ms[self.id as usize]);
        tokio::time::sleep(delay).await;
        let token = span.first_token();
        self.request(keyspace, span, |it, _| it.raft.tablet(token).changes(span, after)).await?
    }

    async fn scan(&self, keyspace: u32, span: &Span) -> Result<ScanPage> {
        fail_if(self.state.lock().fails_scans, "overloaded")?;
        let delay = Duration::from_millis(self.state.lock().scan_delay_ms);
        tokio::time::sleep(delay).await;
        let mut live = self.state.lock().replicas(keyspace, span.first_token());
        fail_if(live.len() < 2, "no majority")?;
        live.rotate_left(below(3) as usize);
        self.request(keyspace, span, |it, now_ms| match it.definition.is_raft() {
            true => it.raft.tablet(span.first_token()).scan(span),
            false => it.quorum.scan(span, [live[0].0, live[1].0], now_ms),
        })
        .await
    }

    async fn digests(&self, keyspace: u32, first: u64, last: u64) -> Result<Digests> {
        let replicas = self.state.lock().replicas(keyspace, first);
        let own = replicas.into_iter().find(|it| it.1 == self.id);
        let (index, _) = own.ok_or(ErrorKind::Unavailable.with_message("the tablet has moved"))?;
        fail_if(fires("replica without digests", 12), "still loading")?;
        let span = &Span::tokens(first, last);
        self.request(keyspace, span, |it, _| it.quorum.digests(index, first, last)).await
    }
}
