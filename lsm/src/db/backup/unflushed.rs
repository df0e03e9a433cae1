//! Captures a database that cannot flush: one that is read-only, poisoned or on a full disk. Its
//! memtables are written as L0 tables into the backup directory instead.
//!
//! Guarantees:
//! 1. The backup contains exactly the commits that a read saw when the capture began. Later writes,
//!    such as deletes on a full disk, are neither blocked nor included. The tables of a load that
//!    is committing may be.
//! 2. The database is not changed. Nothing is written to its disk or its block cache, so the
//!    numbers of the new files may be ones that the database uses later.

use crate::base::cursor::{EntryCursor, SeekTarget};
use crate::base::error::Result;
use crate::base::format_version::FormatVersion;
use crate::base::key::{SequenceNumber, Tag};
use crate::base::range_tombstones::RangeTombstones;
use crate::base::slice::PinnedSlice;
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::db::backup::catalog::BackupFile;
use crate::db::backup::store::Store;
use crate::db::bulk::{Checkpoint, PinnedFile};
use crate::db::state::DbInner;
use crate::format::edit::{KeyspaceRecord, VersionEdit};
use crate::job::blob_input::BlobInput;
use crate::job::counters::JobStats;
use crate::job::cpu_throttle::CpuThrottle;
use crate::job::filter_runner::FilterRunner;
use crate::job::flush::operator_without_ttl;
use crate::job::output::{JobContext, Output};
use crate::job::read_activity::ReadActivity;
use crate::job::retain::Retain;
use crate::job::rewrite::{Hooks, UserCallbacks, rewrite};
use crate::mem::memtable::Memtable;
use crate::version::table::Table;
use crate::version::tables::Version;
use std::sync::Arc;

/// Adds the memtables of `db` to `store`. Returns a checkpoint whose manifest includes them, and
/// the files that were added. The files of the checkpoint have yet to be copied.
pub(super) fn capture(db: &DbInner, store: &Store) -> Result<(Checkpoint, Vec<BackupFile>)> {
    db.health.check_open()?;
    let (sequence, read_state, mut edit) = {
        // The lock keeps the tables from changing. The read state is loaded after the sequence
        // number, so it contains every commit up to that number.
        let versions = db.versions.lock();
        (db.current.visible_sequence(), db.current.state_full(), versions.checkpoint())
    };
    let file_number = db.jobs.next_file_number.load(Ordering::Relaxed);
    let context = JobContext {
        disk: Arc::clone(&store.disk),
        directory: store.prepare_staging()?,
        direct: true,
        cache: Arc::clone(&db.jobs.cache),
        read_activity: ReadActivity::default(),
        blob_read_activity: ReadActivity::default(),
        uncompressed_runs: Default::default(),
        cpu_throttle: CpuThrottle::new(Arc::clone(&db.environment.clock), None),
        table_metadata_bytes_max: db.jobs.table_metadata_bytes_max,
        blob_inline_length: db.jobs.blob_inline_length,
        format_version: Mutex::new(edit.format_version.unwrap_or(FormatVersion::OLDEST)),
        next_file_number: AtomicU64::new(file_number.max(edit.next_file_number.unwrap_or(0))),
        closing: AtomicBool::new(false),
    };
    // Take the data from the read state alone. If a deferred recovery failed at its last step, the
    // version set already has tables with the contents of the memtables.
    (edit.added_tables, edit.range_deletes) = Default::default();
    let mut flushed = VersionEdit::default();
    for record in &edit.keyspaces {
        let id = record.id;
        let Some(version) = read_state.version(id) else { continue };
        let tables = version.tables().map(|(level, table)| (id, level as u8, table.info().clone()));
        edit.added_tables.extend(tables);
        edit.range_deletes.extend(version.range_tombstones().iter_tombstones().map(|it| (id, it)));
        let memtables = read_state.generations().filter_map(|generation| generation.memtable(id));
        for memtable in memtables.filter(|memtable| !memtable.is_empty()) {
            write_memtable(&context, record, version, memtable, sequence, &mut flushed)?;
        }
    }
    let new_table = |info| (0, Arc::new(Table::new(info, Arc::clone(&db.table_context))));
    let new_tables: Vec<_> =
        flushed.added_tables.iter().map(|it| new_table(it.2.clone())).collect();
    let new_version = Version::default().apply(&[], &new_tables, &context.directory)?;
    let added_files = PinnedFile::all_in(&new_version)
        .map(|file| store.add_staged_file(&file.name(), |path| file.verify_file(&store.disk, path)))
        .collect::<Result<_>>()?;
    edit.added_tables.extend(flushed.added_tables);
    edit.range_deletes.extend(flushed.range_deletes);
    edit.last_sequence = edit.last_sequence.max(Some(sequence));
    let checkpoint = Checkpoint {
        sequence,
        manifest_number: context.new_file_number(),
        manifest_edit: edit,
        files: read_state.versions.iter().flat_map(|version| PinnedFile::all_in(version)).collect(),
    };
    Ok((checkpoint, added_files))
}

