//! Replaces the active generation (the memtables of all keyspaces) with a new one.

use crate::base::error::Result;
use crate::base::sync::MutexGuard;
use crate::db::observability::LogSegmentStarted;
use crate::db::state::{CommitState, DbInner, FrozenGeneration};
use crate::mem::generation::Generation;
use crate::mem::memtable::Memtable;
use crate::version::read_state::ReadState;
use std::sync::Arc;

impl DbInner {
    /// Freezes the active generation, queues it for a flush and starts a new one. The new
    /// generation has room for `cost` bytes. Pass 0 to get a generation of the normal size.
    pub(crate) fn freeze(
        &self,
        commit: &mut MutexGuard<'_, CommitState>,
        cost: usize,
    ) -> Result<()> {
        let next_generation = self.new_generation(commit, cost)?;
        next_generation.inherit_empty_ranges(&commit.active);
        let lsn = self.wal.rotate().map_err(|error| self.record_failure(error))?;
        self.change_log.iter().for_each(|change_log| change_log.freeze(next_generation.number()));
        let old_generation = std::mem::replace(&mut commit.active, Arc::clone(&next_generation));
        let (base_sequence, sequence) = (commit.active_base_sequence, commit.last_sequence);
        commit.active_base_sequence = sequence;
        // The credit assumed that most writes go to tables that the next flush writes anyway.
        commit.space_credit_bytes = 0;
        self.current.update(|read_state| {
            let mut frozen = read_state.frozen.clone();
            frozen.insert(0, Arc::clone(&old_generation));
            ReadState { active: next_generation, frozen, versions: read_state.versions.clone() }
        });
        self.events.raise(|| LogSegmentStarted { lsn }.into());
        self.schedule.add_frozen(
            FrozenGeneration { generation: old_generation, lsn, base_sequence },
            &self.write_controller,
        );
        self.notify_write_throttle();
        Ok(())
    }

    /// Replaces an empty active generation without flushing it. The arguments are those of
    /// `freeze`.
    pub(crate) fn replace_active(
        &self,
        commit: &mut MutexGuard<'_, CommitState>,
        cost: usize,
    ) -> Result<()> {
        debug_assert!(commit.active.is_empty());
        let next_generation = self.new_generation(commit, cost)?;
        if let Some(change_log) = &self.change_log {
            change_log.reassign_active_buffer(next_generation.number());
        }
        commit.active_base_sequence = commit.last_sequence;
        self.set_active(commit, next_generation);
        Ok(())
    }

    /// Makes `generation` the active one, for both writers and readers.
    pub(crate) fn set_active(&self, commit: &mut CommitState, generation: Arc<Generation>) {
        commit.active = Arc::clone(&generation);
        self.current.update(|read_state| ReadState { active: generation, ..read_state.clone() });
    }

    /// Creates the successor of the active generation, with room for `cost` bytes.
    pub(crate) fn new_generation(
        &self,
        commit: &CommitState,
        cost: usize,
    ) -> Result<Arc<Generation>> {
        let arena_bytes =
            (self.options.write_buffer_bytes() as usize).max(cost + Memtable::insert_cost(0, 0));
        let arena = self.arenas.take(arena_bytes)?;
        Ok(Arc::new(commit.active.successor(arena)))
    }
}
