//! Describes this node to the collectors of the open consoles.

use crate::host::Host;
use crate::traffic::{History, SLOT_MS, Totals};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Response, Status};
use treering_dataplane::base::task::run_blocking;
use treering_dataplane::base::wire::peer::storage_report::Level;
use treering_dataplane::base::wire::peer::telemetry_server::Telemetry;
use treering_dataplane::base::wire::peer::{NodeReport, ReportRequest, StorageReport};
use treering_lsm::Stats;
use treering_replication::quorum::metrics::{
    HELD_RECORDS, HINTS_DELIVERED, HINTS_STORED, OLDEST_UNVERIFIED_MS,
};
use treering_status::health::RAFT_LEADERS;

/// How long a report is reused. It bounds the work that consoles on many nodes cause on this one.
const REPORT_LIFETIME: Duration = Duration::from_secs(1);
/// The gauges that the console shows.
const GAUGES: [&str; 5] =
    [HELD_RECORDS, HINTS_DELIVERED, HINTS_STORED, OLDEST_UNVERIFIED_MS, RAFT_LEADERS];

/// A node's implementation of the `Telemetry` service.
pub struct Reporter {
    pub(crate) host: Arc<Host>,
    traffic: parking_lot::Mutex<History>,
    /// The latest report without its traffic, and the time at which it expires.
    cache: Arc<tokio::sync::Mutex<(NodeReport, Duration)>>,
}

impl Reporter {
    pub(crate) fn new(host: Host) -> Reporter {
        Reporter { host: Arc::new(host), traffic: Default::default(), cache: Arc::default() }
    }

    /// Returns the cluster time, or this node's wall-clock time while that is unknown.
    pub(crate) fn time_ms(&self) -> u64 {
        self.host.driver.cluster_time_ms().unwrap_or_else(|| self.host.clock.now().wall_ms())
    }

    /// Samples the request counters at the end of every slot.
    pub(crate) async fn record_traffic(&self) -> Infallible {
        let Host { driver, clock, calls, .. } = &*self.host;
        let read = || Totals::read(calls, driver.rejection_count(), clock.elapsed());
        let mut earlier = read();
        loop {
            tokio::time::sleep(Duration::from_millis(SLOT_MS - self.time_ms() % SLOT_MS)).await;
            // The timer and the cluster time drift apart, so the task can wake slightly early.
            let slot = (self.time_ms() + SLOT_MS / 2) / SLOT_MS;
            let mut traffic = self.traffic.lock();
            if traffic.last_slot() != Some(slot) {
                let totals = read();
                traffic.extend_to(slot, totals.rates_since(&earlier));
                earlier = totals;
            }
        }
    }

    /// Returns this node's report, with the traffic after `after_slot`.
    pub(crate) async fn describe(&self, after_slot: u64) -> NodeReport {
        let mut cache = Arc::clone(&self.cache).lock_owned().await;
        if cache.1 <= self.host.clock.elapsed() {
            let host = Arc::clone(&self.host);
            // The statistics can block on a manifest write. The task owns the lock, so that callers
            // that time out cannot pile up further tasks.
            let refreshing = run_blocking(move || {
                *cache = (new_report(&host), host.clock.elapsed() + REPORT_LIFETIME);
                cache
            });
            cache = refreshing.await;
        }
        NodeReport { traffic: self.traffic.lock().after(after_slot), ..cache.0.clone() }
    }
}

fn new_report(host: &Host) -> NodeReport {
    let mut status = host.status.local();
    status.gauges.retain(|gauge| gauge.value > 0 && GAUGES.contains(&gauge.name.as_str()));
    NodeReport {
        status: Some(status),
        storage: Some(storage_report(host, &host.driver.store().db().stats())),
        autoscaler: Some(host.status.autoscaler()).filter(|status| status.leader != 0),
        dynamodb: host.status.tables(),
        ..NodeReport::default()
    }
}

fn storage_report(host: &Host, stats: &Stats) -> StorageReport {
    let mut levels: Vec<Level> = Vec::new();
    for keyspace in &stats.keyspaces {
        levels.resize(levels.len().max(keyspace.levels.len()), Level::default());
        for (sum, level) in levels.iter_mut().zip(&keyspace.levels) {
            sum.files += level.files;
            sum.bytes += level.bytes;
        }
    }
    let state = host.meta.state();
    let keyspace_bytes = state.cluster.keyspaces().filter_map(|(id, _)| {
        // The store names the column family of a keyspace's records after the keyspace's ID.
        let name = id.to_string();
        let records = stats.keyspaces.iter().find(|keyspace| keyspace.name == name)?;
        Some((id.0, records.levels.iter().map(|level| level.bytes).sum()))
    });
    StorageReport {
        levels,
        memtable_bytes: stats.memtable_bytes,
        debt_bytes: stats.debt_bytes,
        keyspace_bytes: keyspace_bytes.collect(),
    }
}

#[tonic::async_trait]
impl Telemetry for Reporter {
    async fn report(
        &self,
        request: Request<ReportRequest>,
    ) -> Result<Response<NodeReport>, Status> {
        Ok(Response::new(self.describe(request.get_ref().after_slot).await))
    }
}
