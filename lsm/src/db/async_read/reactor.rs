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
//! In manual mode and under the model checkers there is no reactor, and the calling thread does the
//! read.

use crate::base::error::Result;
use crate::base::sync::{Condvar, Mutex};
use crate::db::async_read::allowance::{Allowance, Share, UNCOUNTED_BYTES_MAX};
use crate::db::async_read::get_future::Promise;
use crate::db::async_read::large_reads::{DeferredGet, LargeReads};
use crate::db::lookup::{Looked, Progress};
use crate::db::snapshot::Snapshot;
use crate::file::table_reader::{BlockHandle, TableReader};
use crate::format::block::frame;
use crate::io::doorbell::{DOORBELL_BYTES, Doorbell};
use crate::io::{AlignedBuffer, Completion, Disk, Operation, Queue, Request};
use crate::job::pool::{Pool, Urgency};
use crate::mem::arena::ArenaPool;
use crate::mem::generation::Generation;
use crate::version::view::View;
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock, Weak};

/// Maximum number of block reads in flight.
const DEPTH: usize = 127;

/// The token of the doorbell read. Block reads use tokens below [`QUEUE_DEPTH`].
const BELL: u64 = u64::MAX;

/// Medium-sized blocks that futures have not returned yet may use the memory limit divided by this.
/// Large blocks have a separate budget of the same size.
const RESULT_SHARE: u64 = 32;

/// A get that is waiting for a block to be read from disk.
#[derive(Debug)]
pub(crate) struct ColdGet {
    pub(crate) key: Box<[u8]>,
    pub(crate) fill_cache: bool,
    pub(crate) view: Arc<View>,
    pub(crate) progress: Progress,
    pub(crate) reader: Arc<TableReader>,
    pub(crate) handle: BlockHandle,
    pub(crate) promise: Promise,
    pub(crate) share: Option<Share>,
    pub(crate) _snapshot: Option<Snapshot>,
}

impl ColdGet {
    /// Returns the uncompressed size that the block in `completion` declares, or 0 if the table has
    /// no block large enough to count against the allowance. Errors are left for `resume` to
    /// report.
    fn declared_bytes(&self, completion: &Completion) -> usize {
        if self.reader.properties().largest_block as usize <= UNCOUNTED_BYTES_MAX {
            return 0;
        }
        let start = (u64::from(self.handle.offset) % self.reader.read_unit()) as usize;
        let end = start + self.handle.bytes as usize;
        let is_read = completion.result.as_ref().is_ok_and(|&read| read >= end);
        completion.buffer.get(start..end).filter(|_| is_read).map_or(0, frame::declared_bytes)
    }

