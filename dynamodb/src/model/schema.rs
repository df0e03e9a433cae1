//! The definition of a table. The catalog stores it as JSON, so field names must not change.
//! Programs carry a [`Schema`] between versions, so a new field there needs a new program.

use super::key::KeySchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use treering_replication::storage::{Key, Span};

/// The number of partitions over which a table is spread. It is a power of 2.
pub(crate) const BUCKET_COUNT_DEFAULT: u32 = 256;
pub(crate) const BUCKET_COUNT_MAX: u32 = 4096;
/// How long stream records, and streams that are disabled, stay readable.
pub(crate) const STREAM_RETENTION_MS: u64 = 24 * 3600 * 1000;

/// Where a table is stored.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Buckets {
    /// A random number. A table that is created again has another.
    pub(crate) table_id: u64,
    pub(crate) count: u32,
}

/// Identifies the items of a table, one of its indexes or one of its streams. It is never reused.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) struct PartId(pub(crate) u32);

impl PartId {
    pub(crate) const ITEMS: PartId = PartId(0);
}

/// The attributes that an index holds in addition to its own key and the table's.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum IndexProjection {
    All,
    KeysOnly,
    Include(Vec<String>),
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Index {
    pub(crate) id: PartId,
    pub(crate) name: String,
    pub(crate) key: KeySchema,
    pub(crate) projection: IndexProjection,
    pub(crate) is_global: bool,
}

/// The attribute by which items expire, and the id of a local index on it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Ttl {
    pub(crate) id: PartId,
    pub(crate) attribute: String,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Stream {
    pub(crate) id: PartId,
    /// With the table's name, this identifies the stream to clients.
    pub(crate) created_ms: u64,
    /// Includes the [closed shards](super::shards).
    pub(crate) shard_count: u32,
    pub(crate) has_old_images: bool,
    pub(crate) has_new_images: bool,
}

/// The part of a table's definition on which reads and writes depend.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Schema {
    pub(crate) buckets: Buckets,
    pub(crate) key: KeySchema,
    pub(crate) indexes: Vec<Index>,
    pub(crate) ttl: Option<Ttl>,
    pub(crate) stream: Option<Stream>,
    last_id: PartId,
}

impl Schema {
    pub(crate) fn new(buckets: Buckets, key: KeySchema) -> Schema {
        Schema {
            buckets,
            key,
            indexes: Vec::new(),
            ttl: None,
            stream: None,
            last_id: PartId::ITEMS,
        }
    }

    /// Returns the id for a new index, TTL or stream.
    pub(crate) fn next_id(&mut self) -> PartId {
        self.last_id.0 += 1;
        self.last_id
    }

    pub(crate) fn index(&self, name: &str) -> Option<&Index> {
        self.indexes.iter().find(|it| it.name == name)
    }

    pub(crate) fn index_with_id(&self, id: PartId) -> Option<&Index> {
        self.indexes.iter().find(|it| it.id == id)
    }

    /// Returns the ids of all indexes, including that of the TTL.
    pub(crate) fn index_ids(&self) -> impl Iterator<Item = PartId> {
        self.indexes.iter().map(|it| it.id).chain(self.ttl.iter().map(|it| it.id))
    }

    pub(crate) fn has_index(&self, id: PartId) -> bool {
        self.index_ids().any(|it| it == id)
    }

    pub(crate) fn has_global_index(&self) -> bool {
        self.indexes.iter().any(|it| it.is_global)
    }

    /// Returns whether items can have `Pending` records. Those outlive a removed index.
    pub(crate) fn may_have_pending(&self) -> bool {
        let part_count = self.index_ids().count() + usize::from(self.stream.is_some());
        self.has_global_index() || part_count < self.last_id.0 as usize
    }

    /// Returns whether a write changes more than its item.
    pub(crate) fn has_derived_data(&self) -> bool {
        !self.indexes.is_empty() || self.ttl.is_some() || self.stream.is_some()
    }

    /// Returns whether the entries of `index` have the attribute `name`.
    pub(crate) fn projects(&self, index: &Index, name: &str) -> bool {
        match &index.projection {
            IndexProjection::All => true,
            IndexProjection::Include(names) if names.iter().any(|it| it == name) => true,
            _ => self.key.contains(name) || index.key.contains(name),
        }
    }
}

/// The items that a new index may still lack.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Backfill {
    /// The rest of each bucket that is started.
    pub(crate) spans: Vec<Span>,
    pub(crate) next_bucket: u32,
}

/// A table in the catalog.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Definition {
    pub(crate) name: String,
    pub(crate) created_ms: u64,
    pub(crate) schema: Schema,
    /// The indexes that are being built. The catalog adds and removes these.
    pub(crate) backfills: BTreeMap<PartId, Backfill>,
    /// The settings that storage does not depend on, such as billing and tags.
    pub(crate) settings: serde_json::Value,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) restore: Option<Restore>,
}

/// A stream in the catalog. It outlives its table.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct StreamDefinition {
    pub(crate) table_name: String,
    pub(crate) buckets: Buckets,
    pub(crate) key: KeySchema,
    pub(crate) stream: Stream,
    /// Once this is false, every shard has its last record.
    pub(crate) is_enabled: bool,
}

/// The origin of a restored table.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Restore {
    pub(crate) source_name: String,
    pub(crate) source: Buckets,
    pub(crate) at_ms: u64,
    pub(crate) state: RestoreState,
}

/// Only `Copying` is followed by another state.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum RestoreState {
    /// The table and its indexes have all items up to this key of the source.
    Copying {
        last: Option<Key>,
    },
    Complete {
        since_ms: u64,
    },
    Failed {
        cause: String,
    },
}

impl Definition {
    pub(crate) fn restore_state(&self) -> Option<&RestoreState> {
        self.restore.as_ref().map(|it| &it.state)
    }

    pub(crate) fn is_copying(&self) -> bool {
        matches!(self.restore_state(), Some(RestoreState::Copying { .. }))
    }

    /// Returns why clients cannot use the table, unless it is active.
    pub(crate) fn refusal(&self) -> Option<String> {
        let name = &self.name;
        match self.restore_state()? {
            RestoreState::Copying { .. } => {
                Some(format!("Table {name} is being restored; wait until it is ACTIVE"))
            }
            RestoreState::Complete { .. } => None,
            RestoreState::Failed { cause } => {
                Some(format!("The restore of table {name} has failed; delete the table. {cause}"))
            }
        }
    }
}
