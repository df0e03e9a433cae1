//! Single requests for keys that are outside the checked histories.

use crate::cluster::TABLET_COUNT;
use crate::connection::Channel;
use bytes::Bytes;
use tonic::Status;
use treering_client::proto::kv_client::KvClient;
use treering_client::proto::{DeleteRequest, GetRequest, Level, PutRequest, WriteOptions};
use treering_client::unstable::{tablet_of, token_of};

/// A key in a keyspace. Reads and deletes use the default level, which is `QUORUM`, and
/// linearizable in a Raft keyspace.
#[derive(Clone, Debug)]
pub(crate) struct PlainKey {
    pub(crate) keyspace: String,
    pub(crate) name: String,
}

impl PlainKey {
    /// Returns one key of each tablet, in tablet order. Their names begin with `prefix`.
    pub(crate) fn covering(keyspace: &str, prefix: &str) -> Vec<PlainKey> {
        PlainKey::covering_count(keyspace, prefix, TABLET_COUNT)
    }

    /// Like [`PlainKey::covering`], for a keyspace that may have split.
    pub(crate) fn covering_count(keyspace: &str, prefix: &str, tablet_count: u32) -> Vec<PlainKey> {
        let tablet = |name: &str| tablet_of(token_of(name.as_bytes()), tablet_count as usize);
        let names = (0..tablet_count as usize).filter_map(|index| {
            (0..).map(|number| format!("{prefix}-{number}")).find(|name| tablet(name) == index)
        });
        names.map(|name| PlainKey { keyspace: keyspace.to_owned(), name }).collect()
    }

    /// Returns the newest value.
    pub(crate) async fn get(&self, channel: Channel) -> Result<Option<Bytes>, Status> {
        let (keyspace, key) = (self.keyspace.clone(), self.name.clone().into());
        let request = GetRequest { keyspace, key, ..GetRequest::default() };
        let values = KvClient::new(channel).get(request).await?.into_inner().values;
        Ok(values.into_iter().next().map(|it| it.value))
    }

    pub(crate) async fn put(
        &self,
        channel: Channel,
        value: impl Into<Bytes>,
        level: Level,
    ) -> Result<(), Status> {
        let request = PutRequest {
            keyspace: self.keyspace.clone(),
            key: self.name.clone().into(),
            value: value.into(),
            options: Some(WriteOptions { level: level.into(), ..WriteOptions::default() }),
            ..PutRequest::default()
        };
        KvClient::new(channel).put(request).await.map(drop)
    }

    pub(crate) async fn delete(&self, channel: Channel) -> Result<(), Status> {
        let (keyspace, key) = (self.keyspace.clone(), self.name.clone().into());
        let request = DeleteRequest { keyspace, key, ..DeleteRequest::default() };
        KvClient::new(channel).delete(request).await.map(drop)
    }
}
