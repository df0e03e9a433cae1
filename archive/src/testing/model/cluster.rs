//! Drives the nodes of a cluster and their coordinators.

use super::bucket::Bucket;
use super::chance::{below, count};
use super::keyspace::{Keyspace, put};
use super::node::{NODE_COUNT, Node, State};
use super::snapshot::{Snapshot, entries};
use crate::base::entry::Entry;
use crate::base::random_id;
use crate::cluster::{Host, Settings};
use crate::restore::ReadOptions;
use crate::{Definition, KeyspaceReport, Window, Worker, control, coordinate};
use parking_lot::{Mutex, MutexGuard};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// The keyspaces of [`Cluster::archived`].
pub(crate) const RAFT: u32 = 0;
pub(crate) const QUORUM: u32 = 1;
/// With this memory, a worker's files are full at 400 bytes.
const MEMORY_BYTES: usize = 4800;
const TICK_MS: u64 = 100;

/// Returns settings with a round of 2 s.
pub(crate) fn settings(keep_ms: u64) -> Settings {
    Settings { target: "/bucket".into(), keep_ms, interval_ms: Some(2000), ..Settings::default() }
}

pub(crate) struct Cluster {
    pub(crate) bucket: Bucket,
    /// Serves the operator. It has no worker, and never fails.
    pub(crate) node: Node,
    pub(crate) workers: Arc<Vec<Worker>>,
    coordinators: JoinSet<()>,
    /// The leader ends if this is dropped. Otherwise it pauses and continues for the sent times.
    leader: Option<(u64, oneshot::Sender<[Duration; 2]>)>,
}

impl Cluster {
    pub(crate) fn new(bucket: Bucket) -> Cluster {
        Cluster::with_memory(bucket, MEMORY_BYTES)
    }

    pub(crate) fn with_memory(bucket: Bucket, memory_bytes: usize) -> Cluster {
        let state =
            State { cluster_id: random_id(), epoch_ms: 1_800_000_000_000, ..State::default() };
        let (state, started) = (Arc::new(Mutex::new(state)), Instant::now());
        let mut node =
            Node { id: NODE_COUNT, started, state, bucket: bucket.clone(), workers: Weak::new() };
        let workers = Arc::new_cyclic(|workers| {
            node.workers = Weak::clone(workers);
            let nodes = (0..NODE_COUNT).map(|id| Arc::new(Node { id, ..node.clone() }));
            nodes.map(|node| Worker::new(node, memory_bytes)).collect()
        });
        let mut cluster =
            Cluster { bucket, node, workers, coordinators: JoinSet::new(), leader: None };
        cluster.elect();
        cluster
    }

    /// Returns a cluster with a restorable keyspace of each engine.
    pub(crate) async fn archived(bucket: Bucket, settings: Settings) -> Cluster {
        let mut cluster = Cluster::new(bucket);
        for engine in ["raft", "quorum"] {
            cluster.write(cluster.create(engine, engine, 2), (0..20).map(|it| put(it, 16)));
        }
        cluster.start(settings).await;
        cluster
    }

    /// Starts another cluster from a copy of the disks.
    pub(crate) fn start_copy(&self, copy: State) -> Cluster {
        let cluster = Cluster::new(self.bucket.clone());
        let (tasks, stale) = Default::default();
        *cluster.state() = State { epoch_ms: self.node.now_ms(), tasks, stale, ..copy };
        cluster
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.node.state.lock()
    }

    pub(crate) fn create(&self, name: &str, engine: &str, tablets: u32) -> u32 {
        let (mut state, name, engine) = (self.state(), name.to_owned(), engine.to_owned());
        let id = state.keyspaces.len() as u32;
        let definition = Definition {
            id: Some(id),
            name,
            engine,
            tablets,
            replicas: 3,
            ..Definition::default()
        };
        state.metadata.keyspaces.insert(id, definition.clone());
        state.keyspaces.push(Keyspace::new(definition));
        id
    }

    pub(crate) fn split(&self, id: u32) {
        let State { keyspaces, metadata, .. } = &mut *self.state();
        keyspaces[id as usize].split();
        metadata.keyspaces.insert(id, keyspaces[id as usize].definition.clone());
    }

    pub(crate) fn drop_keyspace(&self, id: u32) -> Definition {
        self.state().metadata.keyspaces.remove(&id).unwrap()
    }

    pub(crate) fn write(&self, keyspace: u32, entries: impl IntoIterator<Item = Entry>) {
        let (entries, now_ms) = (Vec::from_iter(entries), self.node.now_ms());
        self.state().keyspaces[keyspace as usize].write(entries, now_ms);
    }

    /// Ends the leader's term, and starts a coordinator on a random node.
    pub(crate) fn elect(&mut self) {
        let live = self.node.live_nodes();
        self.elect_node(live[below(live.len() as u64) as usize]);
    }

