//! Lets a second thread write the tables of the second frozen generation while the first is still
//! being flushed.
//!
//! With large values, one thread cannot compress and sync as fast as a writer fills memtables. The
//! flush thread and an idle compaction thread then take turns. Generations are still installed in
//! order. Writing the tables early is equivalent to a slow flush that started early: the older
//! generation's range tombstones, which it does not see, cannot cover its entries.

use crate::base::error::Result;
use crate::db::state::{DbInner, FlushAhead};
use std::sync::Arc;

impl DbInner {
    /// Writes the tables of the second frozen generation, and installs them if it is their turn by
    /// then. Returns false if there was nothing to do, or if they could not be written. The
    /// generation's own flush then repeats the attempt, and handles the error.
    pub(super) fn flush_ahead(&self) -> Result<bool> {
        let generation = {
            let mut state = self.schedule.state.lock();
            let is_possible = state.flush_error.is_none()
                && !self.is_manual()
                && !state.closing
                && self.health.check_writable().is_ok()
                // An oversized generation holds a huge value, and 2 such flushes need much memory.
                && state.frozen_count() == state.frozen.len();
            let generation = state.frozen.get(1).map(|frozen| Arc::clone(&frozen.generation));
            let is_unstarted = |number| !state.flush_ahead.contains_key(&number);
            let generation = generation.filter(|next| is_possible && is_unstarted(next.number()));
            let Some(generation) = generation else { return Ok(false) };
            state.flush_ahead.insert(generation.number(), FlushAhead::Started);
            self.write_controller.set_parallel_flushes(true);
            generation
        };
        let (number, result) = (generation.number(), self.write_generation(&generation));
        // The flush frees the memtables only if this reference is gone.
        drop(generation);
        let is_written = result.is_ok();
        let mut state = self.schedule.state.lock();
        state
            .flush_ahead
            .insert(number, result.map(Box::new).map_or(FlushAhead::Failed, FlushAhead::Written));
        state.wake_count += 1;
        if !is_written {
            self.write_controller.set_parallel_flushes(false);
        }
        let is_due = state.frozen.front().is_some_and(|first| first.generation.number() == number);
        drop(state);
        if is_written && is_due {
            // The other thread may have moved on to the next generation.
            self.flush_oldest()?;
        } else if is_due {
            self.schedule.work_available.notify_all();
        }
        Ok(is_written)
    }

    /// Deletes the tables that were written ahead and never installed. The background threads must
    /// have exited.
    pub(crate) fn discard_flushed_ahead(&self) {
        let flush_ahead = std::mem::take(&mut self.schedule.state.lock().flush_ahead);
        for progress in flush_ahead.into_values() {
            if let FlushAhead::Written(output) = progress {
                self.remove_new_tables(&output.edit);
            }
        }
    }
}
