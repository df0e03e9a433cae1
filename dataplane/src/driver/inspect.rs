//! What other threads read from the driver: the node's state, the cluster time and the load.

use super::runner::Driver;
use crate::base::stall::CallTracker;
use parking_lot::MutexGuard;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use treering_replication::balance::Rates;
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::cluster::Keyspace;
use treering_replication::node::{Gauges, Node, combine_gauges};
use treering_replication::protocol::Now;
use treering_replication::quorum::leaves::{self, Leaves};
use treering_replication::storage::StoreError;

/// A node has an estimate within about 2 s of its first heartbeat, even if no peer responds.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Driver {
    /// Calls `inspect` with the control shard between two batches. Blocks until its lock is free.
    pub fn inspect<T>(&self, inspect: impl FnOnce(&Node) -> T) -> T {
        self.update(|node| inspect(node))
    }

    /// Like [`Driver::inspect`], with mutable access.
    pub fn update<T>(&self, update: impl FnOnce(&mut Node) -> T) -> T {
        self.with_shard(0, |state| {
            update(state.shard.node_mut().expect("the first shard is the control shard"))
        })
    }

    /// Returns the gauges and counters of each keyspace, over all shards.
    pub fn gauges(&self) -> Gauges {
        let of_shard = |index| self.with_shard(index, |state| state.shard.gauges());
        combine_gauges((0..self.shards.len()).map(of_shard))
    }

    /// Returns the stored Merkle leaves that cover `tokens`. Blocks on the disk.
    pub fn leaves(
        &self,
        id: KeyspaceId,
        keyspace: &Keyspace,
        tokens: RangeInclusive<u64>,
    ) -> Result<Option<Leaves>, StoreError> {
        leaves::read(&**self.store(), id, keyspace, tokens)
    }

    /// Returns the Merkle root of each tablet, if they can be read. Blocks on the disk.
    pub fn roots(&self, id: KeyspaceId, keyspace: &Keyspace) -> Option<Vec<u64>> {
        leaves::roots(&**self.store(), id, keyspace).ok()?
    }

    /// Returns the trackers of the calls that can block on the disk.
    pub fn disk_calls(&self) -> impl Iterator<Item = &CallTracker> {
        self.shards.iter().map(|shard| &shard.store_calls).chain([&self.syncs])
    }

    /// Returns the peers to which messages may be getting lost.
    pub fn broken_links(&self) -> BTreeSet<NodeId> {
        self.inspect(|node| {
            let (now_us, ids) =
                (self.clock.now().steady_us, node.cluster().nodes().map(|it| it.id));
            ids.filter(|id| node.peers().is_link_broken(*id, now_us)).collect()
        })
    }

    /// Returns the nodes that the failure detector marks as down.
    pub fn down_nodes(&self) -> BTreeSet<NodeId> {
        self.inspect(|node| node.down().collect())
    }

    /// Returns whether a peer's heartbeats arrive, and report that it receives none from this node.
    pub fn is_mute(&self) -> bool {
        let (broken, now_us) = (self.broken_links(), self.clock.now().steady_us);
        self.inspect(|node| broken.iter().any(|peer| node.peers().is_reachable(*peer, now_us)))
    }

    /// Returns the mean duration of the syncs since the last call, or zero without any. A write can
    /// block too, so the result is at least the duration of the longest slow step.
    pub fn take_write_latency(&self) -> Duration {
        let (total, count) = std::mem::take(&mut *self.sync_durations.lock());
        let step = Duration::from_micros(self.slow_step_us.swap(0, Relaxed));
        total.checked_div(count).unwrap_or_default().max(step)
    }

    /// Returns the cluster time in milliseconds since 1970. TTLs are measured against it.
    ///
    /// Returns `None` while a node that has just started waits for its first heartbeats.
    pub fn cluster_time_ms(&self) -> Option<u64> {
        // `steady_us` is the monotonic clock.
        let Now { steady_us, wall_us } = self.clock.now();
        Some(self.cluster_time.load().wall_us(steady_us, wall_us)? / 1000)
    }

    /// Returns the cluster time, or the time of this node while that is unknown.
    pub fn now_ms(&self) -> u64 {
        self.cluster_time_ms().unwrap_or_else(|| self.clock.now().wall_ms())
    }

    /// Returns the time from which a new TTL counts: the upper bound of the cluster time estimate.
    pub(crate) fn ttl_start_ms(&self) -> Option<u64> {
        Some(self.cluster_time_ms()?.saturating_add(self.cluster_time.uncertainty_ms()))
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

    /// Adds the requests since the last call, `seconds` ago, to the rates.
    pub fn update_rates(&self, seconds: f64) {
        let mut parts = self.load.take_direct_reads();
        let of_shard = |index| self.with_shard(index, |state| state.shard.take_traffic());
        parts.extend((0..self.shards.len()).map(of_shard));
        self.load.rates.lock().add(seconds, parts);
    }

    /// Returns the recent request rates. Requests never wait for this lock.
    pub fn rates(&self) -> MutexGuard<'_, Rates> {
        self.load.rates.lock()
    }

    /// Returns the load sampler's limit on archive scans, if any, in bytes of work per second.
    pub fn archive_rate_max(&self) -> MutexGuard<'_, Option<u64>> {
        self.load.archive_rate_max.lock()
    }

    /// Makes this node ask the metadata leader not to balance by load for `duration`.
    pub fn pause_balancing(&self, duration: Duration) {
        *self.load.balancing_paused_until.lock() = self.clock.elapsed() + duration;
    }

    /// Returns the remainder of that pause.
    pub fn balancing_pause(&self) -> Duration {
        self.load.balancing_paused_until.lock().saturating_sub(self.clock.elapsed())
    }

    /// Returns the number of reads and writes that any limit has rejected since startup.
    pub fn rejection_count(&self) -> u64 {
        self.load.rejection_count() + self.admission.rejected_request_count.load(Relaxed)
    }
}
