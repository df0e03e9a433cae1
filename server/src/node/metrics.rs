//! What Prometheus sees: how long calls take, and how engine and replication are.
//!
//! Histograms are added to by atomic operations; everything else is looked up when somebody asks. The page is `http://NODE/metrics`; where there are tokens it wants one that may read everything.

use crate::base::clock::Clock;
use crate::base::text::is_unprintable;
use crate::driver::Driver;
use crate::meta::Meta;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, text::encode};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// Calls that are measured.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Method {
    /// One key is read.
    Get,
    /// One key is written or deleted, or several are together.
    Write,
    /// Many keys are read.
    MultiGet,
    /// A page of a scan.
    Scan,
}

const METHODS: [(Method, &str); 4] = [
    (Method::Get, "get"),
    (Method::Write, "write"),
    (Method::MultiGet, "multi_get"),
    (Method::Scan, "scan"),
];

/// The replication gauge behind [`DEPRECATED_METRIC`].
const UNVERIFIED_GAUGE: &str = "oldest tablet not verified, ms";
/// A released name that breaks the Prometheus naming rules. Its successor ends in `_seconds`.
const DEPRECATED_METRIC: &str = "treering_replication_oldest_tablet_not_verified_ms";

/// Everything that is measured.
pub struct Metrics {
    registry: Registry,
    /// By method: those that were answered, those that were refused.
    calls: Vec<[Histogram; 2]>,
    pipe_direct_reads: Counter,
    clock: Clock,
}

impl Metrics {
    /// Those of a node.
    pub fn new(driver: Arc<Driver>, meta: Meta, clock: Clock) -> Metrics {
        let mut registry = Registry::with_prefix("treering");
        // 16 us to 8 s.
        let family: Family<[(&str, &str); 2], Histogram> =
            Family::new_with_constructor(|| Histogram::new(exponential_buckets(16e-6, 2.0, 20)));
        let histogram =
            |name, outcome| family.get_or_create(&[("method", name), ("outcome", outcome)]).clone();
        let calls = METHODS.map(|(_, name)| ["ok", "error"].map(|it| histogram(name, it))).to_vec();
        registry.register_with_unit("call", "Time from request to answer", Unit::Seconds, family);
        let pipe_direct_reads = Counter::default();
        let help = "Reads on streams that were answered at once out of memory; they are not timed";
        registry.register("pipe_direct_reads", help, pipe_direct_reads.clone());
        registry.register_collector(Box::new(State { driver, meta, clock }));
        Metrics { registry, calls, pipe_direct_reads, clock }
    }

    /// When a call begins.
    pub fn begin(&self) -> Duration {
        self.clock.elapsed()
    }

    /// A call that began then has ended.
    pub fn end(&self, method: Method, began: Duration, is_ok: bool) {
        let took = self.clock.elapsed().saturating_sub(began);
        self.calls[method as usize][usize::from(!is_ok)].observe(took.as_secs_f64());
    }

    /// So many reads of a stream were answered at once.
    pub fn count_direct_reads(&self, count: usize) {
        self.pipe_direct_reads.inc_by(count as u64);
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
        if let Some((name, help)) = line.strip_prefix("# HELP ").and_then(|it| it.split_once(' '))
            && let Some(type_line) = lines.next_if(|it| *it == format!("# TYPE {name} counter\n"))
        {
            page += type_line;
            page += &format!("# HELP {name}_total {help}# TYPE {name}_total counter\n");
        } else {
            page += line;
        }
    }
    page
}

/// Escapes a label value, which `prometheus-client` writes verbatim.
///
/// The format has escapes for backslash, quote and newline. Other unprintable characters become the
/// text `\xNN`, and so does a backslash before an `x`: two names must never share a series.
fn label_value(text: &str) -> String {
    let mut value = String::with_capacity(text.len());
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '\\' if characters.peek() == Some(&'x') => value += r"\\x5c",
            '\\' => value += r"\\",
            '"' => value += r#"\""#,
            '\n' => value += r"\n",
            _ if is_unprintable(character) => {
                for byte in character.encode_utf8(&mut [0; 4]).bytes() {
                    value += &format!(r"\\x{byte:02x}");
                }
            }
            _ => value.push(character),
        }
    }
    value
}

/// What engine and replication say when they are asked.
struct State {
    driver: Arc<Driver>,
    meta: Meta,
    clock: Clock,
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("State")
    }
}

