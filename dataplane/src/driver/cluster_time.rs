//! Publishes the state machine's estimate of the cluster time, so that other threads can read it
//! without the lock.
//!
//! Cluster time is the wall-clock time that the nodes derive from each other's heartbeats. TTLs are
//! measured against it.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use treering_replication::membership::ClusterTime;

const UNKNOWN: i64 = i64::MIN;
const LOCAL: i64 = i64::MIN + 1;

/// A [`ClusterTime`] that can be read without a lock. Field 0 is the offset in milliseconds, or
/// [`UNKNOWN`] or [`LOCAL`]. Field 1 is the uncertainty in milliseconds.
#[derive(Debug)]
pub(super) struct AtomicClusterTime(AtomicI64, AtomicU64);

impl Default for AtomicClusterTime {
    fn default() -> AtomicClusterTime {
        AtomicClusterTime(AtomicI64::new(UNKNOWN), AtomicU64::new(0))
    }
}

impl AtomicClusterTime {
    pub(super) fn store(&self, time: ClusterTime, uncertainty_ms: u64) {
        if self.1.load(Ordering::Relaxed) != uncertainty_ms {
            self.1.store(uncertainty_ms, Ordering::Relaxed);
        }
        let encoded = match time {
            ClusterTime::Unknown => UNKNOWN,
            ClusterTime::Local => LOCAL,
            ClusterTime::Offset(offset_ms) => offset_ms.max(LOCAL + 1),
        };
        // The value rarely changes, and a store would invalidate every reading thread's cache line.
        if self.0.load(Ordering::Relaxed) != encoded {
            self.0.store(encoded, Ordering::Relaxed);
        }
    }

    pub(super) fn uncertainty_ms(&self) -> u64 {
        self.1.load(Ordering::Relaxed)
    }

    pub(super) fn load(&self) -> ClusterTime {
        match self.0.load(Ordering::Relaxed) {
            UNKNOWN => ClusterTime::Unknown,
            LOCAL => ClusterTime::Local,
            offset_ms => ClusterTime::Offset(offset_ms),
        }
    }
}
