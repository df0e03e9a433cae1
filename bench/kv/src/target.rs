//! Adapters for the systems under test: Treering, etcd, Redis and the DynamoDB API. Each is
//! accessed through the kind of client that its users would use.

use crate::base::{BoxError, TIMEOUT};
use crate::dynamodb::Table;
use crate::records::partition_key;
use crate::settings::Settings;
use bytes::Bytes;
use clap::ValueEnum;
use std::sync::Arc;
use tonic::transport::{Channel, Endpoint};
use treering_client::proto::{self as v1, kv_client::KvClient as TreeringClient};
use treering_client::{Client, Expected, Keyspace, Level, Mutation, Options, Scan};

#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated from etcd.proto")]
mod etcd {
    include!("../generated/etcdserverpb.rs");
}

use etcd::kv_client::KvClient;

/// The default number of connections per node for `TargetKind::Calls`. Several connections spread
/// the load over the server's threads.
const CALLS_CONNECTION_COUNT: usize = 4;
const NO_SCANS: &str = "--target redis does not support workloads with scans";

/// The system under test and the way to access it.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(crate) enum TargetKind {
    /// Treering, through its Rust client
    Treering,
    /// Treering, with one gRPC call per operation, like clients in other languages
    Calls,
    /// etcd 3, through gRPC
    Etcd,
    /// Redis, Valkey or Kvrocks, through multiplexed connections
    Redis,
    /// Any server of the DynamoDB API that accepts plain HTTP and does not verify signatures
    #[value(name = "dynamodb")]
    DynamoDb,
}

/// A connection to the system under test, shared by several benchmark clients.
#[derive(Clone)]
pub(crate) enum Target {
    /// A keyspace handle of the Treering client.
    Treering(Keyspace),
    /// A gRPC connection to a Treering node, and the keyspace name.
    Calls(TreeringClient<Channel>, String),
    /// A gRPC connection to an etcd node.
    Etcd(KvClient<Channel>),
    /// A connection to a Redis server.
    Redis(redis::aio::MultiplexedConnection),
    /// A pool of connections to a server of the DynamoDB API.
    DynamoDb(Arc<Table>),
}

impl Target {
    /// Connects to the nodes. Returns one target for the Treering client, which manages its own
    /// connections, one per node for DynamoDB, and otherwise one target per connection.
    pub(crate) async fn connect(settings: &Settings) -> Result<Vec<Target>, BoxError> {
        let Settings { nodes, keyspace, connections, .. } = settings;
        let repeated_nodes = |default_count| {
            std::iter::repeat_n(nodes, connections.unwrap_or(default_count)).flatten()
        };
        let mut targets = Vec::new();
        match settings.target {
            TargetKind::Treering => {
                let mut options = Options::default();
                options.timeout = TIMEOUT;
                options.streams = connections.unwrap_or(options.streams);
                let client = Client::connect_with(nodes.clone(), options).await?;
                let keyspace = client.keyspace(keyspace).at(settings.level());
                let keyspace = if settings.unsynced { keyspace.unsynced() } else { keyspace };
                targets.push(Target::Treering(keyspace));
            }
            TargetKind::Calls => {
                for node in repeated_nodes(CALLS_CONNECTION_COUNT) {
                    let client = TreeringClient::new(connect_channel(node).await?);
                    targets.push(Target::Calls(client, keyspace.clone()));
                }
            }
            TargetKind::Etcd => {
                for node in repeated_nodes(1) {
                    targets.push(Target::Etcd(KvClient::new(connect_channel(node).await?)));
                }
            }
            TargetKind::Redis => {
                for node in repeated_nodes(1) {
                    let client = redis::Client::open(format!("redis://{node}"))?;
                    let connection = client.get_multiplexed_async_connection().await;
                    let connection = connection.map_err(|error| format!("{node}: {error}"))?;
                    targets.push(Target::Redis(connection));
                }
            }
            TargetKind::DynamoDb => {
                let is_consistent = settings.level() != Level::One;
                for node in nodes {
                    let table = Table::new(node, keyspace, settings.value_bytes, is_consistent);
                    targets.push(Target::DynamoDb(Arc::new(table)));
                }
            }
        }
        Ok(targets)
    }