/// A name as Prometheus wants it.
fn metric_name(name: &str) -> String {
    let words = name.split(|it: char| !it.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    words.collect::<Vec<_>>().join("_")
}

impl Collector for State {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let stats = self.driver.store().db().stats();
        let admission = self.driver.admission();
        let (in_flight_bytes, window_bytes) = admission.window.usage();
        let counters = [
            (
                "engine_written_bytes",
                "Bytes that were written to the engine",
                stats.user_bytes_written,
            ),
            ("engine_log_syncs", "Syncs of the engine's log", stats.wal_syncs),
            ("engine_flushed_bytes", "Bytes of flushes", stats.flush_bytes),
            (
                "engine_compacted_bytes",
                "Bytes that compactions wrote",
                stats.compaction_write_bytes,
            ),
            ("engine_cache_hits", "Blocks found in the cache", stats.block_cache_hits),
            ("engine_cache_misses", "Blocks that were read", stats.block_cache_misses),
            ("engine_stalls", "Writes that waited for a flush", stats.stall_count),
            (
                "admission_rejections",
                "Requests and connections that admission control rejected",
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
            ("admission_in_flight_bytes", "Admitted work that is not done", in_flight_bytes as u64),
            ("admission_window_bytes", "Current limit on admitted work", window_bytes as u64),
            ("engine_memory_bytes", "Memory that the engine uses", stats.memory_used),
            ("engine_debt_bytes", "Bytes that compactions owe", stats.debt_bytes),
            (
                "engine_failed",
                "1 if the engine takes no writes",
                u64::from(!self.driver.store().db().health().takes_writes()),
            ),
            ("uptime_seconds", "Time since the process began", self.clock.elapsed().as_secs()),
            (
                "cluster_epoch",
                "Changes of the cluster that this node has heard of",
                state.cluster.epoch().0,
            ),
            (
                "cluster_has_leader",
                "1 if changes of the cluster are possible",
                u64::from(leader.is_some()),
            ),
            (
                "nodes_down",
                "Nodes that the others do not hear",
                self.driver.look(|node| node.down().count()) as u64,
            ),
        ];
        for (name, help, value) in gauges {
            let metric = ConstGauge::new(value as i64);
            let descriptor = encoder.encode_descriptor(name, help, None, metric.metric_type())?;
            metric.encode(descriptor)?;
        }
        let own = self.driver.look(|node| node.id());
        let skew_ms = self.driver.clock_skews_ms().get(&own).copied().unwrap_or(0);
        let help = "How far this node's clock is ahead of the cluster time; negative if behind";
        let skew =
            encoder.encode_descriptor("clock_skew_seconds", help, None, MetricType::Gauge)?;
        ConstGauge::new(skew_ms as f64 / 1000.0).encode(skew)?;
        let (keyspaces, counters) = self.driver.look(|node| (node.gauges(), node.counter_names()));
        let names: std::collections::BTreeSet<&str> =
            keyspaces.iter().flat_map(|(_, gauges)| gauges.iter().map(|(name, _)| *name)).collect();
        let label = |id| match state.cluster.keyspace(id) {
            Ok(keyspace) => label_value(&keyspace.settings().name),
            Err(_) => id.to_string(),
        };
        let keyspaces: Vec<_> = keyspaces.iter().map(|(id, gauges)| (label(*id), gauges)).collect();
        let samples = |name: &'static str| {
            keyspaces.iter().filter_map(move |(keyspace, gauges)| {
                let (_, value) = gauges.iter().find(|(other, _)| *other == name)?;
                Some(([("keyspace", keyspace.as_str())], *value))
            })
        };
        for name in names {
            let full = format!("replication_{}", metric_name(name));
            let is_counter = counters.contains(&name);
            let kind = if is_counter { MetricType::Counter } else { MetricType::Gauge };
            let mut family = encoder.encode_descriptor(&full, name, None, kind)?;
            for (labels, value) in samples(name) {
                let metric = family.encode_family(&labels)?;
                match is_counter {
                    true => ConstCounter::new(value).encode(metric)?,
                    false => ConstGauge::new(value as i64).encode(metric)?,
                }
            }
        }
        let mut family = encoder.encode_descriptor(
            "replication_oldest_tablet_not_verified_seconds",
            "Longest time since the replicas of a tablet were known to be equal",
            None,
            MetricType::Gauge,
        )?;
        for (labels, value_ms) in samples(UNVERIFIED_GAUGE) {
            ConstGauge::new(value_ms as f64 / 1000.0).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_values_are_escaped_and_stay_distinct() {
        assert_eq!(label_value("a\"b\\c\nd é"), r#"a\"b\\c\nd é"#);
        assert_eq!(label_value("\x1b"), r"\\x1b");
        assert_eq!(label_value(r"\x1b"), r"\\x5cx1b");
    }
}
