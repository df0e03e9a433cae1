//! The write path.
//!
//! One short critical section gives out sequence numbers, copies the record into the WAL ring, applies it to the memtables
//! and makes it visible; so commits become visible in the order of their numbers and of the log. A lone writer meets no
//! queue, no system call and no heap allocation. A Sync write then waits, outside the section, for the group sync that
//! covers its record: it is visible to readers before it is durable, and acknowledged after.
//!
//! Promises:
//! 1. When the WAL refuses a record, nothing of it reaches a memtable.
//! 2. Room is made before the record goes to the WAL, so that applying it cannot fail.
//! 3. The active generation has a memtable for every keyspace that there is: a keyspace is made after its memtable.
//! 4. A batch lies in one generation, so a reader's view holds all of it or nothing.

use crate::base::error::{Error, Result};
use crate::base::key::{KeyspaceId, Kind, SEQUENCE_MAX, SequenceNumber, Tag};
use crate::base::options::{Durability, MEMTABLE_COUNT_MAX};
use crate::base::perf;
use crate::base::planted::{Bug, planted};
use crate::base::sync::MutexGuard;
use crate::db::install::{apply, apply_batch, apply_range_delete, batch_cost};
use crate::db::observability::Timed;
use crate::db::state::{Commit, Engine};
use crate::db::write::large_batch::is_large;
use crate::format::batch::{BatchBuilder, BatchReader, OperationHeader};
use crate::mem::generation::Generation;
use crate::mem::memtable::Memtable;

impl Engine {
    /// Writes one put, delete or merge.
    #[inline]
    pub(crate) fn write_one(
        &self,
        kind: Kind,
        keyspace: KeyspaceId,
        key: &[u8],
        value: &[u8],
        durability: Durability,
    ) -> Result<()> {
        let header = match kind {
            Kind::Merge => {
                self.check_mergeable(keyspace)?;
                OperationHeader::merge(keyspace, key, value)?
            }
            Kind::Delete => OperationHeader::delete(keyspace, key)?,
            _ => OperationHeader::put(keyspace, key, value)?,
        };
        let parts = [header.bytes(), key, value];
        let cost = Memtable::cost(key.len(), value.len());
        self.commit(
            &parts,
            1,
            cost,
            durability,
            |commit| self.check_live(commit, |id| *id == keyspace),
            |generation, sequence| {
                apply(generation, keyspace, key, Tag::new(sequence, kind), value)
            },
        )
    }

    /// `Ok` if the keyspace has a merge operator.
    pub(crate) fn check_mergeable(&self, keyspace: KeyspaceId) -> Result<()> {
        let view = self.current.view();
        match view.shape(keyspace) {
            None => return Err(self.dropped(keyspace)),
            Some(shape) if shape.operator().is_some() => return Ok(()),
            Some(_) => {}
        }
        let detail = format!(
            "keyspace {:?} has none; name one when it is made, as in KeyspaceOptions::merge_operator",
            self.keyspace_name(keyspace)
        );
        Err(Error::invalid_option("merge_operator", detail))
    }

    /// Deletes the keys from `start` to before `end`, without end if that is empty.
    pub(crate) fn write_range_delete(
        &self,
        keyspace: KeyspaceId,
        start: &[u8],
        end: &[u8],
        durability: Durability,
    ) -> Result<()> {
        let header = OperationHeader::delete_range(keyspace, start, end)?;
        let parts = [header.bytes(), start, end];
        let live = |commit: &Commit| self.check_live(commit, |id| *id == keyspace);
        self.commit(&parts, 1, 0, durability, live, |generation, sequence| {
            apply_range_delete(generation, keyspace, (start, end), sequence, sequence)
        })
    }

    /// Writes a batch.
    pub(crate) fn write_batch(
        &self,
        operations: &BatchBuilder,
        durability: Durability,
    ) -> Result<()> {
        if operations.is_empty() {
            return self.check_writable();
        }
        self.write_batch_if(operations, durability, || Ok::<(), Error>(()))
    }

    /// Writes a batch that is not empty, unless `check` has an error. It is asked when nothing can be committed in between.
    pub(crate) fn write_batch_if<E: From<Error>>(
        &self,
        operations: &BatchBuilder,
        durability: Durability,
        check: impl FnOnce() -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        let (bytes, count) = (operations.bytes(), operations.len());
        let cost = batch_cost(bytes, count);
        // Whoever follows the database is told of batches by the memtables' way only.
        let is_followed = self.changes.is_some();
        if !is_followed && is_large(operations, cost, self.options.write_buffer_bytes()) {
            return self.write_large(operations, check);
        }
        let written = |id: &KeyspaceId| {
            BatchReader::new(bytes, count).any(|item| item.is_ok_and(|op| op.keyspace == *id))
        };
        let checked = |commit: &Commit| {
            self.check_live(commit, written)?;
            check()
        };
        self.commit(&[bytes], count, cost, durability, checked, |generation, first| {
            apply_batch(generation, bytes, count, first, first)
        })
    }

