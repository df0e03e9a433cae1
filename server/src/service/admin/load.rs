//! The load figures in a node's status.

use crate::base::wire::v1::{HotKey, NodeLoad, StatusResponse, TabletLoad, TabletSizes};
use crate::driver::Driver;
use std::collections::BTreeMap;
use treering_replication::base::ids::{KeyspaceId, TabletId};
use treering_replication::cluster::Cluster;

/// Returns this node's load, or `None` before its first sample. With `with_tablets`, it lists every
/// tablet that the node replicates. May block on the disk.
pub(super) fn local_load(
    driver: &Driver,
    cluster: &Cluster,
    with_tablets: bool,
    tablet_sizes: Vec<TabletSizes>,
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
    })
}

/// Makes the loads of `keyspace` refer to `count` tablets. It sums those of narrower tablets, and
/// drops those of wider ones, which come from a node that has not seen a split yet.
pub(super) fn renumber(load: &mut NodeLoad, keyspace: &str, count: u32) {
    for key in load.hot_keys.iter_mut().filter(|it| it.keyspace == keyspace) {
        key.tablet = ((u128::from(key.token) * u128::from(count)) >> 64) as u32;
    }
    for loads in [&mut load.hot_tablets, &mut load.tablets] {
        let differs =
            |it: &mut TabletLoad| ![0, count].contains(&it.tablet_count) && it.keyspace == keyspace;
        let mut sums = BTreeMap::new();
        for part in loads.extract_if(.., differs).filter(|it| it.tablet_count > count) {
            let tablet = part.tablet / (part.tablet_count / count);
            let keyspace = part.keyspace;
            let empty = TabletLoad { keyspace, tablet, tablet_count: count, ..<_>::default() };
            let sum = sums.entry(tablet).or_insert(empty);
            sum.requests_per_s += part.requests_per_s;
            sum.bytes_per_s += part.bytes_per_s;
            sum.disk_bytes = sum.disk_bytes.saturating_add(part.disk_bytes);
        }
        loads.extend(sums.into_values());
    }
    load.hot_tablets.sort_by(|one, other| other.requests_per_s.total_cmp(&one.requests_per_s));
}

/// Makes the loads of the nodes refer to the tablets of `status`, and replaces their tablet sizes
/// with a summary for each keyspace.
pub(super) fn reconcile(status: &mut StatusResponse) {
    let mut loads: Vec<_> = status.nodes.iter_mut().filter_map(|it| it.load.as_mut()).collect();
    let mut sums = BTreeMap::<_, TabletSizes>::new();
    for sizes in loads.iter_mut().flat_map(|load| std::mem::take(&mut load.tablet_sizes)) {
        let sum = sums.entry((sizes.keyspace_id, sizes.tablet_count)).or_default();
        sum.replica_count = sum.replica_count.saturating_add(sizes.replica_count);
        sum.total_bytes = sum.total_bytes.saturating_add(sizes.total_bytes);
        sum.largest_bytes = sum.largest_bytes.max(sizes.largest_bytes);
    }
    for keyspace in &mut status.keyspaces {
        let count = keyspace.tablets.len() as u32;
        loads.iter_mut().for_each(|load| renumber(load, &keyspace.name, count));
        if let Some(sum) = sums.get(&(keyspace.id(), count)) {
            keyspace.tablet_bytes_mean = sum.total_bytes / u64::from(sum.replica_count.max(1));
            keyspace.tablet_bytes_max = sum.largest_bytes;
        }
    }
}
