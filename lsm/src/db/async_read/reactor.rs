//! The reactor: a single thread that reads table blocks for many asynchronous gets concurrently.
//!
//! ```text
//!   get_async ──(block is cached)──────────────────────────────────────────> future is ready
//!       └──> inbox ──(doorbell)──> reactor: submit, wait, verify, search ──> promise fulfilled
//!                                     ^                          │
//!                                     └── another block needed ──┘
//! ```
//!
//! The first get that needs a block from disk starts the thread. The reactor processes all
//! available completions before it checks the inbox and enters the kernel again, so reads are
//! submitted and reaped in batches. A doorbell (a read of an eventfd in the same io_uring queue)
//! wakes the reactor for new gets, and is signalled only if the reactor is waiting. Without
//! io_uring, new gets wait for the next completion, and an idle reactor waits on a condition
//! variable.
//!
//! Guarantees:
//! 1. Every future completes, with the value, the error of its read, or `Closed`. This also holds
//!    if the reactor panics.
//! 2. No reads happen after `close` has returned and the thread has been joined.
//! 3. A get pins the read state that it started with, so compaction cannot delete data that it may
//!    read. A get holds no database handle.
//!
//! At most [`QUEUE_DEPTH`] reads are in flight. Further gets wait in the inbox, which is limited
//! only by the number of futures that callers create. A get that needs a large block, or exceeds
//! the allowance for medium-sized blocks, is deferred: it is handed back to its future and
//! continues in `large_reads` once that future is polled.
//!
//! With `Background::Manual`, and under the loom and shuttle model checkers, there is no reactor.
//! The calling thread then does the read.

use crate::base::error::Result;
use crate::base::sync::{Condvar, Mutex};
use crate::db::async_read::allowance::{Allowance, Reservation};
use crate::db::async_read::get_future::Promise;
use crate::db::async_read::large_reads::{DeferredGet, LargeReads};
use crate::db::lookup::{KeySearch, SearchOutcome};
use crate::file::block_source::BlockSource;
use crate::file::table_reader::BlockHandle;
use crate::io::doorbell::{DOORBELL_BYTES, Doorbell};
use crate::io::{AlignedBuffer, Completion, Disk, Operation, Queue, Request};
use crate::job::pool::{Pool, Priority};
use crate::mem::arena::ArenaPool;
use crate::mem::generation::Generation;
use crate::version::read_state::ReadState;
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock, Weak};

/// Maximum number of block reads in flight.
const QUEUE_DEPTH: usize = 127;

/// The token of the doorbell read. Block reads use tokens below [`QUEUE_DEPTH`].
const DOORBELL_TOKEN: u64 = u64::MAX;

/// Medium-sized blocks that futures have not returned yet may use the memory limit divided by this.
/// Large blocks have a separate budget of the same size.
const RESULT_BUDGET_DIVISOR: u64 = 32;

/// A get that is waiting for a block to be read from disk.
#[derive(Debug)]
pub(crate) struct PendingGet {
    pub(crate) key: Box<[u8]>,
    pub(crate) fill_cache: bool,
    pub(crate) read_state: Arc<ReadState>,
    pub(crate) search: KeySearch,
    pub(crate) reader: Arc<dyn BlockSource>,
    pub(crate) handle: BlockHandle,
    pub(crate) promise: Promise,
    pub(crate) reservation: Option<Reservation>,
}

impl PendingGet {
    /// Continues the search with the block that was read. Returns the get if it needs another
    /// block, and otherwise fulfills its promise.
    fn resume(mut self, completion: Completion) -> Option<PendingGet> {
        let block = self.reader.complete_read(self.handle, completion, self.fill_cache);
        let outcome =
            block.and_then(|block| self.search.resume(&block, &self.read_state, &self.key));
        match outcome {
            Ok(SearchOutcome::Done(value)) => self.promise.fulfill(Ok(value), self.reservation),
            Err(error) => self.promise.fulfill(Err(error), None),
            Ok(SearchOutcome::NeedsBlock(reader, handle)) => {
                (self.reader, self.handle) = (reader, handle);
                return Some(self);
            }
        }
        None
    }
}

/// Decides which gets the reactor serves, and defers the others.
struct Admission {
    allowance: Arc<Allowance>,
    large_reads: Arc<LargeReads>,
    /// An empty generation that replaces the memtables in the read states of deferred gets.
    empty_generation: Arc<Generation>,
    /// The last read state that was copied without its memtables, and that copy.
    last_read_state: (Weak<ReadState>, Weak<ReadState>),
}

impl Admission {
    /// Returns the get if the reactor may hold a block of `bytes` for it, and otherwise defers it.
    #[inline]
    fn admit(&mut self, mut get: PendingGet, bytes: usize) -> Option<PendingGet> {
        let is_large = get.reader.is_large(bytes);
        if !is_large && self.allowance.try_reserve(&mut get.reservation, bytes) {
            return Some(get);
        }
        self.defer(get);
        None
    }

