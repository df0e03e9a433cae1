//! The threads that run store requests that block: the scans that are large or need the disk, and
//! bulk loads. Each kind has its own pool, so that scans do not wait for throttled writes.

use super::results::ResultSink;
use crate::base::supervisor::Supervisor;
use parking_lot::Mutex;
use std::sync::{Arc, mpsc};
use tokio::runtime::Handle;
use treering_replication::protocol::Ticket;
use treering_replication::storage::StoreResult;

/// A pool has one thread per core, within these bounds. The jobs also wait for the disk, so even a
/// small machine gets several. Each thread holds one page or load.
const THREAD_COUNT_MIN: usize = 4;
const THREAD_COUNT_MAX: usize = 16;

/// A request, with the destination and the ticket of its result.
pub(super) type BlockingJob = (ResultSink, Ticket, Box<dyn FnOnce() -> StoreResult + Send>);

/// Starts a pool, whose threads end when the returned queue is dropped. Admission control, and the
/// budgets and the backlog limit of the replication engines, bound the queue.
pub(super) fn start(
    supervisor: &Supervisor,
    name: &'static str,
    runtime: &Handle,
) -> std::io::Result<mpsc::Sender<BlockingJob>> {
    let (queue, jobs) = mpsc::channel::<BlockingJob>();
    let core_count = std::thread::available_parallelism().map_or(1, usize::from);
    let jobs = Arc::new(Mutex::new(jobs));
    for _ in 0..core_count.clamp(THREAD_COUNT_MIN, THREAD_COUNT_MAX) {
        let (jobs, runtime) = (Arc::clone(&jobs), runtime.clone());
        supervisor.spawn_thread(name, move || {
            // The closure releases the lock before the job runs.
            let next_job = || jobs.lock().recv();
            while let Ok((results, ticket, run)) = next_job() {
                runtime.block_on(results.await_capacity());
                results.deliver(ticket, run());
            }
        })?;
    }
    Ok(queue)
}
