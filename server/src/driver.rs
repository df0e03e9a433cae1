//! Runs the replication state machine ([`Node`]) against real storage, network and clocks.
//!
//! The state machine does no I/O. The driver feeds it inputs, and performs the outputs that it
//! returns: requests to the local store, messages to peers, responses to clients and proposals to
//! the metadata (Raft) log.
//!
//! The state machine is divided into shards by tablet, and each shard has a combining lock. A
//! thread adds its input to the shard's inbox and tries to take the lock. If it succeeds, it
//! processes the inbox, including the inputs of other threads. If it fails, it returns at once,
//! because the lock holder rechecks the inbox after unlocking. A thread that has processed its
//! quota hands the remainder to the shard's worker thread. Submitting an input therefore never
//! blocks on the state machine, and a cached read completes on the thread that received it. A
//! switch to another thread would cost 2 to 9 times as much as the read itself.
//!
//! Connection threads do not wait for the disk:
//!
//! - Uncached blocks are read through the storage engine's asynchronous I/O, and the result arrives
//!   as a later input.
//! - Scans run on a pool of threads, unless they are small and find everything in memory.
//! - Synced writes are applied immediately, and one thread syncs the WAL for all of them.
//! - While the storage engine throttles writes, only the worker threads run the state machine.
//!   Writes cannot be deferred instead, because a message that follows a write must not be sent
//!   before that write is applied.
//!
//! When an inbox is full, requests are rejected immediately with a retry delay.
//!
//! A read that the local replica can serve from memory on its own bypasses the state machine; see
//! [`Driver::read_directly`].

mod alarm;
mod cluster_time;
mod combining_lock;
mod corruption;
mod direct;
mod load;
mod outputs;
mod results;
mod scan_pool;
mod shard;
mod start;
mod sync;

pub use direct::{DIRECT_BYTES_MAX, Get};

use crate::admission::Admission;
use crate::base::clock::Clock;
use crate::net::links::Transport;
use arc_swap::ArcSwap;
use cluster_time::AtomicClusterTime;
use load::LoadMeter;
use parking_lot::Mutex;
use scan_pool::ScanJob;
use shard::{Job, ShardRunner};
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use treering_replication::base::ids::{Epoch, KeyspaceId, NodeId};
use treering_replication::base::token::Tablets;
use treering_replication::cluster::Command;
use treering_replication::node::{Gauges, Input, Node, Routes, combine_gauges};
use treering_replication::protocol::DirectReads;
use treering_replication::request::{Request, RequestError, Response};
use treering_replication::storage::LsmStore;

#[doc(hidden)]
pub use crate::compat::driver::*;

/// New requests and messages are rejected once the inbox of their shard holds this many inputs,
/// which is about 100 ms of work.
const INBOX_COUNT_MAX: usize = 64 << 10;
/// Limit on the bytes of peer messages in the inbox. Further messages are dropped, and their
/// senders retransmit them.
const RECEIVED_BYTES_MAX: usize = 64 << 20;
/// The inbox limit for requests while the storage engine throttles writes. Each write may then take
/// up to 5 ms.
const THROTTLED_INBOX_COUNT_MAX: usize = 1 << 10;
/// A thread that finds several shards with this many inputs runs one, and wakes the workers of the
/// others. Fewer inputs do not repay the wake-up, and the packets and syncs of a divided batch.
const PARALLEL_COUNT_MIN: usize = 64;
/// The retry delay sent with an overload rejection.
pub(crate) const RETRY_AFTER_MS: u32 = 100;

/// The direct read handle of a keyspace, and its division into tablets.
type KeyspaceReads = (Arc<dyn DirectReads>, Tablets);

/// Receives the response to a client request.
type Callback = Box<dyn FnOnce(Response) + Send>;

/// The state that request threads need from the control shard. It is replaced when the epoch (the
/// version of the cluster metadata) changes.
#[derive(Default)]
struct PublishedRoutes {
    /// The node's epoch, and the epoch that all of its shards had adopted.
    epochs: (Epoch, Epoch),
    shards: Arc<Routes>,
    direct_reads: BTreeMap<KeyspaceId, KeyspaceReads>,
}

