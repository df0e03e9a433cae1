//! Runs the shards: passes them bursts of inputs, and performs their outputs.

use super::blocking_pool::BlockingJob;
use super::cluster_time::AtomicClusterTime;
use super::job::Job;
use super::load::LoadMeter;
use super::published::{PublishedRoutes, publish};
use super::results::Inboxes;
use super::shard::{ShardRunner, ShardState};
use super::sync_queue::SyncSender;
use crate::admission::Admission;
use crate::base::clock::Clock;
use crate::base::deferred_wake;
use crate::base::semaphore::Permit;
use crate::base::stall::CallTracker;
use crate::base::thread_safe::thread_safe;
use crate::net::links::Transport;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::ops::DerefMut;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use treering_replication::cluster::{Cluster, Command};
use treering_replication::node::Input;
use treering_replication::protocol::{Now, Output};
use treering_replication::storage::{LsmStore, Progress, StoreResponse};

/// New requests and messages are rejected once the inbox of their shard holds this many inputs,
/// which is about 100 ms of work.
pub(super) const INBOX_COUNT_MAX: usize = 64 << 10;
/// A thread that finds several shards with this many inputs runs one, and wakes the workers of the
/// others. Fewer inputs do not repay the wake-up, and the packets and syncs of a divided batch.
const PARALLEL_COUNT_MIN: usize = 64;
/// Maximum number of jobs in one batch. A batch's outputs are sent before the next batch starts.
const BATCH_COUNT_MAX: usize = 64;
/// After a step that took this long, usually because of a slow disk, only the worker runs the
/// shard for a while. A serving thread would delay its connections, including the heartbeats.
const SLOW_STEP_US: u64 = 50_000;
const WORKER_ONLY_US: u64 = 1_000_000;

/// Owns a node's replication state machine and connects it to the store, the peer links and the
/// clock.
pub struct Driver {
    /// The control shard, followed by the tablet shards.
    pub(super) shards: Box<[ShardRunner]>,
    pub(super) routes: ArcSwap<PublishedRoutes>,
    pub(super) load: LoadMeter,
    pub(super) cluster_time: AtomicClusterTime,
    pub(super) store: Arc<LsmStore>,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) admission: Arc<Admission>,
    pub(super) clock: Clock,
    pub(super) sync_queue: SyncSender,
    pub(super) syncs: CallTracker,
    /// The total duration and the number of the recent syncs.
    pub(super) sync_durations: parking_lot::Mutex<(std::time::Duration, u32)>,
    /// The duration of the longest recent step that was slow, or 0.
    pub(super) slow_step_us: AtomicU64,
    pub(super) scan_queue: mpsc::Sender<BlockingJob>,
    pub(super) bulk_load_queue: mpsc::Sender<BlockingJob>,
    pub(super) proposal_queue: tokio::sync::mpsc::Sender<Command>,
    /// Total size of the peer messages in the inboxes.
    pub(super) received_bytes: AtomicUsize,
    /// Held around store requests while the storage engine throttles writes. It delays each writer
    /// separately, so parallel shards would multiply the allowed rate.
    pub(super) throttle_lock: Mutex<()>,
    pub(super) is_draining: AtomicBool,
}

thread_safe!(Driver {
    shards,
    routes,
    load,
    cluster_time,
    store,
    transport,
    admission,
    clock,
    sync_queue,
    syncs,
    sync_durations,
    slow_step_us,
    scan_queue,
    bulk_load_queue,
    proposal_queue,
    received_bytes,
    throttle_lock,
    is_draining
});

/// Aborts the process if processing a batch panics. Otherwise the next lock holder would resume
/// from a half-finished step and submit the same writes to the store again. A restart recovers
/// correctly.
struct AbortOnPanic;

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        std::process::abort();
    }
}

impl Driver {
    /// Counts an input that is about to enter the inbox of `shard`. Returns false if it is a
    /// message for which that inbox has no room.
    pub(super) fn admit_input(&self, shard: usize, input: &Input) -> bool {
        let Input::Message { message, .. } = input else { return true };
        let has_room = self.shards[shard].lock.inbox_len() < INBOX_COUNT_MAX;
        if has_room {
            self.received_bytes.fetch_add(message.len(), Ordering::Relaxed);
        }
        has_room
    }

    /// Calls `update` with a shard between two batches. Blocks until its lock is free.
    pub(super) fn with_shard<T>(
        &self,
        index: usize,
        update: impl FnOnce(&mut ShardState) -> T,
    ) -> T {
        let result = self.shards[index].lock.update(update);
        self.process_shard(index);
        result
    }

