//! A queue of blocking jobs, each of which belongs to a future.
//!
//! Guarantees:
//! 1. Jobs start in the order of their submission. A thread is started only for a job that would
//!    otherwise wait.
//! 2. Dropping a [`Task`] removes its job unless it has started. The queue therefore never holds
//!    more jobs than callers hold futures.
//! 3. Every other job runs, also during `close`. If the queue is closed, or the operating system
//!    refuses its first thread, the submitting thread runs the job.
//! 4. A job's panic is resumed in the task that awaits it. The thread continues.

use crate::base::error::Result;
use crate::base::process::ProcessLocal;
use crate::base::sync::{Condvar, Mutex, MutexGuard};
use crate::db::workers::oneshot::{self, Receiver};
use crate::job::pool::{Pool, Priority};
use std::collections::BTreeMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::task::{Poll, Waker, ready};

/// In a queue of short jobs, an idle thread yields this often before it sleeps, and the future of a
/// job that is first in the queue is polled this often before it sleeps. Waking a thread takes far
/// longer than such a job.
const IDLE_YIELD_COUNT: u32 = 50;
const EAGER_POLL_COUNT: u32 = 32;

/// A job calls its argument once its work is done, before it wakes its future. The woken task may
/// submit more work at once, and must not find the queue busy with the job that woke it.
type Job = Box<dyn FnOnce(&dyn Fn()) + Send>;

#[derive(Default)]
struct State {
    /// The jobs that have not started, by id. Ids increase.
    queued: BTreeMap<u64, Job>,
    next_id: u64,
    running_count: usize,
    thread_count: usize,
    is_closed: bool,
}

#[derive(Default)]
struct Shared {
    has_short_jobs: bool,
    state: Mutex<State>,
    job_queued: Condvar,
}

impl Shared {
    /// Runs jobs until the queue is closed and empty. This is the main loop of a thread.
    fn run(&self) {
        let (mut state, mut idle_count) = (self.state.lock(), 0);
        loop {
            if let Some((_, job)) = state.queued.pop_first() {
                state.running_count += 1;
                idle_count = 0;
                let run_job = || job(&|| self.state.lock().running_count -= 1);
                // Only a waker can panic here. The panic hook has reported that, and the other
                // jobs still need this thread.
                let _panic =
                    MutexGuard::unlocked(&mut state, || catch_unwind(AssertUnwindSafe(run_job)));
            } else if state.is_closed {
                return;
            } else if self.has_short_jobs && idle_count < IDLE_YIELD_COUNT {
                idle_count += 1;
                MutexGuard::unlocked(&mut state, std::thread::yield_now);
            } else {
                self.job_queued.wait(&mut state);
            }
        }
    }
}

/// A queue of jobs, and the threads that run them.
pub(crate) struct WorkQueue {
    thread_name: &'static str,
    threads_max: usize,
    shared: Arc<Shared>,
}

impl WorkQueue {
    pub(super) fn new(thread_name: &'static str, threads_max: usize) -> WorkQueue {
        WorkQueue { thread_name, threads_max, shared: Arc::default() }
    }

    /// Returns a queue with one thread, for jobs that usually take about a microsecond.
    pub(super) fn for_short_jobs(thread_name: &'static str) -> WorkQueue {
        let shared = Arc::new(Shared { has_short_jobs: true, ..Shared::default() });
        WorkQueue { thread_name, threads_max: 1, shared }
    }

    /// Queues `work`. Must not be called in a forked child.
    pub(crate) fn submit<T: Send + 'static>(
        &self,
        pool: &Pool,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Task<T> {
        let (sender, receiver) = oneshot::channel();
        let job: Job = Box::new(move |mark_done| {
            let output = catch_unwind(AssertUnwindSafe(work));
            mark_done();
            sender.send(output);
        });
        let mut state = self.shared.state.lock();
        let id = state.next_id;
        state.next_id += 1;
        let is_next = self.shared.has_short_jobs && state.queued.is_empty();
        if !state.is_closed && self.ensure_thread(&mut state, pool) {
            state.queued.insert(id, job);
            drop(state);
            self.shared.job_queued.notify_one();
        } else {
            drop(state);
            job(&|| {});
        }
        let queue = Some(ProcessLocal::new(Arc::clone(&self.shared)));
        Task { receiver, queue, id, eager_poll_count: if is_next { EAGER_POLL_COUNT } else { 0 } }
    }

    /// Starts a thread for a new job if all are taken. Returns false if the queue has no thread.
    fn ensure_thread(&self, state: &mut State, pool: &Pool) -> bool {
        let are_all_taken = state.queued.len() + state.running_count >= state.thread_count;
        if are_all_taken && state.thread_count < self.threads_max {
            let shared = Arc::clone(&self.shared);
            // After a failure the job still runs, on an existing thread or on the caller's.
            let result = pool.spawn(self.thread_name, Priority::Normal, move || shared.run());
            state.thread_count += usize::from(result.is_ok());
        }
        state.thread_count > 0
    }

    /// Runs `work` on this thread, unless it would overtake a job. It delays all other users of the
    /// queue, so it must be short and must not block.
    pub(crate) fn run_if_idle<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        let state = self.shared.state.lock();
        (state.queued.is_empty() && state.running_count == 0).then(work)
    }

    pub(super) fn close(&self) {
        self.shared.state.lock().is_closed = true;
        self.shared.job_queued.notify_all();
    }
}

impl fmt::Debug for WorkQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "WorkQueue({})", self.thread_name)
    }
}

/// A future's handle to its job. Dropping it cancels a job that has not started.
pub(crate) struct Task<T> {
    receiver: Receiver<std::thread::Result<T>>,
    /// `None` once the output has been returned.
    queue: Option<ProcessLocal<Arc<Shared>>>,
    id: u64,
    /// The number of polls for which the future still wakes itself.
    eager_poll_count: u32,
}

impl<T> Task<T> {
    /// Returns the job's output, once. Fails in a forked child.
    pub(crate) fn poll(&mut self, waker: &Waker) -> Poll<Result<T>> {
        let is_eager = self.eager_poll_count > 0;
        let output = self.receiver.poll(if is_eager { Waker::noop() } else { waker });
        if is_eager && output.is_pending() {
            self.eager_poll_count -= 1;
            waker.wake_by_ref();
        }
        let output = ready!(output)?;
        self.queue = None;
        Poll::Ready(Ok(output.unwrap_or_else(|panic| resume_unwind(panic))))
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        if let Some(queue) = self.queue.as_ref().filter(|queue| queue.process().is_current()) {
            let job = queue.state.lock().queued.remove(&self.id);
            // Drop the job outside the lock, because that calls the waker.
            drop(job);
        }
    }
}
