//! Commits an unlogged batch on the calling thread, if that involves no waiting and no disk call.
//!
//! A logged batch is never committed here. A store into the memory-mapped WAL ring buffer can fault
//! and then wait for the file system, and no call can tell beforehand whether it will.
//!
//! An attempt that gives up has no effect, and the caller repeats the write on the blocking path.
//! That path also reports dropped keyspaces and conflicts. The error for a conflict contains a name
//! that is protected by the `versions` lock, which is held during manifest writes.

use crate::base::error::Result;
use crate::base::options::Durability;
use crate::base::sync::MutexGuard;
use crate::base::sync::atomic::Ordering;
use crate::db::install::{apply_batch, batch_cost};
use crate::db::state::{CommitState, DbInner};
use crate::db::write::commit::batch_class;
use crate::db::write::large_batch::is_large_batch;
use crate::db::write::merge_chains::is_sampled;
use crate::db::write::record::{Record, WriteClass};
use crate::format::batch::BatchBuilder;
use crate::mem::generation::Generation;

/// The limits of an inline commit. Inserting a batch of this size takes about 0.1 ms.
const BYTES_MAX: usize = 128 << 10;
const OPERATIONS_MAX: usize = 256;

/// How often the commit lock is tried. Together, the attempts outlast a small blocking write.
const LOCK_ATTEMPTS_MAX: u32 = 100;

/// Returns true if such a write may be committed on the thread of an executor.
pub(crate) fn is_inline_write(
    durability: Durability,
    operation_count: usize,
    bytes: usize,
) -> bool {
    durability == Durability::None && operation_count <= OPERATIONS_MAX && bytes <= BYTES_MAX
}

impl DbInner {
    /// Commits a non-empty batch, without throttling. Returns `None` if that would have
    /// to wait, or if `check`, which runs under the commit lock, returns false.
    pub(super) fn try_commit(
        &self,
        operations: &BatchBuilder,
        class: WriteClass,
        check: impl FnOnce() -> bool,
    ) -> Option<Result<()>> {
        let (bytes, count) = (operations.bytes(), operations.len());
        let summary = operations.summary();
        let (cost, class) = (batch_cost(summary), batch_class(summary, count, class));
        let mut commit = self.try_lock_commit()?;
        if let Err(error) = self.check_accepts(class) {
            // The blocking path may wait for space.
            return (!self.space.has_new_garbage.load(Ordering::Relaxed)).then_some(Err(error));
        }
        let active = &commit.active;
        let has_room = commit.space_credit_bytes >= bytes.len() as u64
            && active.has_room(cost)
            && !is_large_batch(operations, cost, self.options.write_buffer_bytes());
        let are_keyspaces_live = active.has_all_keyspaces_up_to(summary.keyspace_max())
            || operations.reader().flatten().all(|it| active.memtable(it.keyspace).is_some());
        // A sampled merge reads its key afterwards.
        let mut sequences = commit.last_sequence + 1..=commit.last_sequence + u64::from(count);
        let may_read = summary.has_merges && sequences.any(is_sampled);
        if !has_room || !are_keyspaces_live || may_read || !check() {
            return None;
        }
        commit.space_credit_bytes -= bytes.len() as u64;
        let record = Record { parts: &[bytes], count, cost, class };
        let apply = |generation: &Generation, first| apply_batch(generation, bytes, count, first);
        Some(self.commit_admitted(commit, record, bytes.len(), Durability::None, apply).map(drop))
    }

    /// Takes the commit lock without sleeping, because some of its holders wait for the disk.
    fn try_lock_commit(&self) -> Option<MutexGuard<'_, CommitState>> {
        (0..LOCK_ATTEMPTS_MAX).find_map(|_| {
            self.commit.try_lock().or_else(|| {
                std::hint::spin_loop();
                None
            })
        })
    }
}
