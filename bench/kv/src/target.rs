//! Adapters for the systems under test: Treering, etcd and Redis. Each is accessed through the kind
//! of client that its users would use.

use bytes::Bytes;
use clap::ValueEnum;
use tonic::transport::{Channel, Endpoint};
use treering_client::proto::{self as v1, kv_client::KvClient as TreeringClient};
use treering_client::{Client, Keyspace, Level, Mutation};

#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated from etcd.proto")]
mod etcd {
    tonic::include_proto!("etcdserverpb");
}

use etcd::kv_client::KvClient;

/// Number of connections per node for `TargetKind::Calls`.
const CONNECTIONS_PER_NODE: usize = 4;

/// The system under test and the way to access it.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(crate) enum TargetKind {
    /// Treering, through its Rust client
    Treering,
    /// Treering, with one unary gRPC call per operation, like clients in other languages
    Calls,
    /// etcd 3, through gRPC
    Etcd,
    /// Redis, through one multiplexed connection per node
    Redis,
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
}

/// Any error that ends the benchmark.
pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

impl Target {
    /// Connects to `nodes`. Returns one target for the Treering client, which manages its own
    /// connections, and otherwise one target per connection.
    pub(crate) async fn connect(
        kind: TargetKind,
        nodes: &[String],
        keyspace: &str,
        level: Level,
        is_synced: bool,
    ) -> Result<Vec<Target>, BoxError> {
        let mut targets = Vec::new();
        match kind {
            TargetKind::Treering => {
                let keyspace = Client::connect(nodes.to_vec()).await?.keyspace(keyspace).at(level);
                targets.push(Target::Treering(if is_synced {
                    keyspace
                } else {
                    keyspace.unsynced()
                }));
            }
            TargetKind::Calls => {
                for node in nodes {
                    // Use several connections to spread the load over the server's threads.
                    for _ in 0..CONNECTIONS_PER_NODE {
                        let endpoint =
                            Endpoint::from_shared(format!("http://{node}"))?.tcp_nodelay(true);
                        let client = TreeringClient::new(endpoint.connect().await?);
                        targets.push(Target::Calls(client, keyspace.to_owned()));
                    }
                }
            }
            TargetKind::Etcd => {
                for node in nodes {
                    let endpoint =
                        Endpoint::from_shared(format!("http://{node}"))?.tcp_nodelay(true);
                    targets.push(Target::Etcd(KvClient::new(endpoint.connect().await?)));
                }
            }
            TargetKind::Redis => {
                for node in nodes {
                    let client = redis::Client::open(format!("redis://{node}"))?;
                    targets.push(Target::Redis(client.get_multiplexed_async_connection().await?));
                }
            }
        }
        Ok(targets)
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
        }
        Ok(())
    }

    /// Writes a record for the scan workload. Treering stores it in partition `partition`, with
    /// `key` as the sort key. etcd orders all keys and ignores the partition.
    pub(crate) async fn insert_sorted(
        &self,
        partition: u64,
        key: Bytes,
        value: Bytes,
    ) -> Result<(), BoxError> {
        match self {
            Target::Treering(keyspace) => {
                let entry = Mutation { sort: key, value: Some(value), ..Mutation::default() };
                keyspace.write(format!("group{partition}"), vec![entry]).await?;
                Ok(())
            }
            Target::Etcd(_) => self.write(key, value).await,
            Target::Calls(..) => {
                Err("workload E does not support --target calls; use --target treering".into())
            }
            Target::Redis(_) => {
                Err("workload E does not support Redis, which has no ordered keys".into())
            }
        }
    }

    /// Reads up to `count` records in key order, starting at `key`. In Treering the scan is limited
    /// to `partition`.
    pub(crate) async fn scan(
        &self,
        partition: u64,
        key: Bytes,
        count: u64,
    ) -> Result<(), BoxError> {
        match self {
            Target::Treering(keyspace) => {
                keyspace.scan(format!("group{partition}"), key, count).await?;
                Ok(())
            }
            Target::Etcd(client) => {
                let range_end = Bytes::from_static(&[0]);
                let request = etcd::RangeRequest { key, range_end, limit: count as i64 };
                client.clone().range(request).await?;
                Ok(())
            }
            Target::Calls(..) => {
                Err("workload E does not support --target calls; use --target treering".into())
            }
            Target::Redis(_) => {
                Err("workload E does not support Redis, which has no ordered keys".into())
            }
        }
    }
}
