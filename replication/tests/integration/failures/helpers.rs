//! Request builders and cluster inspection for the failure tests.
//!
//! The tests drive a `TestCluster`. The last argument of `write` is `is_synced`. `nodes` holds
//! (node, store) pairs.

use crate::common::{TestCluster, entry, key, page, read, write};
use bytes::Bytes;
use std::collections::BTreeMap;
use treering_replication::base::ids::{KeyspaceId, NodeId, TabletId};
use treering_replication::request::{Level, ReadTarget, Request, Response, Write, WriteReceipt};
use treering_replication::storage::{
    ColumnFamily, Key, PageLimits, Span, StoreRequest, StoreResponse,
};
use treering_replication::version::OperationId;

pub(crate) fn receipt(response: Response) -> WriteReceipt {
    let Response::Written(receipt) = response else {
        panic!("expected a write receipt, got {response:?}")
    };
    receipt
}

pub(crate) fn put(key: &Key, value: &'static str, level: Level) -> Request {
    write(vec![entry(key, Some(value))], level, true)
}

/// Returns a write with an operation id, which makes it safe to retry.
pub(crate) fn put_with_id(key: &Key, value: &'static str, level: Level, operation: u64) -> Write {
    let Request::Write(write) = put(key, value, level) else { unreachable!() };
    write.with_operation(OperationId(operation))
}

pub(crate) fn get(key: &Key, level: Level) -> Request {
    read(ReadTarget::key(key.clone()), level)
}

/// Returns all values of the first key in a read response, sorted.
pub(crate) fn all_values(response: Response) -> Vec<Bytes> {
    let mut values: Vec<Bytes> =
        page(response).entries[0].values.iter().map(|value| value.value.clone()).collect();
    values.sort_unstable();
    values
}

/// Returns the sum of a gauge or counter over all running nodes.
pub(crate) fn gauge(mini: &TestCluster, name: &str) -> u64 {
    let gauges = mini
        .nodes
        .values()
        .flat_map(|(node, _)| node.gauges())
        .flat_map(|keyspace_gauges| keyspace_gauges.1);
    gauges.filter(|gauge| gauge.0 == name).map(|gauge| gauge.1).sum()
}

/// Returns the replicas that serve reads of a tablet.
pub(crate) fn replica_ids(mini: &TestCluster, keyspace: KeyspaceId, tablet: u32) -> Vec<u64> {
    let keyspace = mini.cluster.keyspace(keyspace).unwrap();
    keyspace.tablet(TabletId(tablet)).members().read.iter().map(|node| node.0).collect()
}

/// Generates `count` keys and groups them by their first replica.
pub(crate) fn keys_by_node(
    mini: &TestCluster,
    keyspace: KeyspaceId,
    count: u32,
) -> BTreeMap<u64, Vec<Key>> {
    let mut keys: BTreeMap<u64, Vec<Key>> = BTreeMap::new();
    for number in 0..count {
        let key = key(&format!("tree {number}"), "");
        let tablet = mini.cluster.keyspace(keyspace).unwrap().tablet_of(key.token());
        keys.entry(replica_ids(mini, keyspace, tablet.0)[0]).or_default().push(key);
    }
    keys
}

/// Scans the store of `node` directly.
pub(crate) fn scan_store(
    mini: &TestCluster,
    node: u64,
    column_family: ColumnFamily,
    span: Span,
) -> Vec<(Bytes, Bytes)> {
    let request = StoreRequest::Scan(column_family, span, PageLimits::UNLIMITED);
    match mini.nodes[&NodeId(node)].1.execute(&request) {
        Ok(StoreResponse::Page { entries, .. }) => entries,
        other => panic!("expected a page, got {other:?}"),
    }
}
