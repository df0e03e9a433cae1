//! Checks that no transaction has left a key locked. A write waits for every kind of lock, so a
//! key that can be deleted has none.

use super::wire::FullKey;
use crate::cluster::{Cluster, Engine, Progress};
use crate::system::{PATIENCE, Result};
use treering_client::proto::batch_write_response::outcome::Outcome;
use treering_client::proto::kv_client::KvClient;
use treering_client::proto::{BatchWriteRequest, Mutation, WriteOptions, WriteRequest};

const BATCH_COUNT: usize = 256;
const TIMEOUT_MS: u32 = 3000;

/// Deletes `keys`, and describes one that remains if the time runs out.
pub(super) fn await_deletion(cluster: &mut Cluster, mut keys: Vec<FullKey>) -> Result<Progress> {
    cluster.wait_within(PATIENCE, "all keys to accept a write", |cluster| {
        while !keys.is_empty() {
            let rest = keys.len().saturating_sub(BATCH_COUNT);
            delete(cluster, &keys[rest..])?;
            keys.truncate(rest);
        }
        Ok(())
    })
}

fn delete(cluster: &Cluster, keys: &[FullKey]) -> Progress {
    let write = |(key, sort)| {
        let mutations = vec![Mutation { sort, ..Mutation::default() }];
        WriteRequest { key, mutations, ..WriteRequest::default() }
    };
    let request = BatchWriteRequest {
        keyspace: Engine::Raft.name().to_owned(),
        writes: keys.iter().cloned().map(write).collect(),
        options: Some(WriteOptions { timeout_ms: TIMEOUT_MS, ..WriteOptions::default() }),
        group: false,
    };
    let response =
        cluster.call(cluster.contact(), async |it| KvClient::new(it).batch_write(request).await)?;
    let mut outcomes = response.into_inner().outcomes.into_iter();
    keys.iter().try_for_each(|key| match outcomes.next().and_then(|it| it.outcome) {
        Some(Outcome::Written(_)) => Ok(()),
        outcome => Err(format!("the delete of {key:?} returned {outcome:?}")),
    })
}
