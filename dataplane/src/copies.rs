//! The loops over the entries that the archive reads, and that a restore reads from node backups.
//! They are in this crate because the release build optimizes it.

use crate::base::wire::v1::Value;
use crate::base::wire::v1::scan_response::Entry;
use crate::service::convert::response::to_scan_entry;
use treering_replication::base::ids::KeyspaceId;
use treering_replication::base::token::Tablets;
use treering_replication::cluster::Settings;
use treering_replication::quorum::offline::{self, NodeStore, ReadError, RecordSource};
use treering_replication::raft::offline::StoredReplica;
use treering_replication::request::{self, FeedPage, KeyChange, Page};
use treering_replication::storage::Key;

/// Converts the entries of a scan, without their contexts.
pub fn scanned_entries(page: Page) -> Vec<Entry> {
    let (entries, has_version) = (page.entries.into_iter(), page.version.is_some());
    entries.map(|it| to_scan_entry(&it.key, it.values, has_version)).collect()
}

/// Converts the changes of a stream, each with its version.
pub fn changed_entries(page: FeedPage) -> Vec<(u64, Entry)> {
    let changes = page.changes.into_iter().map(|it| {
        let KeyChange { key, version, value, expires } = it.change;
        let time = version.to_timestamp();
        let value = value.map(|value| request::Value { value, time, expires });
        (version.0, to_scan_entry(&key, value, true))
    });
    changes.collect()
}

/// Receives the entries of a keyspace in a node backup, until it returns false.
pub struct BackupVisitor<'a>(pub &'a mut dyn FnMut(Entry) -> bool);

/// The error is `None` if the visitor has ended the read.
pub type Visited = Result<(), Option<ReadError>>;

impl BackupVisitor<'_> {
    fn visit(&mut self, key: &Key, values: Vec<Value>) -> Visited {
        (self.0)(Entry { values, ..to_scan_entry(key, [], false) }).then_some(()).ok_or(None)
    }

    /// Reads a keyspace of the `local` engine.
    pub fn read_local(&mut self, store: &NodeStore, id: KeyspaceId) -> Visited {
        store.entries(id)?.try_for_each(|stored| {
            let (key, value) = stored?;
            self.visit(&key, vec![Value { value, ..Value::default() }])
        })
    }

    /// Reads one of `tablets` of a Raft keyspace.
    pub fn read_raft(&mut self, replica: StoredReplica<'_>, tablets: Tablets) -> Visited {
        replica.read(tablets, |key, stored| {
            let (value, expires_ms) = (stored.value, stored.expires.unwrap_or(0));
            let (written_ms, version) = (stored.version.to_timestamp().millis(), stored.version.0);
            self.visit(&key, vec![Value { value, written_ms, expires_ms, version }])
        })
    }

    /// Merges the records of a quorum keyspace, including the expired values.
    pub fn read_quorum(&mut self, sources: Vec<RecordSource<'_>>, settings: &Settings) -> Visited {
        offline::merge(sources, settings, |key, record| {
            // At time 0 nothing has expired.
            let values = record.live(0).into_iter().map(|sibling| Value {
                value: sibling.value.clone().unwrap_or_default(),
                written_ms: sibling.time.millis(),
                expires_ms: sibling.expires.unwrap_or(0),
                version: 0,
            });
            self.visit(&key, values.collect())
        })
    }
}
