//! Floor 5: runs a node's state machine for real: hands it what has happened, and does what it says.
//!
//! Whoever has something for the node puts it into the inbox and then tries to take the node. Who gets it works through the inbox, others' things included; who does not goes on, because the one who has it
//! looks again after letting go; and who has worked for others long enough leaves the rest to a thread of its own (`turn`). So a read of what is in memory begins and ends on the thread that the client's bytes came in on, without a hop to another thread, which would cost two to nine times the read
//! itself, and nobody waits for a lock. The device is never waited for there:
//!
//! - blocks that are not in memory are read by the engine's ring, and the reply comes when they are there;
//! - scans run on a thread of their own;
//! - synced writes are made at once, and one thread syncs the log for all that wait for it;
//! - while the engine slows writes down, that thread of its own alone has the node, and no connection waits for it. Writes cannot be put aside there: what the node says to others after a write must not be said before it.
//!
//! What too much waits behind is refused at once, with a time to come again.
//!
//! A read that this replica can answer alone and out of memory does not need the node at all ([`Driver::read_directly`]).

mod alarm;
mod cluster_time;
mod direct;
mod results;
mod sync;
mod turn;

pub use direct::{DIRECT_BYTES_MAX, Get};

use crate::admission::{Admission, MemoryPlan};
use crate::base::clock::Clock;
use crate::base::gate::Permit;
use crate::net::links::Links;
use alarm::Alarm;
use cluster_time::AtomicClusterTime;
use parking_lot::RwLock;
use results::Results;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use treering_replication::base::id_map::IdMap;
use treering_replication::base::ids::{Epoch, KeyspaceId, NodeId};
use treering_replication::cluster::Command;
use treering_replication::engine::{
    Action, Answer, DirectReads, Refusal, Request, RequestId, Ticket,
};
use treering_replication::node::{Event, Node};
use treering_replication::store::{Call, LsmStore, Progress, Reply, StoreError};
use turn::Turns;

/// Commands of the node that wait for the metadata log; more are dropped, the node says them again.
const PROPOSAL_COUNT_MAX: usize = 4096;
/// Behind so many inputs nothing new is taken: a tenth of a second's work.
const WAITING_COUNT_MAX: usize = 64 << 10;
/// Messages of other nodes that wait may take so many bytes; more are dropped, and come again.
const RECEIVED_BYTES_MAX: usize = 64 << 20;
/// The same while the engine slows writes down, for up to 5 ms each.
const WAITING_SLOWLY_COUNT_MAX: usize = 1 << 10;
/// So many inputs are worked on together; what the node says of them waits for no others.
const WAVE_COUNT_MAX: usize = 64;
/// Messages of this size and above count against the memory of a batch.
const LARGE_MESSAGE_BYTES: usize = 256 << 10;
/// When to come again.
const RETRY_MS: u32 = 100;

/// What a client is told, once.
pub type Reaction = Box<dyn FnOnce(Answer) + Send>;

enum Input {
    Request(KeyspaceId, Request, Reaction),
    Event(Event),
    /// Memory of the preceding event, released once that has been processed.
    Release(Permit),
}

type Scan = (Ticket, Box<dyn FnOnce() -> Result<Reply, StoreError> + Send>);

/// A node and what it works with.
pub struct Driver {
    turns: Turns<Running, Input>,
    /// By keyspace.
    direct_reads: RwLock<BTreeMap<KeyspaceId, Arc<dyn DirectReads>>>,
    cluster_time: AtomicClusterTime,
    store: Arc<LsmStore>,
    links: Arc<Links>,
    admission: Arc<Admission>,
    results: Results,
    clock: Clock,
    runtime: Handle,
    syncs: mpsc::Sender<Vec<Ticket>>,
    scans: mpsc::Sender<Scan>,
    proposals: tokio::sync::mpsc::Sender<Command>,
    /// When the node wants to hear the time.
    alarm: Arc<Alarm>,
    /// Bytes of messages that wait.
    received_bytes: AtomicUsize,
    is_draining: AtomicBool,
}

