//! The [`Queue`] of the `posix` backend. The owning thread and the pool's workers take requests
//! from a shared list and execute them.
//!
//! ```text
//!   push ──> pending ──> (workers, or the owner in wait) ──> done ──> wait
//!     └── page cache hit: completed inline ────────────────────┘
//! ```

use super::file::read_cached;
use super::pool::Pool;
use crate::io::{Completion, Operation, Queue, Request, carry_out};
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::sync::Arc;

/// The maximum number of workers per queue.
const HELPER_COUNT_MAX: usize = 8;

#[derive(Debug, Default)]
struct Letters {
    todo: VecDeque<Request>,
    running: usize,
    done: VecDeque<Completion>,
    /// Workers that were requested and have not finished.
    helpers: usize,
}

/// The part of a queue that its owner shares with the workers.
#[derive(Debug, Default)]
pub(super) struct Mailbox {
    letters: Mutex<Letters>,
    finished: Condvar,
}

impl Mailbox {
    /// Executes requests on a worker thread until none are pending.
    pub(super) fn help(&self) {
        while self.carry_out_one() {}
        self.letters.lock().helpers -= 1;
    }

    /// Executes the oldest pending request. Returns false if there is none.
    fn carry_out_one(&self) -> bool {
        let mut letters = self.letters.lock();
        let Some(mut request) = letters.todo.pop_front() else { return false };
        letters.running += 1;
        drop(letters);
        let result = carry_out(&mut request, 0);
        let completion = Completion::of(request, result);
        let mut letters = self.letters.lock();
        letters.running -= 1;
        letters.done.push_back(completion);
        drop(letters);
        self.finished.notify_one();
        true
    }
}

#[derive(Debug)]
pub(crate) struct PosixQueue {
    pool: Arc<Pool>,
    mailbox: Arc<Mailbox>,
    depth: usize,
}

impl PosixQueue {
    pub(super) fn new(pool: Arc<Pool>, depth: usize) -> PosixQueue {
        PosixQueue { pool, mailbox: Arc::default(), depth: depth.max(1) }
    }

    /// Requests workers for the pending requests, except for `kept_by_owner` of them, which the
    /// caller will execute itself.
    fn call_helpers(&self, own: usize) {
        let mut letters = self.mailbox.letters.lock();
        let useful = letters.todo.len().saturating_sub(own);
        let count = useful.min(HELPER_COUNT_MAX.min(self.depth).saturating_sub(letters.helpers));
        letters.helpers += count;
        drop(letters);
        if count > 0 {
            self.pool.help(&self.mailbox, count);
        }
    }

    /// Blocks until one more request is done. If a request is pending, executes it on this thread.
    fn finish_one(&self) {
        self.call_helpers(1);
        if self.mailbox.carry_out_one() {
            return;
        }
        let mut letters = self.mailbox.letters.lock();
        while letters.done.is_empty() && letters.running > 0 {
            self.mailbox.finished.wait(&mut letters);
        }
    }
}

impl Queue for PosixQueue {
    fn push(&mut self, mut request: Request) {
        if request.operation == Operation::Read && !request.file.direct() {
            // Pin the file for this attempt only, so that a pending request holds no descriptor.
            let pinned = request.file.pinned();
            let cached =
                pinned.as_ref().unwrap_or(&request.file).descriptor().is_some_and(|descriptor| {
                    read_cached(descriptor, request.offset, &mut request.buffer)
                });
            if cached {
                let count = request.buffer.len();
                let completion = Completion::of(request, Ok(count));
                return self.mailbox.letters.lock().done.push_back(completion);
            }
        }
        loop {
            let mut letters = self.mailbox.letters.lock();
            if letters.todo.len() + letters.running < self.depth {
                letters.todo.push_back(request);
                return;
            }
            drop(letters);
            self.call_helpers(1);
            if !self.mailbox.carry_out_one() {
                let mut letters = self.mailbox.letters.lock();
                if letters.todo.len() + letters.running >= self.depth {
                    self.mailbox.finished.wait(&mut letters);
                }
            }
        }
    }

    fn submit(&mut self) {
        self.call_helpers(0);
    }

    fn wait(&mut self) -> Option<Completion> {
        if let Some(completion) = self.mailbox.letters.lock().done.pop_front() {
            return Some(completion);
        }
        self.finish_one();
        self.mailbox.letters.lock().done.pop_front()
    }

    fn in_flight(&self) -> usize {
        let letters = self.mailbox.letters.lock();
        letters.todo.len() + letters.running + letters.done.len()
    }
}

impl Drop for PosixQueue {
    fn drop(&mut self) {
        while self.mailbox.carry_out_one() {}
        let mut letters = self.mailbox.letters.lock();
        while letters.running > 0 {
            self.mailbox.finished.wait(&mut letters);
        }
    }
}
