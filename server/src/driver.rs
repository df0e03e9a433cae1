//! Runs the replication state machine ([`Node`]) against real storage, network and clocks.
//!
//! The state machine does no I/O. The driver feeds it events, and executes the actions that it
//! returns: requests to the local store, messages to peers, responses to clients and proposals to
//! the metadata (Raft) log.
//!
//! The state machine is guarded by a combining lock. A thread adds its input to an inbox and tries
//! to take the lock. If it succeeds, it processes the inbox, including the inputs of other threads.
//! If it fails, it returns at once, because the lock holder rechecks the inbox after unlocking. A
//! thread that has processed its quota hands the remainder to a dedicated worker thread. Submitting
//! an input therefore never blocks on the state machine, and a cached read completes on the thread
//! that received it. A switch to another thread would cost 2 to 9 times as much as the read itself.
//!
//! Connection threads do not wait for the disk:
//!
//! - Uncached blocks are read through the storage engine's asynchronous I/O, and the result arrives
//!   as a later event.
//! - Scans run on a dedicated thread.
//! - Synced writes are applied immediately, and one thread syncs the WAL for all of them.
//! - While the storage engine throttles writes, only the worker thread runs the state machine.
//!   Writes cannot be deferred instead, because a message that follows a write must not be sent
//!   before that write is applied.
//!
//! When the inbox is full, requests are rejected immediately with a retry delay.
//!
//! A read that the local replica can serve from memory on its own bypasses the state machine; see
//! [`Driver::read_directly`].

mod alarm;
mod cluster_time;
mod combining_lock;
mod corruption;
mod direct;
mod load;
mod results;
mod sync;

pub use direct::{DIRECT_BYTES_MAX, Get};

use crate::admission::{Admission, MemoryPlan};
use crate::base::clock::Clock;
use crate::base::semaphore::Permit;
use crate::net::links::Links;
use alarm::Alarm;
use cluster_time::AtomicClusterTime;
use combining_lock::CombiningLock;
use load::LoadMeter;
use parking_lot::RwLock;
use results::ResultSink;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use treering_lsm::CorruptRange;
use treering_replication::base::id_map::IdMap;
use treering_replication::base::ids::{Epoch, KeyspaceId, NodeId};
use treering_replication::base::token::Tablets;
use treering_replication::cluster::Command;
use treering_replication::engine::{
    Action, DirectReads, QuorumMode, Request, RequestError, RequestId, Response, Ticket,
};
use treering_replication::node::{Event, Node};
use treering_replication::store::{
    ColumnFamily, LsmStore, Progress, Span, StoreError, StoreRequest, StoreResponse,
};

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::ResponseCallback as Reaction;

/// Capacity of the queue of proposals for the metadata log. Further proposals are dropped, and the
/// state machine repeats them.
const PROPOSAL_COUNT_MAX: usize = 4096;
/// New requests and messages are rejected once the inbox holds this many inputs, which is about 100
/// ms of work.
const INBOX_COUNT_MAX: usize = 64 << 10;
/// Limit on the bytes of peer messages in the inbox. Further messages are dropped, and their
/// senders retransmit them.
const RECEIVED_BYTES_MAX: usize = 64 << 20;
/// The inbox limit for requests while the storage engine throttles writes. Each write may then take
/// up to 5 ms.
const THROTTLED_INBOX_COUNT_MAX: usize = 1 << 10;
/// Maximum number of inputs in one batch. A batch's outputs are sent before the next batch starts.
const BATCH_COUNT_MAX: usize = 64;
/// Messages of this size and above count against the memory of a batch.
const LARGE_MESSAGE_BYTES: usize = 256 << 10;
/// The retry delay sent with an overload rejection.
const RETRY_AFTER_MS: u32 = 100;

/// A callback that receives the response to a client request.
pub type ResponseCallback = Box<dyn FnOnce(Response) + Send>;

/// A response, and the number of substitutes that it counts in place of replicas.
#[derive(Debug)]
pub(crate) struct Completion {
    pub(crate) response: Response,
    pub(crate) substitute_count: u8,
}

