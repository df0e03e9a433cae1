//! Reads a node's metadata from its database without starting Raft.

use super::generation::Generation;
use super::log::DiskFullRetry;
use super::marks::Marks;
use super::state::MetaState;
use super::state_store::{KEYSPACE, StateStore};
use std::sync::Arc;
use treering_dataplane::base::clock::Clock;
use treering_lsm::Db;
use treering_replication::storage::open_without_blobs;

/// The metadata and the progress marks as the last run left them.
pub(crate) struct StoredMeta {
    pub(crate) state: Arc<MetaState>,
    pub(crate) marks: Marks,
}

impl StoredMeta {
    /// Creates the metadata's keyspace, after which a node can start on a full disk.
    pub(crate) fn create(db: &Db) -> treering_lsm::Result<()> {
        open_without_blobs(db, KEYSPACE).map(drop)
    }

    pub(crate) fn load(db: &Db, clock: Clock) -> Result<StoredMeta, String> {
        let keyspace = open_without_blobs(db, KEYSPACE);
        let keyspace = keyspace.map_err(|error| error.to_string())?;
        let (_, applied) =
            StateStore::load(db.clone(), keyspace.clone(), DiskFullRetry::default())?;
        Ok(StoredMeta { state: applied.state, marks: Marks::load(db.clone(), keyspace, clock)? })
    }

    /// Returns the number of the state's [`Generation`].
    pub(crate) fn generation(&self) -> u64 {
        Generation::of(self.state.cluster.epoch()).0
    }
}