    /// Continues the search with the block that was read. Returns the get if it needs another
    /// block, and otherwise fulfills its promise.
    fn go_on(mut self, completion: Completion) -> Option<ColdGet> {
        let block = self.reader.admit(self.handle, completion, self.fill_cache);
        let looked = block.and_then(|block| self.progress.take(&block, &self.view, &self.key));
        match looked {
            Ok(Looked::Known(found)) => self.promise.keep(Ok(found), self.share),
            Err(error) => self.promise.keep(Err(error), None),
            Ok(Looked::Wants(reader, handle)) => {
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
    empty: Arc<Generation>,
    /// The last read state that was copied without its memtables, and that copy.
    last_view: (Weak<View>, Weak<View>),
}

impl Admission {
    /// Returns the get if the reactor may hold a block of `bytes` for it, and otherwise defers it.
    #[inline]
    fn admit(&mut self, mut get: ColdGet, bytes: usize) -> Option<ColdGet> {
        let is_large = get.reader.properties().is_large_block(bytes);
        if !is_large && self.allowance.cover(&mut get.share, bytes) {
            return Some(get);
        }
        self.defer(get);
        None
    }

    #[cold]
    fn defer(&mut self, get: ColdGet) {
        let ColdGet { key, fill_cache, view, progress, reader, handle, promise, .. } = get;
        let is_last = self.last_view.0.as_ptr() == Arc::as_ptr(&view);
        let tables = self.last_view.1.upgrade().filter(|_| is_last).unwrap_or_else(|| {
            let (active, shapes) = (Arc::clone(&self.empty), view.shapes.clone());
            Arc::new(View { active, frozen: Vec::new(), shapes })
        });
        self.last_view = (Arc::downgrade(&view), Arc::downgrade(&tables));
        let (view, reads) = (tables, Arc::clone(&self.large_reads));
        promise.defer(DeferredGet { key, fill_cache, view, progress, reader, handle, reads });
    }
}

#[derive(Debug, Default)]
struct Inbox {
    arrivals: VecDeque<ColdGet>,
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
    arrived: Condvar,
    /// Signalled when a get arrives. Created with the thread, and unset if no eventfd is available.
    bell: OnceLock<Arc<Doorbell>>,
}

impl Shared {
    fn wake(&self, was_waiting: bool) {
        if was_waiting {
            self.arrived.notify_one();
            if let Some(bell) = self.bell.get() {
                bell.ring();
            }
        }
    }
}

/// The handle through which gets are submitted to the reactor thread.
#[derive(Debug)]
pub(crate) struct Reactor {
    shared: Arc<Shared>,
}

impl Reactor {
    /// Creates a reactor without starting its thread.
    pub(crate) fn new() -> Reactor {
        Reactor { shared: Arc::default() }
    }

    /// Submits a get, starting the threads on first use. If the reactor is closed, the get fails
    /// with `Closed`.
    pub(crate) fn submit(
        &self,
        disk: &Arc<dyn Disk>,
        pool: &Pool,
        memory_limit: u64,
        get: ColdGet,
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
                return get.promise.keep(Err(error), None);
            }
            inbox.arrivals.push_back(get);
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
        let result_bytes = (memory_limit / RESULT_SHARE) as usize;
        let large_reads = match &inbox.large_reads {
            Some(reads) => Arc::clone(reads),
            None => {
                let reads = LargeReads::new(result_bytes);
                let own = Arc::clone(&reads);
                pool.start("treering-large", Urgency::Now, move || own.run())?;
                Arc::clone(inbox.large_reads.insert(reads))
            }
        };
        let admission = Admission {
            allowance: Allowance::new(result_bytes),
            large_reads,
            empty: Arc::new(Generation::new(0, ArenaPool::new(0, 0).take(0)?, &[])),
            last_view: Default::default(),
        };
        if let Ok(bell) = Doorbell::new() {
            self.shared.bell.get_or_init(|| Arc::new(bell));
        }
        let (shared, disk) = (Arc::clone(&self.shared), Arc::clone(disk));
        pool.start("treering-read", Urgency::Now, move || run(&shared, &*disk, admission))?;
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
struct EndGuard<'a> {
    shared: &'a Shared,
}

impl Drop for EndGuard<'_> {
    fn drop(&mut self) {
        let arrivals = {
            let mut inbox = self.shared.inbox.lock();
            inbox.closed = true;
            std::mem::take(&mut inbox.arrivals)
        };
        // Drop the gets outside the lock, because dropping them wakes their futures.
        drop(arrivals);
    }
}

/// Runs the reactor's main loop until it is closed.
fn run(shared: &Shared, disk: &dyn Disk, admission: Admission) {
    let _end = EndGuard { shared };
    let ring = shared.bell.get().and_then(|_| disk.ring(DEPTH + 1));
    let bell = if ring.is_some() { shared.bell.get().cloned() } else { None };
    let queue = ring.unwrap_or_else(|| disk.queue(DEPTH));
    let slots = (0..DEPTH).map(|_| None).collect();
    let free = (0..DEPTH).collect();
    let mut work = Work { queue, bell, bell_pushed: false, slots, free, admission };
    let mut ready: VecDeque<ColdGet> = VecDeque::new();
    while work.take_arrivals(shared, &mut ready) {
        work.push_bell();
        while let Some(slot) = work.free.pop() {
            let Some(get) = ready.pop_front() else {
                work.free.push(slot);
                break;
            };
            let bytes = get.handle.bytes as usize;
            match work.admission.admit(get, bytes) {
                Some(get) => work.push(slot, get),
                None => work.free.push(slot),
            }
        }
        work.take_completions(&mut ready);
    }
}

/// The reactor thread's I/O queue and the gets that are in flight on it.
struct Work {
    queue: Box<dyn Queue>,
    /// `None` without io_uring, or after the doorbell read has failed. The read is in the queue
    /// while `doorbell_armed` is true.
    bell: Option<Arc<Doorbell>>,
    bell_pushed: bool,
    slots: Vec<Option<ColdGet>>,
    free: Vec<usize>,
    admission: Admission,
}

impl Work {
    fn reads_in_flight(&self) -> usize {
        DEPTH - self.free.len()
    }

    /// Moves the gets in the inbox to `ready`. If the reactor is idle and has no doorbell, first
    /// blocks until a get arrives. Returns false when the thread should exit.
    fn take_arrivals(&self, shared: &Shared, ready: &mut VecDeque<ColdGet>) -> bool {
        let mut inbox = shared.inbox.lock();
        let is_idle = ready.is_empty() && self.reads_in_flight() == 0;
        while is_idle && self.bell.is_none() && inbox.arrivals.is_empty() && !inbox.closed {
            inbox.waiting = true;
            shared.arrived.wait(&mut inbox);
        }
        if inbox.closed {
            let refused = std::mem::take(&mut inbox.arrivals);
            drop(inbox);
            drop(refused);
            ready.clear();
            return self.reads_in_flight() > 0;
        }
        ready.append(&mut inbox.arrivals);
        inbox.waiting = true;
        true
    }

    fn push_bell(&mut self) {
        let Some(bell) = self.bell.as_ref().filter(|_| !self.bell_pushed) else { return };
        self.bell_pushed = true;
        self.queue.push(Request {
            token: BELL,
            file: Arc::clone(bell) as Arc<_>,
            operation: Operation::Read,
            offset: 0,
            buffer: AlignedBuffer::zeroed(DOORBELL_BYTES),
        });
    }

    fn push(&mut self, slot: usize, get: ColdGet) {
        self.queue.push(get.reader.request(get.handle, slot as u64));
        self.slots[slot] = Some(get);
    }

    /// Waits for one completion, then processes all that are available. Gets that need another
    /// block are appended to `ready`.
    fn take_completions(&mut self, ready: &mut VecDeque<ColdGet>) {
        loop {
            let Some(completion) = self.queue.wait() else { return };
            if completion.token == BELL {
                self.bell_pushed = false;
                if completion.result.is_err() {
                    self.bell = None;
                }
            } else {
                let slot = completion.token as usize;
                self.free.push(slot);
                let get = self.slots[slot].take().expect("completion for a slot with no get in flight");
                let bytes = get.declared_bytes(&completion);
                let get = self.admission.admit(get, bytes);
                ready.extend(get.and_then(|get| get.go_on(completion)));
            }
            if self.queue.ready() == 0 {
                return;
            }
        }
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        // Dropping the queue waits for all reads in flight, including the doorbell read, so
        // complete that read first.
        if let Some(bell) = self.bell.as_ref().filter(|_| self.bell_pushed) {
            bell.ring();
        }
    }
}
