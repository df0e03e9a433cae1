//! The worker threads of the `soak` suite. They write to the open database and check what they
//! read. While the disk is full, they keep reading and retrying their writes.

use crate::runner::{Random, TestFailure};
use crate::workload::{Ledger, LoadGenerator, StepError};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::Scope;
use std::time::Duration;
use treering_lsm::base::clock::{Clock, SystemClock};
use treering_lsm::{Db, Error};

/// The number of reads between two write attempts on a full disk.
const READS_WHILE_FULL: u64 = 10;
/// The delay between two write attempts on a full disk.
const RETRY_DELAY: Duration = Duration::from_millis(1);

/// The state shared between the worker threads and the thread that controls them.
#[derive(Debug, Default)]
pub(super) struct Workers {
    stop: AtomicBool,
    /// For each thread, whether its last write failed because the disk was full.
    out_of_space: Vec<AtomicBool>,
    pub(super) operations: AtomicU64,
    pub(super) out_of_space_errors: AtomicU64,
    pub(super) reads_while_full: AtomicU64,
    failure: Mutex<Option<TestFailure>>,
}

impl Workers {
    pub(super) fn new(threads: usize) -> Workers {
        let out_of_space = (0..threads).map(|_| AtomicBool::default()).collect();
        Workers { out_of_space, ..Workers::default() }
    }

    /// Spawns the worker threads in `scope`.
    pub(super) fn start<'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
        db: &'scope Db,
        ledger: &'scope Ledger,
        seed: u64,
    ) {
        for thread in 0..ledger.layout().threads {
            scope.spawn(move || {
                let random = Random::scrambled(seed.wrapping_add(thread as u64));
                if let Err(failure) = self.run_worker(db, ledger, thread, random) {
                    self.record_failure(failure);
                }
            });
        }
    }

    fn run_worker(
        &self,
        db: &Db,
        ledger: &Ledger,
        thread: usize,
        random: Random,
    ) -> Result<(), TestFailure> {
        let load = LoadGenerator::new(db, ledger, thread, random);
        let mut load = load.map_err(|error| error.to_string())?;
        while !self.stop.load(Ordering::Acquire) {
            match load.step() {
                Ok(()) => {
                    self.operations.fetch_add(1, Ordering::Relaxed);
                    if !load.has_failed_write() {
                        self.out_of_space[thread].store(false, Ordering::Release);
                    }
                }
                Err(StepError::WriteFailed(Error::NoSpace { .. })) => {
                    self.out_of_space[thread].store(true, Ordering::Release);
                    self.out_of_space_errors.fetch_add(1, Ordering::Relaxed);
                    self.read_while_full(&mut load)?;
                }
                Err(StepError::WriteFailed(error)) => {
                    return Err(format!("a write failed: {error}"));
                }
                Err(StepError::TestFailure(failure)) => return Err(failure),
            }
        }
        Ok(())
    }

    fn read_while_full(&self, load: &mut LoadGenerator<'_>) -> Result<(), TestFailure> {
        for _ in 0..READS_WHILE_FULL {
            match load.read() {
                Ok(()) => {}
                Err(StepError::WriteFailed(error)) => {
                    return Err(format!("a read reported a write error: {error}"));
                }
                Err(StepError::TestFailure(failure)) => {
                    return Err(format!("on a full disk: {failure}"));
                }
            }
        }
        self.reads_while_full.fetch_add(READS_WHILE_FULL, Ordering::Relaxed);
        SystemClock::new().sleep(RETRY_DELAY);
        Ok(())
    }

    fn record_failure(&self, failure: TestFailure) {
        let mut first_failure = self.failure.lock().unwrap_or_else(|poison| poison.into_inner());
        first_failure.get_or_insert(failure);
    }

    /// Returns the first failure of any worker thread.
    pub(super) fn check(&self) -> Result<(), TestFailure> {
        let failure = self.failure.lock().unwrap_or_else(|poison| poison.into_inner());
        failure.clone().map_or(Ok(()), Err)
    }

    pub(super) fn all_out_of_space(&self) -> bool {
        self.out_of_space.iter().all(|out_of_space| out_of_space.load(Ordering::Acquire))
    }

    pub(super) fn none_out_of_space(&self) -> bool {
        !self.out_of_space.iter().any(|out_of_space| out_of_space.load(Ordering::Acquire))
    }

    /// Signals the worker threads to exit.
    pub(super) fn stop(&self) {
        self.stop.store(true, Ordering::Release);
    }
}