/// The direct read handle of a keyspace, and its division into tablets.
type KeyspaceReads = (Arc<dyn DirectReads>, Tablets);

type CompletionCallback = Box<dyn FnOnce(Completion) + Send>;

enum Input {
    Request(KeyspaceId, Request, QuorumMode, CompletionCallback),
    Event(Event),
    Corruption(ColumnFamily, Box<CorruptRange>),
    /// The memory permit of the preceding event. It is released once that event has been processed.
    Release(Permit),
}

type ScanJob = (Ticket, Box<dyn FnOnce() -> Result<StoreResponse, StoreError> + Send>);

/// Owns a node's replication state machine and connects it to the store, the peer links and the
/// clock.
pub struct Driver {
    node_lock: CombiningLock<DriverState, Input>,
    /// The direct read handle of each keyspace. Refreshed when the epoch (the version of the
    /// cluster metadata) changes.
    direct_reads: RwLock<BTreeMap<KeyspaceId, KeyspaceReads>>,
    load: LoadMeter,
    cluster_time: AtomicClusterTime,
    store: Arc<LsmStore>,
    links: Arc<Links>,
    admission: Arc<Admission>,
    results: ResultSink,
    clock: Clock,
    runtime: Handle,
    sync_queue: mpsc::Sender<Vec<Ticket>>,
    scan_queue: mpsc::Sender<ScanJob>,
    proposal_queue: tokio::sync::mpsc::Sender<Command>,
    /// Wakes the state machine when its next timer is due.
    alarm: Arc<Alarm>,
    /// Total size of the peer messages in the inbox.
    received_bytes: AtomicUsize,
    is_draining: AtomicBool,
}

/// The state behind the combining lock: the state machine and its buffered inputs and outputs.
struct DriverState {
    node: Node,
    /// The epoch at which `Driver::direct_reads` was last refreshed.
    epoch: Epoch,
    last_request_id: u64,
    callbacks: IdMap<CompletionCallback>,
    /// The mode applies to requests only.
    events: VecDeque<(Event, QuorumMode)>,
    /// Reusable buffer for the state machine's actions. Empty between steps.
    actions: Vec<Action>,
    /// Store requests that have not been started yet, and their IDs in the same order.
    store_requests: Vec<StoreRequest>,
    store_tickets: Vec<Ticket>,
    /// Writes that have been applied but not yet passed to the sync thread.
    unsynced_tickets: Vec<Ticket>,
    /// Buffered outputs for peers, clients and the metadata log. Empty between batches.
    messages: Vec<(NodeId, bytes::Bytes)>,
    responses: Vec<(CompletionCallback, Completion)>,
    commands: Vec<Command>,
    /// Total size of the large messages in `messages`.
    message_bytes: usize,
    /// Released at the end of the batch.
    permits: Vec<Permit>,
}

impl DriverState {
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
                    let substitute_count = self.node.substitute_count(request_id);
                    self.responses.push((callback, Completion { response, substitute_count }));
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
    /// Starts the driver and its background threads. Must be called inside a Tokio runtime.
    ///
    /// The returned receiver yields the commands that the state machine proposes for the metadata
    /// log.
    pub fn start(
        node: Node,
        store: Arc<LsmStore>,
        links: Arc<Links>,
        clock: Clock,
    ) -> std::io::Result<(Arc<Driver>, tokio::sync::mpsc::Receiver<Command>)> {
        Driver::start_with(node, store, links, Admission::new(MemoryPlan::default(), clock))
    }

