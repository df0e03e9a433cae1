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

/// What comes into the tables past the memtables. Its sequence numbers come last.
#[derive(Default)]
pub(crate) struct FromOutside {
    /// Disjoint in each keyspace.
    pub(crate) tables: Vec<(KeyspaceId, TableInfo)>,
    /// What they are written over.
    pub(crate) ranges: Vec<(KeyspaceId, RangeDelete)>,
    /// Files to be removed if nothing comes of it.
    pub(crate) made: Vec<PathBuf>,
}

impl FromOutside {
    /// True if a generation holds a key between the smallest and the largest of a table, or inside of a range; or any range delete of their
    /// keyspaces: a table says that range deletes up to its newest entry are in the manifest.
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
    /// Makes tables part of the database, as one commit, unless `check` has an error: it is asked when nothing can be committed in between. The
    /// edit says what was done. After an error the tables are removed, unless the manifest may name them.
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
        // Range deletes come before the entries. Their numbers are taken also if the manifest fails: there may be holes, but none is given out twice.
        let ranged = commit.sequence + u64::from(!ranges.is_empty());
        let sequence = ranged + 1;
        assert!(sequence <= SEQUENCE_MAX, "56 bits of sequence numbers are used up");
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
            // The manifest does not say so: neither may the change log.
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
        // Not before: a compaction that took the tables while nobody can see them would keep nothing for those who see what was before.
        drop(versions);
        drop(commit);
        self.changes.iter().for_each(|changes| changes.tell());
        // There may be compactions to do.
        self.schedule.wake();
        Ok(edit)
    }

    fn is_met(&self, what: &FromOutside) -> Result<bool> {
        let view = self.current.view_full();
        let mut generations = view.generations();
        generations.try_fold(false, |found, held| Ok(found || what.meets(held)?))
    }

    /// Freezes the active generation, and waits until nothing that the tables replace is in memory. Returns with the lock held.
    pub(crate) fn flush_before(&self, what: &FromOutside) -> Result<MutexGuard<'_, Commit>> {
        // Most of what there is to flush is flushed while others still write. With a change log that is all there is: which of its files count
        // is said by the newest number that does, and no older one may be missing then.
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
            // With the lock of the commits held: nobody writes to these keys again before the tables are in. A flush does not need it.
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
