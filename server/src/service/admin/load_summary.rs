//! Combines the loads that the nodes report, whose tablet counts may differ after a split.

use std::collections::BTreeMap;
use treering_dataplane::base::wire::v1::{NodeLoad, StatusResponse, TabletLoad, TabletSizes};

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
