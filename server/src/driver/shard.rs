//! Runs one shard of the state machine: passes it bursts of inputs, and performs its outputs.

use super::alarm::Alarm;
use super::combining_lock::CombiningLock;
use super::outputs::Outputs;
use super::results::ResultSink;
use super::{Callback, Driver};
use crate::base::deferred_wake;
use crate::base::semaphore::Permit;
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::ops::DerefMut;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::runtime::Handle;
use treering_replication::base::ids::KeyspaceId;
use treering_replication::node::{Input, Shard};
use treering_replication::protocol::Ticket;
use treering_replication::request::{Request, RequestError, Response};
use treering_replication::storage::Progress;

/// Maximum number of inputs in one batch. A batch's outputs are sent before the next batch starts.
const BATCH_COUNT_MAX: usize = 64;

/// An entry of a shard's inbox.
pub(super) enum Job {
    Request(KeyspaceId, Request, Callback),
    Input(Input),
    /// The memory permit of the preceding input. It is released once that has been processed.
    Release(Permit),
    /// Causes a batch, which sends the outputs that earlier ones have held.
    SendOutputs,
}

/// A shard behind its lock, and the resources that serve it.
#[repr(align(128))]
pub(super) struct ShardRunner {
    pub(super) lock: CombiningLock<ShardState, Job>,
    pub(super) results: ResultSink,
    /// Runs the shard's timer and its disk reads.
    pub(super) runtime: Handle,
    /// Wakes the shard when its next timer is due.
    pub(super) alarm: Arc<Alarm>,
}

/// The state behind a combining lock: a shard and its buffered inputs and outputs.
pub(super) struct ShardState {
    index: usize,
    pub(super) shard: Shard,
    /// The next burst.
    inputs: Vec<Input>,
    pub(super) outputs: Outputs,
    /// Writes that have been applied but not yet passed to the sync thread.
    unsynced_tickets: Vec<Ticket>,
    /// Released at the end of the batch.
    permits: Vec<Permit>,
    /// Batches leave their outputs in the buffers. See [`Driver::process_together`].
    holds_outputs: bool,
}

impl ShardState {
    pub(super) fn new(index: usize, shard: Shard, message_bytes_max: usize) -> ShardState {
        ShardState {
            index,
            shard,
            inputs: Vec::new(),
            outputs: Outputs::new(message_bytes_max),
            unsynced_tickets: Vec::new(),
            permits: Vec::new(),
            holds_outputs: false,
        }
    }
}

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
    /// Runs several shards in turn, and then sends all their outputs at once. Otherwise a burst of
    /// requests would take a packet and a sync for each shard, and would stay divided.
    pub(super) fn process_together(&self, shards: &[usize]) {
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
        for job in jobs.drain(..) {
            match job {
                Job::Request(keyspace, request, callback) => {
                    let id = state.outputs.expect_response(callback);
                    state.inputs.push(Input::Request { id, keyspace, request });
                }
                Job::Input(input) => {
                    if let Input::Message { message, .. } = &input {
                        received_bytes += message.len();
                    }
                    state.inputs.push(input);
                }
                Job::Release(permit) => {
                    state.permits.push(permit);
                    continue;
                }
                Job::SendOutputs => continue,
            }
            if state.inputs.len() >= BATCH_COUNT_MAX || self.is_write_throttled() {
                self.run_batch(state);
            }
        }
        self.run_batch(state);
        if received_bytes > 0 {
            self.received_bytes.fetch_sub(received_bytes, Ordering::Relaxed);
        }
        if let Some(node) = state.shard.node() {
            self.publish(node);
        }
        self.shards[state.index].alarm.set(state.shard.next_us());
        std::mem::forget(guard);
    }

    /// Steps the state machine until no store request completes synchronously, and then sends the
    /// outputs.
    ///
    /// Every input takes its first step before any takes its second. The same code thus runs many
    /// times in a row, and the store receives similar requests together.
    fn run_batch(&self, state: &mut ShardState) {
        while !state.inputs.is_empty() {
            state.shard.process(self.clock.now(), state.inputs.drain(..), &mut state.outputs);
            self.start_store_requests(state);
        }
        if !state.holds_outputs {
            self.send_outputs(&mut [state]);
        }
    }

    /// Sends the buffered outputs. All store requests that preceded them must have been started.
    fn send_outputs(&self, states: &mut [impl DerefMut<Target = ShardState>]) {
        deferred_wake::batch(|| {
            for state in states.iter_mut().filter(|state| !state.outputs.messages.is_empty()) {
                self.transport.send_all(state.index, &mut state.outputs.messages);
            }
            states.iter_mut().for_each(|state| self.send_local_outputs(state));
        });
        let mut unsynced = Vec::new();
        for state in states {
            if !state.unsynced_tickets.is_empty() {
                unsynced.push((state.index, std::mem::take(&mut state.unsynced_tickets)));
            }
        }
        if !unsynced.is_empty() {
            // Sending cannot fail: the sync thread runs until the driver is dropped.
            let _ = self.sync_queue.send(unsynced);
        }
    }

    /// Delivers the outputs for other shards, for clients and for the metadata log.
    fn send_local_outputs(&self, state: &mut ShardState) {
        state.outputs.message_bytes = 0;
        state.permits.clear();
        for (to, input) in state.outputs.transfers.drain(..) {
            if self.admit_input(to, &input) {
                // This thread holds a shard's lock already, so it must not run another one.
                self.shards[to].lock.enqueue([Job::Input(input)]);
                self.shards[to].lock.hand_off();
            }
        }
        for (callback, response) in state.outputs.responses.drain(..) {
            if matches!(response, Response::Error(RequestError::Overloaded { .. })) {
                self.load.count_rejection();
            }
            callback(response);
        }
        for command in state.outputs.commands.drain(..) {
            // If the queue is full, the proposal is dropped. The state machine repeats it for as
            // long as it is needed.
            let _ = self.proposal_queue.try_send(command);
        }
    }

    /// Starts the buffered store requests. Those that complete immediately become new inputs.
    fn start_store_requests(&self, state: &mut ShardState) {
        let is_throttled = !state.outputs.store_requests.is_empty() && self.is_write_throttled();
        let turn = is_throttled.then(|| self.throttle_lock.lock());
        let started = self.store.start_all(&state.outputs.store_requests);
        drop(turn);
        state.outputs.store_requests.clear();
        let ShardRunner { results, runtime, .. } = &self.shards[state.index];
        for (ticket, progress) in state.outputs.store_tickets.drain(..).zip(started) {
            match progress {
                Progress::Done(result) => state.inputs.push(Input::Stored { ticket, result }),
                Progress::Reading(read) => drop(runtime.spawn(results.clone().read(ticket, read))),
                Progress::Scanning(scan) => {
                    drop(self.scan_queue.send((results.clone(), ticket, scan)))
                }
                Progress::Unsynced => state.unsynced_tickets.push(ticket),
                _ => unreachable!("the driver cannot continue this store request"),
            }
        }
    }
}
