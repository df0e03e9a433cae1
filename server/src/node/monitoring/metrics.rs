//! Prometheus metrics: request latency, and the state of the storage engine, admission control and
//! replication.
//!
//! Request metrics are updated as requests complete. Everything else is collected at scrape time.
//! The metrics are served at `/metrics` on the client port. If the node uses access tokens, a
//! scrape needs one with read permission on all keyspaces.

mod archive;
mod availability;
#[cfg(feature = "dynamodb")]
mod dynamodb;
mod label;
mod replication;
mod resources;
mod tasks;
mod topology;

use label::label_value;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, text::encode};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use replication::{ReplicationMetric, replication_metrics};
use std::fmt;
use std::sync::{Arc, OnceLock, Weak};
use treering_archive::Worker;
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::supervisor::Supervisor;
use treering_dataplane::driver::Driver;
use treering_dataplane::metrics::CallMetrics;
use treering_meta::Meta;
use treering_replication::membership::NodeLoad;
use treering_replication::quorum::metrics::OLDEST_UNVERIFIED_MS;

pub use treering_dataplane::metrics::Method;

/// A released name that breaks the Prometheus naming rules. Its successor ends in `_seconds`.
const DEPRECATED_METRIC: &str = "treering_replication_oldest_tablet_not_verified_ms";

/// The metrics of a node.
pub struct Metrics {
    registry: Registry,
    pub(crate) calls: Arc<CallMetrics>,
    archive_worker: Arc<OnceLock<Weak<Worker>>>,
    #[cfg(feature = "dynamodb")]
    pub(crate) tables: dynamodb::Tables,
}

impl Metrics {
    /// Creates and registers all metrics.
    pub fn new(driver: Arc<Driver>, meta: Meta, clock: Clock) -> Metrics {
        let mut registry = Registry::with_prefix("treering");
        let calls = Arc::new(CallMetrics::register(&mut registry, clock));
        let collector = ScrapeCollector { driver, meta, clock, archive_worker: Arc::default() };
        let archive_worker = Arc::clone(&collector.archive_worker);
        registry.register_collector(Box::new(collector));
        Metrics {
            #[cfg(feature = "dynamodb")]
            tables: dynamodb::Tables::register(&mut registry),
            registry,
            calls,
            archive_worker,
        }
    }

    /// Adds the metrics of the background tasks.
    pub(crate) fn with_tasks(mut self, supervisor: &Supervisor) -> Metrics {
        self.registry.register_collector(Box::new(tasks::TaskCollector(supervisor.clone())));
        self
    }

    pub(crate) fn report_uploads_of(&self, worker: &Arc<Worker>) {
        self.archive_worker.get_or_init(|| Arc::downgrade(worker));
    }

    /// Returns all metrics in the Prometheus text format.
    pub fn page(&self) -> String {
        let mut page = String::new();
        // Writing to a string cannot fail.
        let _ = encode(&mut page, &self.registry);
        describe_counter_samples(&page)
    }

    /// Like [`Metrics::page`], without the metrics that are kept only for compatibility.
    pub fn page_without_deprecated(&self) -> String {
        let is_kept = |line: &&str| {
            let line = line.trim_start_matches("# HELP ").trim_start_matches("# TYPE ");
            line.split([' ', '{']).next() != Some(DEPRECATED_METRIC)
        };
        self.page().split_inclusive('\n').filter(is_kept).collect()
    }
}

/// Adapts OpenMetrics output to the Prometheus text format.
///
/// OpenMetrics describes the counter `x_total` under the name `x`. The text format needs the full
/// name, or the samples have neither type nor help. The `TYPE` line for `x` stays, because released
/// versions print it; parsers ignore a family without samples.
fn describe_counter_samples(open_metrics: &str) -> String {
    let mut page = String::with_capacity(open_metrics.len());
    let mut lines = open_metrics.split_inclusive('\n').peekable();
    while let Some(line) = lines.next() {
        if let Some((name, help)) =
            line.strip_prefix("# HELP ").and_then(|text| text.split_once(' '))
            && let Some(type_line) =
                lines.next_if(|text| *text == format!("# TYPE {name} counter\n"))
        {
            page += type_line;
            page += &format!("# HELP {name}_total {help}# TYPE {name}_total counter\n");
        } else {
            page += line;
        }
    }
    page
}

