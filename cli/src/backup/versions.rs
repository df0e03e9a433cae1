//! Reads the version of each tablet of a raft keyspace, without causing a write.

use super::manifest::Definition;
use crate::base::exit::Result;
use crate::connection::cluster::{Connection, Destination, strict_quorum};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use std::collections::BTreeMap;
use treering_client::proto::GetRequest;
use treering_client::unstable::{tablet_of, token_of};
use treering_client::wire::kv_client;

const PARALLEL_READ_COUNT: usize = 32;

/// Returns a partition key of each tablet, in order.
fn probe_keys(tablet_count: usize) -> impl Iterator<Item = String> {
    let (mut keys, mut number) = (BTreeMap::new(), 0u64);
    while keys.len() < tablet_count {
        let key = format!("treering-backup-{number}");
        keys.insert(tablet_of(token_of(key.as_bytes()), tablet_count), key);
        number += 1;
    }
    keys.into_values()
}

/// Returns the versions, from one linearizable read of each tablet.
pub(super) async fn read(connection: &Connection<'_>, definition: &Definition) -> Result<Vec<u64>> {
    let name = &definition.name;
    let reads = stream::iter(probe_keys(definition.tablets as usize)).map(async |key| {
        let (keyspace, options) = (name.clone(), strict_quorum());
        let get = GetRequest { keyspace, key: key.into(), options, ..GetRequest::default() };
        let mut failover = connection.failover(name, Destination::ANY);
        let response = failover.call(get, async |channel, it| kv_client(channel).get(it).await);
        response.await.map(|response| response.get_ref().tablet_version)
    });
    let versions = reads.buffered(PARALLEL_READ_COUNT).try_collect().await;
    versions.map_err(|error| Destination::ANY.explain(name, error))
}