    #[cold]
    fn defer(&mut self, get: PendingGet) {
        let PendingGet { key, fill_cache, read_state, search, reader, handle, promise, .. } = get;
        let is_same_as_last = self.last_read_state.0.as_ptr() == Arc::as_ptr(&read_state);
        let tables_only_state =
            self.last_read_state.1.upgrade().filter(|_| is_same_as_last).unwrap_or_else(|| {
                let (active, versions) =
                    (Arc::clone(&self.empty_generation), read_state.versions.clone());
                Arc::new(ReadState { active, frozen: Vec::new(), versions })
            });
        self.last_read_state = (Arc::downgrade(&read_state), Arc::downgrade(&tables_only_state));
        let (read_state, large_reads) = (tables_only_state, Arc::clone(&self.large_reads));
        promise.defer(DeferredGet {
            key,
            fill_cache,
            read_state,
            search,
            reader,
            handle,
            large_reads,
        });
    }
}

#[derive(Debug, Default)]
struct Inbox {
    submitted_gets: VecDeque<PendingGet>,
    running: bool,
    /// Set once the thread for large reads is running.
    large_reads: Option<Arc<LargeReads>>,
    /// True if the database is closing or the thread has exited. New gets are then rejected.
    closed: bool,
    /// True if the reactor is waiting or about to wait, so it must be woken to see a new get.
    waiting: bool,
}

#[derive(Debug, Default)]
struct Shared {
    inbox: Mutex<Inbox>,
    get_submitted: Condvar,
    /// Signalled when a get arrives. Created with the thread, and unset if no eventfd is available.
    doorbell: OnceLock<Arc<Doorbell>>,
}

impl Shared {
    fn wake(&self, was_waiting: bool) {
        if was_waiting {
            self.get_submitted.notify_one();
            if let Some(doorbell) = self.doorbell.get() {
                doorbell.ring();
            }
        }
    }
}

/// The handle through which gets are submitted to the reactor thread.
#[derive(Debug, Default)]
pub(crate) struct Reactor {
    shared: Arc<Shared>,
}

impl Reactor {
    /// Submits a get, starting the threads on first use. If the reactor is closed, the get fails
    /// with `Closed`.
    pub(crate) fn submit(
        &self,
        disk: &Arc<dyn Disk>,
        pool: &Pool,
        memory_limit: u64,
        get: PendingGet,
    ) {
        let was_waiting = {
            let mut inbox = self.shared.inbox.lock();
            if inbox.closed {
                return;
            }
            if !inbox.running
                && let Err(error) = self.start(&mut inbox, disk, pool, memory_limit)
            {
                drop(inbox);
                return get.promise.fulfill(Err(error), None);
            }
            inbox.submitted_gets.push_back(get);
            std::mem::take(&mut inbox.waiting)
        };
        self.shared.wake(was_waiting);
    }

    /// Starts the threads that are not running yet.
    #[cold]
    fn start(
        &self,
        inbox: &mut Inbox,
        disk: &Arc<dyn Disk>,
        pool: &Pool,
        memory_limit: u64,
    ) -> Result<()> {
        let result_budget_bytes = (memory_limit / RESULT_BUDGET_DIVISOR) as usize;
        let large_reads = match &inbox.large_reads {
            Some(reads) => Arc::clone(reads),
            None => {
                let reads = LargeReads::new(result_budget_bytes);
                let thread_large_reads = Arc::clone(&reads);
                pool.spawn("treering-large", Priority::Normal, move || thread_large_reads.run())?;
                Arc::clone(inbox.large_reads.insert(reads))
            }
        };
        let admission = Admission {
            allowance: Allowance::new(result_budget_bytes),
            large_reads,
            empty_generation: Arc::new(Generation::new(0, ArenaPool::new(0, 0).take(0)?, [])),
            last_read_state: Default::default(),
        };
        if let Ok(doorbell) = Doorbell::new() {
            self.shared.doorbell.get_or_init(|| Arc::new(doorbell));
        }
        let (shared, disk) = (Arc::clone(&self.shared), Arc::clone(disk));
        pool.spawn("treering-read", Priority::Normal, move || run(&shared, &*disk, admission))?;
        inbox.running = true;
        Ok(())
    }

    /// Signals the threads to exit. The thread pool joins them.
    pub(crate) fn close(&self) {
        let (was_waiting, large_reads) = {
            let mut inbox = self.shared.inbox.lock();
            inbox.closed = true;
            (std::mem::take(&mut inbox.waiting), inbox.large_reads.take())
        };
        large_reads.iter().for_each(|reads| reads.close());
        self.shared.wake(was_waiting);
    }
}

/// Closes the inbox and fails the gets in it when the thread exits, including by panic.
struct CloseInboxOnExit<'a> {
    shared: &'a Shared,
}

impl Drop for CloseInboxOnExit<'_> {
    fn drop(&mut self) {
        let submitted_gets = {
            let mut inbox = self.shared.inbox.lock();
            inbox.closed = true;
            std::mem::take(&mut inbox.submitted_gets)
        };
        // Drop the gets outside the lock, because dropping them wakes their futures.
        drop(submitted_gets);
    }
}

