//! Commits writes through the WAL and the memtables.
//!
//! One short critical section assigns sequence numbers, copies the record into the WAL ring buffer,
//! inserts it into the memtables and makes it visible. Commits therefore become visible in sequence
//! number order, which is also WAL order. A typical write involves no queueing, system call or
//! heap allocation. A `Sync` write then waits, outside the critical section, for the group sync
//! that covers its record. It is visible to readers before it is durable, and is acknowledged only
//! once it is durable.
//!
//! Invariants:
//! 1. If the WAL rejects a record, no part of it reaches a memtable.
//! 2. Memtable space is reserved before the WAL append, so the insert cannot fail.
//! 3. The active generation (the memtables that receive writes) has a memtable for every live
//!    keyspace, and none for a dropped one.
//! 4. A batch is stored in a single generation, so a read state contains all of it or none of it.
//!
//! `planted(..)` enables a deliberate bug for mutation testing. It is false in normal builds.

use crate::base::error::{Error, Result};
use crate::base::key::{KeyspaceId, Kind, SEQUENCE_MAX, SequenceNumber, Tag};
use crate::base::options::{Durability, MEMTABLE_COUNT_MAX};
use crate::base::perf;
use crate::base::planted::{Bug, planted};
use crate::base::sync::MutexGuard;
use crate::db::install::{apply_batch, apply_entry, batch_cost};
use crate::db::observability::TimedOperation;
use crate::db::state::{CommitState, DbInner};
use crate::db::write::large_batch::is_large_batch;
use crate::db::write::record::{Record, WriteClass};
use crate::file::wal::Lsn;
use crate::format::batch::{BatchBuilder, BatchReader, BatchSummary, OperationHeader};
use crate::mem::generation::Generation;
use crate::mem::memtable::Memtable;

/// The space that point deletes leave to range deletes while a recovery is deferred.
const RANGE_DELETE_BYTES: usize = 4 << 10;

/// Returns the class of a batch. `class` applies if the batch adds data.
#[inline]
pub(super) fn batch_class(summary: &BatchSummary, count: u32, class: WriteClass) -> WriteClass {
    match summary.has_puts || summary.has_merges {
        true if class == WriteClass::Marked && 2 * (summary.entry_count as u64) < count.into() => {
            WriteClass::MarkedRangeDelete
        }
        true => class,
        false if summary.entry_count == 0 && count == 1 => WriteClass::RangeDelete,
        false => WriteClass::Delete,
    }
}