struct Running {
    node: Node,
    /// Under which the direct reads were looked up.
    epoch: Epoch,
    last_request: u64,
    reactions: IdMap<Reaction>,
    events: VecDeque<Event>,
    /// What the node wants done, between two steps empty.
    actions: Vec<Action>,
    /// What it asks of the store, and under which tickets.
    calls: Vec<Call>,
    tickets: Vec<Ticket>,
    /// Writes that are made, and not yet known to the thread that syncs.
    unsynced: Vec<Ticket>,
    /// What it says to others, to clients and to the metadata log; between two turns nothing.
    messages: Vec<(NodeId, bytes::Bytes)>,
    answers: Vec<(Reaction, Answer)>,
    commands: Vec<Command>,
    /// Size of the large ones among `messages`.
    message_bytes: usize,
    /// Released at the end of the batch.
    permits: Vec<Permit>,
}

impl Running {
    fn note(&mut self, action: Action, message_bytes_max: usize) {
        match action {
            Action::Send { to, message } if message.len() < LARGE_MESSAGE_BYTES => {
                self.messages.push((to, message));
            }
            // One batch can produce more than the links would accept. Drop the excess right away.
            Action::Send { to, message } => {
                let is_shared =
                    self.messages.last().is_some_and(|it| it.1.as_ptr() == message.as_ptr());
                if is_shared || self.message_bytes < message_bytes_max {
                    self.message_bytes += if is_shared { 0 } else { message.len() };
                    self.messages.push((to, message));
                }
            }
            Action::Answer { request, answer } => {
                if let Some(react) = self.reactions.remove(&request.0) {
                    self.answers.push((react, answer));
                }
            }
            Action::Propose(command) => self.commands.push(command),
            Action::Store { ticket, call } => {
                self.tickets.push(ticket);
                self.calls.push(call);
            }
        }
    }
}

/// A panic in a turn ends the process. The next turn would go on with half a step, and give the store the same writes again; a node that starts anew is right.
struct AbortOnPanic;

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        std::process::abort();
    }
}

