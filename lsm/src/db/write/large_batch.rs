//! Writes a batch that is larger than a memtable directly to tables, bypassing the WAL and the
//! memtables.
//!
//! No reader can observe a state between two operations of a batch. Only the last operation on each
//! key therefore matters, all entries can share one sequence number, and the range tombstones can
//! use the number before it. This module builds the tables and commits them in the same way as an
//! ingest (see `bulk::ingest`).
//!
//! Guarantees:
//! 1. Such a batch is atomic, ordered and visible like any other. It is durable when the write
//!    returns, regardless of its durability mode.
//! 2. In addition to the batch itself, it uses 48 bytes of memory per operation and the buffers of
//!    one table.
//!
//! Batches that contain merges do not take this path, because each operand needs its own sequence
//! number. They get an oversized memtable instead.
//!
//! `planted(..)` enables a deliberate bug for mutation testing. It is false in normal builds.

use crate::base::error::{Error, Result};
use crate::base::key::{KeyspaceId, Kind, SequenceNumber, Tag};
use crate::base::planted::{Bug, planted};
use crate::base::range_tombstones::{RangeTombstone, RangeTombstones};
use crate::db::observability::span;
use crate::db::state::DbInner;
use crate::db::write::external_tables::ExternalTables;
use crate::db::write::record::WriteClass;
use crate::file::name;
use crate::format::batch::{BatchBuilder, Operation};
use crate::format::table_info::TableInfo;
use crate::job::output::{Output, remove_files};
use crate::job::space;
use crate::version::keyspace::KeyspaceState;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The range deletes of a batch, by keyspace. The sequence number of each is its 1-based position
/// in the batch.
type BatchRangeDeletes = BTreeMap<KeyspaceId, RangeTombstones>;

/// An operation and its 1-based position in the batch.
struct NumberedOperation<'b> {
    keyspace: KeyspaceId,
    key: &'b [u8],
    position: SequenceNumber,
    kind: Kind,
    value: &'b [u8],
}

/// Returns true if a batch should bypass the memtables. `cost` is the memtable space that it would
/// need.
pub(crate) fn is_large_batch(
    operations: &BatchBuilder,
    cost: usize,
    write_buffer_bytes: u64,
) -> bool {
    cost as u64 > write_buffer_bytes
        && !read_operations(operations).any(|operation| operation.kind == Kind::Merge)
}

fn read_operations(operations: &BatchBuilder) -> impl Iterator<Item = Operation<'_>> {
    operations.reader().map(|item| item.expect("batch was validated when it was built"))
}

impl DbInner {
    /// Writes a batch to tables and commits them if `check` succeeds.
    #[cold]
    pub(crate) fn write_large_batch<E: From<Error>>(
        &self,
        operations: &BatchBuilder,
        class: WriteClass,
        check: impl FnOnce() -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        let bytes = operations.bytes().len() as u64;
        let _span = span!("large batch", bytes = bytes);
        self.await_acceptance(class)?;
        let entries = read_operations(operations).map(|it| (it.keyspace, it.key, it.value));
        let needed_bytes = bytes + self.table_overhead_bytes(entries);
        let _reservation = self.admit_files(bytes, needed_bytes, class)?;
        let _file_operation = self.begin_file_operation()?;
        self.throttle_write(operations.bytes().len());
        let (last_writes, ranges) = last_operations(operations);
        let tables = self
            .write_batch_tables(&last_writes)
            .inspect_err(|error| self.record_job_error(error))?;
        drop(last_writes);
        let created_paths = self.table_paths(tables.iter().map(|(_, info)| info));
        let ranges = ranges
            .iter()
            .flat_map(|(id, ranges)| ranges.iter_tombstones().map(|range| (*id, range)));
        let range_tombstones: Vec<(KeyspaceId, RangeTombstone)> = ranges.collect();
        let edit = self.install_external_tables(
            ExternalTables { tables, range_tombstones, created_paths },
            check,
        )?;
        self.write_counters.record_write(u64::from(operations.len()), bytes);
        self.notify_large_batch_written(&edit);
        self.events.dispatch_pending();
        Ok(())
    }

