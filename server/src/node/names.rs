//! Names of keyspaces as every call looks them up.

use crate::meta::{MetaState, keyspace_name};
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use treering_replication::base::ids::KeyspaceId;
use treering_replication::base::token::Tablets;
use treering_replication::cluster::Cluster;

/// A keyspace that was made through another node a moment ago may not be known here yet.
const PATIENCE: Duration = Duration::from_millis(500);

/// The keyspaces by name.
#[derive(Debug)]
pub struct Names {
    ids: RwLock<HashMap<String, (KeyspaceId, Tablets)>>,
    source: Mutex<Source>,
    state: watch::Receiver<Arc<MetaState>>,
    /// Tells those who wait for a name that there may be new ones.
    news: watch::Sender<()>,
}

/// The state that the names come from.
#[derive(Debug, Default)]
struct Source {
    cluster: Cluster,
    /// No name resolves before the node has caught up, so no request sees a dropped keyspace.
    is_open: bool,
}

impl Names {
    /// Those of this state; [`Names::set`] brings news.
    pub fn new(state: watch::Receiver<Arc<MetaState>>) -> Names {
        let names = Names::closed(state);
        names.set(&names.state());
        names.open();
        names
    }

    /// Returns names that do not resolve before [`Names::open`].
    pub(crate) fn closed(state: watch::Receiver<Arc<MetaState>>) -> Names {
        let (ids, source) = (RwLock::default(), Mutex::default());
        Names { ids, source, state, news: watch::Sender::default() }
    }

    /// Starts to resolve names, which admits client requests.
    pub(crate) fn open(&self) {
        let mut source = self.source.lock();
        source.is_open = true;
        self.publish(&source);
    }

    /// Returns whether the node has caught up and resolves names.
    pub(crate) fn is_open(&self) -> bool {
        self.source.lock().is_open
    }

    /// From now on these.
    pub fn set(&self, state: &MetaState) {
        let mut source = self.source.lock();
        source.cluster = state.cluster.clone();
        self.publish(&source);
    }

    /// Switches to the keyspaces of `cluster` if it is newer than the current source.
    pub(crate) fn set_cluster(&self, cluster: &Cluster) {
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
        let known = source.cluster.keyspaces().map(|(id, keyspace)| {
            let settings = keyspace.settings();
            (settings.name.clone(), (id, settings.tablets))
        });
        let known = known.collect();
        *self.ids.write() = known;
        self.news.send_replace(());
    }

    /// What all nodes agree on, as this one has heard it.
    pub fn state(&self) -> Arc<MetaState> {
        self.state.borrow().clone()
    }

    /// The keyspace of a name; the empty one is the default keyspace's.
    #[inline]
    pub fn find(&self, name: &str) -> Option<(KeyspaceId, Tablets)> {
        self.ids.read().get(keyspace_name(name)).copied()
    }

    /// The keyspace of a name, also if this node is about to hear of it.
    pub async fn await_name(&self, name: &str) -> Option<(KeyspaceId, Tablets)> {
        // Names are set once the state machine has heard of them, too.
        let mut news = self.news.subscribe();
        let arrival = async {
            loop {
                if let Some(found) = self.find(name) {
                    return Some(found);
                }
                news.changed().await.ok()?;
            }
        };
        tokio::time::timeout(PATIENCE, arrival).await.ok().flatten()
    }
}
