//! The threads that do the blocking parts of asynchronous writes and reads, and the channel that
//! delivers a result to its future.
//!
//! These threads are never shared with other databases. A stalled write waits for a flush, so it
//! must not occupy a thread that flushes.

pub(crate) mod oneshot;
mod work_queue;

pub(crate) use work_queue::Task;

use crate::base::options::Options;
use work_queue::WorkQueue;

/// The maximum number of read threads. Each has one disk read in flight.
const READ_THREADS_MAX: usize = 16;
/// The same limit for one of several databases with shared resources.
const SHARED_READ_THREADS_MAX: usize = 4;

/// The work queues of one database. A queue starts its threads on demand.
#[derive(Debug)]
pub(crate) struct Workers {
    /// Commits the writes that have to wait. It has one thread, which preserves their order.
    pub(crate) writes: WorkQueue,
    /// Syncs the WAL. It has its own thread, so that commits continue during a sync, and syncs
    /// during a stall.
    pub(crate) syncs: WorkQueue,
    /// Reads the parts of scans that are not cached, and the metadata that gets need.
    pub(crate) reads: WorkQueue,
}

impl Workers {
    /// Creates the queues without starting a thread.
    pub(crate) fn new(options: &Options) -> Workers {
        let is_shared = options.shared_resources.is_some();
        let read_threads_max = if is_shared { SHARED_READ_THREADS_MAX } else { READ_THREADS_MAX };
        Workers {
            writes: WorkQueue::for_short_jobs("treering-write"),
            syncs: WorkQueue::new("treering-sync", 1),
            reads: WorkQueue::new("treering-scan", read_threads_max),
        }
    }

    /// Signals the threads to exit once their queues are empty. The thread pool joins them.
    pub(crate) fn close(&self) {
        [&self.writes, &self.syncs, &self.reads].into_iter().for_each(WorkQueue::close);
    }
}