    /// `Ok` unless what is written was dropped.
    #[inline]
    fn check_live(&self, commit: &Commit, is_written: impl Fn(&KeyspaceId) -> bool) -> Result<()> {
        let found = commit.dropped.iter().find(|id| is_written(id));
        found.map_or(Ok(()), |id| Err(self.dropped(*id)))
    }

    #[inline]
    fn commit<E: From<Error>>(
        &self,
        parts: &[&[u8]],
        count: u32,
        cost: usize,
        durability: Durability,
        check: impl FnOnce(&Commit) -> std::result::Result<(), E>,
        apply: impl FnOnce(&Generation, SequenceNumber) -> Result<()>,
    ) -> std::result::Result<(), E> {
        self.check_writable()?;
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        self.pace(bytes);
        let mut commit = self.commit.lock();
        // Again, for `close` and others changed it under the lock that we waited for.
        self.check_writable()?;
        if !commit.active.has_room(cost) {
            commit = self.make_room(commit, cost)?;
        }
        // After the last moment at which the lock was let go.
        check(&commit)?;
        let reused = u64::from(planted(Bug::SequenceReused) && commit.sequence > 0);
        let first = commit.sequence + 1 - reused;
        let last = commit.sequence + u64::from(count) - reused;
        assert!(last <= SEQUENCE_MAX, "56 bits of sequence numbers are used up");
        let lsn = match durability {
            Durability::None => None,
            Durability::Sync | Durability::Buffered => {
                let appended = self.wal.append(first, count, parts);
                Some(appended.map_err(|error| self.fail(error))?)
            }
        };
        commit.sequence = last;
        if let Some(changes) = &self.changes {
            changes.append(first, count, parts);
        }
        if planted(Bug::BatchPublishedEarly) {
            self.current.publish(last);
        }
        let applied = apply(&commit.active, first);
        self.current.publish(last);
        drop(commit);
        if let Some(changes) = &self.changes {
            changes.tell();
        }
        applied?;
        self.writes.add(u64::from(count), bytes as u64);
        if self.wal.wants_drain() {
            self.request_drain()?;
        }
        match (durability, lsn) {
            (Durability::Sync, Some(lsn)) => {
                let wait = || self.timed(Timed::SyncWait, || self.wal.sync(lsn));
                let synced = perf::timed(|counts, time| counts.sync_time += time, wait);
                Ok(synced.map_err(|error| self.fail(error))?)
            }
            _ => Ok(()),
        }
    }

    /// Makes sure that the active generation has room for `cost` bytes.
    #[cold]
    fn make_room<'a>(
        &'a self,
        mut commit: MutexGuard<'a, Commit>,
        cost: usize,
    ) -> Result<MutexGuard<'a, Commit>> {
        let mut stall = None;
        loop {
            self.check_writable()?;
            let active = &commit.active;
            if active.has_room(cost) {
                break;
            }
            if active.is_empty() {
                self.replace_active(&mut commit, cost, 0)?;
            } else if (self.schedule.frozen_count() as u64) < MEMTABLE_COUNT_MAX - 1 {
                self.freeze(&mut commit, cost, 0)?;
            } else {
                stall.get_or_insert_with(|| self.begin_stall());
                commit = self.wait_for_flush(commit)?;
            }
        }
        Ok(commit)
    }

    /// Makes sure that the active generation, and so each one after it, has memtables for so many keyspaces.
    pub(crate) fn add_memtables(&self, keyspaces: usize) -> Result<()> {
        let mut commit = self.commit.lock();
        loop {
            self.check_writable()?;
            if commit.active.memtables().count() >= keyspaces {
                return Ok(());
            }
            if commit.active.is_empty() {
                self.replace_active(&mut commit, 0, keyspaces)?;
            } else if (self.schedule.frozen_count() as u64) < MEMTABLE_COUNT_MAX - 1 {
                self.freeze(&mut commit, 0, keyspaces)?;
            } else {
                commit = self.wait_for_flush(commit)?;
            }
        }
    }
}
