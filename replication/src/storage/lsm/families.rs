//! Maps column families to keyspaces of the storage engine, and changes to write batches.
//!
//! Each [`ColumnFamily`] is a keyspace of the database, created on first use. The replicated
//! keyspace `k1` uses `k1` for its records, `k1.sums` for its Merkle leaf digests and `k1.graves`
//! for its tombstone index. The node's own state is in `system`. The digests use the `counter`
//! merge operator, so updating a leaf needs no read.

use super::options::{self, options_of};
use crate::base::ids::KeyspaceId;
use crate::storage::{Change, ColumnFamily, SYNC_KEY, Span};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::RwLock;
use treering_lsm::{Counter, Db, Error, Keyspace, KeyspaceOptions, WriteBatch, WriteOptions};

/// The usual size of a change in a write batch, in addition to its key and value.
const CHANGE_HEADER_BYTES: usize = 8;

/// The keyspaces of the column families that have been used.
#[derive(Debug)]
pub(super) struct Families {
    pub(super) db: Db,
    /// The options for new keyspaces.
    pub(super) options: KeyspaceOptions,
    keyspaces: RwLock<BTreeMap<ColumnFamily, Keyspace>>,
}

impl Families {
    pub(super) fn new(db: Db, options: KeyspaceOptions) -> Families {
        Families { db, options, keyspaces: RwLock::default() }
    }

    pub(super) fn all(&self) -> BTreeMap<ColumnFamily, Keyspace> {
        self.keyspaces.read().unwrap_or_else(|poisoned| poisoned.into_inner()).clone()
    }

    fn keyspace_name(column_family: ColumnFamily) -> String {
        match column_family {
            ColumnFamily::Records(id) => id.to_string(),
            ColumnFamily::LeafDigests(id) => format!("{id}.sums"),
            ColumnFamily::EngineState(id) => format!("{id}.graves"),
            ColumnFamily::System => "system".to_owned(),
        }
    }

    /// Returns the keyspace that stores a column family, and creates it on first use.
    pub(super) fn keyspace(&self, column_family: ColumnFamily) -> Result<Keyspace, Error> {
        let lookup =
            |keyspaces: &BTreeMap<ColumnFamily, Keyspace>| keyspaces.get(&column_family).cloned();
        let keyspaces = self.keyspaces.read().unwrap_or_else(|poisoned| poisoned.into_inner());
        if let Some(keyspace) = lookup(&keyspaces) {
            return Ok(keyspace);
        }
        drop(keyspaces);
        let options = options_of(column_family, &self.options);
        let keyspace = options::open(&self.db, &Families::keyspace_name(column_family), options)?;
        let mut keyspaces = self.keyspaces.write().unwrap_or_else(|poisoned| poisoned.into_inner());
        Ok(keyspaces.entry(column_family).or_insert(keyspace).clone())
    }

    /// Like `keyspace`, but returns `None` if the keyspace does not exist and the disk is too full
    /// to create it. The column family is empty then.
    pub(super) fn keyspace_to_read(
        &self,
        column_family: ColumnFamily,
    ) -> Result<Option<Keyspace>, Error> {
        match self.keyspace(column_family) {
            Err(Error::NoSpace { .. }) => Ok(None),
            keyspace => keyspace.map(Some),
        }
    }

    /// Converts changes, and reports each range delete of records at least once.
    pub(super) fn batch_of<'a>(
        &self,
        changes: impl IntoIterator<Item = &'a Change> + Clone,
        mut on_records_deleted: impl FnMut(KeyspaceId, &'a Span),
    ) -> Result<WriteBatch, Error> {
        let sizes = changes.clone().into_iter().filter_map(change_bytes);
        let mut batch = WriteBatch::with_capacity(sizes.map(|it| it + CHANGE_HEADER_BYTES).sum());
        // Take the lock once for all changes, because this runs hundreds of thousands of times per
        // second.
        let keyspaces = self.keyspaces.read().unwrap_or_else(|poisoned| poisoned.into_inner());
        // Most writes alternate between 2 column families.
        let mut recent: [Option<(ColumnFamily, &Keyspace)>; 2] = [None; 2];
        for change in changes.clone() {
            let column_family = match change {
                Change::Put(column_family, ..)
                | Change::Delete(column_family, ..)
                | Change::DeleteSpan(column_family, ..) => *column_family,
                Change::Add(id, ..) => ColumnFamily::LeafDigests(*id),
                Change::AllowReserve => {
                    batch.allow_reserve();
                    continue;
                }
            };
            let slot = &mut recent[usize::from(matches!(column_family, ColumnFamily::Records(_)))];
            if slot.is_none_or(|(family, _)| family != column_family) {
                *slot = keyspaces.get(&column_family).map(|keyspace| (column_family, keyspace));
            }
            let Some((_, keyspace)) = *slot else {
                drop(keyspaces);
                self.keyspace(column_family)?;
                return self.batch_of(changes, on_records_deleted);
            };
            match change {
                Change::Put(_, key, value) => batch.put(keyspace, key, value)?,
                Change::Delete(_, key) => batch.delete(keyspace, key)?,
                Change::Add(_, leaf, number) => {
                    batch.merge(keyspace, &leaf.to_bytes(), &Counter::add(*number))?
                }
                Change::DeleteSpan(_, span) => {
                    if let ColumnFamily::Records(id) = column_family {
                        on_records_deleted(id, span);
                    }
                    batch.delete_range(keyspace, span_bounds(span))?
                }
                Change::AllowReserve => {}
            }
        }
        Ok(batch)
    }

    /// Commits a batch. An empty one that `is_synced` syncs the earlier ones.
    pub(super) fn commit(&self, mut batch: WriteBatch, is_synced: bool) -> Result<(), Error> {
        if is_synced && batch.is_empty() {
            batch.put(&self.keyspace(ColumnFamily::System)?, SYNC_KEY, b"")?;
            batch.allow_reserve();
        }
        let options = if is_synced { WriteOptions::sync() } else { WriteOptions::default() };
        self.db.write(&batch, &options)
    }
}

/// Returns the size of a change's key and value, or `None` for a range delete.
pub(super) fn change_bytes(change: &Change) -> Option<usize> {
    match change {
        Change::Put(_, key, value) => Some(key.len() + value.len()),
        Change::Delete(_, key) => Some(key.len()),
        Change::Add(_, leaf, number) => Some(size_of_val(leaf) + size_of_val(number)),
        Change::AllowReserve => Some(0),
        Change::DeleteSpan(..) => None,
    }
}

pub(super) fn span_bounds(span: &Span) -> (Bound<&[u8]>, Bound<&[u8]>) {
    let end = span.end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(&end[..]));
    (Bound::Included(&span.start[..]), end)
}
