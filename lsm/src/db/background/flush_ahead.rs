//! Lets an idle compaction thread write the tables of the second frozen generation while the flush
//! thread is still busy with the first.
//!
//! With large values, one thread cannot compress and sync as fast as a writer fills memtables. The
//! flush thread still installs every generation, in order. Writing the tables early is equivalent
//! to a slow flush that started early: the older generation's range tombstones, which it does not
//! see, cannot cover its entries.

use crate::base::error::{Error, Result};
use crate::db::state::{DbInner, FlushAhead, FlushOutput, RECHECK_INTERVAL};
use std::sync::Arc;

impl DbInner {
    /// Writes the tables of the second frozen generation. Returns false if there was nothing to do,
    /// or if the attempt failed. The flush thread then repeats it, and handles the error.
    pub(super) fn flush_ahead(&self) -> bool {
        let generation = {
            let mut state = self.schedule.state.lock();
            let is_possible = state.flush_error.is_none()
                && matches!(state.flush_ahead, FlushAhead::Unused)
                && !self.is_manual()
                && !state.closing
                && self.health.check_writable().is_ok();
            let Some(frozen) = state.frozen.get(1).filter(|_| is_possible) else { return false };
            // An oversized generation holds a huge value, and two such flushes need much memory.
            if state.frozen_count() > state.frozen.len() {
                return false;
            }
            let generation = Arc::clone(&frozen.generation);
            state.flush_ahead = FlushAhead::Started(generation.number());
            generation
        };
        let result = self.write_generation(&generation);
        let succeeded = result.is_ok();
        self.schedule.state.lock().flush_ahead = match result {
            Ok(output) => FlushAhead::Written(generation.number(), Box::new(output)),
            Err(_) => FlushAhead::Failed(generation.number()),
        };
        self.schedule.job_finished.notify_all();
        succeeded
    }

    /// Returns the output that [`DbInner::flush_ahead`] has written for generation `number`, if
    /// any. Waits if it is still being written.
    pub(super) fn take_flushed_ahead(&self, number: u64) -> Result<Option<FlushOutput>> {
        let mut state = self.schedule.state.lock();
        while matches!(state.flush_ahead, FlushAhead::Started(started) if started == number) {
            // The other thread may have panicked.
            if let Some(error) = self.health.failure().or(state.closing.then_some(Error::Closed)) {
                return Err(error);
            }
            self.schedule.job_finished.wait_for(&mut state, RECHECK_INTERVAL);
        }
        match std::mem::take(&mut state.flush_ahead) {
            FlushAhead::Written(written, output) if written == number => return Ok(Some(*output)),
            FlushAhead::Failed(failed) if failed == number => {}
            later => state.flush_ahead = later,
        }
        Ok(None)
    }

    /// Deletes the tables that were written ahead and never installed. The background threads must
    /// have exited.
    pub(crate) fn discard_flushed_ahead(&self) {
        let flush_ahead = std::mem::take(&mut self.schedule.state.lock().flush_ahead);
        if let FlushAhead::Written(_, output) = flush_ahead {
            self.remove_new_tables(&output.edit);
        }
    }
}
