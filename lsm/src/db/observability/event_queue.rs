//! The queue that delivers events to the listener. An event can be raised while holding any lock,
//! but the listener is called with no lock held.
//!
//! ```text
//! raise (any thread) ─► queue (up to PENDING_EVENTS_MAX) ─► one dispatcher at a time ─► listener
//! ```
//!
//! The queue's mutex is last in the lock order and is held only for a push or a pop.
//! [`EventListener`] documents the delivery guarantees.

use crate::base::error::Result;
use crate::base::sync::{Condvar, Mutex};
use crate::db::observability::listener::{
    Event, EventListener, EventsMissed, PENDING_EVENTS_MAX, WriteThrottle,
};
use crate::job::pool::{Pool, Priority};
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

#[derive(Debug, Default)]
struct QueueState {
    pending: VecDeque<Event>,
    missed_count: u64,
    /// Whether a thread is dispatching events. Other threads leave their events for that thread.
    dispatching: bool,
    closing: bool,
    reported: ReportedState,
}

/// The state last reported to the listener, used to report only transitions.
#[derive(Debug, Default)]
pub(crate) struct ReportedState {
    pub(crate) flush_failing: bool,
    pub(crate) compaction_failing: bool,
    pub(crate) disk_is_full: bool,
    pub(crate) is_poisoned: bool,
    pub(crate) throttle: WriteThrottle,
}

#[derive(Debug)]
struct Shared {
    queue: Mutex<QueueState>,
    event_queued: Condvar,
}

/// A database's bounded event queue, together with its listener and dispatch thread.
#[derive(Debug)]
pub(crate) struct EventQueue {
    /// The outer `Option` is `None` if no listener was registered. The inner one becomes `None`
    /// when the database is closed.
    listener: Option<Mutex<Option<Arc<dyn EventListener>>>>,
    is_manual: bool,
    shared: Arc<Shared>,
    thread: Pool,
}

impl EventQueue {
    pub(crate) fn new(listener: Option<Arc<dyn EventListener>>, is_manual: bool) -> EventQueue {
        EventQueue {
            listener: listener.map(|listener| Mutex::new(Some(listener))),
            is_manual,
            shared: Arc::new(Shared { queue: Mutex::default(), event_queued: Condvar::default() }),
            thread: Pool::default(),
        }
    }

    /// Returns `true` if a listener was registered. Callers check this to avoid building events
    /// that would be discarded.
    #[inline]
    pub(crate) fn has_listener(&self) -> bool {
        self.listener.is_some()
    }

    fn listener(&self) -> Option<Arc<dyn EventListener>> {
        self.listener.as_ref().and_then(|listener| listener.lock().clone())
    }

    /// Starts the dispatch thread if there is a listener.
    pub(crate) fn start(&self) -> Result<()> {
        let Some(listener) = self.listener() else { return Ok(()) };
        let shared = Arc::clone(&self.shared);
        self.thread.spawn("treering-events", Priority::Low, move || shared.run(&*listener))
    }

    /// Queues an event for the listener. May be called from any thread, with any lock held.
    pub(crate) fn raise(&self, event: impl FnOnce() -> Event) {
        self.raise_if(|_| Some(event()));
    }

    /// Like `raise`, but `event` receives the last reported state and decides whether to raise an
    /// event.
    pub(crate) fn raise_if(&self, event: impl FnOnce(&mut ReportedState) -> Option<Event>) {
        if !self.has_listener() {
            return;
        }
        {
            let mut queue = self.shared.queue.lock();
            let Some(event) = event(&mut queue.reported) else { return };
            queue.push(event);
        }
        if !self.is_manual {
            self.shared.event_queued.notify_one();
        }
    }

    /// With `Background::Manual`, dispatches the pending events on this thread. The caller must
    /// hold no lock.
    pub(crate) fn dispatch_pending(&self) {
        if self.is_manual
            && let Some(listener) = self.listener()
        {
            self.shared.dispatch_pending(&*listener);
        }
    }

    /// Dispatches the pending events, stops the dispatch thread and drops the listener. The caller
    /// must hold no lock.
    pub(crate) fn close(&self) {
        self.dispatch_pending();
        self.shared.queue.lock().closing = true;
        self.shared.event_queued.notify_all();
        self.thread.join();
        if let Some(listener) = &self.listener {
            let listener = listener.lock().take();
            // Drop the listener outside the lock, because it may own a handle to this database.
            drop(listener);
        }
    }
}

impl QueueState {
    fn push(&mut self, event: Event) {
        if self.pending.len() >= PENDING_EVENTS_MAX {
            self.missed_count += 1;
            return;
        }
        if self.missed_count > 0 {
            let count = std::mem::take(&mut self.missed_count);
            self.pending.push_back(EventsMissed { count }.into());
        }
        self.pending.push_back(event);
    }

    fn pop(&mut self) -> Option<Event> {
        let missed_event = |count| EventsMissed { count }.into();
        let unreported_count = (self.missed_count > 0).then_some(&mut self.missed_count);
        self.pending.pop_front().or_else(|| unreported_count.map(std::mem::take).map(missed_event))
    }
}

impl Shared {
    fn dispatch_pending(&self, listener: &dyn EventListener) {
        {
            let mut queue = self.queue.lock();
            if std::mem::replace(&mut queue.dispatching, true) {
                return;
            }
        }
        loop {
            let next_event = {
                let mut queue = self.queue.lock();
                let next_event = queue.pop();
                queue.dispatching = next_event.is_some();
                next_event
            };
            let Some(event) = next_event else { return };
            // The panic can be ignored: the panic hook has reported it, and no database operation
            // is in progress on this stack that it could have left incomplete.
            let _panic_result = catch_unwind(AssertUnwindSafe(|| event.deliver(listener)));
        }
    }

    /// The main loop of the dispatch thread.
    fn run(&self, listener: &dyn EventListener) {
        loop {
            {
                let mut queue = self.queue.lock();
                while queue.pending.is_empty() && queue.missed_count == 0 {
                    if queue.closing {
                        return;
                    }
                    self.event_queued.wait(&mut queue);
                }
            }
            self.dispatch_pending(listener);
        }
    }
}
