//! The metrics of a node's CPU, memory and storage health.

use crate::node::monitoring::health::StorageFault;
use crate::node::resources::cpu;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType::{Counter, Gauge};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use std::fmt;
use treering_lsm::{HealthReport, Stats};

pub(super) fn encode(
    encoder: &mut DescriptorEncoder<'_>,
    stats: &Stats,
    health: &HealthReport,
) -> fmt::Result {
    let times = [
        ("process_cpu_seconds", "CPU time of the process, user and system", cpu::process_time()),
        ("engine_stall_seconds", "Time that writes were throttled or stalled", stats.stall),
    ];
    for (name, help, time) in times {
        let descriptor = encoder.encode_descriptor(name, help, None, Counter)?;
        ConstCounter::new(time.as_secs_f64()).encode(descriptor)?;
    }
    let sizes = [
        ("process_resident_memory_bytes", "Resident memory of the process", resident_bytes()),
        (
            "engine_memory_limit_bytes",
            "The storage engine's share of the memory setting",
            Some(stats.memory_limit),
        ),
    ];
    for (name, help, bytes) in sizes {
        let Some(bytes) = bytes else { continue };
        ConstGauge::new(bytes as i64)
            .encode(encoder.encode_descriptor(name, help, None, Gauge)?)?;
    }

    let help = "1 for the storage engine's current fault, otherwise 0: disk_full, background (a \
        flush or compaction is failing) or failed (it needs a restart)";
    let mut family = encoder.encode_descriptor("engine_fault", help, None, Gauge)?;
    let fault = StorageFault::of(health);
    let kinds = [
        ("disk_full", matches!(fault, Some(StorageFault::DiskFull))),
        ("background", matches!(fault, Some(StorageFault::Background(_)))),
        ("failed", matches!(fault, Some(StorageFault::Failed(_)))),
    ];
    for (kind, is_current) in kinds {
        ConstGauge::new(i64::from(is_current)).encode(family.encode_family(&[("kind", kind)])?)?;
    }
    Ok(())
}

/// Returns the resident set size, or `None` if `/proc` is not mounted.
fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let size = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(size.trim().strip_suffix(" kB")?.parse::<u64>().ok()? * 1024)
}
