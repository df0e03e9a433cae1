//! Reads large blocks for asynchronous gets, on demand and within a memory budget.
//!
//! When a get needs a large block, the reactor thread returns it to its future, which queues it
//! here the next time it is polled. A dedicated thread serves the queue, so small reads never wait
//! behind a large one. A result is *unclaimed* until its future returns it. The thread starts a
//! request only while the total size of the unclaimed results is below the budget.
//!
//! A caller may poll a future once and then await another, so unclaimed results must not block the
//! queue forever. When no result is claimed for a grace period, the thread dequeues and wakes all
//! waiting requests; those that are still being awaited queue themselves again. If no result is
//! claimed for a second grace period while a request waits, the thread discards the unclaimed
//! results. Their futures repeat the read when they are next polled. A caller that stops polling
//! altogether therefore causes no reads.
//!
//! Guarantees:
//! 1. Results that are being read or are unclaimed use at most the budget plus one request.
//! 2. A future that is polled whenever it is woken completes. The grace period doubles each time
//!    its result is discarded.

use crate::base::error::Error;
use crate::base::process::Process;
use crate::base::slice::PinnedSlice;
use crate::base::sync::{Condvar, Mutex, MutexGuard};
use crate::db::lookup::{GetResult, KeySearch, SearchOutcome};
use crate::file::block_source::BlockSource;
use crate::file::table_reader::BlockHandle;
use crate::version::read_state::ReadState;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

/// How long a woken future has to claim its result before the queue is considered blocked.
const GRACE_PERIOD: Duration = Duration::from_millis(25);

/// Maximum number of times that the grace period doubles.
const DOUBLINGS_MAX: u32 = 16;

/// A get that was suspended before reading a large block. It can be resumed any number of times.
#[derive(Debug)]
pub(crate) struct DeferredGet {
    pub(super) key: Box<[u8]>,
    pub(super) fill_cache: bool,
    /// Contains only tables. The memtables have already been searched, and this get must not keep
    /// them alive after their flush.
    pub(super) read_state: Arc<ReadState>,
    pub(super) search: KeySearch,
    pub(super) reader: Arc<dyn BlockSource>,
    pub(super) handle: BlockHandle,
    pub(super) large_reads: Arc<LargeReads>,
}

impl DeferredGet {
    fn read(&self) -> GetResult {
        let mut search = self.search.clone();
        let (mut reader, mut handle) = (Arc::clone(&self.reader), self.handle);
        loop {
            let block = reader.block(handle, self.fill_cache)?;
            match search.resume(&block, &self.read_state, &self.key)? {
                SearchOutcome::NeedsBlock(next_reader, next_handle) => {
                    (reader, handle) = (next_reader, next_handle)
                }
                // Copy a small value, so that it does not pin a large value in the same block.
                SearchOutcome::Done(Some(value)) if value.len() < block.byte_length() / 4 => {
                    return Ok(Some(PinnedSlice::from(value.to_vec())));
                }
                SearchOutcome::Done(value) => return Ok(value),
            }
        }
    }
}

#[derive(Debug)]
enum Stage {
    /// Not queued. The next poll of the future queues the request.
    Idle,
    Queued,
    Reading,
    Ready(Vec<GetResult>),
}

/// The deferred gets of one future.
#[derive(Debug)]
struct Request {
    gets: Arc<[DeferredGet]>,
    stage: Stage,
    waker: Option<Waker>,
    discard_count: u32,
}

#[derive(Debug, Default)]
struct State {
    next_id: u64,
    requests: HashMap<u64, Request>,
    /// May contain ids of requests whose futures were dropped.
    queue: VecDeque<u64>,
    unclaimed_bytes: usize,
    /// How many times the grace period is doubled for the current unclaimed results.
    grace_period_doublings: u32,
    /// True while the thread waits for a request.
    is_idle: bool,
    is_closed: bool,
}

/// The queue of large reads for one database.
#[derive(Debug)]
pub(crate) struct LargeReads {
    budget_bytes: usize,
    state: Mutex<State>,
    state_changed: Condvar,
    /// The owning process. A forked child has no thread to serve the queue and must not lock
    /// `state`.
    process: Process,
}

fn total_bytes(results: &[GetResult]) -> usize {
    results.iter().flatten().flatten().map(|value| value.len()).sum()
}

impl LargeReads {
    pub(super) fn new(budget_bytes: usize) -> Arc<LargeReads> {
        Arc::new(LargeReads {
            budget_bytes,
            state: Mutex::default(),
            state_changed: Condvar::default(),
            process: Process::current(),
        })
    }

