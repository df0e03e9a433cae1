//! The threads that run the scans of the store that are large or need the disk.

use super::results::ResultSink;
use parking_lot::Mutex;
use std::sync::{Arc, mpsc};
use tokio::runtime::Handle;
use treering_replication::protocol::Ticket;
use treering_replication::storage::StoreResult;

/// The pool has one thread per core, within these bounds. Scans also wait for the disk, so even a
/// small machine gets several. Each thread holds one page.
const THREAD_COUNT_MIN: usize = 4;
const THREAD_COUNT_MAX: usize = 16;

/// A scan, with the destination and the ticket of its result.
pub(super) type ScanJob = (ResultSink, Ticket, Box<dyn FnOnce() -> StoreResult + Send>);

/// Starts the threads, which end when the sender of `jobs` is dropped. Admission control and the
/// backlog limit of the replication engines bound the queue.
pub(super) fn start(jobs: mpsc::Receiver<ScanJob>, runtime: &Handle) -> std::io::Result<()> {
    let core_count = std::thread::available_parallelism().map_or(1, usize::from);
    let jobs = Arc::new(Mutex::new(jobs));
    for _ in 0..core_count.clamp(THREAD_COUNT_MIN, THREAD_COUNT_MAX) {
        let (jobs, runtime) = (Arc::clone(&jobs), runtime.clone());
        std::thread::Builder::new().name("treering-scan".to_owned()).spawn(move || {
            // The closure releases the lock before the scan runs.
            let next_job = || jobs.lock().recv();
            while let Ok((results, ticket, scan)) = next_job() {
                runtime.block_on(results.await_capacity());
                results.deliver(ticket, scan());
            }
        })?;
    }
    Ok(())
}
