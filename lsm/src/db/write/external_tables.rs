//! Commits tables that were written outside the memtables, by an ingest or a large batch.
//!
//! The module `bulk::ingest` describes the steps and their guarantees.

use crate::base::cursor::EntryCursor;
use crate::base::error::{Error, Result};
use crate::base::key::{KeyspaceId, SEQUENCE_MAX, Tag};
use crate::base::options::MEMTABLE_COUNT_MAX;
use crate::base::planted::{Bug, planted};
use crate::base::range_deletes::RangeDelete;
use crate::base::sync::MutexGuard;
use crate::base::sync::atomic::Ordering;
use crate::db::state::{Commit, Engine, Frozen, LOOK_AGAIN};
use crate::file::name;
use crate::format::change::{FrameKind, put_ingested};
use crate::format::edit::VersionEdit;
use crate::format::table_info::TableInfo;
use crate::job::output::remove_all;
use crate::job::place::level_for;
use crate::mem::generation::Generation;
use crate::version::keyspace::KeyspaceState;
use crate::version::view::View;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::Arc;

/// Tables and range tombstones that enter the database without going through the memtables. Their
/// sequence numbers are assigned at commit.
#[derive(Default)]
pub(crate) struct FromOutside {
    /// The new tables. Their key ranges are disjoint within each keyspace.
    pub(crate) tables: Vec<(KeyspaceId, TableInfo)>,
    /// Range tombstones, which are ordered before the tables' entries.
    pub(crate) ranges: Vec<(KeyspaceId, RangeDelete)>,
    /// The files to remove if the commit fails.
    pub(crate) made: Vec<PathBuf>,
}

