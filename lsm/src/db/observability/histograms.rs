//! How long operations take: one histogram for each, kept if [`Options::histograms`](crate::Options::histograms) says so.
//!
//! Off, an operation pays for one look at an `Option`. On, it pays for two looks at the clock and a record.

use crate::base::clock::Clock;
use crate::base::histogram::Histogram;
use std::sync::Arc;

/// What is timed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Timed {
    Get,
    MultiGet,
    Write,
    SyncWait,
    Seek,
    Flush,
    Compaction,
    WalSync,
}

const COUNT: usize = Timed::WalSync as usize + 1;

/// See the head of the file.
#[derive(Debug)]
pub(crate) struct Histograms {
    clock: Arc<dyn Clock>,
    list: [Arc<Histogram>; COUNT],
}

impl Histograms {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Histograms {
        Histograms { clock, list: std::array::from_fn(|_| Arc::default()) }
    }

    pub(crate) fn of(&self, what: Timed) -> &Arc<Histogram> {
        &self.list[what as usize]
    }

    /// Does the work and counts how long it took, whatever came of it.
    #[cold]
    pub(crate) fn timed<T>(&self, what: Timed, work: impl FnOnce() -> T) -> T {
        let began = self.clock.now();
        let result = work();
        self.of(what).record(self.clock.now().saturating_sub(began));
        result
    }

    pub(crate) fn reset(&self) {
        self.list.iter().for_each(|histogram| histogram.reset());
    }
}
