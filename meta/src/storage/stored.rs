//! Reads a node's metadata from its database without starting Raft.

use crate::state::MetaState;
use crate::state::generation::Generation;
use crate::storage::log::DiskFullRetry;
use crate::storage::marks::Marks;
use crate::storage::state_store::{KEYSPACE, StateStore};
use std::sync::Arc;
use treering_dataplane::base::clock::Clock;
use treering_lsm::Db;
use treering_replication::storage::open_without_blobs;

/// The metadata and the progress marks as the last run left them.
pub struct StoredMeta {
    pub state: Arc<MetaState>,
    pub marks: Marks,
}

impl StoredMeta {
    /// Creates the metadata's keyspace, after which a node can start on a full disk.
    pub fn create(db: &Db) -> treering_lsm::Result<()> {
        open_without_blobs(db, KEYSPACE).map(drop)
    }

    pub fn load(db: &Db, clock: Clock) -> Result<StoredMeta, String> {
        let keyspace = open_without_blobs(db, KEYSPACE);
        let keyspace = keyspace.map_err(|error| error.to_string())?;
        let (_, applied) =
            StateStore::load(db.clone(), keyspace.clone(), DiskFullRetry::default())?;
        Ok(StoredMeta { state: applied.state, marks: Marks::load(db.clone(), keyspace, clock)? })
    }

    /// Returns the number of the state's generation, which each recovery raises.
    pub fn generation(&self) -> u64 {
        Generation::of(self.state.cluster.epoch()).0
    }
}