    /// Stops the thread. All requests that have no result yet fail with `Closed`.
    pub(super) fn close(&self) {
        let wakers: Vec<Waker> = {
            let mut state = self.state.lock();
            state.is_closed = true;
            state.requests.values_mut().filter_map(|request| request.waker.take()).collect()
        };
        self.state_changed.notify_one();
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Serves the queue until it is closed. This is the thread's main loop.
    pub(super) fn run(&self) {
        struct CloseOnExit<'a>(&'a LargeReads);
        impl Drop for CloseOnExit<'_> {
            fn drop(&mut self) {
                self.0.close();
            }
        }
        let _close_on_exit = CloseOnExit(self);
        while let Some((id, gets)) = self.next_request() {
            let is_needed = || {
                let state = self.state.lock();
                !state.is_closed && state.requests.contains_key(&id)
            };
            let read =
                |get: &DeferredGet| if is_needed() { get.read() } else { Err(Error::Closed) };
            self.deliver(id, gets.iter().map(read).collect());
        }
    }

    /// Waits for a request and for room in the budget. Returns `None` once closed.
    fn next_request(&self) -> Option<(u64, Arc<[DeferredGet]>)> {
        let mut state = self.state.lock();
        let mut has_probed = false;
        while !state.is_closed {
            let Some(&id) = state.queue.front() else {
                state.is_idle = true;
                self.state_changed.wait(&mut state);
                continue;
            };
            let unclaimed_bytes = state.unclaimed_bytes;
            if unclaimed_bytes < self.budget_bytes || !state.requests.contains_key(&id) {
                state.queue.pop_front();
                let Some(request) = state.requests.get_mut(&id) else { continue };
                request.stage = Stage::Reading;
                return Some((id, Arc::clone(&request.gets)));
            }
            let grace_period = GRACE_PERIOD * (1 << state.grace_period_doublings);
            self.state_changed.wait_for(&mut state, grace_period);
            if state.unclaimed_bytes == unclaimed_bytes {
                if has_probed {
                    discard_unclaimed(&mut state)
                } else {
                    probe_queued_requests(&mut state)
                }
                has_probed = true;
            }
        }
        None
    }

    fn deliver(&self, id: u64, results: Vec<GetResult>) {
        let waker = {
            let state = &mut *self.state.lock();
            let Some(request) = state.requests.get_mut(&id) else { return };
            let existing_doublings =
                if state.unclaimed_bytes == 0 { 0 } else { state.grace_period_doublings };
            state.grace_period_doublings =
                existing_doublings.max(request.discard_count.min(DOUBLINGS_MAX));
            state.unclaimed_bytes += total_bytes(&results);
            request.stage = Stage::Ready(results);
            request.waker.take()
        };
        waker.into_iter().for_each(Waker::wake);
    }

    /// Removes a request. The caller must drop it after unlocking, because dropping a waker can run
    /// arbitrary code.
    fn remove(&self, state: &mut State, id: u64) -> Option<Request> {
        let request = state.requests.remove(&id)?;
        if let Stage::Ready(results) = &request.stage
            && total_bytes(results) > 0
        {
            state.unclaimed_bytes -= total_bytes(results);
            self.state_changed.notify_one();
        }
        Some(request)
    }
}

/// Dequeues and wakes all waiting requests, to find out which of them are still awaited.
fn probe_queued_requests(state: &mut MutexGuard<'_, State>) {
    let mut wakers = Vec::new();
    for id in std::mem::take(&mut state.queue) {
        if let Some(request) = state.requests.get_mut(&id) {
            request.stage = Stage::Idle;
            wakers.extend(request.waker.take());
        }
    }
    MutexGuard::unlocked(state, || wakers.into_iter().for_each(Waker::wake));
}

/// Frees all unclaimed results. Their futures have already been woken.
fn discard_unclaimed(state: &mut MutexGuard<'_, State>) {
    let mut discarded = Vec::new();
    for request in state.requests.values_mut() {
        if matches!(request.stage, Stage::Ready(_)) {
            request.discard_count += 1;
            discarded.push(std::mem::replace(&mut request.stage, Stage::Idle));
        }
    }
    state.unclaimed_bytes = 0;
    MutexGuard::unlocked(state, || drop(discarded));
}

/// A future's handle to its request. Dropping it cancels the request and frees its result.
pub(crate) struct LargeReadHandle {
    large_reads: Arc<LargeReads>,
    id: u64,
    get_count: usize,
}

impl LargeReadHandle {
    /// Registers one or more gets, all from the same database. Reading starts after the first poll.
    pub(crate) fn new(gets: Vec<DeferredGet>) -> LargeReadHandle {
        let (large_reads, get_count) = (Arc::clone(&gets[0].large_reads), gets.len());
        let request =
            Request { gets: gets.into(), stage: Stage::Idle, waker: None, discard_count: 0 };
        let (mut id, process) = (0, large_reads.process);
        if process.is_current() {
            let mut state = large_reads.state.lock();
            id = state.next_id;
            state.next_id += 1;
            state.requests.insert(id, request);
        }
        LargeReadHandle { large_reads, id, get_count }
    }

    /// Returns one result for each get, in order. Must not be called again after it returns
    /// `Ready`.
    pub(crate) fn poll(&mut self, waker: &Waker) -> Poll<Vec<GetResult>> {
        if let Err(error) = self.large_reads.process.check() {
            return Poll::Ready(vec![Err(error); self.get_count]);
        }
        let waker = waker.clone();
        let mut guard = self.large_reads.state.lock();
        let state = &mut *guard;
        let request = state.requests.get_mut(&self.id).expect("large read polled after completion");
        if state.is_closed || matches!(request.stage, Stage::Ready(_)) {
            let request = self.large_reads.remove(state, self.id);
            drop(guard);
            return Poll::Ready(match request.map(|request| request.stage) {
                Some(Stage::Ready(results)) => results,
                _ => (0..self.get_count).map(|_| Err(Error::Closed)).collect(),
            });
        }
        let previous_waker = request.waker.replace(waker);
        if matches!(request.stage, Stage::Idle) {
            request.stage = Stage::Queued;
            state.queue.push_back(self.id);
            // Notify only an idle thread. A notification during the grace period would cut it
            // short.
            if std::mem::take(&mut state.is_idle) {
                self.large_reads.state_changed.notify_one();
            }
        }
        drop(guard);
        drop(previous_waker);
        Poll::Pending
    }
}

impl Drop for LargeReadHandle {
    fn drop(&mut self) {
        if self.large_reads.process.is_current() {
            let request = self.large_reads.remove(&mut self.large_reads.state.lock(), self.id);
            drop(request);
        }
    }
}
