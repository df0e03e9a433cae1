//! Background threads that several databases share.
//!
//! Each kind of work has a *lane*: its own threads, and a queue with one entry per database. A free
//! thread runs one step of the database that has been due the longest, so databases take turns.
//!
//! Guarantees:
//! 1. A wakeup is never lost: a step starts after it, unless the database leaves first.
//! 2. When [`Membership::leave`] returns, no other thread runs a step of that database. If it was
//!    the last member, the threads have exited.
//! 3. A wakeup shortens the backoff after a failed step, but never starts a retry at once.
//!
//! The queue locks are last in the lock order, and are not held during a step.

use crate::base::clock::{Clock, SystemClock};
use crate::base::error::Result;
use crate::base::sync::{Condvar, Mutex, MutexGuard};
use crate::job::pool::{Pool, Priority};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::thread::ThreadId;
use std::time::Duration;

/// One in this many of the job threads flushes, and the others compact.
const FLUSH_THREAD_DIVISOR: usize = 4;
/// The longest backoff that remains after a wakeup, which may have brought unrelated work.
const BACKOFF_AFTER_WAKEUP: Duration = Duration::from_millis(50);
/// The longest single wait, which keeps deadlines far from overflow.
const WAIT_MAX: Duration = Duration::from_secs(3600);

/// A kind of background work. No kind ever waits behind another.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Lane {
    Flush = 0,
    Compaction = 1,
    Wal = 2,
}

/// When the next step of a database is due.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NextStep {
    /// The step did some work, and there may be more.
    Now,
    /// There was nothing to do. The next step follows a wakeup or this delay.
    Idle(Duration),
    /// The step failed. The next one follows this delay, or never if it is `Duration::MAX`.
    Backoff(Duration),
}

/// A database, as the pool sees it.
pub(crate) trait Member: Send + Sync {
    /// Runs one unit of work, and must not panic. `failures` is the number of steps that have
    /// failed since the last one that did work.
    fn run_step(&self, lane: Lane, failures: u32) -> NextStep;
}

/// The shared threads, which run only while the pool has members.
#[derive(Debug)]
pub(crate) struct SharedPool {
    job_count: usize,
    threads: Mutex<Weak<Threads>>,
    next_id: AtomicU64,
}

impl SharedPool {
    /// Creates a pool with `job_count` threads for flushes and compactions, but at least one each.
    pub(crate) fn new(job_count: usize) -> SharedPool {
        SharedPool { job_count, threads: Mutex::new(Weak::new()), next_id: AtomicU64::new(0) }
    }

    /// Adds a database, and starts the threads if it is the first. Its first steps follow a wakeup.
    ///
    /// # Errors
    /// Returns [`Error::Io`](crate::Error::Io) if a thread cannot be created.
    pub(crate) fn join(&self, member: &Arc<dyn Member>) -> Result<Membership> {
        let mut current = self.threads.lock();
        let threads = match current.upgrade() {
            Some(threads) => threads,
            None => Arc::new(Threads::start(self.job_count)?),
        };
        *current = Arc::downgrade(&threads);
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        for queue in &threads.queues {
            queue.state.lock().entries.insert(id, Entry::new(Arc::clone(member)));
        }
        Ok(Membership { id, queues: threads.queues.clone(), threads: Mutex::new(Some(threads)) })
    }
}

/// A database's place in a [`SharedPool`].
#[derive(Debug)]
pub(crate) struct Membership {
    id: u64,
    queues: [Arc<Queue>; 3],
    threads: Mutex<Option<Arc<Threads>>>,
}

impl Membership {
    /// Makes the database due in `lane`, for every thread of the lane.
    pub(crate) fn wake(&self, lane: Lane) {
        let queue = &self.queues[lane as usize];
        if let Some(entry) = queue.state.lock().entries.get_mut(&self.id) {
            let now = queue.clock.now();
            entry.due = entry.due.min(now);
            if entry.not_before < Duration::MAX {
                entry.not_before = entry.not_before.min(now + BACKOFF_AFTER_WAKEUP);
            }
            entry.wakeups = queue.thread_count;
        }
        queue.entry_due.notify_one();
    }

    /// Removes the database from the pool and waits for its running steps.
    pub(crate) fn leave(&self) {
        // A step may close its own database, by dropping the last handle in a callback.
        let current = std::thread::current().id();
        for queue in &self.queues {
            let mut state = queue.state.lock();
            let entry = state.entries.remove(&self.id);
            while state.running.iter().any(|&(id, thread)| id == self.id && thread != current) {
                queue.step_finished.wait(&mut state);
            }
            drop(state);
            drop(entry);
        }
        let threads = self.threads.lock().take();
        drop(threads);
    }
}

