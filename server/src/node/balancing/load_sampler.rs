//! Measures this node's load once a second, passes it to gossip, and adapts the limits on tablet
//! moves and archive scans to the load of the cluster.

use super::reports::live_loads;
use crate::node::resources::cpu;
use crate::node::resources::disk_usage::disk_used_bytes;
use crate::node::resources::fullness::Fullness;
use crate::settings::{MoveBandwidth, ScalingSettings, Settings};
use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Weak;
use std::time::Duration;
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::task::run_blocking;
use treering_dataplane::driver::Driver;
use treering_meta::Meta;
use treering_replication::balance::MoveLimit;
use treering_replication::membership::NodeLoad;
use treering_replication::node::Node;

const INTERVAL: Duration = Duration::from_secs(1);
/// The number of intervals over which CPU use and rejections are averaged.
const INTERVAL_COUNT: usize = 5;
/// Archive scans slow down while a node serves this many requests per second.
const BUSY_PER_S: u32 = 1000;
/// They then get this fraction of the rate of moves, because they recur, run on all nodes at once,
/// and are compressed and signed.
const ARCHIVE_RATE_DIVISOR: u64 = 4;

/// The cumulative counters of the process at one time.
#[derive(Clone, Copy, Debug)]
struct Reading {
    time: Duration,
    cpu_time: Duration,
    rejection_count: u64,
}

/// Derives a [`NodeLoad`] from consecutive readings.
pub(super) struct LoadSampler {
    clock: Clock,
    cpu_limit: Option<f64>,
    cores: f64,
    move_bandwidth: MoveBandwidth,
    data: PathBuf,
    /// Oldest first, and never empty.
    readings: VecDeque<Reading>,
    sample_count: u64,
    fullness: Fullness,
}

impl LoadSampler {
    pub(super) fn new(
        driver: &Driver,
        settings: &Settings,
        scaling: &ScalingSettings,
    ) -> LoadSampler {
        let mut sampler = LoadSampler {
            clock: driver.admission().clock,
            cpu_limit: scaling.cpu_limit,
            cores: 1.0,
            move_bandwidth: scaling.move_bandwidth,
            data: settings.data.clone(),
            readings: VecDeque::new(),
            sample_count: 0,
            fullness: Fullness::default(),
        };
        sampler.readings.push_back(sampler.read(driver));
        driver.update(|node| sampler.set_limits(driver, node));
        sampler
    }

    /// Samples until the driver is dropped.
    pub(super) async fn run(mut self, meta: Meta, driver: Weak<Driver>) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let Some(driver) = driver.upgrade() else { return };
            // Reading the storage engine's statistics can block on a manifest write.
            let sampling = run_blocking(move || (self.sample(&driver), self));
            let is_disk_full;
            (is_disk_full, self) = sampling.await;
            meta.observations().is_disk_full = is_disk_full;
        }
    }

    fn read(&self, driver: &Driver) -> Reading {
        let (time, cpu_time) = (self.clock.elapsed(), cpu::process_time());
        Reading { time, cpu_time, rejection_count: driver.rejection_count() }
    }

    /// Returns whether the disk is full.
    fn sample(&mut self, driver: &Driver) -> bool {
        // A container's quota can change while it runs.
        if self.sample_count.is_multiple_of(60) {
            self.cores = self.cpu_limit.unwrap_or_else(cpu::available_cores);
        }
        self.sample_count += 1;
        let now = self.read(driver);
        let (oldest, previous) = (self.readings[0], self.readings[self.readings.len() - 1]);
        if self.readings.len() == INTERVAL_COUNT {
            self.readings.pop_front();
        }
        self.readings.push_back(now);
        driver.update_rates((now.time - previous.time).as_secs_f64());

        let seconds = (now.time - oldest.time).as_secs_f64();
        let cpu_s = now.cpu_time.saturating_sub(oldest.cpu_time).as_secs_f64();
        let rejection_count = now.rejection_count - oldest.rejection_count;
        let mut load = NodeLoad::default();
        load.cpu_permille = (1000.0 * cpu_s / seconds / self.cores).round() as u32;
        load.rejected_per_s = (rejection_count as f64 / seconds).round() as u32;
        {
            let rates = driver.rates();
            let total = rates.requests_per_s();
            let hottest_share = rates.hot_keys().first().map(|key| key.requests_per_s / total);
            load.requests_per_s = total.round() as u32;
            load.hot_key_permille = (1000.0 * hottest_share.unwrap_or(0.0)).round() as u32;
        }
        let stats = driver.store().db().stats();
        load.disk_used_bytes = disk_used_bytes(&stats);
        // The capacity stays 0, which means unknown, if the file system does not report it.
        if let Ok(disk) = rustix::fs::statvfs(&self.data) {
            let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
            load.disk_capacity_bytes = load.disk_used_bytes.saturating_add(free_bytes);
        }
        driver.update(|node| {
            node.report_load(load);
            self.set_limits(driver, node);
        });
        self.fullness.observe(&load, stats.disk_reserve_bytes, driver.store().no_space_count())
    }

    fn set_limits(&self, driver: &Driver, node: &mut Node) {
        // A new node has no load yet, but the nodes that it copies from do.
        let loads: Vec<_> = live_loads(node).into_values().collect();
        let automatic = MoveLimit::automatic(&loads, self.cores);
        *driver.archive_rate_max() = archive_rate_max(&loads, automatic);
        node.limit_moves(match self.move_bandwidth {
            MoveBandwidth::Fixed(bytes_per_s) => MoveLimit::Bytes(bytes_per_s),
            MoveBandwidth::Auto => automatic,
        });
    }
}

/// Returns the limit on archive scans, which applies only while a node is busy.
fn archive_rate_max(loads: &[Option<NodeLoad>], automatic: MoveLimit) -> Option<u64> {
    let is_busy = loads.iter().flatten().any(|load| load.requests_per_s >= BUSY_PER_S);
    match automatic {
        MoveLimit::Work(rate) if is_busy => Some(rate / ARCHIVE_RATE_DIVISOR),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_scans_are_limited_only_while_a_node_is_busy() {
        for (requests_per_s, expected) in [(0, None), (999, None), (1000, Some(2 << 20))] {
            let mut load = NodeLoad::default();
            load.requests_per_s = requests_per_s;
            let loads = [Some(NodeLoad::default()), None, Some(load)];
            assert_eq!(archive_rate_max(&loads, MoveLimit::automatic(&loads, 2.0)), expected);
        }
    }
}