    pub(crate) fn elect_node(&mut self, id: u64) {
        let (node, (sender, deposed)) = (Node { id, ..self.node.clone() }, oneshot::channel());
        self.state().stale.remove(&node.id);
        self.leader = Some((node.id, sender));
        self.coordinators.spawn_local(async move {
            let mut coordinating = pin!(coordinate(&node));
            let times = tokio::select! {
                biased;
                times = deposed => times,
                never = &mut coordinating => match never {},
            };
            if let Ok([pause, rest]) = times {
                sleep(pause).await;
                let Err(_) = timeout(rest, coordinating).await;
            }
        });
    }

    /// Pauses the leader, which then continues for `rest_ms` with its old metadata.
    pub(crate) fn pause_leader(&mut self, pause_ms: u64, rest_ms: u64) {
        let ((node, sender), metadata) =
            (self.leader.take().unwrap(), self.state().metadata.clone());
        self.state().stale.insert(node, metadata);
        sender.send([pause_ms, rest_ms].map(Duration::from_millis)).unwrap();
    }

    /// Kills a node, preferably a busy one, and revives the previous one.
    pub(crate) fn kill(&mut self) {
        let node = self.state().tasks.first().map_or(below(NODE_COUNT), |task| task.0);
        self.state().dead = Some(node);
        self.state().tasks.iter().filter(|task| task.0 == node).for_each(|task| task.1.abort());
        if self.leader.as_ref().is_some_and(|leader| leader.0 == node) {
            self.elect();
        }
    }

    /// Lets simulated time pass, and propagates the panics of the nodes.
    pub(crate) async fn pass(&mut self, duration_ms: u64) {
        for _ in 0..duration_ms.div_ceil(TICK_MS) {
            sleep(Duration::from_millis(TICK_MS)).await;
            self.bucket.lock().apply_late_requests();
            self.state().tasks.retain(|task| !task.1.is_finished());
            while let Some(result) = self.coordinators.try_join_next() {
                result.unwrap();
            }
        }
    }

    /// Waits for up to 2 simulated minutes.
    pub(crate) async fn until(&mut self, event: &str, has_happened: impl Fn(&Cluster) -> bool) {
        let started = Instant::now();
        while !has_happened(self) {
            assert!(started.elapsed().as_secs() < 120, "no {event}: {:?}", self.node.record());
            self.pass(TICK_MS).await;
        }
    }

    pub(crate) async fn until_problem(&mut self, text: &str) {
        self.until(text, |it| it.problems().iter().any(|problem| problem.contains(text))).await;
    }

    /// Waits until all earlier writes are restorable, and there is no problem.
    pub(crate) async fn catch_up(&mut self) {
        let (now_ms, keyspaces) = (self.node.now_ms(), self.node.keyspaces());
        self.until("complete archive", |it| {
            keyspaces.keys().all(|id| it.report(*id).protected_ms > now_ms)
                && it.problems().is_empty()
        })
        .await;
    }

    pub(crate) async fn start(&mut self, settings: Settings) {
        control::start(&self.node, settings).await.unwrap();
        self.catch_up().await;
    }

    /// Changes an entry of each keyspace, and catches up.
    pub(crate) async fn work(&mut self, round_count: u64) {
        for _ in 0..round_count {
            self.node.keyspaces().into_keys().for_each(|id| self.write(id, [put(below(20), 16)]));
            self.catch_up().await;
        }
    }

    pub(crate) fn problems(&self) -> Vec<String> {
        self.node.record().problems(self.node.now_ms())
    }

    pub(crate) fn report(&self, keyspace: u32) -> KeyspaceReport {
        let record = self.node.record();
        record.report.keyspaces.iter().find(|it| it.id == keyspace).cloned().unwrap_or_default()
    }

    /// Returns the entries of a raft keyspace, whatever their versions.
    pub(crate) fn latest_entries(&self, keyspace: u32) -> Vec<Entry> {
        self.state().keyspaces[keyspace as usize].raft.at(u64::MAX / 1000)
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        self.bucket.lock().contents.clone()
    }

    /// Restores a keyspace, and compares it with the model.
    pub(crate) async fn check_point(&self, name: &str, at_ms: Option<u64>) {
        let points = self.snapshot().open().await.unwrap().points(Some(name), at_ms).await.unwrap();
        let [point] = &points[..] else { panic!("{name} has {} points", points.len()) };
        assert!(at_ms.is_none_or(|it| it == point.at_ms));
        let restored = entries(point, ReadOptions::default()).unwrap();
        count("restored entries", restored.len() as u64);
        self.state().keyspaces[point.definition.id.unwrap() as usize].check(point, restored);
    }

    /// Checks both ends and a random time of every window.
    pub(crate) async fn check_windows(&self) {
        for report in self.snapshot().open().await.unwrap().keyspaces() {
            count("restored dropped keyspace", report.is_dropped.into());
            count("restored around a hole", (report.windows.len() > 1).into());
            for Window { first_ms, last_ms } in report.windows {
                for at_ms in [first_ms, first_ms + below(last_ms - first_ms + 1), last_ms] {
                    self.check_point(&report.name, Some(at_ms)).await;
                }
            }
        }
    }
}