/// Owns a node's replication state machine and connects it to the store, the peer links and the
/// clock.
pub struct Driver {
    /// The control shard, followed by the tablet shards.
    shards: Box<[ShardRunner]>,
    routes: ArcSwap<PublishedRoutes>,
    load: LoadMeter,
    cluster_time: AtomicClusterTime,
    store: Arc<LsmStore>,
    transport: Arc<dyn Transport>,
    admission: Arc<Admission>,
    clock: Clock,
    sync_queue: mpsc::Sender<sync::Writes>,
    scan_queue: mpsc::Sender<ScanJob>,
    proposal_queue: tokio::sync::mpsc::Sender<Command>,
    /// Total size of the peer messages in the inboxes.
    received_bytes: AtomicUsize,
    /// Held around store requests while the storage engine throttles writes. It delays each writer
    /// separately, so parallel shards would multiply the allowed rate.
    throttle_lock: Mutex<()>,
    is_draining: AtomicBool,
}

impl Driver {
    /// Queues a client request. `callback` is called once, on any thread. It must not block or
    /// queue another request.
    ///
    /// Returns true if the request was queued. The caller must then call [`Driver::process_inbox`]
    /// before it waits for anything, and the requests that it has queued until then form one burst.
    /// Returns false if the node is draining or the inbox is full, after calling `callback`.
    #[must_use]
    pub fn enqueue(
        &self,
        keyspace: KeyspaceId,
        request: Request,
        callback: impl FnOnce(Response) + Send + 'static,
    ) -> bool {
        self.enqueue_boxed(keyspace, request, Box::new(callback))
    }

    fn enqueue_boxed(&self, keyspace: KeyspaceId, request: Request, callback: Callback) -> bool {
        let overloaded =
            |retry_after_ms| Response::Error(RequestError::Overloaded { retry_after_ms });
        if self.is_draining.load(Ordering::Relaxed) {
            callback(overloaded(0));
            return false;
        }
        let inbox_count_max = match self.is_write_throttled() {
            true => THROTTLED_INBOX_COUNT_MAX / (self.shards.len() - 1).clamp(1, 4),
            false => INBOX_COUNT_MAX,
        };
        let shard = &self.shards[self.routes.load().shards.shard_for(keyspace, &request)];
        let job = Job::Request(keyspace, request, callback);
        let Err(Job::Request(.., callback)) = shard.lock.try_enqueue(inbox_count_max, job) else {
            return true;
        };
        self.load.count_rejection();
        callback(overloaded(RETRY_AFTER_MS));
        false
    }

    /// Passes an input that is not a client request to the control shard.
    pub fn deliver(&self, input: Input) {
        if self.admit_input(0, &input) {
            self.submit(0, [Job::Input(input)]);
        }
    }

    /// Delivers messages from the peer `from`. Drops them if the inbox is full, which the protocols
    /// tolerate.
    pub fn receive(&self, from: NodeId, messages: Vec<bytes::Bytes>) {
        self.enqueue_messages(from, messages);
        self.process_inbox();
    }

    /// Like [`Driver::receive`], but the caller must then call [`Driver::process_inbox`].
    pub(crate) fn enqueue_messages(&self, from: NodeId, messages: Vec<bytes::Bytes>) {
        if self.received_bytes.load(Ordering::Relaxed) >= RECEIVED_BYTES_MAX {
            return;
        }
        let routes = self.routes.load();
        let shard_of = |message: bytes::Bytes| (routes.shards.shard_of_message(&message), message);
        let mut messages: Vec<_> = messages.into_iter().map(shard_of).collect();
        drop(routes);
        messages.sort_by_key(|(shard, _)| *shard);
        for group in messages.chunk_by_mut(|one, next| one.0 == next.0) {
            let lock = &self.shards[group[0].0].lock;
            if lock.inbox_len() < INBOX_COUNT_MAX {
                let bytes = group.iter().map(|(_, message)| message.len()).sum();
                self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
                let messages = group.iter_mut().map(|(_, message)| std::mem::take(message));
                lock.enqueue(messages.map(|message| Job::Input(Input::Message { from, message })));
            }
        }
    }

    /// Counts an input that is about to enter the inbox of `shard`. Returns false if it is a
    /// message for which that inbox has no room.
    fn admit_input(&self, shard: usize, input: &Input) -> bool {
        let Input::Message { message, .. } = input else { return true };
        let has_room = self.shards[shard].lock.inbox_len() < INBOX_COUNT_MAX;
        if has_room {
            self.received_bytes.fetch_add(message.len(), Ordering::Relaxed);
        }
        has_room
    }