/// The running threads. Dropping this stops them and waits for them.
#[derive(Debug)]
struct Threads {
    queues: [Arc<Queue>; 3],
    pool: Pool,
}

impl Threads {
    fn start(job_count: usize) -> Result<Threads> {
        let flush_count = (job_count / FLUSH_THREAD_DIVISOR).max(1);
        let compaction_count = job_count.saturating_sub(flush_count).max(1);
        let queues =
            [(Lane::Flush, flush_count), (Lane::Compaction, compaction_count), (Lane::Wal, 1)];
        let queues = queues.map(|(lane, thread_count)| Arc::new(Queue::new(lane, thread_count)));
        let threads = Threads { queues, pool: Pool::default() };
        for queue in &threads.queues {
            let (name, priority) = match queue.lane {
                Lane::Flush => ("treering-flush", Priority::Low),
                Lane::Compaction => ("treering-compact", Priority::Lowest),
                Lane::Wal => ("treering-wal", Priority::Normal),
            };
            for _ in 0..queue.thread_count {
                let queue = Arc::clone(queue);
                threads.pool.spawn(name, priority, move || queue.run_thread())?;
            }
        }
        Ok(threads)
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        for queue in &self.queues {
            queue.state.lock().is_stopping = true;
            queue.entry_due.notify_all();
        }
        self.pool.join();
    }
}

/// The schedule of one database in one lane.
struct Entry {
    member: Arc<dyn Member>,
    due: Duration,
    /// The end of the backoff after a failure.
    not_before: Duration,
    /// The number of steps that may still start because of the last wakeup.
    wakeups: usize,
    failures: u32,
}

impl Entry {
    fn new(member: Arc<dyn Member>) -> Entry {
        Entry { member, due: Duration::MAX, not_before: Duration::ZERO, wakeups: 0, failures: 0 }
    }

    fn start_time(&self) -> Duration {
        self.due.max(self.not_before)
    }

    fn begin_step(&mut self, now: Duration) {
        self.wakeups = self.wakeups.saturating_sub(1);
        self.due = if self.wakeups > 0 { now } else { Duration::MAX };
    }

    fn finish_step(&mut self, next: NextStep, now: Duration) {
        let mut due = now;
        match next {
            NextStep::Now => self.failures = 0,
            NextStep::Idle(delay) => due = now.saturating_add(delay),
            NextStep::Backoff(delay) => {
                self.failures = self.failures.saturating_add(1);
                self.not_before = now.saturating_add(delay);
            }
        }
        self.due = self.due.min(due);
    }
}

#[derive(Default)]
struct QueueState {
    entries: BTreeMap<u64, Entry>,
    /// The member and the thread of each running step.
    running: Vec<(u64, ThreadId)>,
    is_stopping: bool,
}

/// The databases of one lane.
struct Queue {
    lane: Lane,
    thread_count: usize,
    /// Real time, like the timed waits, whichever clocks the databases use.
    clock: SystemClock,
    state: Mutex<QueueState>,
    entry_due: Condvar,
    step_finished: Condvar,
}

impl Queue {
    fn new(lane: Lane, thread_count: usize) -> Queue {
        Queue {
            lane,
            thread_count,
            clock: SystemClock::new(),
            state: Mutex::default(),
            entry_due: Condvar::default(),
            step_finished: Condvar::default(),
        }
    }

    fn run_thread(&self) {
        let thread = std::thread::current().id();
        let mut state = self.state.lock();
        while !state.is_stopping {
            let now = self.clock.now();
            let first = state.entries.iter_mut().min_by_key(|(_, entry)| entry.start_time());
            let (id, entry) = match first {
                Some((&id, entry)) if entry.start_time() <= now => (id, entry),
                first => {
                    let delay = first.map_or(WAIT_MAX, |(_, entry)| entry.start_time() - now);
                    self.entry_due.wait_for(&mut state, delay.min(WAIT_MAX));
                    continue;
                }
            };
            entry.begin_step(now);
            let (member, failures) = (Arc::clone(&entry.member), entry.failures);
            state.running.push((id, thread));
            // Another thread takes over the entries that are or become due meanwhile.
            self.entry_due.notify_one();
            let lane = self.lane;
            let next = MutexGuard::unlocked(&mut state, move || member.run_step(lane, failures));
            state.running.retain(|&(_, running_thread)| running_thread != thread);
            match state.entries.get_mut(&id) {
                Some(entry) => entry.finish_step(next, self.clock.now()),
                None => {
                    self.step_finished.notify_all();
                }
            }
        }
    }
}

impl std::fmt::Debug for Queue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Queue({:?}, {} threads)", self.lane, self.thread_count)
    }
}