    /// Like [`Driver::start`], within the limits of `admission`.
    pub(crate) fn start_with(
        mut node: Node,
        store: Arc<LsmStore>,
        links: Arc<Links>,
        admission: Arc<Admission>,
    ) -> std::io::Result<(Arc<Driver>, tokio::sync::mpsc::Receiver<Command>)> {
        let clock = admission.clock;
        node.limit_request_memory(admission.plan.replication_bytes);
        let (sync_queue, sync_receiver) = mpsc::channel();
        let (scan_queue, scan_receiver) = mpsc::channel::<ScanJob>();
        let (proposal_queue, proposal_receiver) = tokio::sync::mpsc::channel(PROPOSAL_COUNT_MAX);
        let state = DriverState {
            node,
            epoch: Epoch(0),
            last_request_id: 0,
            callbacks: IdMap::default(),
            events: VecDeque::new(),
            actions: Vec::new(),
            store_requests: Vec::new(),
            store_tickets: Vec::new(),
            unsynced_tickets: Vec::new(),
            messages: Vec::new(),
            responses: Vec::new(),
            commands: Vec::new(),
            message_bytes: 0,
            permits: Vec::new(),
        };
        let (wake_worker, wakeups) = mpsc::sync_channel(1);
        let node_lock = CombiningLock::new(state, move || {
            // If the channel is full, the pending wake-up covers this one too.
            let _ = wake_worker.try_send(());
        });
        let driver = Arc::new_cyclic(|weak_driver| Driver {
            node_lock,
            direct_reads: RwLock::default(),
            load: LoadMeter::new(),
            cluster_time: AtomicClusterTime::default(),
            store,
            links,
            admission,
            results: ResultSink::new(Weak::clone(weak_driver)),
            clock,
            runtime: Handle::current(),
            sync_queue,
            scan_queue,
            proposal_queue,
            alarm: Arc::default(),
            received_bytes: AtomicUsize::new(0),
            is_draining: AtomicBool::new(false),
        });
        // The worker thread of the combining lock.
        let worker_driver = Arc::downgrade(&driver);
        std::thread::Builder::new().name("treering-worker".to_owned()).spawn(move || {
            while let Ok(()) = wakeups.recv() {
                let Some(driver) = worker_driver.upgrade() else { return };
                driver.node_lock.process_all(|state, inputs| driver.process_inputs(state, inputs));
            }
        })?;
        let sync_driver = Arc::downgrade(&driver);
        std::thread::Builder::new().name("treering-sync".to_owned()).spawn(move || {
            sync::run(&sync_driver, &sync_receiver);
        })?;
        let repair_driver = Arc::downgrade(&driver);
        std::thread::Builder::new().name("treering-repair".to_owned()).spawn(move || {
            corruption::run(&repair_driver);
        })?;
        let (results, runtime) = (driver.results.clone(), driver.runtime.clone());
        std::thread::Builder::new().name("treering-scan".to_owned()).spawn(move || {
            while let Ok((ticket, scan)) = scan_receiver.recv() {
                runtime.block_on(results.await_capacity());
                results.deliver(ticket, scan());
            }
        })?;
        let (timer_driver, alarm) = (Arc::downgrade(&driver), Arc::clone(&driver.alarm));
        driver.runtime.spawn(async move {
            while let Some(driver) = timer_driver.upgrade() {
                driver.notify(Event::Time);
                drop(driver);
                alarm.wait(clock.elapsed()).await;
            }
        });
        Ok((driver, proposal_receiver))
    }

    /// Submits a client request. `callback` is called once, on any thread. It must not block or
    /// submit another request.
    pub fn request(
        &self,
        keyspace: KeyspaceId,
        request: Request,
        callback: impl FnOnce(Response) + Send + 'static,
    ) {
        if self.enqueue_request(keyspace, request, callback) {
            self.process_inbox();
        }
    }

    /// Like [`Driver::request`], but only queues the request, so that several can be batched.
    ///
    /// Returns true if the request was queued. The caller must then call [`Driver::process_inbox`]
    /// before it waits for anything. Returns false if the request was rejected, in which case
    /// `callback` has already been called.
    #[must_use]
    pub fn enqueue_request(
        &self,
        keyspace: KeyspaceId,
        request: Request,
        callback: impl FnOnce(Response) + Send + 'static,
    ) -> bool {
        let request = (request, QuorumMode::Default);
        self.enqueue_in_mode(keyspace, request, |completion| callback(completion.response))
    }