    /// Writes the entries to tables. On error, removes the tables already written.
    fn write_batch_tables(
        &self,
        last_writes: &[NumberedOperation<'_>],
    ) -> Result<Vec<(KeyspaceId, TableInfo)>> {
        let keyspaces = self.versions.lock().keyspaces().clone();
        let mut tables: Vec<(KeyspaceId, TableInfo)> = Vec::new();
        for entries in last_writes.chunk_by(|a, b| a.keyspace == b.keyspace) {
            let id = entries[0].keyspace;
            let keyspace = keyspaces.get(id).ok_or_else(|| self.keyspace_dropped_error(id));
            let entries = entries.iter().map(|entry| (entry.key, entry.kind, entry.value));
            match keyspace.and_then(|it| self.write_tables(it, entries, self.jobs.direct, 0)) {
                Ok(infos) => tables.extend(infos.into_iter().map(|info| (id, info))),
                Err(error) => {
                    let paths = self.table_paths(tables.iter().map(|(_, info)| info));
                    remove_files(&*self.environment.disk, &paths);
                    return Err(error);
                }
            }
        }
        Ok(tables)
    }

    /// Writes sorted entries to tables that get their sequence number at commit.
    pub(crate) fn write_tables<'a>(
        &self,
        keyspace: &KeyspaceState,
        entries: impl Iterator<Item = (&'a [u8], Kind, &'a [u8])>,
        is_direct: bool,
        applied: SequenceNumber,
    ) -> Result<Vec<TableInfo>> {
        let options = space::scale(&keyspace.record.options, self.assess_space().step_bytes);
        let output = Output::new(&self.jobs, keyspace.record.id, 0, &options);
        let mut output = output.direct(is_direct).applied_sequence(applied);
        let mut guard_tracker = keyspace.version.guard_keys().tracker();
        for (key, kind, value) in entries {
            if guard_tracker.crosses_guard(key) || output.has_reached(options.table_bytes)? {
                output.finish_table()?;
                self.jobs.check_open()?;
            }
            output.add(key, Tag::new(0, kind), value)?;
        }
        Ok(output.finish()?.into_iter().map(mark_as_ingested).collect())
    }

    /// Returns the paths of the files that [`DbInner::write_tables`] has created.
    pub(crate) fn table_paths<'a>(
        &self,
        tables: impl Iterator<Item = &'a TableInfo>,
    ) -> Vec<PathBuf> {
        tables.flat_map(|info| name::new_files(&self.directory, info)).collect()
    }
}

/// Marks a table that was written here as ingested, so that its entries get their sequence number
/// at commit.
fn mark_as_ingested(info: TableInfo) -> TableInfo {
    let number = info.table_id;
    info.ingested_as(number, 0)
}

/// Returns the last operation on each key, sorted by keyspace and key, and the batch's range
/// deletes. Omits operations that a later range delete in the batch covers.
fn last_operations(operations: &BatchBuilder) -> (Vec<NumberedOperation<'_>>, BatchRangeDeletes) {
    let mut ranges = BatchRangeDeletes::new();
    let mut last_writes: Vec<NumberedOperation<'_>> = Vec::with_capacity(operations.len() as usize);
    for (index, Operation { kind, keyspace, key, value }) in read_operations(operations).enumerate()
    {
        let position = index as SequenceNumber + 1;
        match kind {
            // No reader sees a partial batch, so keep only the newest range delete over each key.
            Kind::DeleteRange => {
                ranges.entry(keyspace).or_default().add_superseding(key, value, position, 0);
            }
            _ => last_writes.push(NumberedOperation { keyspace, key, position, kind, value }),
        }
    }
    last_writes.sort_unstable_by(|a, b| {
        let (older, newer) = match planted(Bug::LargeBatchKeepsFirstWrite) {
            false => (a.position, b.position),
            true => (b.position, a.position),
        };
        (a.keyspace, a.key, newer).cmp(&(b.keyspace, b.key, older))
    });
    last_writes.dedup_by(|later, first| (later.keyspace, later.key) == (first.keyspace, first.key));
    last_writes.retain(|entry| {
        let covering = ranges.get(&entry.keyspace).map(|ranges| ranges.fragment_at(entry.key));
        covering
            .is_none_or(|fragment| fragment.newest_visible(SequenceNumber::MAX) < entry.position)
    });
    (last_writes, ranges)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_range_deletes_are_kept_once_for_each_key() {
        // The memory for nested range deletes must be linear in their number, not quadratic.
        let mut batch = BatchBuilder::new();
        for i in 0..2000u32 {
            let end = format!("b{i:08}");
            batch
                .push_delete_range(KeyspaceId(0), b"a", end.as_bytes())
                .expect("the range should be valid");
        }
        let (_, ranges) = last_operations(&batch);
        assert!(ranges[&KeyspaceId(0)].iter_tombstones().count() <= 2000);
    }
}