/// Writes the entries of `memtable` up to `sequence` to tables, and adds those tables and the range
/// tombstones to `edit`. Unlike in a flush, the memtable may still receive writes.
fn write_memtable(
    context: &JobContext,
    keyspace: &KeyspaceRecord,
    version: &Version,
    memtable: &Arc<Memtable>,
    sequence: SequenceNumber,
    edit: &mut VersionEdit,
) -> Result<()> {
    let mut all_tombstones = RangeTombstones::clone(version.range_tombstones());
    for range in memtable.range_tombstones(&[sequence]).iter_tombstones() {
        if range.sequence <= sequence {
            all_tombstones.add(&range.start, &range.end, range.sequence);
            edit.range_deletes.push((keyspace.id, range));
        }
    }
    let retain = &mut Retain::new(Vec::new(), false).with_range_tombstones(all_tombstones);
    let mut output = Output::new(context, keyspace.id, 0, &keyspace.options);
    let mut guards = version.guard_keys().tracker();
    let split_before = |key: &[u8], _: &mut Output<'_>| Ok(guards.crosses_guard(key));
    let hooks = Hooks { split_before, may_exist_below: |_: &[u8]| true, on_tick: || () };
    let callbacks = UserCallbacks {
        operator: operator_without_ttl(&keyspace.options, version),
        filter: &mut FilterRunner::default(),
        blobs: &mut BlobInput::new(context, version.blob_files(), &[]),
    };
    let cursor = &mut CursorUpTo { inner: memtable.cursor(), sequence };
    rewrite(context, cursor, retain, callbacks, &mut output, &mut JobStats::default(), hooks)?;
    edit.added_tables.extend(output.finish()?.into_iter().map(|info| (keyspace.id, 0, info)));
    Ok(())
}

/// A cursor that skips the entries after `sequence`.
struct CursorUpTo<C> {
    inner: C,
    sequence: SequenceNumber,
}

impl<C: EntryCursor> CursorUpTo<C> {
    /// Runs `first_move`, and then `step` until the entry is old enough.
    fn move_by(
        &mut self,
        first_move: impl FnOnce(&mut C) -> Result<()>,
        step: fn(&mut C) -> Result<()>,
    ) -> Result<()> {
        first_move(&mut self.inner)?;
        while self.inner.valid() && self.inner.tag().sequence() > self.sequence {
            step(&mut self.inner)?;
        }
        Ok(())
    }
}

impl<C: EntryCursor> EntryCursor for CursorUpTo<C> {
    fn valid(&self) -> bool {
        self.inner.valid()
    }

    fn key(&self) -> &[u8] {
        self.inner.key()
    }

    fn tag(&self) -> Tag {
        self.inner.tag()
    }

    fn value(&self) -> &[u8] {
        self.inner.value()
    }

    fn pin_value(&self) -> PinnedSlice {
        self.inner.pin_value()
    }

    fn seek_to(&mut self, target: SeekTarget<'_>) -> Result<()> {
        let step = if target.is_forward() { C::next } else { C::prev };
        self.move_by(|inner| inner.seek_to(target), step)
    }

    fn next(&mut self) -> Result<()> {
        self.move_by(C::next, C::next)
    }

    fn prev(&mut self) -> Result<()> {
        self.move_by(C::prev, C::prev)
    }
}