    /// Creates the DynamoDB table for the load phase. Other targets need no preparation.
    pub(crate) async fn prepare(&self) -> Result<(), BoxError> {
        match self {
            Target::DynamoDb(table) => table.create().await,
            _ => Ok(()),
        }
    }

    /// Returns the handle of the Treering client, for workloads that no other target supports.
    pub(crate) fn keyspace(&self) -> Result<&Keyspace, BoxError> {
        match self {
            Target::Treering(keyspace) => Ok(keyspace),
            _ => Err("this workload requires --target treering".into()),
        }
    }

    /// Reads a record and returns whether it exists.
    pub(crate) async fn read(&self, key: Bytes) -> Result<bool, BoxError> {
        Ok(match self {
            Target::Treering(keyspace) => keyspace.get(key).await?.value().is_some(),
            Target::Calls(client, keyspace) => {
                let get = v1::GetRequest { keyspace: keyspace.clone(), key, ..Default::default() };
                !client.clone().get(get).await?.into_inner().values.is_empty()
            }
            Target::Etcd(client) => {
                let request = etcd::RangeRequest { key, range_end: Bytes::new(), limit: 0 };
                client.clone().range(request).await?.into_inner().count > 0
            }
            Target::Redis(connection) => {
                let mut get = redis::cmd("GET");
                let value: Option<Vec<u8>> =
                    get.arg(&key[..]).query_async(&mut connection.clone()).await?;
                value.is_some()
            }
            Target::DynamoDb(table) => table.get(&key).await?,
        })
    }

    /// Writes a record.
    pub(crate) async fn write(&self, key: Bytes, value: Bytes) -> Result<(), BoxError> {
        match self {
            Target::Treering(keyspace) => drop(keyspace.put(key, value).await?),
            Target::Calls(client, keyspace) => {
                let put =
                    v1::PutRequest { keyspace: keyspace.clone(), key, value, ..Default::default() };
                client.clone().put(put).await?;
            }
            Target::Etcd(client) => {
                client.clone().put(etcd::PutRequest { key, value }).await?;
            }
            Target::Redis(connection) => {
                let mut set = redis::cmd("SET");
                set.arg(&key[..]).arg(&value[..]);
                set.query_async::<()>(&mut connection.clone()).await?;
            }
            Target::DynamoDb(table) => table.put(&key, &value).await?,
        }
        Ok(())
    }

    /// Writes a record that must have `version`, or be absent for `None`, and returns its new
    /// version. A failed condition is an error.
    pub(crate) async fn compare_and_set(
        &self,
        key: Bytes,
        version: Option<u64>,
        value: Bytes,
    ) -> Result<u64, BoxError> {
        match self {
            Target::Treering(keyspace) => {
                let expected = version.map_or(Expected::Absent, Expected::Version);
                Ok(keyspace.put_if(key, value, expected).await?)
            }
            Target::Etcd(client) => {
                put_if_unchanged(client, key.clone(), version.unwrap_or(0), [(key, value)]).await
            }
            Target::Calls(..) | Target::Redis(_) | Target::DynamoDb(_) => {
                Err("workload compare-and-set requires --target treering or --target etcd".into())
            }
        }
    }

    /// Writes several records: with one request in Redis and DynamoDB, and otherwise one by one.
    pub(crate) async fn write_all(&self, records: Vec<(Bytes, Bytes)>) -> Result<(), BoxError> {
        if let Target::Redis(connection) = self {
            let mut set = redis::cmd("MSET");
            for (key, value) in &records {
                set.arg(&key[..]).arg(&value[..]);
            }
            return Ok(set.query_async::<()>(&mut connection.clone()).await?);
        }
        if let Target::DynamoDb(table) = self {
            return table.put_all(None, &records).await;
        }
        for (key, value) in records {
            self.write(key, value).await?;
        }
        Ok(())
    }

