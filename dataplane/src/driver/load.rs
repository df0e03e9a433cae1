//! Collects the request counts of the state machine and of direct reads.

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
    pub(super) rates: Mutex<Rates>,
    /// The end of the pause in balancing that an operator has requested through this node.
    pub(super) balancing_paused_until: Mutex<Duration>,
    pub(super) archive_rate_max: Mutex<Option<u64>>,
}

impl LoadMeter {
    pub(super) fn new() -> LoadMeter {
        LoadMeter {
            direct_reads: (0..SHARD_COUNT).map(|_| Shard::default()).collect(),
            rejection_count: AtomicU64::new(0),
            rates: Mutex::default(),
            balancing_paused_until: Mutex::default(),
            archive_rate_max: Mutex::default(),
        }
    }

    /// Returns the calling thread's count of direct reads.
    pub(super) fn direct_reads(&self) -> MutexGuard<'_, Traffic> {
        static THREAD_COUNT: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static SHARD: usize = THREAD_COUNT.fetch_add(1, Relaxed) % SHARD_COUNT);
        self.direct_reads[SHARD.with(|shard| *shard)].0.lock()
    }

    /// Returns and resets the counts of direct reads.
    pub(super) fn take_direct_reads(&self) -> Vec<Traffic> {
        self.direct_reads.iter().map(|it| it.0.lock().take()).collect()
    }

    pub(super) fn rejection_count(&self) -> u64 {
        self.rejection_count.load(Relaxed)
    }

    pub(super) fn count_rejection(&self) {
        self.rejection_count.fetch_add(1, Relaxed);
    }
}
