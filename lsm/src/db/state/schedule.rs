//! What waits for background work, who works, and the two ways of waiting for it.

use crate::base::error::Error;
use crate::base::key::SequenceNumber;
use crate::base::sync::atomic::AtomicBool;
use crate::base::sync::{Condvar, Mutex};
use crate::db::state::retry_backoff::Setbacks;
use crate::job::pace::Pacer;
use crate::mem::generation::Generation;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// Whoever waits for background work is woken when it is done or failed, and looks again after this time as a precaution.
pub(crate) const LOOK_AGAIN: Duration = Duration::from_secs(3);

/// A generation that waits for its flush, and where the log continues after it.
#[derive(Clone, Debug)]
pub(crate) struct Frozen {
    pub(crate) generation: Arc<Generation>,
    pub(crate) lsn: u64,
    /// What the generation holds has larger sequence numbers, and everything up to here is in those before it.
    pub(crate) since: SequenceNumber,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) frozen: VecDeque<Frozen>,
    pub(crate) flushing: bool,
    pub(crate) compacting: usize,
    /// While above zero no compaction is started on its own: a manual one wants or has the tables. `close` waits for it.
    pub(crate) exclusive: usize,
    /// Callers that make tables in their own threads. `close` waits for them.
    pub(crate) callers: usize,
    /// Steps to which nobody has reacted: raised by every event that may make work.
    pub(crate) events: u64,
    pub(crate) closing: bool,
    pub(crate) flush_error: Option<Error>,
    /// Flushes that failed since the last one that succeeded.
    pub(crate) flush_failures: u32,
    pub(crate) compaction_error: Option<Error>,
    pub(crate) setbacks: Setbacks,
    /// L0 has tables that are only left there as long as nobody reads.
    pub(crate) is_level0_left: bool,
    /// Callers that wait for compactions.
    pub(crate) waiting: usize,
    /// The newest commit that a look for work has seen, and when it was seen first.
    pub(crate) last_commit: (SequenceNumber, Duration),
    /// After a failed compaction a database that is left alone stays so for the first of these, until the second.
    pub(crate) rest: (Duration, Duration),
}

impl State {
    /// Returns the number of frozen generations. An oversized one counts twice, so that writers of
    /// large values wait for its flush earlier.
    pub(crate) fn frozen_count(&self) -> usize {
        self.frozen.iter().map(|frozen| 1 + usize::from(frozen.generation.is_oversized())).sum()
    }
}

/// What is waiting, and the two ways of waiting for it.
#[derive(Debug, Default)]
pub(crate) struct Schedule {
    pub(crate) state: Mutex<State>,
    /// Work may have come, for the threads.
    pub(crate) work: Condvar,
    /// Work was done or failed, for those who wait for it.
    pub(crate) done: Condvar,
    pub(crate) drain: Mutex<bool>,
    pub(crate) drain_work: Condvar,
    pub(crate) drain_asked: AtomicBool,
}

impl Schedule {
    /// See [`State::frozen_count`].
    pub(crate) fn frozen_count(&self) -> usize {
        self.state.lock().frozen_count()
    }

    /// Has a generation flushed.
    pub(crate) fn add_frozen(&self, frozen: Frozen, pacer: &Pacer) {
        {
            let mut state = self.state.lock();
            state.frozen.push_back(frozen);
            // Under the lock, as a flush does: the last word must be the true one.
            pacer.set_waiting_memtables(state.frozen.len() as u64);
        }
        self.wake();
    }

    /// Tells the threads that something changed.
    pub(crate) fn wake(&self) {
        self.state.lock().events += 1;
        self.work.notify_all();
    }

    /// As `wake`, and tells those who wait for work to be done: what they wait for may not come.
    pub(crate) fn alarm(&self) {
        self.wake();
        self.done.notify_all();
    }

    /// Tells the threads to end.
    pub(crate) fn close(&self) {
        self.state.lock().closing = true;
        self.work.notify_all();
        self.done.notify_all();
        *self.drain.lock() = true;
        self.drain_work.notify_all();
    }

    /// For as long as the answer lives, somebody waits for compactions. He hears of what fails meanwhile: what has failed before may be well again,
    /// and is tried again for him.
    pub(crate) fn begin_waiting(&self) -> Waiting<'_> {
        let mut state = self.state.lock();
        state.waiting += 1;
        state.compaction_error = None;
        drop(state);
        Waiting { schedule: self }
    }

    /// The last errors of background work: flush, compaction.
    pub(crate) fn errors(&self) -> (Option<Error>, Option<Error>) {
        let state = self.state.lock();
        (state.flush_error.clone(), state.compaction_error.clone())
    }
}

/// The right to compact alone, or the wait for it. Given back on drop.
pub(crate) struct Exclusive<'a> {
    pub(crate) schedule: &'a Schedule,
}

impl Drop for Exclusive<'_> {
    fn drop(&mut self) {
        self.schedule.state.lock().exclusive -= 1;
        self.schedule.alarm();
    }
}

/// A caller that waits for compactions. Given back on drop.
pub(crate) struct Waiting<'a> {
    pub(crate) schedule: &'a Schedule,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.schedule.state.lock().waiting -= 1;
    }
}

/// A caller that makes or removes files of the database. Given back on drop.
pub(crate) struct Caller<'a> {
    pub(crate) schedule: &'a Schedule,
}

impl Drop for Caller<'_> {
    fn drop(&mut self) {
        self.schedule.state.lock().callers -= 1;
        self.schedule.done.notify_all();
    }
}
