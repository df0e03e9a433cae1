//! Commits a batch on the calling thread only if that involves no waiting and no disk call.
//!
//! An attempt that gives up has no effect, and the caller repeats the write on the blocking path.
//! That path also reports dropped keyspaces and conflicts, because their errors contain a name that
//! is protected by the `versions` lock, which is held during manifest writes.

use crate::base::error::Result;
use crate::base::options::Durability;
use crate::base::sync::MutexGuard;
use crate::base::sync::atomic::Ordering;
use crate::db::install::{apply_batch, batch_cost};
use crate::db::state::{CommitState, DbInner};
use crate::db::write::admission::WriteClass;
use crate::db::write::commit::{Record, batch_class};
use crate::db::write::large_batch::is_large_batch;
use crate::db::write::merge_chains::is_sampled;
use crate::format::batch::BatchBuilder;
use crate::mem::generation::Generation;

/// The limits of an inline commit. Inserting a batch of this size takes about 0.1 ms.
const BYTES_MAX: usize = 128 << 10;
const OPERATIONS_MAX: usize = 256;

/// How often the commit lock is tried. Together, the attempts outlast a small blocking write.
const LOCK_ATTEMPTS_MAX: u32 = 100;

/// Returns true if a write of this size is short enough for the thread of an executor.
pub(crate) fn is_small_write(operation_count: usize, bytes: usize) -> bool {
    operation_count <= OPERATIONS_MAX && bytes <= BYTES_MAX
}

impl DbInner {
    /// Commits a non-empty batch, without throttling or a sync. Returns `None` if that would have
    /// to wait, or if `check`, which runs under the commit lock, returns false.
    pub(super) fn try_commit(
        &self,
        operations: &BatchBuilder,
        class: WriteClass,
        durability: Durability,
        check: impl FnOnce() -> bool,
    ) -> Option<Result<()>> {
        let (bytes, count) = (operations.bytes(), operations.len());
        if !is_small_write(count as usize, bytes.len()) {
            return None;
        }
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
            && !is_large_batch(operations, cost, self.options.write_buffer_bytes())
            && (durability == Durability::None || self.wal.can_append_without_io(bytes.len()));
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
        Some(self.commit_admitted(commit, record, bytes.len(), durability, apply).map(drop))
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
