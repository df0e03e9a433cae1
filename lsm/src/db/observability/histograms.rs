//! Latency histograms, one per operation type, enabled by
//! [`Options::histograms`](crate::Options::histograms).
//!
//! When they are disabled, an operation only checks an `Option`. When they are enabled, it reads
//! the clock twice and updates a histogram.

use crate::base::clock::Clock;
use crate::base::histogram::Histogram;
use std::sync::Arc;

/// The operation types that have a histogram.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TimedOperation {
    Get,
    MultiGet,
    Write,
    SyncWait,
    Seek,
    Flush,
    Compaction,
    WalSync,
}

const HISTOGRAM_COUNT: usize = TimedOperation::WalSync as usize + 1;

/// The latency histograms of a database, indexed by [`TimedOperation`].
#[derive(Debug)]
pub(crate) struct Histograms {
    clock: Arc<dyn Clock>,
    histograms: [Arc<Histogram>; HISTOGRAM_COUNT],
}

impl Histograms {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Histograms {
        Histograms { clock, histograms: std::array::from_fn(|_| Arc::default()) }
    }

    pub(crate) fn get(&self, operation: TimedOperation) -> &Arc<Histogram> {
        &self.histograms[operation as usize]
    }

    /// Runs `work` and records its duration, whether or not it succeeds.
    #[cold]
    pub(crate) fn timed<T>(&self, operation: TimedOperation, work: impl FnOnce() -> T) -> T {
        let start = self.clock.now();
        let result = work();
        self.get(operation).record(self.clock.now().saturating_sub(start));
        result
    }

    pub(crate) fn reset(&self) {
        self.histograms.iter().for_each(|histogram| histogram.reset());
    }
}