impl Driver {
    /// Starts the node. What it wants to put into the metadata log comes out of the receiver.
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
        let (syncs, unsynced) = mpsc::channel();
        let (scans, unscanned) = mpsc::channel::<Scan>();
        let (proposals, proposed) = tokio::sync::mpsc::channel(PROPOSAL_COUNT_MAX);
        let running = Running {
            node,
            epoch: Epoch(0),
            last_request: 0,
            reactions: IdMap::default(),
            events: VecDeque::new(),
            actions: Vec::new(),
            calls: Vec::new(),
            tickets: Vec::new(),
            unsynced: Vec::new(),
            messages: Vec::new(),
            answers: Vec::new(),
            commands: Vec::new(),
            message_bytes: 0,
            permits: Vec::new(),
        };
        let (call_relief, relief) = mpsc::sync_channel(1);
        let turns = Turns::new(running, move || {
            // A call that was not heard yet counts for this one, too.
            let _ = call_relief.try_send(());
        });
        let driver = Arc::new_cyclic(|me| Driver {
            turns,
            direct_reads: RwLock::default(),
            cluster_time: AtomicClusterTime::default(),
            store,
            links,
            admission,
            results: Results::new(Weak::clone(me)),
            clock,
            runtime: Handle::current(),
            syncs,
            scans,
            proposals,
            alarm: Arc::default(),
            received_bytes: AtomicUsize::new(0),
            is_draining: AtomicBool::new(false),
        });
        let relieving = Arc::downgrade(&driver);
        std::thread::Builder::new().name("treering-relief".to_owned()).spawn(move || {
            while let Ok(()) = relief.recv() {
                let Some(driver) = relieving.upgrade() else { return };
                driver.turns.relieve(|running, inputs| driver.work(running, inputs));
            }
        })?;
        let syncing = Arc::downgrade(&driver);
        std::thread::Builder::new().name("treering-sync".to_owned()).spawn(move || {
            sync::run(&syncing, &unsynced);
        })?;
        let (results, runtime) = (driver.results.clone(), driver.runtime.clone());
        std::thread::Builder::new().name("treering-scan".to_owned()).spawn(move || {
            while let Ok((ticket, scan)) = unscanned.recv() {
                runtime.block_on(results.room());
                results.deliver(ticket, scan());
            }
        })?;
        let (ticking, alarm) = (Arc::downgrade(&driver), Arc::clone(&driver.alarm));
        driver.runtime.spawn(async move {
            while let Some(driver) = ticking.upgrade() {
                driver.tell(Event::Time);
                drop(driver);
                alarm.wait(clock.elapsed()).await;
            }
        });
        Ok((driver, proposed))
    }

    /// Asks for something on behalf of a client; `react` is called once, on any thread, and must neither wait nor ask again.
    pub fn request(
        &self,
        keyspace: KeyspaceId,
        request: Request,
        react: impl FnOnce(Answer) + Send + 'static,
    ) {
        if self.put_request(keyspace, request, react) {
            self.take_turn();
        }
    }

    /// The same for one of several. If it is true, the node may hear of it only at the next [`Driver::take_turn`], which the caller owes before he waits for anything.
    #[must_use]
    pub fn put_request(
        &self,
        keyspace: KeyspaceId,
        request: Request,
        react: impl FnOnce(Answer) + Send + 'static,
    ) -> bool {
        if self.is_draining.load(Ordering::Relaxed) {
            react(Answer::Refused(Refusal::Overloaded { retry_after_ms: 0 }));
            return false;
        }
        let waiting_count_max = match self.is_slowed() {
            true => WAITING_SLOWLY_COUNT_MAX,
            false => WAITING_COUNT_MAX,
        };
        let input = Input::Request(keyspace, request, Box::new(react));
        match self.turns.put_below(waiting_count_max, input) {
            Err(Input::Request(.., react)) => {
                react(Answer::Refused(Refusal::Overloaded { retry_after_ms: RETRY_MS }));
                false
            }
            _ => true,
        }
    }

    /// Asks for something and waits for the answer.
    pub async fn ask(&self, keyspace: KeyspaceId, request: Request) -> Answer {
        let (sender, answer) = tokio::sync::oneshot::channel();
        // The node may end before it answers.
        let unanswered = match &request {
            Request::Write(write) => {
                Refusal::Unknown { operation: write.operation, acknowledged: 0 }
            }
            Request::Read(_) => Refusal::Overloaded { retry_after_ms: RETRY_MS },
        };
        // Who has gone away needs no answer.
        self.request(keyspace, request, move |answer| drop(sender.send(answer)));
        answer.await.unwrap_or(Answer::Refused(unanswered))
    }

    /// Tells the node that something has happened.
    pub fn tell(&self, event: Event) {
        self.submit([Input::Event(event)]);
    }

    /// Messages of another node. They may be lost, and are if too much waits.
    pub fn receive(&self, from: NodeId, messages: Vec<bytes::Bytes>) {
        let waiting_bytes = self.received_bytes.load(Ordering::Relaxed);
        if self.turns.waiting_count() >= WAITING_COUNT_MAX || waiting_bytes >= RECEIVED_BYTES_MAX {
            return;
        }
        let bytes = messages.iter().map(bytes::Bytes::len).sum();
        self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
        let event = |message| Input::Event(Event::Message { from, message });
        self.submit(messages.into_iter().map(event));
    }

    /// Looks at the node between two steps.
    pub fn look<T>(&self, look: impl FnOnce(&Node) -> T) -> T {
        let seen = self.turns.look(|running| look(&running.node));
        self.take_turn();
        seen
    }

    pub(crate) fn admission(&self) -> &Arc<Admission> {
        &self.admission
    }

    /// The store under the node.
    pub fn store(&self) -> &Arc<LsmStore> {
        &self.store
    }

    /// Takes no more requests of clients, and waits until those that are in work were answered.
    pub async fn drain(&self, patience: Duration) {
        self.is_draining.store(true, Ordering::Relaxed);
        let until = self.clock.elapsed() + patience;
        loop {
            // In this order: what has left the inbox is answered, or has a reaction.
            let is_done = self.turns.waiting_count() == 0
                && self.turns.look(|running| running.reactions.is_empty());
            self.take_turn();
            if is_done || self.clock.elapsed() >= until {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// True once it takes no more requests.
    pub fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed)
    }

    fn is_slowed(&self) -> bool {
        self.store.db().is_slowing_writes()
    }

    fn submit(&self, inputs: impl IntoIterator<Item = Input>) {
        self.turns.put(inputs);
        self.take_turn();
    }

    /// Sees to it that what waits is worked on, by this thread if it may.
    pub fn take_turn(&self) {
        match self.is_slowed() {
            true => self.turns.leave(),
            false => self.turns.pass_by(|running, inputs| self.work(running, inputs)),
        }
    }

    /// Tells the node what has happened, and does what it says.
    fn work(&self, running: &mut Running, inputs: &mut VecDeque<Input>) {
        let guard = AbortOnPanic;
        for input in inputs.drain(..) {
            let event = match input {
                Input::Event(event) => {
                    if let Event::Message { message, .. } = &event {
                        self.received_bytes.fetch_sub(message.len(), Ordering::Relaxed);
                    }
                    event
                }
                Input::Release(permit) => {
                    running.permits.push(permit);
                    continue;
                }
                Input::Request(keyspace, request, reaction) => {
                    running.last_request += 1;
                    let id = RequestId(running.last_request);
                    running.reactions.insert(id.0, reaction);
                    Event::Request { id, keyspace, request }
                }
            };
            running.events.push_back(event);
            if running.events.len() >= WAVE_COUNT_MAX || self.is_slowed() {
                self.settle(running);
            }
        }
        self.settle(running);
        let epoch = running.node.cluster().epoch();
        if epoch != running.epoch {
            running.epoch = epoch;
            *self.direct_reads.write() = running.node.direct_reads();
        }
        let peers = running.node.peers();
        self.cluster_time.store(peers.cluster_time(), peers.time_uncertainty_ms());
        self.alarm.set(running.node.next_us());
        std::mem::forget(guard);
    }

    /// Steps the node until the store has nothing more to say at once. All events take their first step before any takes its second: the same code runs many times in a row, and the store gets like calls together.
    fn settle(&self, running: &mut Running) {
        let mut actions = std::mem::take(&mut running.actions);
        while !running.events.is_empty() {
            let now = self.clock.now();
            while let Some(event) = running.events.pop_front() {
                running.node.step_into(now, event, &mut actions);
                actions
                    .drain(..)
                    .for_each(|action| running.note(action, self.admission.plan.link_bytes));
            }
            self.ask_store(running);
        }
        running.actions = actions;
        self.say(running);
    }

    /// Lets go of what the node has said, once the store has all that it was asked before. The first message wakes the thread that sends it, so what follows at once leaves in the same packet, and what follows later in one of its own.
    fn say(&self, running: &mut Running) {
        running.message_bytes = 0;
        running.permits.clear();
        for (to, message) in running.messages.drain(..) {
            self.links.send(to, message);
        }
        for (react, answer) in running.answers.drain(..) {
            react(answer);
        }
        for command in running.commands.drain(..) {
            // The node says it again as long as it matters.
            let _ = self.proposals.try_send(command);
        }
        if !running.unsynced.is_empty() {
            // The thread ends with the driver.
            let _ = self.syncs.send(std::mem::take(&mut running.unsynced));
        }
    }

    fn ask_store(&self, running: &mut Running) {
        let begun = self.store.begin_all(&running.calls);
        running.calls.clear();
        for (ticket, progress) in running.tickets.drain(..).zip(begun) {
            match progress {
                Progress::Done(reply) => running.events.push_back(Event::Stored { ticket, reply }),
                Progress::Reading(read) => {
                    drop(self.runtime.spawn(self.results.clone().read(ticket, read)))
                }
                Progress::Scanning(scan) => drop(self.scans.send((ticket, scan))),
                Progress::Unsynced => running.unsynced.push(ticket),
            }
        }
    }
}
