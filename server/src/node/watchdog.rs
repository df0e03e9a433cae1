//! Makes a node give up its leaderships when it cannot do a leader's work: its disk has stalled, it
//! is cut off from the other nodes, or it is about to stop.
//!
//! A stalled disk can block any thread that runs the state machine, so it is detected on a separate
//! thread that takes no lock.

use super::monitoring::health::RAFT_MOVABLE_LEADERS;
use crate::base::stall::{CallTracker, StallDetector};
use crate::driver::Driver;
use crate::meta::Meta;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{sleep, timeout};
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
    is_stopping: Arc<AtomicBool>,
}

impl Watchdog {
    /// Starts a thread, and a task on the current runtime.
    pub(crate) fn start(meta: Meta, driver: &Arc<Driver>) -> std::io::Result<Watchdog> {
        let (has_stalled, is_stopping) = (Arc::default(), Arc::default());
        let watchdog = Watchdog { meta, driver: Arc::downgrade(driver), has_stalled, is_stopping };
        let (thread, for_disk) = (std::thread::Builder::new(), watchdog.clone());
        thread.name("treering-watchdog".to_owned()).spawn(move || for_disk.watch_disk())?;
        tokio::spawn(watchdog.clone().watch_links());
        Ok(watchdog)
    }

    #[expect(clippy::disallowed_methods, reason = "this thread serves no requests")]
    fn watch_disk(&self) {
        let (mut detector, mut was_stalled) = (StallDetector::default(), false);
        let mut recovery_count: u32 = 0;
        while let Some(driver) = self.driver.upgrade() {
            let trackers = driver.disk_calls().chain(self.meta.disk_calls());
            let calls: Vec<_> = trackers.map(CallTracker::current_call).collect();
            drop(driver);
            let is_stalled = detector.observe(&calls) >= STALL_INTERVAL_COUNT;
            recovery_count =
                if is_stalled { RECOVERY_INTERVAL_COUNT } else { recovery_count.saturating_sub(1) };
            self.has_stalled.store(recovery_count > 0, Relaxed);
            // This precedes the log line, which may be written to the same disk.
            self.meta.set_stalled(is_stalled);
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

    /// Also passes the impairment to the state machine, which the disk's thread must not wait for.
    async fn watch_links(self) {
        let (mut was_isolated, mut broken_counts) = (false, BTreeMap::new());
        while let Some(driver) = self.driver.upgrade() {
            let is_impaired = self.has_stalled.load(Relaxed) || self.is_stopping.load(Relaxed);
            driver.update(|node| node.set_impaired(is_impaired));
            let count = |node| (node, broken_counts.get(&node).map_or(0, |count| count + 1));
            broken_counts = driver.broken_links().into_iter().map(count).collect();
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

    /// Asks the other nodes to avoid this one, and hands over every leadership that they can take.
    pub(crate) async fn prepare_to_stop(&self) {
        let Some(driver) = self.driver.upgrade() else { return };
        self.is_stopping.store(true, Relaxed);
        let has_peers = driver.update(|node| {
            node.set_impaired(true);
            node.cluster().nodes().count() > 1
        });
        if !has_peers {
            return;
        }
        let has_movable_leader = || {
            let mut gauges = driver.gauges().into_iter().flat_map(|(_, gauges)| gauges);
            gauges.any(|(name, count)| name == RAFT_MOVABLE_LEADERS && count > 0)
        };
        let tablets = async {
            while has_movable_leader() {
                sleep(HANDOVER_POLL_INTERVAL).await;
            }
        };
        let handover = async { tokio::join!(tablets, self.meta.resign()) };
        if timeout(HANDOVER_TIMEOUT, handover).await.is_err() {
            tracing::warn!("some leaderships were not handed over; their groups hold elections");
        }
        sleep(LINGER).await;
    }
}
