//! Writes one key to every tablet, which shows when a whole keyspace accepts writes.

use crate::base::BoxError;
use crate::records::{hashed_key, random_value};
use crate::report::Report;
use crate::settings::Settings;
use crate::target::connect_channel;
use crate::threads::Threads;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Instant;
use tokio::task::JoinSet;
use treering_client::proto::RouteRequest;
use treering_client::proto::kv_client::KvClient;
use treering_random::Random;
use xxhash_rust::xxh3::xxh3_64;

/// Starts all writes at once, and reports when the client has completed the last one.
pub(crate) fn write_each(settings: &Settings, threads: &Threads) -> Result<Report, BoxError> {
    let (start, mut rng) = (Instant::now(), Random::new(settings.seed));
    threads.run_one(async |target| {
        let keyspace = target.keyspace()?;
        let mut node = KvClient::new(connect_channel(&settings.nodes[0]).await?);
        let route = node
            .route(RouteRequest { keyspace: settings.keyspace.clone(), knows_splits: true })
            .await?;
        let keys = key_per_tablet(route.into_inner().tablets.len());
        let (count, mut writes) = (keys.len() as u64, JoinSet::new());
        for key in keys {
            let (keyspace, value) =
                (keyspace.clone(), random_value(settings.value_bytes, &mut rng));
            writes.spawn(async move { keyspace.put(key, value).await });
        }
        while let Some(result) = writes.join_next().await {
            result??;
        }
        Ok(Report::of_records("EachTablet", count, start.elapsed()))
    })
}

/// Returns the first record key of each tablet. `RouteResponse` documents the hash.
fn key_per_tablet(tablet_count: usize) -> Vec<Bytes> {
    let (mut keys, mut record) = (BTreeMap::new(), 0);
    while keys.len() < tablet_count {
        let key = hashed_key(record);
        keys.entry((u128::from(xxh3_64(&key)) * tablet_count as u128) >> 64).or_insert(key);
        record += 1;
    }
    keys.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_cover_every_tablet() {
        let tablets: Vec<u64> = key_per_tablet(256).iter().map(|key| xxh3_64(key) >> 56).collect();
        assert_eq!(tablets, Vec::from_iter(0..256));
    }
}
