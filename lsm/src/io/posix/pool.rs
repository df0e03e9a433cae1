//! The worker threads that execute queued requests for one disk.
//!
//! All queues share the pool, because a queue may exist for only one `multi_get`, and starting
//! threads for it would cost more than the reads. A thread that waits on its queue also executes
//! requests itself, so queues make progress even if no worker thread can be started.

use super::queue::SharedQueue;
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::JoinHandle;

/// The maximum number of worker threads per disk.
const THREAD_COUNT_MAX: usize = 16;

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<PoolState>,
    work_available: Condvar,
}

#[derive(Debug, Default)]
struct PoolState {
    /// Queues that need workers, with one entry per requested worker.
    assignments: VecDeque<Arc<SharedQueue>>,
    idle_count: usize,
    threads: Vec<JoinHandle<()>>,
    is_stopping: bool,
}

/// The worker threads of one disk. They are joined on drop.
#[derive(Debug, Default)]
pub(super) struct Pool {
    shared: Arc<Shared>,
}

impl Pool {
    /// Assigns `count` workers to a queue, starting new threads if needed.
    pub(super) fn request_workers(&self, queue: &Arc<SharedQueue>, count: usize) {
        let mut state = self.shared.state.lock();
        for _ in 0..count {
            state.assignments.push_back(queue.clone());
        }
        let threads_needed = state.assignments.len().saturating_sub(state.idle_count);
        for _ in 0..threads_needed.min(THREAD_COUNT_MAX - state.threads.len()) {
            let shared = self.shared.clone();
            let thread = std::thread::Builder::new()
                .stack_size(crate::base::process::thread_stack_bytes())
                .name("treering-io".to_owned())
                .spawn(move || shared.run());
            match thread {
                Ok(thread) => state.threads.push(thread),
                Err(_spawn_failed) => break,
            }
        }
        drop(state);
        for _ in 0..count {
            self.shared.work_available.notify_one();
        }
    }
}

impl Shared {
    fn run(&self) {
        let mut state = self.state.lock();
        while !state.is_stopping {
            match state.assignments.pop_front() {
                Some(queue) => {
                    drop(state);
                    queue.run_worker();
                    drop(queue);
                    state = self.state.lock();
                }
                None => {
                    state.idle_count += 1;
                    self.work_available.wait(&mut state);
                    state.idle_count -= 1;
                }
            }
        }
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        let threads = {
            let mut state = self.shared.state.lock();
            state.is_stopping = true;
            std::mem::take(&mut state.threads)
        };
        self.shared.work_available.notify_all();
        for thread in threads {
            // A worker's panic has already been reported, and there is nothing to recover.
            let _panicked = thread.join();
        }
    }
}