/// Runs the reactor's main loop until it is closed.
fn run(shared: &Shared, disk: &dyn Disk, admission: Admission) {
    let _close_on_exit = CloseInboxOnExit { shared };
    let ring = shared.doorbell.get().and_then(|_| disk.ring(QUEUE_DEPTH + 1));
    let doorbell = if ring.is_some() { shared.doorbell.get().cloned() } else { None };
    let queue = ring.unwrap_or_else(|| disk.queue(QUEUE_DEPTH));
    let slots = (0..QUEUE_DEPTH).map(|_| None).collect();
    let free_slots = (0..QUEUE_DEPTH).collect();
    let mut in_flight =
        InFlightReads { queue, doorbell, doorbell_armed: false, slots, free_slots, admission };
    let mut ready_gets: VecDeque<PendingGet> = VecDeque::new();
    while in_flight.take_submitted_gets(shared, &mut ready_gets) {
        in_flight.arm_doorbell();
        while let Some(slot) = in_flight.free_slots.pop() {
            let Some(get) = ready_gets.pop_front() else {
                in_flight.free_slots.push(slot);
                break;
            };
            let bytes = get.handle.bytes as usize;
            match in_flight.admission.admit(get, bytes) {
                Some(get) => in_flight.push(slot, get),
                None => in_flight.free_slots.push(slot),
            }
        }
        in_flight.process_completions(&mut ready_gets);
    }
}

/// The reactor thread's I/O queue and the gets that are in flight on it.
struct InFlightReads {
    queue: Box<dyn Queue>,
    /// `None` without io_uring, or after the doorbell read has failed. The read is in the queue
    /// while `doorbell_armed` is true.
    doorbell: Option<Arc<Doorbell>>,
    doorbell_armed: bool,
    slots: Vec<Option<PendingGet>>,
    free_slots: Vec<usize>,
    admission: Admission,
}

impl InFlightReads {
    fn reads_in_flight(&self) -> usize {
        QUEUE_DEPTH - self.free_slots.len()
    }

    /// Moves the gets in the inbox to `ready_gets`. If the reactor is idle and has no doorbell, it
    /// blocks until a get arrives. Returns false when the thread should exit.
    fn take_submitted_gets(&self, shared: &Shared, ready_gets: &mut VecDeque<PendingGet>) -> bool {
        let mut inbox = shared.inbox.lock();
        let is_idle = ready_gets.is_empty() && self.reads_in_flight() == 0;
        while is_idle && self.doorbell.is_none() && inbox.submitted_gets.is_empty() && !inbox.closed
        {
            inbox.waiting = true;
            shared.get_submitted.wait(&mut inbox);
        }
        if inbox.closed {
            let rejected = std::mem::take(&mut inbox.submitted_gets);
            drop(inbox);
            drop(rejected);
            ready_gets.clear();
            return self.reads_in_flight() > 0;
        }
        ready_gets.append(&mut inbox.submitted_gets);
        inbox.waiting = true;
        true
    }

    fn arm_doorbell(&mut self) {
        let Some(doorbell) = self.doorbell.as_ref().filter(|_| !self.doorbell_armed) else {
            return;
        };
        self.doorbell_armed = true;
        self.queue.push(Request {
            token: DOORBELL_TOKEN,
            file: Arc::clone(doorbell) as Arc<_>,
            operation: Operation::Read,
            offset: 0,
            buffer: AlignedBuffer::zeroed(DOORBELL_BYTES),
        });
    }

    fn push(&mut self, slot: usize, get: PendingGet) {
        self.queue.push(get.reader.read_request(get.handle, slot as u64));
        self.slots[slot] = Some(get);
    }

    /// Waits for one completion, then processes all that are available. Gets that need another
    /// block are appended to `ready_gets`.
    fn process_completions(&mut self, ready_gets: &mut VecDeque<PendingGet>) {
        loop {
            let Some(completion) = self.queue.wait() else { return };
            if completion.token == DOORBELL_TOKEN {
                self.doorbell_armed = false;
                if completion.result.is_err() {
                    self.doorbell = None;
                }
            } else {
                let slot = completion.token as usize;
                self.free_slots.push(slot);
                let get =
                    self.slots[slot].take().expect("completion for a slot with no get in flight");
                let bytes = get.reader.declared_bytes(get.handle, &completion);
                let get = self.admission.admit(get, bytes);
                ready_gets.extend(get.and_then(|get| get.resume(completion)));
            }
            if self.queue.ready() == 0 {
                return;
            }
        }
    }
}

impl Drop for InFlightReads {
    fn drop(&mut self) {
        // Dropping the queue waits for all reads in flight, including the doorbell read, so
        // complete that read first.
        if let Some(doorbell) = self.doorbell.as_ref().filter(|_| self.doorbell_armed) {
            doorbell.ring();
        }
    }
}