/// Collects storage, admission, cluster and replication metrics at scrape time.
struct ScrapeCollector {
    driver: Arc<Driver>,
    meta: Meta,
    clock: Clock,
    archive_worker: Arc<OnceLock<Weak<Worker>>>,
}

impl fmt::Debug for ScrapeCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ScrapeCollector")
    }
}

impl Collector for ScrapeCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let stats = self.driver.store().db().stats();
        let health = self.driver.store().db().health();
        let admission = self.driver.admission();
        let (in_flight_bytes, window_bytes) = admission.window.usage();
        let counters = [
            (
                "engine_written_bytes",
                "Bytes of keys and values written to the storage engine",
                stats.user_bytes_written,
            ),
            (
                "engine_bulk_loaded_bytes",
                "Bytes of keys and values that imports, restores and moves wrote straight to SSTs",
                stats.ingested_bytes,
            ),
            ("engine_log_syncs", "Syncs of the write-ahead log", stats.wal_syncs),
            ("engine_flushed_bytes", "Bytes written by memtable flushes", stats.flush_bytes),
            (
                "engine_compacted_bytes",
                "Bytes written by compactions",
                stats.compaction_write_bytes,
            ),
            ("engine_cache_hits", "Block cache hits", stats.block_cache_hits),
            (
                "engine_cache_misses",
                "Block cache misses, which read the block from its file",
                stats.block_cache_misses,
            ),
            (
                "engine_stalls",
                "Write stalls: writes that were throttled, or waited for a flush or for disk space",
                stats.stall_count,
            ),
            (
                "admission_rejections",
                "Requests and connections rejected by admission control",
                admission.rejection_count(),
            ),
        ];
        for (name, help, value) in counters {
            let metric = ConstCounter::new(value);
            let descriptor = encoder.encode_descriptor(name, help, None, metric.metric_type())?;
            metric.encode(descriptor)?;
        }
        let (leader, _) = self.meta.leader_and_voters();
        let state = self.meta.state();
        let gauges = [
            (
                "admission_in_flight_bytes",
                "Bytes of admitted requests in flight",
                in_flight_bytes as u64,
            ),
            (
                "admission_window_bytes",
                "Current limit on the bytes of requests in flight",
                window_bytes as u64,
            ),
            (
                "open_watches",
                "Watches that are open on this node",
                (admission.watches.used() + admission.shared_watches.used()) as u64,
            ),
            (
                "engine_memory_bytes",
                "Bytes of memory used by the storage engine",
                stats.memory_used,
            ),
            (
                "engine_debt_bytes",
                "Compaction debt: bytes of pending compaction work",
                stats.debt_bytes,
            ),
            (
                "engine_blob_file_bytes",
                "Size of the blob files, which hold large values",
                stats.keyspaces.iter().map(|keyspace| keyspace.blob_file_bytes).sum(),
            ),
            (
                "engine_blob_garbage_bytes",
                "Bytes of blob files that no SST refers to, awaiting garbage collection",
                stats.keyspaces.iter().map(|keyspace| keyspace.blob_garbage_bytes).sum(),
            ),
            (
                "engine_failed",
                "1 if the storage engine rejects writes, otherwise 0",
                u64::from(!health.accepts_writes()),
            ),
            ("uptime_seconds", "Seconds since the node started", self.clock.elapsed().as_secs()),
            (
                "cluster_epoch",
                "Epoch of the cluster metadata on this node; increases with each change",
                state.cluster.epoch().0,
            ),
            (
                "cluster_has_leader",
                "1 if this node knows a metadata leader, otherwise 0",
                u64::from(leader.is_some()),
            ),
            (
                "nodes_down",
                "Number of nodes that the failure detector marks as down",
                self.driver.inspect(|node| node.down().count()) as u64,
            ),
        ];
        for (name, help, value) in gauges {
            let metric = ConstGauge::new(value as i64);
            let descriptor = encoder.encode_descriptor(name, help, None, metric.metric_type())?;
            metric.encode(descriptor)?;
        }
        let node_id = self.driver.inspect(|node| node.id());
        let load = self.driver.inspect(|node| node.load(node_id)).unwrap_or_default();
        encode_load(&mut encoder, load)?;
        resources::encode(&mut encoder, &stats, &health)?;
        topology::encode(&mut encoder, &state, node_id)?;
        availability::encode(&mut encoder, &self.meta, self.driver.down_nodes())?;
        let worker = self.archive_worker.get().and_then(Weak::upgrade);
        let uploaded_bytes = worker.map_or(0, |worker| worker.uploaded_bytes());
        archive::encode(&mut encoder, &self.meta, self.driver.now_ms(), uploaded_bytes)?;
        let skew_ms = self.driver.clock_skews_ms().get(&node_id).copied().unwrap_or(0);
        let help =
            "Seconds by which this node's clock is ahead of the cluster time; negative if behind";
        let skew =
            encoder.encode_descriptor("clock_skew_seconds", help, None, MetricType::Gauge)?;
        ConstGauge::new(skew_ms as f64 / 1000.0).encode(skew)?;
        let keyspaces = self.driver.gauges();
        let name_of = |id| match state.cluster.keyspace(id) {
            Ok(keyspace) => label_value(&keyspace.settings().name),
            Err(_) => id.to_string(),
        };
        let keyspaces: Vec<_> =
            keyspaces.iter().map(|(id, gauges)| (name_of(*id), gauges)).collect();
        let samples = |name: &'static str| {
            keyspaces.iter().filter_map(move |(keyspace, gauges)| {
                let (_, value) = gauges.iter().find(|(label, _)| *label == name)?;
                Some(([("keyspace", keyspace.as_str())], *value))
            })
        };
        for &ReplicationMetric { label, name, help, kind } in replication_metrics() {
            if samples(label).next().is_none() {
                continue;
            }
            let mut family = encoder.encode_descriptor(name, help, None, kind)?;
            for (labels, value) in samples(label) {
                let metric = family.encode_family(&labels)?;
                match kind {
                    MetricType::Counter => ConstCounter::new(value).encode(metric)?,
                    _ => ConstGauge::new(value as i64).encode(metric)?,
                }
            }
        }
        let mut family = encoder.encode_descriptor(
            "replication_oldest_tablet_not_verified_seconds",
            "Longest time in seconds since a repair round found a tablet equal on all replicas, \
             among the tablets whose repair this node leads",
            None,
            MetricType::Gauge,
        )?;
        for (labels, value_ms) in samples(OLDEST_UNVERIFIED_MS) {
            ConstGauge::new(value_ms as f64 / 1000.0).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

/// Exports the load that this node reports to the balancer and the autoscaler.
fn encode_load(encoder: &mut DescriptorEncoder<'_>, load: NodeLoad) -> Result<(), fmt::Error> {
    let gauges = [
        (
            "load_cpu_ratio",
            "CPU use over the last 5 s, as a fraction of the node's capacity",
            f64::from(load.cpu_permille) / 1000.0,
        ),
        (
            "load_requests_per_second",
            "Reads and writes per second that this node served as a replica over the last 5 s",
            f64::from(load.requests_per_s),
        ),
        (
            "load_rejections_per_second",
            "Requests and connections per second rejected as overloaded over the last 5 s",
            f64::from(load.rejected_per_s),
        ),
        (
            "load_hot_key_ratio",
            "Fraction of this node's requests that go to its busiest partition key; 0 if none is \
             hot",
            f64::from(load.hot_key_permille) / 1000.0,
        ),
        (
            "load_disk_used_bytes",
            "Size of this node's SST and blob files",
            load.disk_used_bytes as f64,
        ),
        (
            "load_disk_capacity_bytes",
            "Size of this node's SST and blob files plus the free space of its file system",
            load.disk_capacity_bytes as f64,
        ),
    ];
    for (name, help, value) in gauges {
        let descriptor = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        ConstGauge::new(value).encode(descriptor)?;
    }
    Ok(())
}
