//! The cache of keyspace names, for the released [`MetaState`].

pub use self::KeyspaceNames as Names;

use std::sync::Arc;
use tokio::sync::watch;
use treering_dataplane::keyspace_names::KeyspaceNames as Cache;
use treering_meta::{MetaState, metadata_source};
use treering_replication::base::ids::KeyspaceId;
use treering_replication::base::token::Tablets;

pub struct KeyspaceNames {
    cache: Arc<Cache>,
    state: watch::Receiver<Arc<MetaState>>,
}

// As released. Each update of the cache is a single assignment.
impl std::panic::UnwindSafe for KeyspaceNames {}

impl KeyspaceNames {
    pub fn new(state: watch::Receiver<Arc<MetaState>>) -> KeyspaceNames {
        let cache = Arc::new(Cache::new(metadata_source(state.clone())));
        cache.set(&state.borrow().cluster);
        cache.open();
        KeyspaceNames { cache, state }
    }

    pub fn set(&self, state: &MetaState) {
        self.cache.set(&state.cluster);
    }

    pub fn state(&self) -> Arc<MetaState> {
        self.state.borrow().clone()
    }

    pub fn find(&self, name: &str) -> Option<(KeyspaceId, Tablets)> {
        self.cache.find(name)
    }

    pub async fn await_name(&self, name: &str) -> Option<(KeyspaceId, Tablets)> {
        self.cache.await_name(name).await
    }
}

impl AsRef<Arc<Cache>> for KeyspaceNames {
    fn as_ref(&self) -> &Arc<Cache> {
        &self.cache
    }
}

impl std::fmt::Debug for KeyspaceNames {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("KeyspaceNames").finish_non_exhaustive()
    }
}