    /// Like [`Driver::enqueue_request`], for a request that may be sloppy.
    #[must_use]
    pub(crate) fn enqueue_in_mode(
        &self,
        keyspace: KeyspaceId,
        (request, mode): (Request, QuorumMode),
        callback: impl FnOnce(Completion) + Send + 'static,
    ) -> bool {
        let overloaded = |retry_after_ms| {
            let response = Response::Refused(RequestError::Overloaded { retry_after_ms });
            Completion { response, substitute_count: 0 }
        };
        if self.is_draining.load(Ordering::Relaxed) {
            callback(overloaded(0));
            return false;
        }
        let inbox_count_max = match self.is_write_throttled() {
            true => THROTTLED_INBOX_COUNT_MAX,
            false => INBOX_COUNT_MAX,
        };
        let input = Input::Request(keyspace, request, mode, Box::new(callback));
        match self.node_lock.try_enqueue(inbox_count_max, input) {
            Err(Input::Request(.., callback)) => {
                self.load.count_rejection();
                callback(overloaded(RETRY_AFTER_MS));
                false
            }
            _ => true,
        }
    }

    /// Submits a client request and waits for its response.
    pub async fn execute(&self, keyspace: KeyspaceId, request: Request) -> Response {
        let (sender, response) = tokio::sync::oneshot::channel();
        // The error to return if the node shuts down before it responds.
        let shutdown_error = match &request {
            Request::Write(write) => {
                RequestError::Unknown { operation: write.operation, acknowledged: 0 }
            }
            Request::Read(_) => RequestError::Overloaded { retry_after_ms: RETRY_AFTER_MS },
        };
        // Sending fails only if the caller has stopped waiting.
        self.request(keyspace, request, move |response| drop(sender.send(response)));
        response.await.unwrap_or(Response::Refused(shutdown_error))
    }

    /// Delivers an event to the state machine.
    pub fn notify(&self, event: Event) {
        self.submit([Input::Event(event)]);
    }

    /// Delivers messages from the peer `from`. Drops them if the inbox is full, which the protocols
    /// tolerate.
    pub fn receive(&self, from: NodeId, messages: Vec<bytes::Bytes>) {
        let waiting_bytes = self.received_bytes.load(Ordering::Relaxed);
        if self.node_lock.inbox_len() >= INBOX_COUNT_MAX || waiting_bytes >= RECEIVED_BYTES_MAX {
            return;
        }
        let bytes = messages.iter().map(bytes::Bytes::len).sum();
        self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
        let event = |message| Input::Event(Event::Message { from, message });
        self.submit(messages.into_iter().map(event));
    }

