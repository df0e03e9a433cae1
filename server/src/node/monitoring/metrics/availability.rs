//! The metrics of outages as this node observes them, and of their effect on the keyspaces.

use super::label::label_value;
use crate::node::monitoring::outage::{count_unavailable, count_under_replicated};
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use std::collections::BTreeSet;
use std::fmt;
use treering_meta::Meta;
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::Keyspace;

/// Encodes a gauge with one sample for each value of `label`.
pub(super) fn encode_family(
    encoder: &mut DescriptorEncoder<'_>,
    [name, help, label]: [&str; 3],
    samples: impl IntoIterator<Item = (String, u64)>,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    samples.into_iter().try_for_each(|(value, sample)| {
        ConstGauge::new(sample as i64).encode(family.encode_family(&[(label, value)])?)
    })
}

pub(super) fn encode(
    encoder: &mut DescriptorEncoder<'_>,
    meta: &Meta,
    mut down: BTreeSet<NodeId>,
) -> fmt::Result {
    let cluster = &meta.state().cluster;
    // Every node serves its own entries of a local keyspace.
    let keyspaces =
        || cluster.keyspaces().map(|it| it.1).filter(|it| it.settings().engine != "local");
    let replicas = keyspaces().flat_map(Keyspace::tablets).flat_map(|it| it.1.members().all());
    down.extend(replicas.filter(|node| cluster.node(*node).is_none()));
    let tablets = |count: fn(&Keyspace, &BTreeSet<NodeId>) -> u64| {
        let down = &down;
        keyspaces().map(move |it| (label_value(&it.settings().name), count(it, down)))
    };
    let help = "Tablets that have a replica on a node that is down or removed";
    let names = ["keyspace_under_replicated_tablets", help, "keyspace"];
    encode_family(encoder, names, tablets(count_under_replicated))?;
    let help = "Tablets that have no majority of their replicas on live nodes";
    let names = ["keyspace_unavailable_tablets", help, "keyspace"];
    encode_family(encoder, names, tablets(count_unavailable))?;

    let outages = meta.observations().outages.clone();
    let help = "Seconds for which this node has seen a peer down; absent while the peer is up";
    let samples = outages.iter().map(|(node, it)| (node.0.to_string(), it.duration.as_secs()));
    encode_family(encoder, ["peer_down_seconds", help, "peer"], samples)?;
    let relays = meta.relays().clone();
    let mut unreachable = meta.unreachable();
    unreachable.extend(relays.keys());
    let help = "1 for each peer with which this node cannot exchange messages directly";
    let samples = unreachable.iter().map(|node| (node.0.to_string(), 1));
    encode_family(encoder, ["peer_unreachable", help, "peer"], samples)?;

    let is_slow = meta.observations().slowness.is_some();
    let corrupt_range_count = meta.observations().corrupt_range_count;
    let has_rejoined = meta.observations().has_rejoined;
    let gauges = [
        (
            "corrupt_ranges",
            "Key ranges in which this node has found corruption that it has not removed yet",
            corrupt_range_count as f64,
        ),
        (
            "node_rejoined",
            "1 if this process has rejoined to replace a corrupt database, otherwise 0",
            f64::from(u8::from(has_rejoined)),
        ),
        (
            "nodes_in_maintenance",
            "Nodes in maintenance, for which no rebuild starts",
            cluster.maintenance().len() as f64,
        ),
        ("peers_relayed", "Peers that this node reaches through a third node", relays.len() as f64),
        (
            "node_slow",
            "1 if this node's disk or network is much slower than that of its peers, otherwise 0",
            f64::from(u8::from(is_slow)),
        ),
        (
            "certificate_left_seconds",
            "Seconds until this node's TLS certificate or its CA expires; negative if it has, and \
             infinite without TLS",
            meta.certificate_left_s().map_or(f64::INFINITY, |seconds| seconds as f64),
        ),
    ];
    for (name, help, value) in gauges {
        let descriptor = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        ConstGauge::new(value).encode(descriptor)?;
    }
    let help = "Cluster events that this node has logged, by severity";
    let mut family =
        encoder.encode_descriptor("cluster_events", help, None, MetricType::Counter)?;
    ["info", "warning", "error"].into_iter().try_for_each(|severity| {
        let count = meta.observations().event_counts.get(severity).copied().unwrap_or(0);
        ConstCounter::new(count).encode(family.encode_family(&[("severity", severity)])?)
    })
}
