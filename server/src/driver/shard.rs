//! Runs one shard of the state machine: steps it in batches, and executes its actions.

use super::alarm::Alarm;
use super::combining_lock::CombiningLock;
use super::results::ResultSink;
use super::{Completion, CompletionCallback, Driver, OrderedCallback};
use crate::base::deferred_wake;
use crate::base::semaphore::Permit;
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::ops::DerefMut;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::runtime::Handle;
use treering_lsm::CorruptRange;
use treering_replication::base::id_map::IdMap;
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::cluster::Command;
use treering_replication::engine::{
    Action, OrderedRequest, OrderedResponse, QuorumMode, Request, RequestError, RequestId,
    Response, Ticket,
};
use treering_replication::node::{Event, Shard};
use treering_replication::store::{ColumnFamily, Progress, Span, StoreRequest};

/// Maximum number of inputs in one batch. A batch's outputs are sent before the next batch starts.
const BATCH_COUNT_MAX: usize = 64;
/// Messages of this size and above count against the memory of a batch.
const LARGE_MESSAGE_BYTES: usize = 256 << 10;

pub(super) enum Input {
    Request(KeyspaceId, Request, QuorumMode, CompletionCallback),
    Ordered(KeyspaceId, OrderedRequest, OrderedCallback),
    Event(Event),
    Corruption(ColumnFamily, Box<CorruptRange>),
    /// The memory permit of the preceding event. It is released once that event has been processed.
    Release(Permit),
    /// Causes a batch, which sends the outputs that earlier ones have held.
    SendOutputs,
}

impl Input {
    /// Responds with `error` if this is a client request.
    pub(super) fn reject(self, error: RequestError) {
        match self {
            Input::Request(.., callback) => callback(Response::Refused(error).into()),
            Input::Ordered(.., callback) => callback(OrderedResponse::Refused(error)),
            _ => {}
        }
    }
}

/// The argument of one step of the state machine.
enum Step {
    /// The mode applies to requests only.
    Event(Event, QuorumMode),
    Ordered((RequestId, KeyspaceId), OrderedRequest),
}

impl From<Event> for Step {
    fn from(event: Event) -> Step {
        Step::Event(event, QuorumMode::Default)
    }
}

/// A shard behind its lock, and the resources that serve it.
#[repr(align(128))]
pub(super) struct ShardRunner {
    pub(super) lock: CombiningLock<ShardState, Input>,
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
    last_request_id: u64,
    callbacks: IdMap<CompletionCallback>,
    ordered_callbacks: IdMap<OrderedCallback>,
    events: VecDeque<Step>,
    /// Reusable buffer for the state machine's actions. Empty between steps.
    actions: Vec<Action>,
    /// Store requests that have not been started yet, and their IDs in the same order.
    store_requests: Vec<StoreRequest>,
    store_tickets: Vec<Ticket>,
    /// Writes that have been applied but not yet passed to the sync thread.
    unsynced_tickets: Vec<Ticket>,
    /// Buffered outputs for peers, clients and the metadata log.
    messages: Vec<(NodeId, bytes::Bytes)>,
    responses: Vec<(CompletionCallback, Completion)>,
    ordered_responses: Vec<(OrderedCallback, OrderedResponse)>,
    commands: Vec<Command>,
    /// Events for other shards.
    transfers: Vec<(usize, Event)>,
    /// Total size of the large messages in `messages`.
    message_bytes: usize,
    /// Released at the end of the batch.
    permits: Vec<Permit>,
    /// Batches leave their outputs in the buffers. See [`Driver::process_together`].
    holds_outputs: bool,
}

impl ShardState {
    pub(super) fn new(index: usize, shard: Shard) -> ShardState {
        ShardState {
            index,
            shard,
            last_request_id: 0,
            callbacks: IdMap::default(),
            ordered_callbacks: IdMap::default(),
            events: VecDeque::new(),
            actions: Vec::new(),
            store_requests: Vec::new(),
            store_tickets: Vec::new(),
            unsynced_tickets: Vec::new(),
            messages: Vec::new(),
            responses: Vec::new(),
            ordered_responses: Vec::new(),
            commands: Vec::new(),
            transfers: Vec::new(),
            message_bytes: 0,
            permits: Vec::new(),
            holds_outputs: false,
        }
    }

