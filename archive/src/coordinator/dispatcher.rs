//! Chooses the node for each task, and limits the tasks of each node.

use super::context::Context;
use super::errors::Source;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::span::Span;
use crate::worker::task::{LANE_COUNT, Task};
use serde::de::DeserializeOwned;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// A log task that takes longer has *stalled*, and moves to another node.
const PATIENCE_MIN: Duration = Duration::from_secs(20);
/// The rounds for which a node is avoided after its first stall, and after many.
const PENALTY_MIN: u32 = 4;
const PENALTY_MAX: u32 = 64;
/// A node with an older error is checked only once per round, since each check may leave a file.
const RECENT_AGE_MAX: Duration = Duration::from_secs(600);

struct Peer {
    log_lanes: Semaphore,
    slice_lanes: Semaphore,
    /// When a task last failed, unless the node has passed a check since.
    failed: Cell<Option<Instant>>,
    /// The rounds from a failure to the check. A check is too small to show whether uploads stall.
    penalty: Cell<u32>,
    is_checked: Cell<bool>,
}

pub(super) struct Dispatcher<'a> {
    context: &'a Context<'a>,
    peers: RefCell<BTreeMap<u64, Rc<Peer>>>,
    /// Grows if the target is slow for all nodes.
    patience: Cell<Duration>,
}

impl<'a> Dispatcher<'a> {
    pub(super) fn new(context: &'a Context<'a>) -> Dispatcher<'a> {
        context.errors.retain(|source| !matches!(source, Source::Node(_)));
        Dispatcher { context, peers: RefCell::default(), patience: Cell::new(PATIENCE_MIN) }
    }

    fn peer(&self, node: u64) -> Rc<Peer> {
        Rc::clone(self.peers.borrow_mut().entry(node).or_insert_with(|| {
            let [log_lanes, slice_lanes] = [LANE_COUNT; 2].map(Semaphore::new);
            let (failed, is_checked) = Default::default();
            Rc::new(Peer { log_lanes, slice_lanes, failed, penalty: Cell::new(1), is_checked })
        }))
    }

    /// Returns a replica that works, or any node that does, or else each node in turn. Consecutive
    /// values of `turn` select different replicas, and 0 selects the first.
    pub(super) fn choose(&self, keyspace: u32, token: u64, turn: usize) -> Result<u64> {
        let (host, failed) = (self.context.host, |node: &u64| self.peer(*node).failed.get());
        let mut replicas = host.replicas(keyspace, token).live;
        replicas.retain(|it| failed(it).is_none());
        let replica = turn.checked_rem(replicas.len()).map(|index| replicas[index]);
        let node = replica.or_else(|| host.live_nodes().into_iter().min_by_key(failed));
        node.ok_or_else(|| ErrorKind::Unavailable.with_message("no node is reachable"))
    }

    pub(super) async fn send<T: DeserializeOwned>(&self, node: u64, task: &Task) -> Result<T> {
        let (peer, queued) = (self.peer(node), Instant::now());
        let is_log = matches!(task, Task::Log { .. } | Task::ShiftedLog { .. });
        let lanes = if is_log { &peer.log_lanes } else { &peer.slice_lanes };
        let _lane = lanes.acquire().await;
        // Otherwise each queued task would wait for its own timeout.
        if peer.failed.get() > Some(queued) {
            return Err(
                ErrorKind::Unavailable.with_message(format!("node {node} has failed a task"))
            );
        }
        let (started, sending) = (Instant::now(), task.send(self.context.host, node));
        if let Task::Slice { keyspace, previous, .. } = task {
            return sending.await.inspect_err(|_| _ = self.blame(node, *keyspace, &previous.span));
        }
        let result = tokio::select! {
            biased;
            result = sending => result,
            error = self.stall(node) => Err(error),
        };
        let reply = result.inspect_err(|_| self.avoid(node))?;
        self.patience
            .set((self.patience.get() * 3 / 4).max(2 * started.elapsed()).max(PATIENCE_MIN));
        // Old stalls stop counting.
        peer.penalty.set((peer.penalty.get() - 1).max(1));
        Ok(reply)
    }

    /// Returns once a task has stalled and another node can take it.
    async fn stall(&self, node: u64) -> Error {
        let (patience, peer) = (self.patience.get(), self.peer(node));
        tokio::time::sleep(patience).await;
        let is_working = |other| other != node && self.peer(other).failed.get().is_none();
        while !self.context.host.live_nodes().into_iter().any(is_working) {
            self.context.pause().await;
        }
        self.patience.set(2 * patience);
        peer.penalty.set((2 * peer.penalty.get()).clamp(PENALTY_MIN, PENALTY_MAX));
        ErrorKind::Unavailable
            .with_message(format!("node {node}: no response in {} s", patience.as_secs()))
    }

    /// Avoids a node that could not read a span, and returns true, unless the tablet is at fault.
    pub(super) fn blame(&self, node: u64, keyspace: u32, span: &Span) -> bool {
        let replicas = self.context.host.replicas(keyspace, span.first_token());
        let has_majority = 2 * replicas.live.len() > replicas.count;
        if has_majority {
            self.avoid(node);
        }
        has_majority
    }

    /// Prefers other nodes until this one has passed a check.
    fn avoid(&self, node: u64) {
        self.peer(node).failed.set(Some(Instant::now()));
    }

    /// Checks new nodes and those that have failed, and reports those that cannot use the target.
    pub(super) async fn watch(&self, sequence: impl Fn() -> u64) -> Infallible {
        let (context, round) = (self.context, self.context.settings.round());
        loop {
            let has_lasted = |node, age| context.errors.has_lasted(Source::Node(node), age);
            let has_error = |it| has_lasted(it, Duration::ZERO) && !has_lasted(it, RECENT_AGE_MAX);
            match context.host.live_nodes().into_iter().any(has_error) {
                true => context.pause().await,
                false => tokio::time::sleep(round).await,
            }
            let task = Task::Check(context.destination(sequence()));
            let checks = context.host.live_nodes().into_iter().map(async |node| {
                let peer = self.peer(node);
                let is_early = |time: Instant| time.elapsed() < round * peer.penalty.get();
                if peer.failed.get().map_or(peer.is_checked.get(), is_early) {
                    return;
                }
                match task.send(context.host, node).await {
                    Ok(()) => {
                        peer.failed.set(None);
                        peer.is_checked.set(true);
                        context.errors.clear(Source::Node(node));
                    }
                    Err(error) => context.errors.set(Source::Node(node), &error),
                }
            });
            futures_util::future::join_all(checks).await;
        }
    }
}
