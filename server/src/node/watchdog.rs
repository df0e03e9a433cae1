//! Makes a node give up its leaderships when it cannot do a leader's work: its disk has stalled, it
//! is much slower than the other nodes or cut off from them, or it is about to stop.
//!
//! A stalled disk can block any thread that runs the state machine, so it is detected on a separate
//! thread that takes no lock.

use super::monitoring::health::{RAFT_MOVABLE_LEADERS, gauge_total};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use treering_dataplane::base::poll::poll_until;
use treering_dataplane::base::stall::{CallTracker, StallDetector};
use treering_dataplane::base::supervisor::Supervisor;
use treering_dataplane::driver::Driver;
use treering_meta::Meta;
use treering_replication::membership::HEARTBEAT_US;

const INTERVAL: Duration = Duration::from_millis(100);
/// The disk has stalled if one call lasts for this many intervals.
const STALL_INTERVAL_COUNT: u32 = 20;
/// The node stays impaired for this many intervals after a stall, so that leaders do not move back
/// and forth.
const RECOVERY_INTERVAL_COUNT: u32 = 50;
/// A link must stay broken for this many intervals before the metadata group reacts, because an
/// overloaded peer also misses heartbeats.
const BROKEN_INTERVAL_COUNT: u64 = 10;
/// Links do not count as broken during the first intervals. Until a new connection has carried a
/// heartbeat, which takes several round trips, the peers still report that this node is silent.
const STARTUP_INTERVAL_COUNT: u64 = 20;
/// A node keeps running for this long after the handover, so that it votes for its successors and
/// its peers learn to avoid it.
const LINGER: Duration = Duration::from_micros(2 * HEARTBEAT_US);
/// A node stops after this long even if it still has leaderships.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Watches a node until its driver is dropped.
#[derive(Clone)]
pub(crate) struct Watchdog {
    meta: Meta,
    driver: Weak<Driver>,
    has_stalled: Arc<AtomicBool>,
    /// The greatest age of a disk call, in intervals, since it was last taken.
    call_age_max: Arc<AtomicU32>,
}

impl Watchdog {
    /// Starts a thread, and tasks on the current runtime.
    pub(crate) fn start(
        supervisor: &Supervisor,
        meta: Meta,
        driver: &Arc<Driver>,
    ) -> std::io::Result<Watchdog> {
        let watchdog = Watchdog {
            meta,
            driver: Arc::downgrade(driver),
            has_stalled: Arc::default(),
            call_age_max: Arc::default(),
        };
        let for_disk = watchdog.clone();
        supervisor.spawn_thread("watchdog", move || for_disk.watch_disk())?;
        supervisor.spawn("link-watchdog", watchdog.clone().watch_links());
        supervisor.spawn("abdication", watchdog.clone().abdicate_while_unfit());
        supervisor.spawn("pre-votes", watchdog.clone().repeat_pre_votes());
        Ok(watchdog)
    }

    /// Returns whether other nodes and clients should avoid this node.
    pub(crate) fn is_impaired(&self) -> bool {
        self.has_stalled.load(Relaxed)
            || self.meta.lacks_space()
            || self.meta.is_stopping()
            || self.meta.observations().slowness.is_some()
    }

    /// Passes the impairment to the state machine, which notifies the other nodes.
    pub(crate) fn publish_impairment(&self) {
        if let Some(driver) = self.driver.upgrade() {
            driver.update(|node| node.set_impaired(self.is_impaired()));
        }
    }

    /// Returns the longest time, rounded down, for which a disk call has been seen to block since
    /// the last call of this method.
    pub(crate) fn take_blocked_time(&self) -> Duration {
        INTERVAL * self.call_age_max.swap(0, Relaxed)
    }