    /// Returns true if a client has yet to get its response.
    pub(super) fn has_requests(&self) -> bool {
        !(self.callbacks.is_empty()
            && self.responses.is_empty()
            && self.ordered_callbacks.is_empty()
            && self.ordered_responses.is_empty())
    }

    fn new_request_id(&mut self) -> RequestId {
        self.last_request_id += 1;
        RequestId(self.last_request_id)
    }

    /// Moves the state machine's responses to ordered requests to their output buffer.
    fn buffer_ordered_responses(&mut self) {
        for (id, response) in self.shard.take_ordered_responses() {
            if let Some(callback) = self.ordered_callbacks.remove(&id.0) {
                self.ordered_responses.push((callback, response));
            }
        }
    }

    /// Adds an action of the state machine to the matching output buffer.
    fn buffer_action(&mut self, action: Action, message_bytes_max: usize) {
        match action {
            Action::Send { to, message } if message.len() < LARGE_MESSAGE_BYTES => {
                self.messages.push((to, message));
            }
            // One batch can produce more than the links would accept. Drop the excess right away.
            Action::Send { to, message } => {
                // Copies of one message for several peers share a buffer, which counts once.
                let is_shared = self
                    .messages
                    .last()
                    .is_some_and(|previous| previous.1.as_ptr() == message.as_ptr());
                if is_shared || self.message_bytes < message_bytes_max {
                    self.message_bytes += if is_shared { 0 } else { message.len() };
                    self.messages.push((to, message));
                }
            }
            Action::Answer { request: request_id, answer: response } => {
                if let Some(callback) = self.callbacks.remove(&request_id.0) {
                    let substitute_count = self.shard.substitute_count(request_id);
                    let completion = Completion { response, substitute_count, version: None };
                    self.responses.push((callback, completion));
                }
            }
            Action::Propose(command) => self.commands.push(command),
            Action::Store { ticket, call: store_request } => {
                self.store_tickets.push(ticket);
                self.store_requests.push(store_request);
            }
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
            self.shards[*index].lock.try_process(|state, inputs| {
                state.holds_outputs = true;
                self.process_inputs(state, inputs);
                state.holds_outputs = false;
            });
        }
        // Outputs leave under their shard's lock, which keeps them in order.
        let mut states = SmallVec::<[_; 8]>::new();
        for lock in shards.iter().map(|index| &self.shards[*index].lock) {
            match lock.try_lock() {
                Some(state) => states.push(state),
                None => lock.enqueue([Input::SendOutputs]),
            }
        }
        let guard = AbortOnPanic;
        self.send_outputs(&mut states);
        std::mem::forget(guard);
        drop(states);
        shards.iter().for_each(|index| self.process_shard(*index));
    }

