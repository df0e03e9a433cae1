//! The metrics of the archive. All but the uploads come from the metadata, so the nodes agree.

use super::label::label_value;
use crate::node::engines::is_archived;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType::{Counter, Gauge};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use std::collections::BTreeMap;
use std::fmt;
use treering_meta::Meta;

pub(super) fn encode(
    encoder: &mut DescriptorEncoder<'_>,
    meta: &Meta,
    now_ms: u64,
    uploaded_bytes: u64,
) -> fmt::Result {
    let (record, state) = (meta.archive(), meta.state());
    let gauges = [
        ("archive_running", "1 if the archive is running, otherwise 0", record.is_running.into()),
        (
            "archive_problems",
            "Problems of the archive, which `treering archive status` describes",
            record.problems(now_ms).len() as u64,
        ),
        (
            "archive_backlog_bytes",
            "Approximate size of 1 copy of the cluster's changes that wait for their upload",
            record.report.backlog_bytes,
        ),
    ];
    for (name, help, value) in gauges {
        let descriptor = encoder.encode_descriptor(name, help, None, Gauge)?;
        ConstGauge::new(value as i64).encode(descriptor)?;
    }
    let help = "Bytes of changes and entries that this node has uploaded to the archive";
    let descriptor = encoder.encode_descriptor("archive_uploaded_bytes", help, None, Counter)?;
    ConstCounter::new(uploaded_bytes).encode(descriptor)?;
    if !record.is_running {
        return Ok(());
    }

    // The report lacks the newest keyspaces, and has dropped ones whose names may be in use again.
    let restorable = record.report.keyspaces.iter().filter(|it| !it.windows.is_empty());
    let reports = BTreeMap::from_iter(restorable.map(|it| (it.id, it)));
    let archived = state.cluster.keyspaces().filter(|(_, it)| is_archived(it.settings()));
    let keyspaces = Vec::from_iter(archived.map(|(id, keyspace)| {
        ([("keyspace", label_value(&keyspace.settings().name))], reports.get(&id.0))
    }));
    let help = "Seconds of recent writes that the archive may lack; infinite until the first copy \
        is complete, and absent unless the archive is running";
    let mut family = encoder.encode_descriptor("archive_lag_seconds", help, None, Gauge)?;
    for (labels, report) in &keyspaces {
        let lag_s = report.map(|it| now_ms.saturating_sub(it.protected_ms) as f64 / 1000.0);
        ConstGauge::new(lag_s.unwrap_or(f64::INFINITY)).encode(family.encode_family(labels)?)?;
    }
    let help = "Periods between restorable windows, up to 15; absent unless the archive is running";
    let mut family = encoder.encode_descriptor("archive_holes", help, None, Gauge)?;
    for (labels, report) in &keyspaces {
        let count = report.map_or(0, |it| it.windows.len() - 1);
        ConstGauge::new(count as i64).encode(family.encode_family(labels)?)?;
    }
    Ok(())
}
