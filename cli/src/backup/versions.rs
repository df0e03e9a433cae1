//! Reads the version of each tablet of a raft keyspace, without causing a write.

use super::manifest::Definition;
use crate::base::exit::Result;
use crate::connection::cluster::Connection;
use crate::connection::routes::route_request;
use crate::connection::session::strict_quorum;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use std::collections::BTreeMap;
use tonic::transport::Channel;
use tonic::{Request, Status};
use treering_client::proto::GetRequest;
use treering_client::unstable::{tablet_of, token_of};
use treering_client::wire::kv_client;

const PARALLEL_READ_COUNT: usize = 32;
/// The number of reads in one attempt, which has one timeout.
const ATTEMPT_READ_COUNT: usize = 128;

/// Returns a partition key of each tablet, in order.
fn probe_keys(tablet_count: usize) -> Vec<String> {
    let (mut keys, mut number) = (BTreeMap::new(), 0u64);
    while keys.len() < tablet_count {
        let key = format!("treering-backup-{number}");
        keys.insert(tablet_of(token_of(key.as_bytes()), tablet_count), key);
        number += 1;
    }
    keys.into_values().collect()
}

/// Returns a request with the headers of `call`.
fn like<M>(call: &Request<()>, message: M) -> Request<M> {
    Request::from_parts(call.metadata().clone(), Default::default(), message)
}

/// Returns the versions of the tablets of `keys`, and then the node's tablet count. A node reaches
/// the halves of a tablet only once its routes have them.
async fn read_through(
    node: Channel,
    call: Request<()>,
    name: &str,
    keys: &[String],
) -> std::result::Result<(Vec<u64>, usize), Status> {
    let reads = stream::iter(keys.iter().cloned()).map(async |key| {
        let (keyspace, options) = (name.to_owned(), strict_quorum());
        let get = GetRequest { keyspace, key: key.into(), options, ..GetRequest::default() };
        let response = kv_client(node.clone()).get(like(&call, get)).await;
        response.map(|response| response.get_ref().tablet_version)
    });
    let versions = reads.buffered(PARALLEL_READ_COUNT).try_collect().await?;
    let routes = kv_client(node.clone()).route(like(&call, route_request(name))).await?;
    Ok((versions, routes.get_ref().tablets.len()))
}

/// Returns the versions, from one linearizable read of each tablet. After a split there are several
/// for each tablet of `definition`.
pub(super) async fn read(connection: &Connection, definition: &Definition) -> Result<Vec<u64>> {
    let (name, session) = (&definition.name, connection.session(&definition.name));
    let (mut keys, mut versions) = (probe_keys(definition.tablets as usize), Vec::new());
    while let Some(next) = keys[versions.len()..].chunks(ATTEMPT_READ_COUNT).next() {
        let read = async |node, call| read_through(node, call, name, next).await;
        let (found, count) = session.call((), read).await?;
        versions.extend(found);
        if count > keys.len() {
            (keys, versions) = (probe_keys(count), Vec::new());
        }
    }
    Ok(versions)
}
