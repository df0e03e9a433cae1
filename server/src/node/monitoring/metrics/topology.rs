//! The metrics of a node's identity, and of the cluster's size, version, moves and splits.

use super::availability::encode_family;
use super::label::label_value;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType::Gauge;
use prometheus_client::metrics::gauge::ConstGauge;
use std::fmt;
use treering_meta::MetaState;
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::{ClusterVersion, Keyspace};

pub(super) fn encode(
    encoder: &mut DescriptorEncoder<'_>,
    state: &MetaState,
    id: NodeId,
) -> fmt::Result {
    let gauges = [
        ("cluster_nodes", "Nodes in the cluster, up or down", state.cluster.nodes().count()),
        ("cluster_version", "The cluster version", state.cluster.version().number() as usize),
        (
            "supported_cluster_version",
            "The newest cluster version that this binary supports; higher until finalizing",
            ClusterVersion::NEWEST.number() as usize,
        ),
        (
            "cluster_pending_moves",
            "Tablets in the whole cluster that are moving or waiting to move",
            state.cluster.keyspaces().map(|(_, keyspace)| keyspace.moves_left()).sum(),
        ),
    ];
    for (name, help, count) in gauges {
        ConstGauge::new(count as i64)
            .encode(encoder.encode_descriptor(name, help, None, Gauge)?)?;
    }
    let by_keyspace = |count: fn(&Keyspace) -> u32| {
        let keyspaces = state.cluster.keyspaces();
        keyspaces.map(move |(_, it)| (label_value(&it.settings().name), u64::from(count(it))))
    };
    let names = ["keyspace_tablets", "Tablets of the keyspace", "keyspace"];
    encode_family(encoder, names, by_keyspace(|it| it.settings().tablets.count()))?;
    let names = ["keyspace_target_tablets", "Tablets after the pending splits", "keyspace"];
    encode_family(encoder, names, by_keyspace(|it| it.target_tablets().count()))?;
    // A node that is still joining has no location.
    let Some(node) = state.cluster.node(id) else { return Ok(()) };
    // Prometheus setups commonly attach their own `node` and `cluster` labels.
    let labels = [
        ("node_id", id.0.to_string()),
        ("cluster_name", label_value(&state.name)),
        ("datacenter", label_value(&node.datacenter)),
        ("rack", label_value(&node.rack)),
        ("version", env!("CARGO_PKG_VERSION").to_owned()),
    ];
    let help = "Always 1; the labels identify this node";
    let mut family = encoder.encode_descriptor("node_info", help, None, Gauge)?;
    ConstGauge::new(1_i64).encode(family.encode_family(&labels)?)
}