impl DbInner {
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
        let cost = Memtable::insert_cost(key.len(), value.len());
        let class = if kind == Kind::Delete { WriteClass::Delete } else { WriteClass::Ordinary };
        let sequence = self.commit(
            Record { parts: &parts, count: 1, cost, class },
            durability,
            |commit| self.check_not_dropped(commit, keyspace),
            |generation, sequence| {
                apply_entry(generation, keyspace, key, Tag::new(sequence, kind), value);
            },
        )?;
        if kind == Kind::Merge {
            self.after_merge(keyspace, key, sequence);
        }
        Ok(())
    }

    /// Returns `Ok` if the keyspace has a merge operator.
    pub(crate) fn check_mergeable(&self, keyspace: KeyspaceId) -> Result<()> {
        let read_state = self.current.state();
        match read_state.version(keyspace) {
            None => return Err(self.keyspace_dropped_error(keyspace)),
            Some(version) if version.merge_operator().is_some() => return Ok(()),
            Some(_) => {}
        }
        let detail = format!(
            "keyspace {:?} has no merge operator; set KeyspaceOptions::merge_operator when you \
             create the keyspace",
            self.keyspace_name(keyspace)
        );
        Err(Error::invalid_option("merge_operator", detail))
    }

    /// Deletes the keys in `start..end`. An empty `end` means that there is no upper bound.
    pub(crate) fn write_range_delete(
        &self,
        keyspace: KeyspaceId,
        start: &[u8],
        end: &[u8],
        durability: Durability,
    ) -> Result<()> {
        let header = OperationHeader::delete_range(keyspace, start, end)?;
        let parts = [header.bytes(), start, end];
        let check_keyspace = |commit: &CommitState| self.check_not_dropped(commit, keyspace);
        let record = Record { parts: &parts, count: 1, cost: 0, class: WriteClass::RangeDelete };
        self.commit(record, durability, check_keyspace, |generation, sequence| {
            generation.delete_range(keyspace, start, end, sequence);
        })?;
        Ok(())
    }

    /// Writes a batch atomically. `class` applies if the batch adds data.
    pub(crate) fn write_batch(
        &self,
        operations: &BatchBuilder,
        class: WriteClass,
        durability: Durability,
    ) -> Result<()> {
        if operations.is_empty() {
            return self.check_modifiable();
        }
        self.write_batch_if(operations, class, durability, || Ok::<(), Error>(()))
    }

    /// Writes a non-empty batch if `check` succeeds. `check` runs under the commit lock, so no
    /// other commit can come between the check and the write.
    pub(crate) fn write_batch_if<E: From<Error>>(
        &self,
        operations: &BatchBuilder,
        class: WriteClass,
        durability: Durability,
        check: impl FnOnce() -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        let (bytes, count) = (operations.bytes(), operations.len());
        let cost = batch_cost(operations.summary());
        let class = batch_class(operations.summary(), count, class);
        // The change log records only batches that go through the memtables.
        let has_change_log = self.change_log.is_some();
        if !has_change_log && is_large_batch(operations, cost, self.options.write_buffer_bytes()) {
            return self.write_large_batch(operations, class, check);
        }
        let check_all = |commit: &CommitState| {
            self.check_none_dropped(commit, operations)?;
            check()
        };
        let apply = |generation: &Generation, first| apply_batch(generation, bytes, count, first);
        let first_sequence = self.commit(
            Record { parts: &[bytes], count, cost, class },
            durability,
            check_all,
            apply,
        )?;
        if operations.summary().has_merges {
            self.after_batch(bytes, count, first_sequence);
        }
        Ok(())
    }

    /// Writes a batch, which may be empty, if `install` returns true. `install` runs under the
    /// commit lock, and the sequence numbers that it takes are published with those of the batch.
    pub(crate) fn write_batch_after(
        &self,
        operations: &BatchBuilder,
        install: impl FnOnce(&mut CommitState) -> Result<bool>,
    ) -> Result<bool> {
        let (bytes, count, class) = (operations.bytes(), operations.len(), WriteClass::Ordinary);
        let cost = batch_cost(operations.summary());
        let record = Record { parts: &[bytes], count, cost, class };
        let mut commit = self.lock_with_room(record, bytes.len())?;
        self.check_none_dropped(&commit, operations)?;
        if !install(&mut commit)? {
            return Ok(false);
        }
        if count == 0 {
            self.current.publish(commit.last_sequence);
            return Ok(true);
        }
        let apply = |generation: &Generation, first| apply_batch(generation, bytes, count, first);
        let result = self.commit_admitted(commit, record, bytes.len(), Durability::Buffered, apply);
        // What `install` has done is durable, so it must not stay hidden.
        let publish = |_: &Error| {
            let commit = self.commit.lock();
            self.current.publish(commit.last_sequence);
        };
        let (first_sequence, _) = result.inspect_err(publish)?;
        if operations.summary().has_merges {
            self.after_batch(bytes, count, first_sequence);
        }
        Ok(true)
    }

    /// Returns an error if a keyspace of a batch has been dropped.
    #[inline]
    fn check_none_dropped(&self, commit: &CommitState, operations: &BatchBuilder) -> Result<()> {
        if !commit.active.has_all_keyspaces_up_to(operations.summary().keyspace_max()) {
            for operation in BatchReader::new(operations.bytes(), operations.len()).flatten() {
                self.check_not_dropped(commit, operation.keyspace)?;
            }
        }
        Ok(())
    }

    /// Returns an error if `keyspace` has been dropped.
    #[inline]
    pub(super) fn check_not_dropped(
        &self,
        commit: &CommitState,
        keyspace: KeyspaceId,
    ) -> Result<()> {
        let active = &commit.active;
        let is_live =
            active.has_all_keyspaces_up_to(keyspace) || active.memtable(keyspace).is_some();
        if is_live { Ok(()) } else { Err(self.keyspace_dropped_error(keyspace)) }
    }

    /// Commits a record. `check` and `apply` both run under the commit lock: `check` can reject the
    /// write, and `apply` inserts it, given its first sequence number. Returns that number.
    #[inline]
    fn commit<E: From<Error>>(
        &self,
        record @ Record { parts, .. }: Record<'_>,
        durability: Durability,
        check: impl FnOnce(&CommitState) -> std::result::Result<(), E>,
        apply: impl FnOnce(&Generation, SequenceNumber),
    ) -> std::result::Result<SequenceNumber, E> {
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        let commit = self.lock_with_room(record, bytes)?;
        check(&commit)?;
        let (first_sequence, lsn) =
            self.commit_admitted(commit, record, bytes, durability, apply)?;
        if let (Durability::Sync, Some(lsn)) = (durability, lsn) {
            let wait = || self.timed(TimedOperation::SyncWait, || self.wal.sync(lsn));
            let sync_result = perf::timed(|counts, time| counts.sync_time += time, wait);
            sync_result.map_err(|error| self.record_failure(error))?;
        }
        Ok(first_sequence)
    }

    /// Admits a record of `bytes`, and takes the commit lock with room for it in the memtables.
    #[inline(always)]
    fn lock_with_room(
        &self,
        Record { parts, count, cost, class }: Record<'_>,
        bytes: usize,
    ) -> Result<MutexGuard<'_, CommitState>> {
        self.await_acceptance(class)?;
        self.throttle_write(bytes);
        let mut commit = self.commit.lock();
        // Check again, because the health may have changed while this thread waited for the lock.
        self.check_accepts(class)?;
        if commit.space_credit_bytes < bytes as u64 || !commit.active.has_room(cost) {
            return self.make_room(commit, Record { parts, count, cost, class }, bytes as u64);
        }
        commit.space_credit_bytes -= bytes as u64;
        Ok(commit)
    }

    /// Logs, inserts and publishes a record of `bytes` for which there is room, and releases the
    /// commit lock. Returns its first sequence number, and its end in the WAL if it is logged.
    #[inline(always)]
    pub(super) fn commit_admitted(
        &self,
        mut commit: MutexGuard<'_, CommitState>,
        Record { parts, count, .. }: Record<'_>,
        bytes: usize,
        durability: Durability,
        apply: impl FnOnce(&Generation, SequenceNumber),
    ) -> Result<(SequenceNumber, Option<Lsn>)> {
        let reused_count = u64::from(planted(Bug::SequenceReused) && commit.last_sequence > 0);
        let first_sequence = commit.last_sequence + 1 - reused_count;
        let last_sequence = commit.last_sequence + u64::from(count) - reused_count;
        assert!(last_sequence <= SEQUENCE_MAX, "the 56-bit sequence number space is exhausted");
        let time_millis = self.expiry.timeline.commit_millis();
        let lsn = match durability {
            // A deferred recovery replaces the memtables with the contents of the WAL.
            Durability::None if !self.health.is_recovery_deferred() => None,
            _ => {
                let mark_result = time_millis.map_or(Ok(()), |millis| self.wal.mark_time(millis));
                let append_result =
                    mark_result.and_then(|()| self.wal.append(first_sequence, count, parts));
                Some(append_result.map_err(|error| self.record_failure(error))?)
            }
        };
        commit.last_sequence = last_sequence;
        if let Some(millis) = time_millis {
            self.expiry.timeline.add_mark(millis, last_sequence);
        }
        if let Some(change_log) = &self.change_log {
            change_log.append(first_sequence, count, parts);
        }
        if planted(Bug::BatchPublishedEarly) {
            self.current.publish(last_sequence);
        }
        apply(&commit.active, first_sequence);
        if lsn.is_none() && commit.active.range_delete_sequence() >= first_sequence {
            commit.unlogged_range_delete_sequence = last_sequence;
        }
        self.current.publish(last_sequence);
        drop(commit);
        if let Some(change_log) = &self.change_log {
            change_log.notify_waiters();
        }
        self.write_counters.record_write(u64::from(count), bytes as u64);
        if self.wal.needs_drain() {
            self.request_drain()?;
        }
        Ok((first_sequence, lsn))
    }

    /// Spends the credit for a record of `bytes`, and ensures that the active generation has room
    /// for it. Stalls, with the commit lock released, while space is being freed or too
    /// many generations are waiting to be flushed.
    #[cold]
    fn make_room<'a>(
        &'a self,
        mut commit: MutexGuard<'a, CommitState>,
        record @ Record { cost, class, .. }: Record<'_>,
        bytes: u64,
    ) -> Result<MutexGuard<'a, CommitState>> {
        if self.health.is_recovery_deferred() {
            // The WAL has the space for the delete, but nothing can be flushed.
            // Only range deletes free space now, so they keep the end of the WAL and the memtable.
            let kept_bytes = if class == WriteClass::RangeDelete { 0 } else { RANGE_DELETE_BYTES };
            let has_room = commit.active.has_room(cost + kept_bytes)
                && self.wal.room_bytes() >= bytes + kept_bytes as u64;
            let no_space = || Error::NoSpace { path: self.directory.clone() };
            return has_room.then_some(commit).ok_or_else(no_space);
        }
        if commit.space_credit_bytes < bytes {
            commit = self.renew_credit(commit, record, bytes)?;
        }
        commit.space_credit_bytes -= bytes;
        let mut stall = None;
        loop {
            self.check_accepts(class)?;
            let active = &commit.active;
            if active.has_room(cost) {
                break;
            }
            if active.is_empty() {
                self.replace_active(&mut commit, cost)?;
            } else if (self.schedule.frozen_count() as u64) < MEMTABLE_COUNT_MAX - 1 {
                self.freeze(&mut commit, cost)?;
            } else {
                stall.get_or_insert_with(|| self.begin_stall());
                let _reservation = self.reserve_while_stalled(bytes);
                commit = self.wait_for_flush(commit)?;
            }
        }
        Ok(commit)
    }
}
