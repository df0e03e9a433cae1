//! Collects the request counts of the state machine and of direct reads.

use super::Driver;
use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use treering_replication::balance::{Rates, Traffic};

/// The number of separate counts of direct reads. Threads share one only if there are more.
const SHARD_COUNT: usize = 64;

/// Aligned so that two threads do not write to the same cache line.
#[derive(Default)]
#[repr(align(128))]
struct Shard(Mutex<Traffic>);

/// The request counts and rates of a node.
pub(super) struct LoadMeter {
    direct_reads: Vec<Shard>,
    /// Requests that the driver or the state machine has rejected as overloaded.
    rejection_count: AtomicU64,
    rates: Mutex<Rates>,
    /// The end of the pause in balancing that an operator has requested through this node.
    balancing_paused_until: Mutex<Duration>,
}

impl LoadMeter {
    pub(super) fn new() -> LoadMeter {
        LoadMeter {
            direct_reads: (0..SHARD_COUNT).map(|_| Shard::default()).collect(),
            rejection_count: AtomicU64::new(0),
            rates: Mutex::default(),
            balancing_paused_until: Mutex::default(),
        }
    }

    /// Returns the calling thread's count of direct reads.
    pub(super) fn direct_reads(&self) -> MutexGuard<'_, Traffic> {
        static THREAD_COUNT: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static SHARD: usize = THREAD_COUNT.fetch_add(1, Relaxed) % SHARD_COUNT);
        self.direct_reads[SHARD.with(|shard| *shard)].0.lock()
    }

    pub(super) fn count_rejection(&self) {
        self.rejection_count.fetch_add(1, Relaxed);
    }
}

impl Driver {
    /// Adds the requests since the last call, `seconds` ago, to the rates.
    pub(crate) fn update_rates(&self, seconds: f64) {
        let shards = self.load.direct_reads.iter();
        let mut parts: Vec<Traffic> = shards.map(|it| it.0.lock().take()).collect();
        let of_shard = |index| self.with_shard(index, |state| state.shard.take_traffic());
        parts.extend((0..self.shards.len()).map(of_shard));
        self.load.rates.lock().add(seconds, parts);
    }

    /// Returns the recent request rates. Requests never wait for this lock.
    pub(crate) fn rates(&self) -> MutexGuard<'_, Rates> {
        self.load.rates.lock()
    }

    /// Makes this node ask the metadata leader not to balance by load for `duration`.
    pub(crate) fn pause_balancing(&self, duration: Duration) {
        *self.load.balancing_paused_until.lock() = self.clock.elapsed() + duration;
    }

    /// Returns the remainder of that pause.
    pub(crate) fn balancing_pause(&self) -> Duration {
        self.load.balancing_paused_until.lock().saturating_sub(self.clock.elapsed())
    }

    /// Returns the number of reads and writes that any limit has rejected since startup.
    pub(crate) fn rejection_count(&self) -> u64 {
        self.load.rejection_count.load(Relaxed)
            + self.admission.rejected_request_count.load(Relaxed)
    }
}
