//! Sums the hot tablets and hot keys that the nodes report in a cluster status.

use std::collections::BTreeMap;
use treering_client::proto::{HotKey, NodeLoad, StatusResponse, TabletLoad};

/// A hot tablet or key, summed over the nodes that report it.
#[non_exhaustive]
pub struct HotSpot<'a, T> {
    /// The report of the first node.
    pub first: &'a T,
    /// The sum of the rates.
    pub requests_per_s: f64,
    /// The IDs of the nodes that report it.
    pub nodes: Vec<u64>,
}

/// Returns the hot tablets, the busiest first.
pub fn hot_tablets(status: &StatusResponse) -> Vec<HotSpot<'_, TabletLoad>> {
    busiest(
        status,
        |load| &load.hot_tablets,
        |tablet| ((&tablet.keyspace, tablet.tablet), tablet.requests_per_s),
    )
}

/// Returns the hot keys, the busiest first.
pub fn hot_keys(status: &StatusResponse) -> Vec<HotSpot<'_, HotKey>> {
    busiest(status, |load| &load.hot_keys, |key| ((&key.keyspace, key.token), key.requests_per_s))
}

/// Returns true if the report holds only a prefix of the key.
pub fn is_truncated(key: &HotKey) -> bool {
    key.key_bytes as usize > key.key_prefix.len()
}

/// Sums the items of all nodes by the ID that `describe` returns with each item's rate.
fn busiest<'a, T, Id: Ord>(
    status: &'a StatusResponse,
    items_of: fn(&NodeLoad) -> &Vec<T>,
    describe: impl Fn(&'a T) -> (Id, f64),
) -> Vec<HotSpot<'a, T>> {
    let mut spots = BTreeMap::new();
    for node in &status.nodes {
        for item in node.load.iter().flat_map(items_of) {
            let (id, requests_per_s) = describe(item);
            let new_spot = HotSpot { first: item, requests_per_s: 0.0, nodes: Vec::new() };
            let spot = spots.entry(id).or_insert(new_spot);
            spot.requests_per_s += requests_per_s;
            spot.nodes.push(node.id);
        }
    }
    let mut spots: Vec<_> = spots.into_values().collect();
    spots.sort_by(|one, other| other.requests_per_s.total_cmp(&one.requests_per_s));
    spots
}
