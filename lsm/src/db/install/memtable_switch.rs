//! Replaces the active generation (the memtables of all keyspaces) with a new one.

use crate::base::error::Result;
use crate::base::sync::MutexGuard;
use crate::db::observability::LogSegmentStarted;
use crate::db::state::{CommitState, DbInner, FrozenGeneration};
use crate::mem::generation::Generation;
use crate::mem::memtable::Memtable;
use std::sync::Arc;

impl DbInner {
    /// Freezes the active generation, queues it for a flush and starts a new one. The new
    /// generation has room for `cost` bytes. It has as many memtables as the old one, and at least
    /// `memtable_count_min`. Pass 0 for both to get a generation of the normal size.
    pub(crate) fn freeze(
        &self,
        commit: &mut MutexGuard<'_, CommitState>,
        cost: usize,
        keyspaces: usize,
    ) -> Result<()> {
        let next = self.new_generation(commit, cost, keyspaces)?;
        let lsn = self.wal.rotate().map_err(|error| self.record_failure(error))?;
        self.change_log.iter().for_each(|changes| changes.freeze(next.number()));
        let old = std::mem::replace(&mut commit.active, Arc::clone(&next));
        let (since, sequence) = (commit.active_since, commit.sequence);
        commit.active_since = sequence;
        self.current.update(|read_state| {
            let mut frozen = read_state.frozen.clone();
            frozen.insert(0, Arc::clone(&old));
            crate::version::read_state::ReadState {
                active: next,
                frozen,
                versions: read_state.versions.clone(),
            }
        });
        self.events.raise(|| LogSegmentStarted { lsn }.into());
        self.schedule
            .add_frozen(FrozenGeneration { generation: old, lsn, since }, &self.write_controller);
        self.notify_write_throttle();
        Ok(())
    }

    /// Replaces an empty active generation without flushing it. The arguments are those of
    /// `freeze`.
    pub(crate) fn replace_active(
        &self,
        commit: &mut MutexGuard<'_, CommitState>,
        cost: usize,
        keyspaces: usize,
    ) -> Result<()> {
        debug_assert!(commit.active.is_empty());
        let next = self.new_generation(commit, cost, keyspaces)?;
        self.change_log.iter().for_each(|changes| changes.replace(next.number()));
        commit.active = Arc::clone(&next);
        commit.active_since = commit.sequence;
        self.current.update(|read_state| crate::version::read_state::ReadState {
            active: next,
            ..read_state.clone()
        });
        Ok(())
    }

    /// Creates the successor of the active generation, with room for `cost` bytes.
    pub(crate) fn new_generation(
        &self,
        commit: &CommitState,
        cost: usize,
        keyspaces: usize,
    ) -> Result<Arc<Generation>> {
        let bytes = (self.options.write_buffer_bytes() as usize).max(cost + Memtable::cost(0, 0));
        let arena = self.arenas.take(bytes)?;
        let mut prefixes = commit.active.prefixes();
        prefixes.resize(prefixes.len().max(keyspaces), Vec::new());
        Ok(Arc::new(Generation::new(commit.active.number() + 1, arena, &prefixes)))
    }
}
