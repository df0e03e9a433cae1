//! The [`Queue`] of the `posix` backend. The owning thread and the pool's workers take requests
//! from a shared list and execute them.
//!
//! ```text
//!   push ──> pending ──> (workers, or the owner in wait) ──> completed ──> wait
//!     └── page cache hit: completed inline ──────────────────────┘
//! ```

use super::pool::Pool;
use crate::io::{Completion, Operation, Queue, Request, execute_blocking};
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::sync::Arc;

/// The maximum number of workers per queue.
const WORKER_COUNT_MAX: usize = 8;

#[derive(Debug, Default)]
struct QueueState {
    pending: VecDeque<Request>,
    running_count: usize,
    completed: VecDeque<Completion>,
    /// Workers that were requested and have not finished.
    worker_count: usize,
}

/// The part of a queue that its owner shares with the workers.
#[derive(Debug, Default)]
pub(super) struct SharedQueue {
    state: Mutex<QueueState>,
    request_finished: Condvar,
}

impl SharedQueue {
    /// Executes requests on a worker thread until none are pending.
    pub(super) fn run_worker(&self) {
        while self.execute_one() {}
        self.state.lock().worker_count -= 1;
    }

    /// Executes the oldest pending request. Returns false if there is none.
    fn execute_one(&self) -> bool {
        let mut state = self.state.lock();
        let Some(mut request) = state.pending.pop_front() else { return false };
        state.running_count += 1;
        drop(state);
        let result = execute_blocking(&mut request, 0);
        let completion = Completion::from_request(request, result);
        let mut state = self.state.lock();
        state.running_count -= 1;
        state.completed.push_back(completion);
        drop(state);
        self.request_finished.notify_one();
        true
    }
}

#[derive(Debug)]
pub(crate) struct PosixQueue {
    pool: Arc<Pool>,
    shared: Arc<SharedQueue>,
    depth: usize,
}

impl PosixQueue {
    pub(super) fn new(pool: Arc<Pool>, depth: usize) -> PosixQueue {
        PosixQueue { pool, shared: Arc::default(), depth: depth.max(1) }
    }

    /// Requests workers for the pending requests, except for `owner_share` of them, which the
    /// caller will execute itself.
    fn request_workers(&self, owner_share: usize) {
        let mut state = self.shared.state.lock();
        let unassigned = state.pending.len().saturating_sub(owner_share);
        let count =
            unassigned.min(WORKER_COUNT_MAX.min(self.depth).saturating_sub(state.worker_count));
        state.worker_count += count;
        drop(state);
        if count > 0 {
            self.pool.request_workers(&self.shared, count);
        }
    }

    /// Blocks until one more request is done. If a request is pending, executes it on this thread.
    fn finish_one(&self) {
        self.request_workers(1);
        if self.shared.execute_one() {
            return;
        }
        let mut state = self.shared.state.lock();
        while state.completed.is_empty() && state.running_count > 0 {
            self.shared.request_finished.wait(&mut state);
        }
    }
}

impl Queue for PosixQueue {
    fn push(&mut self, mut request: Request) {
        if request.operation == Operation::Read
            && request.file.read_cached_at(request.offset, &mut request.buffer)
        {
            let count = request.buffer.len();
            let completion = Completion::from_request(request, Ok(count));
            return self.shared.state.lock().completed.push_back(completion);
        }
        loop {
            let mut state = self.shared.state.lock();
            if state.pending.len() + state.running_count < self.depth {
                state.pending.push_back(request);
                return;
            }
            drop(state);
            self.request_workers(1);
            if !self.shared.execute_one() {
                let mut state = self.shared.state.lock();
                if state.pending.len() + state.running_count >= self.depth {
                    self.shared.request_finished.wait(&mut state);
                }
            }
        }
    }

    fn submit(&mut self) {
        self.request_workers(0);
    }

    fn wait(&mut self) -> Option<Completion> {
        if let Some(completion) = self.shared.state.lock().completed.pop_front() {
            return Some(completion);
        }
        self.finish_one();
        self.shared.state.lock().completed.pop_front()
    }

    fn in_flight(&self) -> usize {
        let state = self.shared.state.lock();
        state.pending.len() + state.running_count + state.completed.len()
    }
}

impl Drop for PosixQueue {
    fn drop(&mut self) {
        while self.shared.execute_one() {}
        let mut state = self.shared.state.lock();
        while state.running_count > 0 {
            self.shared.request_finished.wait(&mut state);
        }
    }
}
