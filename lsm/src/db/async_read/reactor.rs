//! The reactor: one thread that reads the blocks of asynchronous gets, many at once.
//!
//! ```text
//!   get_async ──(block is cached)──────────────────────────────────────────> known
//!       └──> inbox ──(doorbell)──> reactor: push, wait, check, search ──> promise kept
//!                                     ^                         │
//!                                     └── another block wanted ─┘
//! ```
//!
//! It is started by the first get that needs a block from the device. While completions are there it takes them all before it looks
//! at the inbox and enters the kernel again, so reads are submitted and reaped in batches. A doorbell (a read of an eventfd in the same
//! ring) wakes it for arrivals; it is rung only if the reactor waits. Where there is no ring, arrivals wait for the next completion, and
//! an idle reactor waits at a condition variable.
//!
//! Promises:
//! 1. Every promise is kept: with what was found, with the error of its read, or with `Closed`. So it is after a panic.
//! 2. After `close` returned and the thread was joined, nothing is read any more.
//! 3. A get holds the view that it began with, so what it may see is not compacted away; it holds no handle of the database.
//!
//! At most [`DEPTH`] reads are in flight; gets above that wait in the inbox, whose length is the number of futures that callers keep.
//! A get that needs a large block, or exceeds the allowance for medium-sized ones, is deferred: it
//! returns to its future and continues in `large_reads.rs` once that future is polled.
//! In manual mode, and under the model checkers, there is no reactor: the caller reads.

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

/// Reads in flight.
const DEPTH: usize = 127;

/// Token of the doorbell's read; those of blocks are below [`DEPTH`].
const BELL: u64 = u64::MAX;

/// Unreturned medium-sized blocks may take this share of the memory limit, and so may large ones.
const RESULT_SHARE: u64 = 32;

/// A get whose block must be read.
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
    /// Returns the uncompressed size that the block in `completion` declares, if it may be one that
    /// the allowance counts, and otherwise 0. Errors are left to `go_on`.
    fn declared_bytes(&self, completion: &Completion) -> usize {
        if self.reader.properties().largest_block as usize <= UNCOUNTED_BYTES_MAX {
            return 0;
        }
        let start = (u64::from(self.handle.offset) % self.reader.read_unit()) as usize;
        let end = start + self.handle.bytes as usize;
        let is_read = completion.result.as_ref().is_ok_and(|&read| read >= end);
        completion.buffer.get(start..end).filter(|_| is_read).map_or(0, frame::declared_bytes)
    }

    /// Takes the block that was read and goes on; gives itself back if it wants another one.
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
    /// Stands in for the memtables in the views of deferred gets.
    empty: Arc<Generation>,
    /// The last view that was copied without its memtables, and the copy.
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
    /// Set once its thread runs.
    large_reads: Option<Arc<LargeReads>>,
    /// No more arrivals: the database closes, or the thread has ended.
    closed: bool,
    /// The reactor waits, or is about to, and has not seen what arrives from now on.
    waiting: bool,
}

#[derive(Debug, Default)]
struct Shared {
    inbox: Mutex<Inbox>,
    arrived: Condvar,
    /// Rung for arrivals; made with the thread, absent where the system has none to give.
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

/// The door to the reactor.
#[derive(Debug)]
pub(crate) struct Reactor {
    shared: Arc<Shared>,
}

impl Reactor {
    /// A reactor that has not been started.
    pub(crate) fn new() -> Reactor {
        Reactor { shared: Arc::default() }
    }

    /// Hands a get over, starting the thread for the first one. A get that is refused is answered with `Closed`.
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

    /// Makes the threads end. Their pool joins them.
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

/// However the thread ends, what is in the inbox is answered, and nothing comes in any more.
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
        // Outside the lock: it wakes their callers.
        drop(arrivals);
    }
}

/// The body of the thread.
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

/// What the thread has in flight.
struct Work {
    queue: Box<dyn Queue>,
    /// In the ring while `bell_pushed`; gone if the ring has failed.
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

    /// Moves the inbox to `ready`; waits for arrivals if there is nothing else to do and no bell to wait with. False when it is time
    /// to end.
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

    /// Waits for a completion and takes all that are there; gets that want another block go to `ready`.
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
                let get = self.slots[slot].take().expect("a slot is answered once");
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
        // The queue is dropped next, and waits for what is in flight: for the bell, too.
        if let Some(bell) = self.bell.as_ref().filter(|_| self.bell_pushed) {
            bell.ring();
        }
    }
}