impl FromOutside {
    /// Returns true if `generation` has a key within the key range of one of the tables or range
    /// tombstones.
    ///
    /// Any range tombstone in an affected keyspace also counts as an overlap, because all range
    /// tombstones older than a table's newest entry must already be in the manifest.
    fn meets(&self, generation: &Generation) -> Result<bool> {
        let tables = self.tables.iter();
        let tables = tables.map(|(id, info)| (*id, &info.smallest, Bound::Included(&info.largest)));
        let ranges = self.ranges.iter().map(|(id, range)| {
            let is_open = range.end.is_empty();
            (
                *id,
                &range.start,
                if is_open { Bound::Unbounded } else { Bound::Excluded(&range.end) },
            )
        });
        if planted(Bug::IngestUnderMemtable) {
            return Ok(false);
        }
        for (id, from, to) in tables.chain(ranges) {
            let Some(memtable) = generation.memtable(id) else { continue };
            if memtable.range_bytes() > 0 {
                return Ok(true);
            }
            if memtable.is_empty() {
                continue;
            }
            let mut cursor = memtable.cursor();
            cursor.seek(from, Tag::MAX)?;
            let is_inside = |key: &[u8]| match to {
                Bound::Included(last) => key <= &last[..],
                Bound::Excluded(end) => key < &end[..],
                Bound::Unbounded => true,
            };
            if cursor.valid() && is_inside(cursor.key()) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Engine {
    /// Adds the tables to the database as one commit if `check` succeeds, and returns the edit that
    /// was applied. `check` runs under the commit lock, so no other commit can come between the
    /// check and this one.
    ///
    /// On error, the tables are removed unless the manifest may reference them.
    pub(crate) fn install_from_outside<E: From<Error>>(
        &self,
        what: FromOutside,
        check: impl FnOnce() -> std::result::Result<(), E>,
    ) -> std::result::Result<VersionEdit, E> {
        let FromOutside { tables, ranges, made } = &what;
        let remove = || remove_all(&*self.environment.disk, made);
        let ready = self.flush_before(&what).and_then(|commit| {
            let next = self.new_generation(&commit, 0, 0)?;
            self.wal.sync(self.wal.appended_lsn()).map_err(|error| self.fail(error))?;
            Ok((commit, next))
        });
        let (mut commit, next) = ready.inspect_err(|_| remove())?;
        let mut written = tables.iter().map(|(id, _)| id).chain(ranges.iter().map(|(id, _)| id));
        if let Some(id) = written.find(|id| commit.dropped.contains(id)) {
            remove();
            return Err(self.dropped(*id).into());
        }
        check().inspect_err(|_| remove())?;
        // Range tombstones get the sequence number before that of the entries. The numbers are
        // consumed even if the manifest write fails: gaps are allowed, but reuse is not.
        let ranged = commit.sequence + u64::from(!ranges.is_empty());
        let sequence = ranged + 1;
        assert!(sequence <= SEQUENCE_MAX, "the 56-bit sequence number space is exhausted");
        commit.sequence = sequence;
        let mut versions = self.versions.lock();
        let mut edit = VersionEdit {
            last_sequence: Some(sequence),
            promised: Some(self.wal.durable_lsn()),
            next_file: Some(self.jobs.next_file.load(Ordering::Relaxed)),
            ..VersionEdit::default()
        };
        for (id, info) in tables {
            let state = versions.live(*id);
            let level = state.map_or(0, |KeyspaceState { shape, record, .. }| {
                level_for(shape, &record.options, &info.smallest, &info.largest)
            });
            edit.added.push((*id, level as u8, info.clone().written_at(sequence)));
        }
        let at = |range: &RangeDelete| RangeDelete { sequence: ranged, ..range.clone() };
        edit.range_deletes.extend(ranges.iter().map(|(id, range)| (*id, at(range))));
        versions.note_outside(next.number());
        let kept = match &self.changes {
            Some(changes) => {
                let mut told = Vec::new();
                for (id, info) in tables {
                    put_ingested(&mut told, *id, &info.smallest, &info.largest);
                }
                let written = changes.write_apart(FrameKind::Ingest, sequence, &told);
                let void = || changes.append_void(sequence);
                Some(written.inspect_err(|_| remove()).inspect_err(|_| void())?)
            }
            None => None,
        };
        let unfollowed = || self.unfollowed(&versions).map(|_| sequence);
        edit.changes = kept.map(|(_, kept)| kept.last).or_else(unfollowed);
        let installed = self.install_under(&mut versions, &edit, |view, shapes| View {
            active: Arc::clone(&next),
            frozen: view.frozen.clone(),
            shapes,
        });
        if let Err(error @ Error::NoSpace { .. }) = installed {
            // The manifest does not record this commit, so the change log must not either.
            let path = kept.map(|(first, _)| name::changes(&self.directory, first));
            remove_all(&*self.environment.disk, path.as_slice());
            self.changes.iter().for_each(|changes| changes.append_void(sequence));
            return Err(error.into());
        }
        installed?;
        if let (Some(changes), Some(kept)) = (&self.changes, kept) {
            changes.written_apart(kept);
        }
        self.changes.iter().for_each(|changes| changes.replace(next.number()));
        commit.active = next;
        commit.active_since = sequence;
        self.current.publish(sequence);
        // Release `versions` only after publishing. A compaction that picked the tables while they
        // were still invisible would drop the older versions that current readers need.
        drop(versions);
        drop(commit);
        self.changes.iter().for_each(|changes| changes.tell());
        // The new tables may require a compaction.
        self.schedule.wake();
        Ok(edit)
    }

    fn is_met(&self, what: &FromOutside) -> Result<bool> {
        let view = self.current.view_full();
        let mut generations = view.generations();
        generations.try_fold(false, |found, held| Ok(found || what.meets(held)?))
    }

    /// Freezes the active generation and waits until no memtable overlaps `external`. Returns with
    /// the commit lock held.
    pub(crate) fn flush_before(&self, what: &FromOutside) -> Result<MutexGuard<'_, Commit>> {
        // Do most of the flushing before taking the commit lock, so that other writes can continue.
        // With a change log, flush everything: the manifest marks change files as live by a single
        // sequence number, so all older changes must already be in files.
        let flushes_all = self.changes.is_some();
        if flushes_all || self.is_met(what)? {
            self.flush_all()?;
        }
        let mut commit = self.commit.lock();
        loop {
            self.check_writable()?;
            if !commit.active.is_empty() {
                if (self.schedule.frozen_count() as u64) < MEMTABLE_COUNT_MAX - 1 {
                    self.freeze(&mut commit, 0, 0)?;
                } else {
                    commit = self.wait_for_flush(commit)?;
                }
                continue;
            }
            let mut state = self.schedule.state.lock();
            let mut frozen = state.frozen.iter();
            let is_met = |held: &Frozen| Ok(flushes_all || what.meets(&held.generation)?);
            if !frozen.try_fold(false, |found, held| Ok::<_, Error>(found || is_met(held)?))? {
                drop(state);
                return Ok(commit);
            }
            if self.is_manual() {
                drop(state);
                drop(commit);
                self.flush_step()?;
                commit = self.commit.lock();
                continue;
            }
            // Keep the commit lock while waiting, so that no writer touches these keys again before
            // the tables are installed. The flush does not need this lock.
            if state.closing {
                return Err(Error::Closed);
            }
            if let Some(error) = &state.flush_error {
                return Err(error.clone());
            }
            let _hurry = self.jobs.headroom.hurry();
            self.schedule.done.wait_for(&mut state, LOOK_AGAIN);
        }
    }
}