    /// Returns the cluster state, without taking a lock. It is at least as new as the state in
    /// which any shard has responded.
    pub fn cluster(&self) -> Arc<Cluster> {
        Arc::clone(&self.routes.load().cluster)
    }

    pub fn admission(&self) -> &Arc<Admission> {
        &self.admission
    }

    /// Returns the node's local store.
    pub fn store(&self) -> &Arc<LsmStore> {
        &self.store
    }

    pub(super) fn is_write_throttled(&self) -> bool {
        self.store.db().is_slowing_writes()
    }

    pub(super) fn submit(&self, shard: usize, jobs: impl IntoIterator<Item = Job>) {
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

    /// Runs several shards in turn, and then sends all their outputs at once. Otherwise a burst of
    /// requests would take a packet and a sync for each shard, and would stay divided.
    fn process_together(&self, shards: &[usize]) {
        for index in shards {
            self.shards[*index].lock.try_process(|state, jobs| {
                state.holds_outputs = true;
                self.process_jobs(state, jobs);
                state.holds_outputs = false;
            });
        }
        // Outputs leave under their shard's lock, which keeps them in order.
        let mut states = SmallVec::<[_; 8]>::new();
        for lock in shards.iter().map(|index| &self.shards[*index].lock) {
            match lock.try_lock() {
                Some(state) => states.push(state),
                None => lock.enqueue([Job::SendOutputs]),
            }
        }
        let guard = AbortOnPanic;
        self.send_outputs(&mut states);
        std::mem::forget(guard);
        drop(states);
        shards.iter().for_each(|index| self.process_shard(*index));
    }

    /// Feeds `jobs` to the state machine in batches, and performs the resulting outputs.
    pub(super) fn process_jobs(&self, state: &mut ShardState, jobs: &mut VecDeque<Job>) {
        let (guard, mut received_bytes) = (AbortOnPanic, 0);
        while !jobs.is_empty() {
            let count = if self.is_write_throttled() { 1 } else { BATCH_COUNT_MAX.min(jobs.len()) };
            let ShardState { shard, callbacks, permits, .. } = state;
            let inputs = jobs.drain(..count).filter_map(
                #[inline(always)]
                |job| match job {
                    Job::Request(keyspace, request, callback) => {
                        Some(Input::Request { id: callbacks.add(callback), keyspace, request })
                    }
                    Job::Input(input) => {
                        if let Input::Message { message, .. } = &input {
                            received_bytes += message.len();
                        }
                        Some(input)
                    }
                    Job::Release(permit) => {
                        permits.push(permit);
                        None
                    }
                    Job::SendOutputs => None,
                },
            );
            let now = self.clock.now();
            shard.process(now, inputs);
            self.finish_batch(state, now);
        }
        if received_bytes > 0 {
            self.received_bytes.fetch_sub(received_bytes, Ordering::Relaxed);
        }
        self.shards[state.index].alarm.set(state.shard.next_us());
        std::mem::forget(guard);
    }

    /// Steps the state machine until no store request completes synchronously, and then sends the
    /// outputs. The first step of the batch began at `now`.
    ///
    /// Every input takes its first step before any takes its second. The same code thus runs many
    /// times in a row, and the store receives similar requests together.
    fn finish_batch(&self, state: &mut ShardState, mut now: Now) {
        loop {
            let started = self.start_store_requests(state);
            let started_us = now.steady_us;
            now = self.clock.now_after(now);
            self.observe_step(state, started_us, now.steady_us);
            if !started.iter().any(|progress| matches!(progress, Progress::Done(_))) {
                break;
            }
            let results = state.store_tickets.iter().zip(started);
            state.shard.process(
                now,
                results.filter_map(|(&ticket, progress)| match progress {
                    Progress::Done(result) => Some(Input::Stored { ticket, result }),
                    _ => None,
                }),
            );
        }
        // A client that receives a response must find the state that has caused it.
        publish(&self.routes, state);
        if let Some(peers) = state.shard.node().map(|node| node.peers()) {
            self.cluster_time.store(peers.cluster_time(), peers.time_uncertainty_ms());
        }
        if !state.holds_outputs {
            self.send_outputs(&mut [state]);
        }
    }

    /// Decides from the duration of a step whether only the worker may run the shard.
    fn observe_step(&self, state: &mut ShardState, started_us: u64, now_us: u64) {
        let lock = &self.shards[state.index].lock;
        if now_us >= started_us + SLOW_STEP_US {
            self.slow_step_us.fetch_max(now_us - started_us, Ordering::Relaxed);
            state.worker_only_until_us = Some(now_us + WORKER_ONLY_US);
            lock.set_may_block(true);
        } else if state.worker_only_until_us.take_if(|until_us| now_us >= *until_us).is_some() {
            lock.set_may_block(false);
        }
    }

    /// Sends the buffered outputs. All store requests that preceded them must have been started.
    fn send_outputs(&self, states: &mut [impl DerefMut<Target = ShardState>]) {
        deferred_wake::batch(|| {
            for state in states.iter_mut() {
                let (index, messages) = (state.index, &mut state.shard.outputs().messages);
                if !messages.is_empty() {
                    self.transport.send_all(index, messages);
                }
            }
            states.iter_mut().for_each(|state| self.send_local_outputs(state));
        });
        let waiting = states.iter_mut().filter(|state| !state.unsynced_tickets.is_empty());
        let write_count = waiting.map(|it| std::mem::take(&mut it.unsynced_count).max(1)).sum();
        if write_count > 0 {
            let tickets = states.iter_mut().flat_map(|state| {
                std::iter::repeat(state.index).zip(state.unsynced_tickets.drain(..))
            });
            self.sync_queue.send(tickets, write_count);
        }
    }

    /// Delivers the outputs for other shards, for clients and for the metadata log.
    fn send_local_outputs(&self, state: &mut ShardState) {
        state.permits.clear();
        let outputs = state.shard.outputs();
        for output in outputs.others.drain(..) {
            match output {
                Output::Redirect { shard, from, message } => {
                    self.transfer(shard, Input::Message { from, message })
                }
                Output::Wake(shard) => self.transfer(shard, Input::Time),
                // If the queue is full, the proposal is dropped. The state machine repeats it for
                // as long as it is needed.
                Output::Propose(command) => drop(self.proposal_queue.try_send(command)),
                output => unreachable!("the driver cannot perform {output:?}"),
            }
        }
        if !outputs.responses.is_empty() {
            let overloaded_count = state.callbacks.deliver(&mut outputs.responses);
            (0..overloaded_count).for_each(|_| self.load.count_rejection());
        }
    }

    /// Passes an input to another shard. This thread holds a shard's lock already, so it must not
    /// run that one.
    fn transfer(&self, shard: usize, input: Input) {
        if self.admit_input(shard, &input) {
            self.shards[shard].lock.enqueue([Job::Input(input)]);
            self.shards[shard].lock.hand_off();
        }
    }

    /// Starts the queued store requests, and passes those that must wait to other threads. Returns
    /// the progress of each of `state.store_tickets`, of which only the results are left to handle.
    fn start_store_requests(&self, state: &mut ShardState) -> Vec<Progress> {
        let outputs = state.shard.outputs();
        state.store_tickets.clear();
        if outputs.store_requests.is_empty() {
            return Vec::new();
        }
        let turn = self.is_write_throttled().then(|| self.throttle_lock.lock());
        let ShardRunner { results, runtime, store_calls, .. } = &self.shards[state.index];
        let mut started = store_calls.track(|| self.store.start_all(&outputs.store_requests));
        drop(turn);
        outputs.store_requests.clear();
        std::mem::swap(&mut state.store_tickets, &mut outputs.store_tickets);
        let earlier_write_count = std::mem::take(&mut state.write_count);
        for (&ticket, progress) in state.store_tickets.iter().zip(&mut started) {
            if let Progress::Done(result) = progress {
                state.write_count += usize::from(matches!(result, Ok(StoreResponse::Written)));
                continue;
            }
            // The caller ignores whatever is left in place of the request.
            match std::mem::replace(progress, Progress::Unsynced) {
                Progress::Reading(read) => drop(runtime.spawn(results.clone().read(ticket, read))),
                Progress::Scanning(scan) => {
                    drop(self.scan_queue.send((results.clone(), ticket, scan)))
                }
                Progress::BulkLoading(load) => {
                    drop(self.bulk_load_queue.send((results.clone(), ticket, load)))
                }
                Progress::Unsynced => state.unsynced_tickets.push(ticket),
                _ => unreachable!("the driver cannot continue this store request"),
            }
        }
        if !state.unsynced_tickets.is_empty() {
            // An engine requests one sync for the writes that it has just seen complete.
            state.unsynced_count += earlier_write_count;
        }
        started
    }
}

impl Inboxes for Driver {
    fn enqueue_result(&self, shard: usize, result: Input, permit: Option<Permit>) {
        let jobs = [Job::Input(result)].into_iter().chain(permit.map(Job::Release));
        self.shards[shard].lock.enqueue(jobs);
    }

    fn process_one(&self, shard: usize) {
        self.process_shard(shard);
    }

    fn process_all(&self) {
        self.process_inbox();
    }
}
