//! Describes this node to the collectors of the open consoles.

use super::traffic::{History, SLOT_MS, Totals};
use crate::node::monitoring::metrics::Metrics;
use crate::service::{AdminService, AutoscaleService};
use crate::status::health::RAFT_LEADERS;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Response, Status};
use treering_dataplane::base::wire::peer::storage_report::Level;
use treering_dataplane::base::wire::peer::telemetry_server::Telemetry;
use treering_dataplane::base::wire::peer::{NodeReport, ReportRequest, StorageReport};
use treering_lsm::Stats;
use treering_replication::quorum::metrics::{
    HELD_RECORDS, HINTS_DELIVERED, HINTS_STORED, OLDEST_UNVERIFIED_MS,
};

/// How long a report is reused. It bounds the work that consoles on many nodes cause on this one.
const REPORT_LIFETIME: Duration = Duration::from_secs(1);
/// The gauges that the console shows.
const GAUGES: [&str; 5] =
    [HELD_RECORDS, HINTS_DELIVERED, HINTS_STORED, OLDEST_UNVERIFIED_MS, RAFT_LEADERS];

/// A node's implementation of the `Telemetry` service.
pub(crate) struct Reporter {
    pub(super) admin: AdminService,
    pub(super) autoscale: AutoscaleService,
    metrics: Arc<Metrics>,
    traffic: parking_lot::Mutex<History>,
    /// The latest report without its traffic, and the time at which it expires.
    cache: Arc<tokio::sync::Mutex<(NodeReport, Duration)>>,
}

impl Reporter {
    pub(super) fn new(
        admin: AdminService,
        autoscale: AutoscaleService,
        metrics: Arc<Metrics>,
    ) -> Reporter {
        Reporter { admin, autoscale, metrics, traffic: Default::default(), cache: Arc::default() }
    }

    /// Returns the cluster time, or this node's wall-clock time while that is unknown.
    pub(super) fn time_ms(&self) -> u64 {
        self.admin.driver.cluster_time_ms().unwrap_or_else(|| self.admin.clock.now().wall_ms())
    }

    /// Samples the request counters at the end of every slot.
    pub(super) async fn record_traffic(&self) -> Infallible {
        let AdminService { driver, clock, .. } = &self.admin;
        let read = || Totals::read(&self.metrics, driver.rejection_count(), clock.elapsed());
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

    /// Returns this node's report, with the traffic after `after_slot`. Returns `None` if the node
    /// is shutting down.
    pub(super) async fn describe(&self, after_slot: u64) -> Option<NodeReport> {
        let mut cache = Arc::clone(&self.cache).lock_owned().await;
        if cache.1 <= self.admin.clock.elapsed() {
            let (admin, autoscale) = (self.admin.clone(), self.autoscale.clone());
            #[cfg(feature = "dynamodb")]
            let metrics = Arc::clone(&self.metrics);
            // The statistics can block on a manifest write. The task owns the lock, so that callers
            // that time out cannot pile up further tasks.
            let refreshing = tokio::task::spawn_blocking(move || {
                *cache = (new_report(&admin, &autoscale), admin.clock.elapsed() + REPORT_LIFETIME);
                #[cfg(feature = "dynamodb")]
                cache.0.dynamodb.replace(metrics.tables.summary());
                cache
            });
            cache = refreshing.await.ok()?;
        }
        Some(NodeReport { traffic: self.traffic.lock().after(after_slot), ..cache.0.clone() })
    }
}

fn new_report(admin: &AdminService, autoscale: &AutoscaleService) -> NodeReport {
    let mut status = admin.local_status(false);
    status.gauges.retain(|gauge| gauge.value > 0 && GAUGES.contains(&gauge.name.as_str()));
    NodeReport {
        status: Some(status),
        storage: Some(storage_report(admin, &admin.driver.store().db().stats())),
        autoscaler: Some(autoscale.local_status()).filter(|status| status.leader != 0),
        ..NodeReport::default()
    }
}

fn storage_report(admin: &AdminService, stats: &Stats) -> StorageReport {
    let mut levels: Vec<Level> = Vec::new();
    for keyspace in &stats.keyspaces {
        levels.resize(levels.len().max(keyspace.levels.len()), Level::default());
        for (sum, level) in levels.iter_mut().zip(&keyspace.levels) {
            sum.files += level.files;
            sum.bytes += level.bytes;
        }
    }
    let state = admin.meta.state();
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
        let report = self.describe(request.get_ref().after_slot).await;
        report.map(Response::new).ok_or_else(|| Status::unavailable("the node is shutting down"))
    }
}
