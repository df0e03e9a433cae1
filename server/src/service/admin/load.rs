//! The load figures in a node's status.

use treering_dataplane::base::wire::v1::{HotKey, NodeLoad, TabletLoad, TabletSizes};
use treering_dataplane::driver::Driver;
use treering_replication::base::ids::{KeyspaceId, TabletId};
use treering_replication::cluster::Cluster;

/// Returns this node's load, or `None` before its first sample. With `with_tablets`, it lists every
/// tablet that the node replicates. May block on the disk.
pub(super) fn local_load(
    driver: &Driver,
    cluster: &Cluster,
    with_tablets: bool,
    tablet_sizes: Vec<TabletSizes>,
    disk_reserve_bytes: u64,
) -> Option<NodeLoad> {
    let (node, load) = driver.inspect(|node| (node.id(), node.load(node.id())));
    let load = load?;
    let tablet_load = |(id, tablet): (KeyspaceId, TabletId)| {
        let settings = cluster.keyspace(id).ok()?.settings();
        // The rates follow a split only with their next sample.
        let rate = match driver.rates() {
            rates if rates.tablet_count(id) == settings.tablets.count() => rates.tablet(id, tablet),
            _ => Default::default(),
        };
        Some(TabletLoad {
            keyspace: settings.name.clone(),
            tablet: tablet.0,
            tablet_count: settings.tablets.count(),
            requests_per_s: rate.requests_per_s,
            bytes_per_s: rate.bytes_per_s,
            // An unreadable table is reported as a storage fault.
            disk_bytes: driver.store().tablet_bytes(id, settings.tablets, tablet).unwrap_or(0),
        })
    };
    let hot_tablets = driver.rates().hot_tablets(cluster, node);
    let hot_keys = driver.rates().hot_keys().into_iter().filter_map(|key| {
        let keyspace = cluster.keyspace(key.keyspace).ok()?;
        Some(HotKey {
            keyspace: keyspace.settings().name.clone(),
            tablet: keyspace.tablet_of(key.token).0,
            key_prefix: key.prefix.into(),
            key_bytes: key.key_bytes as u32,
            token: key.token.0,
            requests_per_s: key.requests_per_s,
        })
    });
    let held = cluster.keyspaces().filter(|_| with_tablets).flat_map(|(id, keyspace)| {
        let held = keyspace.tablets().filter(move |(_, tablet)| tablet.members().contains(node));
        held.map(move |(tablet, _)| (id, tablet))
    });
    Some(NodeLoad {
        cpu_permille: load.cpu_permille,
        requests_per_s: load.requests_per_s,
        rejected_per_s: load.rejected_per_s,
        disk_used_bytes: load.disk_used_bytes,
        disk_capacity_bytes: load.disk_capacity_bytes,
        hot_tablets: hot_tablets.into_iter().filter_map(tablet_load).collect(),
        hot_keys: hot_keys.collect(),
        tablets: held.filter_map(tablet_load).collect(),
        tablet_sizes,
        disk_reserve_bytes,
    })
}