    /// Writes records for the scan workloads. They are stored in `partition`, with their keys as
    /// sort keys. etcd orders all keys and ignores the partition.
    pub(crate) async fn insert_sorted(
        &self,
        partition: u64,
        records: Vec<(Bytes, Bytes)>,
    ) -> Result<(), BoxError> {
        match self {
            Target::Treering(keyspace) => {
                let put =
                    |(sort, value)| Mutation { sort, value: Some(value), ..Mutation::default() };
                let puts = records.into_iter().map(put).collect();
                keyspace.write(partition_key(partition), puts).await?;
                Ok(())
            }
            Target::Calls(client, keyspace) => {
                for (sort, value) in records {
                    let (keyspace, key) = (keyspace.clone(), partition_key(partition).into());
                    let put = v1::PutRequest { keyspace, key, sort, value, ..Default::default() };
                    client.clone().put(put).await?;
                }
                Ok(())
            }
            Target::Etcd(_) => self.write_all(records).await,
            Target::Redis(_) => Err(NO_SCANS.into()),
            Target::DynamoDb(table) => {
                table.put_all(Some(&partition_key(partition)), &records).await
            }
        }
    }

    /// Reads up to `count` records in key order, starting at `key`, and returns their number.
    /// Except in etcd, the scan is limited to `partition`.
    pub(crate) async fn scan(
        &self,
        partition: u64,
        key: Bytes,
        count: u64,
    ) -> Result<u64, BoxError> {
        match self {
            Target::Treering(keyspace) => {
                Ok(keyspace.scan(partition_key(partition), key, count).await?.len() as u64)
            }
            Target::Calls(client, keyspace) => {
                let scan = v1::ScanRequest {
                    keyspace: keyspace.clone(),
                    key: partition_key(partition).into(),
                    sort_from: key,
                    limit: count,
                    ..Default::default()
                };
                let (mut pages, mut found) = (client.clone().scan(scan).await?.into_inner(), 0);
                while let Some(page) = pages.message().await? {
                    found += page.entries.len() as u64;
                }
                Ok(found)
            }
            Target::Etcd(client) => {
                let range_end = Bytes::from_static(&[0]);
                let request = etcd::RangeRequest { key, range_end, limit: count as i64 };
                Ok(client.clone().range(request).await?.into_inner().kvs.len() as u64)
            }
            Target::Redis(_) => Err(NO_SCANS.into()),
            Target::DynamoDb(table) => table.query(&partition_key(partition), &key, count).await,
        }
    }

    /// Reads the whole keyspace with one scan. Returns the number of entries whose newest value has
    /// `value_bytes` bytes.
    pub(crate) async fn read_all(&self, value_bytes: usize) -> Result<u64, BoxError> {
        let (mut pages, mut count) = (self.keyspace()?.scan_pages(Scan::keyspace()), 0);
        while let Some(page) = pages.next_page().await? {
            let newest = page.entries.iter().filter_map(|entry| entry.values.first());
            count += newest.filter(|newest| newest.value.len() == value_bytes).count() as u64;
        }
        Ok(count)
    }
}

/// Writes `puts` to etcd in one transaction, and returns its revision. It is an error if the last
/// write of `key` does not have `revision`, which is 0 for an absent key.
pub(crate) async fn put_if_unchanged<const N: usize>(
    client: &KvClient<Channel>,
    key: Bytes,
    revision: u64,
    puts: [(Bytes, Bytes); N],
) -> Result<u64, BoxError> {
    let target = etcd::compare::CompareTarget::Mod.into();
    let compare = vec![etcd::Compare { target, key, mod_revision: Some(revision as i64) }];
    let put = |(key, value)| etcd::RequestOp { request_put: Some(etcd::PutRequest { key, value }) };
    let request = etcd::TxnRequest { compare, success: puts.map(put).into() };
    let response = client.clone().txn(request).await?.into_inner();
    let header = response.header.filter(|_| response.succeeded);
    Ok(header.ok_or("the condition of a transaction failed")?.revision as u64)
}

pub(crate) async fn connect_channel(node: &str) -> Result<Channel, BoxError> {
    let endpoint = Endpoint::from_shared(format!("http://{node}"))?.tcp_nodelay(true);
    Ok(endpoint.connect().await.map_err(|error| format!("cannot connect to {node}: {error}"))?)
}