    /// Feeds `inputs` to the state machine in batches, and executes the resulting actions.
    pub(super) fn process_inputs(&self, state: &mut ShardState, inputs: &mut VecDeque<Input>) {
        let (guard, mut received_bytes) = (AbortOnPanic, 0);
        for input in inputs.drain(..) {
            let event = match input {
                Input::Event(event) => {
                    if let Event::Message { message, .. } = &event {
                        received_bytes += message.len();
                    }
                    event.into()
                }
                Input::Corruption(family, range) => {
                    let end = Some([&range.largest[..], &[0]].concat().into());
                    let span = Span { start: range.smallest.into(), end };
                    // The next step delivers these actions.
                    state.shard.report_corruption(
                        self.clock.now(),
                        family,
                        &span,
                        &mut state.actions,
                    );
                    Event::Time.into()
                }
                Input::Release(permit) => {
                    state.permits.push(permit);
                    continue;
                }
                Input::SendOutputs => continue,
                Input::Request(keyspace, request, mode, callback) => {
                    let id = state.new_request_id();
                    state.callbacks.insert(id.0, callback);
                    Step::Event(Event::Request { id, keyspace, request }, mode)
                }
                Input::Ordered(keyspace, request, callback) => {
                    let id = state.new_request_id();
                    state.ordered_callbacks.insert(id.0, callback);
                    Step::Ordered((id, keyspace), request)
                }
            };
            state.events.push_back(event);
            if state.events.len() >= BATCH_COUNT_MAX || self.is_write_throttled() {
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
    /// Every event takes its first step before any takes its second. The same code thus runs many
    /// times in a row, and the store receives similar requests together.
    fn run_batch(&self, state: &mut ShardState) {
        let mut actions = std::mem::take(&mut state.actions);
        while !state.events.is_empty() {
            let now = self.clock.now();
            while let Some(step) = state.events.pop_front() {
                match step {
                    Step::Event(event, mode) => state.shard.step(now, event, mode, &mut actions),
                    Step::Ordered(ids, request) => {
                        state.shard.step_ordered(now, ids, request, &mut actions);
                    }
                }
                state.buffer_ordered_responses();
                actions
                    .drain(..)
                    .for_each(|action| state.buffer_action(action, self.admission.plan.link_bytes));
            }
            self.start_store_requests(state);
        }
        state.actions = actions;
        if !state.holds_outputs {
            self.send_outputs(&mut [state]);
        }
    }

    /// Sends the buffered outputs. All store requests that preceded them must have been started.
    fn send_outputs(&self, states: &mut [impl DerefMut<Target = ShardState>]) {
        deferred_wake::batch(|| {
            for state in states.iter_mut().filter(|state| !state.messages.is_empty()) {
                self.transport.send_all(state.index, &mut state.messages);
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
        state.message_bytes = 0;
        state.permits.clear();
        state.shard.take_transfers(&mut state.transfers);
        for (to, event) in state.transfers.drain(..) {
            if self.admit_event(to, &event) {
                // This thread holds a shard's lock already, so it must not run another one.
                self.shards[to].lock.enqueue([Input::Event(event)]);
                self.shards[to].lock.hand_off();
            }
        }
        for (callback, response) in state.responses.drain(..) {
            if matches!(response.response, Response::Refused(RequestError::Overloaded { .. })) {
                self.load.count_rejection();
            }
            callback(response);
        }
        for (callback, response) in state.ordered_responses.drain(..) {
            if matches!(response, OrderedResponse::Refused(RequestError::Overloaded { .. })) {
                self.load.count_rejection();
            }
            callback(response);
        }
        for command in state.commands.drain(..) {
            // If the queue is full, the proposal is dropped. The state machine repeats it for as
            // long as it is needed.
            let _ = self.proposal_queue.try_send(command);
        }
    }

    /// Starts the buffered store requests. Those that complete immediately become new events.
    fn start_store_requests(&self, state: &mut ShardState) {
        let is_throttled = !state.store_requests.is_empty() && self.is_write_throttled();
        let turn = is_throttled.then(|| self.throttle_lock.lock());
        let started = self.store.begin_all(&state.store_requests);
        drop(turn);
        state.store_requests.clear();
        let ShardRunner { results, runtime, .. } = &self.shards[state.index];
        for (ticket, progress) in state.store_tickets.drain(..).zip(started) {
            match progress {
                Progress::Done(store_response) => {
                    let event = Event::Stored { ticket, reply: store_response };
                    state.events.push_back(event.into());
                }
                Progress::Reading(read) => drop(runtime.spawn(results.clone().read(ticket, read))),
                Progress::Scanning(scan) => {
                    drop(self.scan_queue.send((results.clone(), ticket, scan)))
                }
                Progress::Unsynced => state.unsynced_tickets.push(ticket),
            }
        }
    }
}