    /// Calls `inspect` with the state machine between two batches. Blocks until the lock is free.
    pub fn inspect<T>(&self, inspect: impl FnOnce(&Node) -> T) -> T {
        let result = self.node_lock.inspect(|state| inspect(&state.node));
        self.process_inbox();
        result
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
            let is_done = self.node_lock.inbox_len() == 0
                && self.node_lock.inspect(|state| state.callbacks.is_empty());
            self.process_inbox();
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

    fn submit(&self, inputs: impl IntoIterator<Item = Input>) {
        self.node_lock.enqueue(inputs);
        self.process_inbox();
    }

    /// Ensures that the queued inputs get processed. The calling thread processes them, unless
    /// another thread holds the lock or the storage engine is throttling writes.
    pub fn process_inbox(&self) {
        match self.is_write_throttled() {
            true => self.node_lock.hand_off(),
            false => self.node_lock.try_process(|state, inputs| self.process_inputs(state, inputs)),
        }
    }

    /// Feeds `inputs` to the state machine in batches, and executes the resulting actions.
    fn process_inputs(&self, state: &mut DriverState, inputs: &mut VecDeque<Input>) {
        let guard = AbortOnPanic;
        for input in inputs.drain(..) {
            let event = match input {
                Input::Event(event) => {
                    if let Event::Message { message, .. } = &event {
                        self.received_bytes.fetch_sub(message.len(), Ordering::Relaxed);
                    }
                    (event, QuorumMode::Default)
                }
                Input::Corruption(family, range) => {
                    let end = Some([&range.largest[..], &[0]].concat().into());
                    let span = Span { start: range.smallest.into(), end };
                    // The next step delivers these actions.
                    state.node.report_corruption(
                        self.clock.now(),
                        family,
                        &span,
                        &mut state.actions,
                    );
                    (Event::Time, QuorumMode::Default)
                }
                Input::Release(permit) => {
                    state.permits.push(permit);
                    continue;
                }
                Input::Request(keyspace, request, mode, callback) => {
                    state.last_request_id += 1;
                    let id = RequestId(state.last_request_id);
                    state.callbacks.insert(id.0, callback);
                    (Event::Request { id, keyspace, request }, mode)
                }
            };
            state.events.push_back(event);
            if state.events.len() >= BATCH_COUNT_MAX || self.is_write_throttled() {
                self.run_batch(state);
            }
        }
        self.run_batch(state);
        let epoch = state.node.cluster().epoch();
        if epoch != state.epoch {
            state.epoch = epoch;
            let with_tablets = |(id, reads)| {
                Some((id, (reads, state.node.cluster().keyspace(id).ok()?.settings().tablets)))
            };
            let direct_reads = state.node.direct_reads().into_iter().filter_map(with_tablets);
            *self.direct_reads.write() = direct_reads.collect();
        }
        let peers = state.node.peers();
        self.cluster_time.store(peers.cluster_time(), peers.time_uncertainty_ms());
        self.alarm.set(state.node.next_us());
        std::mem::forget(guard);
    }

    /// Steps the state machine until no store request completes synchronously, and then sends the
    /// outputs.
    ///
    /// Every event takes its first step before any takes its second. The same code thus runs many
    /// times in a row, and the store receives similar requests together.
    fn run_batch(&self, state: &mut DriverState) {
        let mut actions = std::mem::take(&mut state.actions);
        while !state.events.is_empty() {
            let now = self.clock.now();
            while let Some((event, mode)) = state.events.pop_front() {
                state.node.step_in_mode(now, event, mode, &mut actions);
                actions
                    .drain(..)
                    .for_each(|action| state.buffer_action(action, self.admission.plan.link_bytes));
            }
            self.start_store_requests(state);
        }
        state.actions = actions;
        self.send_outputs(state);
    }

    /// Sends the buffered outputs. All store requests that preceded them must have been started.
    ///
    /// The first message wakes the link's sender. Messages that follow immediately share its
    /// packet, whereas later ones would need a packet of their own.
    fn send_outputs(&self, state: &mut DriverState) {
        state.message_bytes = 0;
        state.permits.clear();
        for (to, message) in state.messages.drain(..) {
            self.links.send(to, message);
        }
        for (callback, response) in state.responses.drain(..) {
            if matches!(response.response, Response::Refused(RequestError::Overloaded { .. })) {
                self.load.count_rejection();
            }
            callback(response);
        }
        for command in state.commands.drain(..) {
            // If the queue is full, the proposal is dropped. The state machine repeats it for as
            // long as it is needed.
            let _ = self.proposal_queue.try_send(command);
        }
        if !state.unsynced_tickets.is_empty() {
            // Sending cannot fail: the sync thread runs until the driver is dropped.
            let _ = self.sync_queue.send(std::mem::take(&mut state.unsynced_tickets));
        }
    }

    /// Starts the buffered store requests. Those that complete immediately become new events.
    fn start_store_requests(&self, state: &mut DriverState) {
        let started = self.store.begin_all(&state.store_requests);
        state.store_requests.clear();
        for (ticket, progress) in state.store_tickets.drain(..).zip(started) {
            match progress {
                Progress::Done(store_response) => {
                    let event = Event::Stored { ticket, reply: store_response };
                    state.events.push_back((event, QuorumMode::Default));
                }
                Progress::Reading(read) => {
                    drop(self.runtime.spawn(self.results.clone().read(ticket, read)))
                }
                Progress::Scanning(scan) => drop(self.scan_queue.send((ticket, scan))),
                Progress::Unsynced => state.unsynced_tickets.push(ticket),
            }
        }
    }
}
