//! Reads and changes table definitions, and caches their schemas.
//!
//! A cached schema can be of any age, because every request compares its epoch with a fence.

use super::activity::{Activities, Activity};
use super::cursor::Cursor;
use super::records::{Consistency, Records};
use crate::base::codec::decode;
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::layout::catalog;
use crate::model::schema::{BUCKET_COUNT_MAX, Backfill, Definition, PartId, Schema};
use crate::program::catalog::Change;
use crate::program::{Failure, Program};
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use treering_replication::request::{Version, VersionedValue};
use treering_replication::storage::{Key, Span};
use treering_replication::version::OperationId;

const CACHE_BYTES_MAX: usize = 8 << 20;
/// A change fails if other changes of the table overtake it this often.
const ATTEMPT_COUNT_MAX: usize = 32;

/// A cached schema.
#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) name: String,
    pub(crate) schema: Arc<Schema>,
    /// The indexes that cannot be read yet.
    pub(crate) backfilling: Vec<PartId>,
    /// See [`Definition::refusal`].
    pub(crate) refusal: Option<String>,
    /// An epoch in which the schema was current.
    pub(crate) epoch: u64,
    pub(crate) activity: Arc<Activity>,
    bytes: usize,
}

/// A definition as it was read.
pub(crate) struct Current {
    pub(crate) definition: Definition,
    pub(crate) version: Version,
    pub(crate) epoch: u64,
    bytes: usize,
}

#[derive(Default)]
struct Cache {
    tables: BTreeMap<String, Arc<Table>>,
    bytes: usize,
}

pub(crate) struct Catalog {
    records: Records,
    cache: RwLock<Cache>,
    /// The latest epoch in any fence. The catalog has all changes up to it.
    fenced_epoch: AtomicU64,
    pub(crate) activities: Activities,
}

pub(crate) fn decode_definition(json: &[u8]) -> Result<Definition> {
    let definition = serde_json::from_slice(json).ok().filter(|it: &Definition| {
        let count = it.schema.buckets.count;
        count.is_power_of_two()
            && count <= BUCKET_COUNT_MAX
            && it.schema.stream.is_none_or(|it| (1..2 * count).contains(&it.shard_count))
    });
    definition.ok_or_else(Error::malformed_record)
}

fn decode_epoch(
    epoch: Option<VersionedValue>,
    restore_marker: Option<VersionedValue>,
) -> Result<u64> {
    if restore_marker.is_some() {
        let message = "The tables are being restored; if the restore was interrupted, run it again";
        return Err(Error::new(ErrorKind::Unavailable, message));
    }
    epoch.map_or(Ok(0), |it| decode(&it.value))
}

impl Catalog {
    pub(super) fn new(records: Records) -> Catalog {
        let (cache, fenced_epoch, activities) = Default::default();
        Catalog { records, cache, fenced_epoch, activities }
    }

    /// Returns the current epoch, which is 0 until the first table is created.
    pub(crate) async fn epoch(&self) -> Result<u64> {
        let keys = [catalog::epoch(), catalog::restore_marker()];
        let [epoch, marker] = self.records.get(keys, Consistency::Strong).await?;
        decode_epoch(epoch, marker)
    }

    /// Returns the epoch and one record, at one moment.
    pub(crate) async fn get(&self, key: Key) -> Result<(u64, Option<VersionedValue>)> {
        let fenced_epoch = self.fenced_epoch.load(Ordering::Acquire);
        let keys = [catalog::epoch(), catalog::restore_marker(), key];
        let [epoch, marker, record] = self.records.get(keys, Consistency::Strong).await?;
        Ok((decode_epoch(epoch, marker)?.max(fenced_epoch), record))
    }

    pub(crate) async fn read(&self, name: &str) -> Result<Option<Current>> {
        let (epoch, record) = self.get(catalog::table(name)).await?;
        let Some(VersionedValue { value, version, .. }) = record else { return Ok(None) };
        Ok(Some(Current {
            definition: decode_definition(&value)?,
            version,
            epoch,
            bytes: value.len(),
        }))
    }