    #[expect(clippy::disallowed_methods, reason = "this thread serves no requests")]
    fn watch_disk(&self) {
        let (mut detector, mut was_stalled) = (StallDetector::default(), false);
        let mut recovery_count: u32 = 0;
        while let Some(driver) = self.driver.upgrade() {
            let trackers = driver.disk_calls().chain(self.meta.disk_calls());
            let calls: Vec<_> = trackers.map(CallTracker::current_call).collect();
            drop(driver);
            let age = detector.observe(&calls);
            self.call_age_max.fetch_max(age, Relaxed);
            let is_stalled = age >= STALL_INTERVAL_COUNT;
            recovery_count =
                if is_stalled { RECOVERY_INTERVAL_COUNT } else { recovery_count.saturating_sub(1) };
            self.has_stalled.store(recovery_count > 0, Relaxed);
            // This precedes the log line, which may be written to the same disk.
            self.meta.report_disk(is_stalled);
            match (std::mem::replace(&mut was_stalled, is_stalled), is_stalled) {
                (false, true) => tracing::error!(
                    "the disk has stalled: a write has not finished for {} s, so this node gives \
                     up its leaderships; check the device, and whether the storage engine stalls \
                     writes",
                    (STALL_INTERVAL_COUNT * INTERVAL).as_secs()
                ),
                (true, false) => tracing::info!("the disk responds again"),
                _ => {}
            }
            std::thread::sleep(INTERVAL);
        }
    }

    /// Also publishes the impairment, which the disk's thread must not wait for.
    async fn watch_links(self) {
        let (mut was_isolated, mut broken_counts) = (false, BTreeMap::new());
        for interval in 0_u64.. {
            let Some(driver) = self.driver.upgrade() else { return };
            self.publish_impairment();
            if interval >= STARTUP_INTERVAL_COUNT {
                let count = |node| (node, broken_counts.get(&node).map_or(0, |count| count + 1));
                broken_counts = driver.broken_links().into_iter().map(count).collect();
            }
            self.meta.set_impaired(driver.inspect(|node| {
                node.impaired().chain(self.is_impaired().then(|| node.id())).collect()
            }));
            drop(driver);
            let lost = broken_counts.iter().filter(|(_, count)| **count >= BROKEN_INTERVAL_COUNT);
            let is_isolated = self.meta.set_unreachable(lost.map(|(node, _)| *node).collect());
            match (std::mem::replace(&mut was_isolated, is_isolated), is_isolated) {
                (false, true) => tracing::warn!(
                    "this node cannot exchange messages with a majority of the metadata voters; \
                     check that they run, and the network in both directions"
                ),
                (true, false) => tracing::info!("this node reaches a majority of the voters again"),
                _ => {}
            }
            sleep(INTERVAL).await;
        }
    }

    async fn abdicate_while_unfit(self) {
        let mut last_term = 0;
        while self.driver.strong_count() > 0 {
            let is_slow = self.meta.observations().slowness.is_some();
            if is_slow || self.meta.is_isolated() {
                self.meta.abdicate(&mut last_term).await;
            }
            sleep(INTERVAL).await;
        }
    }

    async fn repeat_pre_votes(self) {
        while self.driver.strong_count() > 0 {
            self.meta.pre_vote().await;
            sleep(2 * INTERVAL).await;
        }
    }

    /// Asks the other nodes to avoid this one, and hands over every leadership that they can take.
    pub(crate) async fn prepare_to_stop(&self) {
        let Some(driver) = self.driver.upgrade() else { return };
        self.meta.set_stopping();
        let has_peers = driver.update(|node| {
            node.set_impaired(true);
            node.cluster().nodes().count() > 1
        });
        if !has_peers {
            return;
        }
        let has_movable_leader = || gauge_total(&driver.gauges(), RAFT_MOVABLE_LEADERS) > 0;
        let tablets = poll_until(HANDOVER_POLL_INTERVAL, || !has_movable_leader());
        let handover = async { tokio::join!(tablets, self.meta.resign()) };
        if timeout(HANDOVER_TIMEOUT, handover).await.is_err() {
            tracing::warn!("some leaderships were not handed over; their groups hold elections");
        }
        sleep(LINGER).await;
    }
}
