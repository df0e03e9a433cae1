//! Publishes the state machine's estimate of the cluster time, so that other threads can read it
//! without the lock.
//!
//! Cluster time is the wall-clock time that the nodes derive from each other's heartbeats. TTLs are
//! measured against it.

use super::Driver;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;
use treering_replication::base::ids::NodeId;
use treering_replication::membership::ClusterTime;
use treering_replication::protocol::Now;

const UNKNOWN: i64 = i64::MIN;
const LOCAL: i64 = i64::MIN + 1;
/// A node has an estimate within about 2 s of its first heartbeat, even if no peer responds.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(10);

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

    fn load(&self) -> ClusterTime {
        match self.0.load(Ordering::Relaxed) {
            UNKNOWN => ClusterTime::Unknown,
            LOCAL => ClusterTime::Local,
            offset_ms => ClusterTime::Offset(offset_ms),
        }
    }
}

impl Driver {
    /// Returns the cluster time in milliseconds since 1970. TTLs are measured against it.
    ///
    /// Returns `None` while a node that has just started waits for its first heartbeats.
    pub fn cluster_time_ms(&self) -> Option<u64> {
        // `steady_us` is the monotonic clock.
        let Now { steady_us, wall_us } = self.clock.now();
        Some(self.cluster_time.load().wall_us(steady_us, wall_us)? / 1000)
    }

    /// Returns the time from which a new TTL counts: the upper bound of the cluster time estimate.
    pub(crate) fn ttl_start_ms(&self) -> Option<u64> {
        Some(self.cluster_time_ms()?.saturating_add(self.cluster_time.1.load(Ordering::Relaxed)))
    }

    /// Waits until [`Driver::cluster_time_ms`] has a value, for at most 5 s.
    pub async fn wait_for_cluster_time(&self) {
        let deadline = self.clock.elapsed() + STARTUP_TIMEOUT;
        while self.cluster_time_ms().is_none() && self.clock.elapsed() < deadline {
            tokio::time::sleep(STARTUP_POLL_INTERVAL).await;
        }
    }

    /// Returns how many milliseconds the wall clocks of this node and of its reachable peers are
    /// ahead of the cluster time (negative: behind). Empty while the cluster time is unknown.
    pub fn clock_skews_ms(&self) -> BTreeMap<NodeId, i64> {
        self.inspect(|node| {
            let (now, peers) = (self.clock.now(), node.peers());
            let skew_ms = |id| match id == node.id() {
                true => peers.own_clock_skew_ms(now.steady_us, now.wall_ms()),
                false => peers.peer_clock_skew_ms(id, now.steady_us),
            };
            node.cluster()
                .nodes()
                .filter_map(|member| Some((member.id, skew_ms(member.id)?)))
                .collect()
        })
    }
}
