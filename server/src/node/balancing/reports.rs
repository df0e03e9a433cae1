//! The loads that balancing is based on: those of the nodes from gossip, and those of the tablets
//! on request.

use futures_util::{Stream, StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use treering_dataplane::base::wire::v1::{NodeLoad, StatusRequest, StatusResponse};
use treering_dataplane::net::status::fetch_status;
use treering_meta::Meta;
use treering_replication::balance::{NodeReport, SplitLoad, TabletReport};
use treering_replication::base::ids::{NodeId, TabletId};
use treering_replication::base::token::Token;
use treering_replication::cluster::Cluster;
use treering_replication::membership;
use treering_replication::node::Node;
use treering_status::space::space_bytes;

/// The timeout for one node's tablet loads, and the number of nodes that are asked at once.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
const FETCH_COUNT_MAX: usize = 16;
/// The tablet rates of a node are too low until it has run for this long.
const WARM_UP_S: u64 = 10;
/// The obstacle with which an operator suspends automatic moves.
pub(super) const PAUSED: &str = "has received stop-rebalancing within the last hour";

/// The load of one node.
pub(super) struct Report {
    pub(super) node: NodeId,
    /// Empty if the node did not respond.
    pub(super) load: SplitLoad,
    /// The part of its disk that the storage engine keeps for compactions and deletes.
    reserve_bytes: u64,
    /// Why the node rules out balancing by load, if it does.
    pub(super) obstacle: Option<&'static str>,
}

impl Report {
    /// Returns the report with the capacity that the node's data can reach.
    pub(super) fn without_reserve(self) -> NodeReport {
        let bytes = space_bytes(self.load.report.disk_capacity_bytes, self.reserve_bytes);
        // 0 would mean that the capacity is unknown.
        let disk_capacity_bytes = bytes.map_or(0, |it| it.max(1));
        NodeReport { disk_capacity_bytes, ..self.load.report }
    }
}

/// Returns the gossiped load of each node that is not down, or `None` if it has not reported yet.
pub(super) fn live_loads(node: &Node) -> BTreeMap<NodeId, Option<membership::NodeLoad>> {
    let down: BTreeSet<_> = node.down().collect();
    let live = node.cluster().nodes().map(|it| it.id).filter(|it| !down.contains(it));
    live.chain([node.id()]).map(|id| (id, node.load(id))).collect()
}

/// Returns the reports of `nodes` in any order.
pub(super) fn fetch(
    meta: &Meta,
    cluster: &Cluster,
    nodes: Vec<NodeId>,
) -> impl Stream<Item = Report> {
    let reports = stream::iter(nodes).map(move |node| async move {
        let response = fetch_one(meta, node).await.unwrap_or_default();
        let load = response.nodes.first().and_then(|status| status.load.as_ref());
        let reserve_bytes = load.map_or(0, |load| load.disk_reserve_bytes);
        let load = load.map(|load| convert(cluster, load)).unwrap_or_default();
        Report { node, load, reserve_bytes, obstacle: obstacle(cluster, &response) }
    });
    reports.buffer_unordered(FETCH_COUNT_MAX)
}

async fn fetch_one(meta: &Meta, node: NodeId) -> Option<StatusResponse> {
    let request = StatusRequest { is_local: true, with_tablet_loads: true, ..Default::default() };
    let response = tokio::time::timeout(FETCH_TIMEOUT, fetch_status(meta.dial(node)?, request));
    response.await.ok()?.ok().filter(|response| response.node == node.0)
}

fn obstacle(cluster: &Cluster, response: &StatusResponse) -> Option<&'static str> {
    Some(match response.nodes.first() {
        None => "did not respond",
        Some(it) if it.balancing_paused_s > 0 => PAUSED,
        Some(it) if !it.trouble.is_empty() => "has a storage fault",
        Some(it) if it.uptime_s < WARM_UP_S => "has just started",
        Some(_) if response.epoch != cluster.epoch().0 => "has different cluster metadata",
        Some(it) if it.load.is_none() => "runs an older version",
        Some(_) => return None,
    })
}

fn convert(cluster: &Cluster, load: &NodeLoad) -> SplitLoad {
    let keyspaces = cluster.keyspaces().map(|(id, keyspace)| (id, keyspace.settings()));
    let keyspaces: BTreeMap<&str, _> = keyspaces.map(|it| (&it.1.name[..], it)).collect();
    let tablets = load.tablets.iter().filter_map(|it| {
        let (id, settings) = keyspaces.get(&it.keyspace[..])?;
        let report = TabletReport { requests_per_s: it.requests_per_s, disk_bytes: it.disk_bytes };
        // The data of the `local` engine never moves. Version 0.2.0 reports no count.
        (settings.engine != "local" && [0, settings.tablets.count()].contains(&it.tablet_count))
            .then_some(((*id, TabletId(it.tablet)), report))
    });
    let hot_keys = load.hot_keys.iter().filter_map(|it| {
        Some((keyspaces.get(&it.keyspace[..])?.0, Token(it.token), it.requests_per_s))
    });
    let mut converted = SplitLoad::default();
    converted.report = NodeReport {
        tablets: tablets.collect(),
        disk_used_bytes: load.disk_used_bytes,
        disk_capacity_bytes: load.disk_capacity_bytes,
    };
    converted.requests_per_s = load.requests_per_s.into();
    converted.hot_keys = hot_keys.collect();
    converted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_reduces_a_capacity_without_making_it_unknown() {
        let capacity = |disk_capacity_bytes| {
            let mut load = SplitLoad::default();
            load.report.disk_capacity_bytes = disk_capacity_bytes;
            let report = Report { node: NodeId(1), load, reserve_bytes: 30, obstacle: None };
            report.without_reserve().disk_capacity_bytes
        };
        assert_eq!([100, 20, 0].map(capacity), [70, 1, 0]);
    }
}