    /// Calls `inspect` with the control shard between two batches. Blocks until its lock is free.
    pub fn inspect<T>(&self, inspect: impl FnOnce(&Node) -> T) -> T {
        self.update(|node| inspect(node))
    }

    /// Like [`Driver::inspect`], with mutable access.
    pub(crate) fn update<T>(&self, update: impl FnOnce(&mut Node) -> T) -> T {
        self.with_shard(0, |state| {
            update(state.shard.node_mut().expect("the first shard is the control shard"))
        })
    }

    /// Returns the gauges and counters of each keyspace, over all shards.
    pub fn gauges(&self) -> Gauges {
        let of_shard = |index| self.with_shard(index, |state| state.shard.gauges());
        combine_gauges((0..self.shards.len()).map(of_shard))
    }

    /// Calls `update` with a shard between two batches. Blocks until its lock is free.
    fn with_shard<T>(&self, index: usize, update: impl FnOnce(&mut shard::ShardState) -> T) -> T {
        let result = self.shards[index].lock.update(update);
        self.process_shard(index);
        result
    }

    /// Makes the changes of the control shard visible to request threads.
    fn publish(&self, node: &Node) {
        let epochs = (node.cluster().epoch(), node.adopted_epoch());
        if epochs != self.routes.load().epochs {
            let with_tablets = |(id, reads)| {
                Some((id, (reads, node.cluster().keyspace(id).ok()?.settings().tablets)))
            };
            let direct_reads = node.direct_reads().into_iter().filter_map(with_tablets).collect();
            let shards = Arc::clone(node.routes());
            self.routes.store(Arc::new(PublishedRoutes { epochs, shards, direct_reads }));
        }
        let peers = node.peers();
        self.cluster_time.store(peers.cluster_time(), peers.time_uncertainty_ms());
    }

    pub(crate) fn admission(&self) -> &Arc<Admission> {
        &self.admission
    }

    /// Returns the node's local store.
    pub fn store(&self) -> &Arc<LsmStore> {
        &self.store
    }

    /// Rejects new client requests, and waits up to `timeout` for those in flight to complete.
    pub async fn drain(&self, timeout: Duration) {
        self.is_draining.store(true, Ordering::Relaxed);
        let deadline = self.clock.elapsed() + timeout;
        loop {
            // The order of the checks matters: a request that has left the inbox has either
            // completed or registered its callback.
            let is_done = (0..self.shards.len()).all(|index| {
                self.shards[index].lock.inbox_len() == 0
                    && self.with_shard(index, |state| !state.outputs.has_requests())
            });
            if is_done || self.clock.elapsed() >= deadline {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Returns true once [`Driver::drain`] has been called.
    pub fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed)
    }

    fn is_write_throttled(&self) -> bool {
        self.store.db().is_slowing_writes()
    }

    fn submit(&self, shard: usize, jobs: impl IntoIterator<Item = Job>) {
        self.shards[shard].lock.enqueue(jobs);
        self.process_shard(shard);
    }

    /// Ensures that the queued inputs get processed. The calling thread processes them, unless
    /// another thread holds a shard's lock, several shards have much to do, or the storage engine
    /// is throttling writes.
    pub fn process_inbox(&self) {
        let (mut own_shards, mut has_long_inbox) = (SmallVec::<[usize; 8]>::new(), false);
        for (index, shard) in self.shards.iter().enumerate() {
            match shard.lock.inbox_len() {
                0 => {}
                PARALLEL_COUNT_MIN.. if has_long_inbox => shard.lock.hand_off(),
                length => {
                    has_long_inbox |= length >= PARALLEL_COUNT_MIN;
                    own_shards.push(index);
                }
            }
        }
        if own_shards.len() > 1 && !self.is_write_throttled() {
            return self.process_together(&own_shards);
        }
        own_shards.into_iter().for_each(|index| self.process_shard(index));
    }

    fn process_shard(&self, index: usize) {
        let lock = &self.shards[index].lock;
        match self.is_write_throttled() {
            true => lock.hand_off(),
            false => lock.try_process(|state, jobs| self.process_jobs(state, jobs)),
        }
    }
}
