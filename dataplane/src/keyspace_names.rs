//! Resolves keyspace names to IDs. Every client request performs this lookup.

use futures_util::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use treering_replication::base::ids::KeyspaceId;
use treering_replication::base::token::Tablets;
use treering_replication::cluster::Cluster;

/// How long to wait for an unknown name. A keyspace that was just created through another node may
/// not be known here yet.
const UNKNOWN_NAME_TIMEOUT: Duration = Duration::from_millis(500);

/// The name of the keyspace that is created together with the cluster.
pub const DEFAULT_KEYSPACE: &str = "default";

/// Resolves the keyspace name in a client request. An empty name means [`DEFAULT_KEYSPACE`].
pub fn keyspace_name(name: &str) -> &str {
    if name.is_empty() { DEFAULT_KEYSPACE } else { name }
}

/// The parts of the cluster metadata that requests read.
pub trait Metadata: Send + Sync {
    /// Returns false until the cluster has an ID.
    fn is_founded(&self) -> bool;

    /// Returns the nodes, keyspaces and tablets.
    fn cluster(&self) -> &Cluster;

    /// Returns the ID of each node, with the address that clients connect to.
    fn client_addresses(&self) -> Vec<(u64, String)>;
}

/// Returns the latest metadata that this node has applied.
pub type MetadataSource = Box<dyn Fn() -> Arc<dyn Metadata> + Send + Sync>;

/// Brings this node's metadata up to date, and returns whether it has succeeded.
type CatchUp = Box<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>;

/// What a request needs to know about its keyspace.
#[derive(Clone, Copy, Debug)]
pub struct ResolvedKeyspace {
    pub id: KeyspaceId,
    pub tablets: Tablets,
    /// Whether the timestamps of the keyspace are versions.
    pub is_raft: bool,
}

#[cfg(test)]
impl ResolvedKeyspace {
    /// Returns a quorum keyspace with one tablet.
    pub fn example() -> ResolvedKeyspace {
        ResolvedKeyspace { id: KeyspaceId(1), tablets: Tablets::new(1).unwrap(), is_raft: false }
    }
}

/// A cache of the ID and tablet count of each keyspace, by name.
pub struct KeyspaceNames {
    ids: RwLock<HashMap<String, ResolvedKeyspace>>,
    source: Mutex<Source>,
    state: MetadataSource,
    catch_up: Option<CatchUp>,
    /// Notifies the waiters in [`KeyspaceNames::await_name`] when the cache is rebuilt.
    updates: watch::Sender<()>,
}

/// The cluster state from which the cache is built.
#[derive(Debug, Default)]
struct Source {
    cluster: Cluster,
    /// No name resolves before the node has caught up, so no request sees a dropped keyspace.
    is_open: bool,
}

impl KeyspaceNames {
    /// Creates a cache that resolves no names until [`KeyspaceNames::open`] is called.
    pub fn new(state: MetadataSource) -> KeyspaceNames {
        let (ids, source) = (RwLock::default(), Mutex::default());
        KeyspaceNames { ids, source, state, catch_up: None, updates: watch::Sender::default() }
    }

    /// Sets the function behind [`KeyspaceNames::catch_up`].
    pub fn with_catch_up(self, catch_up: CatchUp) -> KeyspaceNames {
        KeyspaceNames { catch_up: Some(catch_up), ..self }
    }

    /// Returns true once the cache has every keyspace that was created before the call. After
    /// false, an unknown name may still exist.
    pub async fn catch_up(&self) -> bool {
        let Some(catch_up) = &self.catch_up else { return true };
        catch_up().await
    }

    /// Starts to resolve names, which admits client requests.
    pub fn open(&self) {
        let mut source = self.source.lock();
        source.is_open = true;
        self.publish(&source);
    }

    /// Returns whether the node has caught up and resolves names.
    pub fn is_open(&self) -> bool {
        self.source.lock().is_open
    }

    /// Rebuilds the cache from `cluster`.
    pub fn set(&self, cluster: &Cluster) {
        let mut source = self.source.lock();
        source.cluster = cluster.clone();
        self.publish(&source);
    }

    /// Switches to the keyspaces of `cluster` if it is newer than the current source.
    pub fn set_cluster(&self, cluster: &Cluster) {
        let mut source = self.source.lock();
        if cluster.epoch() > source.cluster.epoch() {
            source.cluster = cluster.clone();
            self.publish(&source);
        }
    }

    fn publish(&self, source: &Source) {
        if !source.is_open {
            return;
        }
        let by_name = source.cluster.keyspaces().map(|(id, keyspace)| {
            let settings = keyspace.settings();
            let (tablets, is_raft) = (settings.tablets, settings.uses_consensus());
            (settings.name.clone(), ResolvedKeyspace { id, tablets, is_raft })
        });
        let by_name = by_name.collect();
        *self.ids.write() = by_name;
        self.updates.send_replace(());
    }

    /// Returns the latest cluster metadata that this node has applied.
    pub fn state(&self) -> Arc<dyn Metadata> {
        (self.state)()
    }

    /// Looks up a keyspace by name. The empty name means the default keyspace.
    #[inline]
    pub fn find(&self, name: &str) -> Option<(KeyspaceId, Tablets)> {
        self.resolve(name).map(|keyspace| (keyspace.id, keyspace.tablets))
    }

    /// Like [`KeyspaceNames::find`], with further properties of the keyspace.
    pub fn resolve(&self, name: &str) -> Option<ResolvedKeyspace> {
        self.ids.read().get(keyspace_name(name)).copied()
    }

    /// Returns the known names that are wanted, in any order.
    pub fn matching(&self, is_wanted: fn(&str) -> bool) -> Vec<String> {
        self.ids.read().keys().filter(|name| is_wanted(name)).cloned().collect()
    }

    /// Like [`KeyspaceNames::find`], but waits up to 500 ms for an unknown name to appear.
    pub async fn await_name(&self, name: &str) -> Option<(KeyspaceId, Tablets)> {
        // Wait on the cache instead of the metadata, because the cache is updated only after the
        // replication layer has the keyspace too.
        let mut updates = self.updates.subscribe();
        let lookup = async {
            loop {
                if let Some(keyspace) = self.find(name) {
                    return Some(keyspace);
                }
                updates.changed().await.ok()?;
            }
        };
        tokio::time::timeout(UNKNOWN_NAME_TIMEOUT, lookup).await.ok().flatten()
    }
}