    /// Returns the encoded definitions whose names follow `after`, `count` at a time.
    pub(crate) fn list(&self, after: &str, count: usize) -> Cursor<'_> {
        let span = Span::prefix(catalog::table("").stored()).after(catalog::table(after).stored());
        Cursor::new(&self.records, [span], (count, 256 << 10), Consistency::Strong)
    }

    pub(crate) fn cached(&self, name: &str) -> Option<Arc<Table>> {
        self.cache.read().tables.get(name).cloned()
    }

    /// Reads a table into the cache.
    pub(crate) async fn load(&self, name: &str) -> Result<Arc<Table>> {
        let Some(Current { definition, epoch, bytes, .. }) = self.read(name).await? else {
            self.forget(name);
            return Err(Error::not_found());
        };
        let refusal = definition.refusal();
        let Definition { name, schema, backfills, .. } = definition;
        let activity = self.activities.of(schema.buckets.table_id);
        let (schema, backfilling) = (Arc::new(schema), backfills.into_keys().collect());
        let table = Arc::new(Table { name, schema, backfilling, refusal, epoch, activity, bytes });
        let Cache { tables, bytes: total } = &mut *self.cache.write();
        if *total > CACHE_BYTES_MAX {
            // Table ids are random, so this evicts a random eighth.
            let victim = self.records.host.random() % 8;
            tables.retain(|_, it| it.schema.buckets.table_id % 8 != victim);
            *total = tables.values().map(|it| it.bytes).sum();
        }
        *total += bytes;
        *total -= tables.insert(table.name.clone(), Arc::clone(&table)).map_or(0, |it| it.bytes);
        Ok(table)
    }

    pub(crate) fn forget(&self, name: &str) {
        let Cache { tables, bytes } = &mut *self.cache.write();
        *bytes -= tables.remove(name).map_or(0, |it| it.bytes);
    }

    /// Forgets the tables that a list of `epoch` lacks.
    pub(crate) fn retain(&self, epoch: u64, is_listed: impl Fn(u64) -> bool) {
        let Cache { tables, bytes } = &mut *self.cache.write();
        tables.retain(|_, it| it.epoch > epoch || is_listed(it.schema.buckets.table_id));
        *bytes = tables.values().map(|it| it.bytes).sum();
        self.activities.retain(is_listed);
    }

    /// Returns the epoch of a fence that has rejected a request, or the error of another failure.
    pub(crate) fn record_failure(&self, failure: Failure) -> Result<u64> {
        match failure {
            Failure::Fenced(epoch) => {
                self.fenced_epoch.fetch_max(epoch, Ordering::Release);
                Ok(epoch)
            }
            Failure::Error(error) => Err(error),
        }
    }

    /// Returns the schema of `table` in a recorded `epoch` or later, or `None` if the table was
    /// deleted. Its name may then belong to another one.
    pub(crate) async fn refresh(&self, table: &Table, epoch: u64) -> Result<Option<Arc<Table>>> {
        self.find(&table.name, table.schema.buckets.table_id, epoch.max(table.epoch)).await
    }

    /// Like [`Catalog::refresh`], for the table with this name and id.
    pub(crate) async fn find(&self, name: &str, id: u64, epoch: u64) -> Result<Option<Arc<Table>>> {
        let has_id = |it: &Arc<Table>| it.schema.buckets.table_id == id;
        if let Some(table) = self.cached(name).filter(|it| has_id(it) && it.epoch >= epoch) {
            return Ok(Some(table));
        }
        match Box::pin(self.load(name)).await {
            Err(error) if error.kind == ErrorKind::ResourceNotFound => Ok(None),
            loaded => Ok(Some(loaded?).filter(has_id)),
        }
    }

    /// Replaces a definition atomically with the result of `change`, which may run several times.
    /// `None` is an absent table. Returns the old and the new definition.
    pub(crate) async fn change(
        &self,
        name: &str,
        change: &(dyn Fn(Option<Definition>) -> Result<Option<Definition>> + Sync),
    ) -> Result<[Option<Definition>; 2]> {
        for _ in 0..ATTEMPT_COUNT_MAX {
            let (old, version) =
                self.read(name).await?.map(|it| (it.definition, it.version)).unzip();
            let mut new = change(old.clone())?;
            if let (Some(old), Some(Definition { schema, backfills, .. })) = (&old, &mut new) {
                backfills.retain(|id, _| schema.has_index(*id));
                let added = schema.index_ids().filter(|id| !old.schema.has_index(*id));
                backfills.extend(added.map(|id| (id, Backfill::default())));
            }
            if old == new {
                return Ok([old, new]);
            }
            let encode = |it: &Definition| {
                serde_json::to_vec(it).expect("a definition is valid JSON").into()
            };
            let is_copying =
                |it: &Option<Definition>| it.as_ref().is_some_and(Definition::is_copying);
            let program = Program::Catalog(Box::new(Change {
                name: name.to_owned(),
                old: old.as_ref().map(|it| it.schema.clone()).zip(version),
                new: new.as_ref().map(|it| (it.schema.clone(), encode(it))),
                ends_restore: is_copying(&old) && !is_copying(&new),
            }));
            let ended = self.records.run(OperationId::NONE, program.steps()).await?;
            match ended.committed() {
                Ok(Ok(true)) => {
                    self.forget(name);
                    return Ok([old, new]);
                }
                Ok(Err(Failure::Error(error))) | Err(error) => return Err(error),
                Ok(_) => {}
            }
        }
        Err(Error::new(ErrorKind::Throttling, "The table is too busy to be changed; retry later"))
    }
}
