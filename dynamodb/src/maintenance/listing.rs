//! Follows the catalog, to know which tables need background work.

use super::pacing::Round;
use crate::base::error::Result;
use crate::model::schema::{Buckets, PartId, Stream};
use crate::store::Store;
use crate::store::catalog::decode_definition;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The tables that need background work.
#[derive(Debug, Default)]
pub(super) struct Work {
    /// It is 0 in a keyspace that has never had a table, and may hold other data.
    pub(super) epoch: u64,
    /// The tables that have or had global indexes, by id.
    pub(super) indexed: BTreeMap<u64, (String, Buckets)>,
    pub(super) expiring: Vec<(String, Buckets, PartId)>,
    pub(super) streaming: Vec<(String, Buckets, Stream)>,
    pub(super) backfilling: Vec<String>,
    pub(super) restoring: Vec<String>,
}

#[derive(Default)]
pub(super) struct Listing(Mutex<Arc<Work>>);

impl Listing {
    pub(super) fn work(&self) -> Arc<Work> {
        Arc::clone(&self.0.lock())
    }

    pub(super) async fn update(&self, Store { name, catalog, .. }: &Store) -> Result<Round> {
        let epoch = catalog.epoch().await?;
        if epoch == self.work().epoch {
            return Ok(Round::default());
        }
        let (mut work, mut ids) = (Work { epoch, ..Work::default() }, BTreeSet::new());
        let mut cursor = catalog.list("", usize::MAX);
        while let Some(records) = cursor.fetch().await? {
            // Requests report an unreadable definition. It must not stop the work for the others.
            for table in records.iter().filter_map(|(_, json)| decode_definition(json).ok()) {
                let (schema, buckets) = (&table.schema, table.schema.buckets);
                catalog.activities.list(name, &table);
                ids.insert(buckets.table_id);
                if schema.may_have_pending() {
                    work.indexed.insert(buckets.table_id, (table.name.clone(), buckets));
                }
                work.expiring
                    .extend(schema.ttl.iter().map(|it| (table.name.clone(), buckets, it.id)));
                work.streaming.extend(schema.stream.map(|it| (table.name.clone(), buckets, it)));
                work.restoring.extend(table.is_copying().then(|| table.name.clone()));
                work.backfilling.extend((!table.backfills.is_empty()).then_some(table.name));
            }
        }
        catalog.retain(epoch, |id| ids.contains(&id));
        *self.0.lock() = Arc::new(work);
        // Decoding 16 definitions costs about as much as a scan.
        Ok(Round { search_count: ids.len() as u32 / 16, has_backlog: false })
    }
}
