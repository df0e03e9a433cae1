//! The way of an event to the listener: raised under any lock, told under none.
//!
//! ```text
//! raise (any thread, any lock) ─► waiting, WAITING_MAX at most ─► one teller at a time ─► listener
//! ```
//!
//! The queue's lock is the last of all locks and held for a push or a pop. What events promise stands in
//! [`listener`](crate::db::observability::listener).

use crate::base::error::Result;
use crate::base::sync::{Condvar, Mutex};
use crate::db::observability::listener::{Event, EventListener, EventsMissed, Pace, WAITING_MAX};
use crate::job::pool::{Pool, Urgency};
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<Event>,
    missed: u64,
    /// Somebody tells events: whoever comes meanwhile leaves his to him.
    telling: bool,
    closing: bool,
    told: Told,
}

/// What the listener knows, so that it is told changes only.
#[derive(Debug, Default)]
pub(crate) struct Told {
    pub(crate) flushes_fail: bool,
    pub(crate) compactions_fail: bool,
    pub(crate) disk_is_full: bool,
    pub(crate) is_poisoned: bool,
    pub(crate) pace: Pace,
}

#[derive(Debug)]
struct Shared {
    queue: Mutex<Queue>,
    arrived: Condvar,
}

/// See the head of the file.
#[derive(Debug)]
pub(crate) struct Events {
    /// `None` if nobody listens; empty once the database is closed.
    listener: Option<Mutex<Option<Arc<dyn EventListener>>>>,
    is_manual: bool,
    shared: Arc<Shared>,
    thread: Pool,
}

impl Events {
    pub(crate) fn new(listener: Option<Arc<dyn EventListener>>, is_manual: bool) -> Events {
        Events {
            listener: listener.map(|listener| Mutex::new(Some(listener))),
            is_manual,
            shared: Arc::new(Shared { queue: Mutex::default(), arrived: Condvar::default() }),
            thread: Pool::default(),
        }
    }

    /// True if somebody listens: what an event holds is made for nobody else.
    #[inline]
    pub(crate) fn wanted(&self) -> bool {
        self.listener.is_some()
    }

    fn listener(&self) -> Option<Arc<dyn EventListener>> {
        self.listener.as_ref().and_then(|listener| listener.lock().clone())
    }

    /// Starts the thread that tells, if somebody listens.
    pub(crate) fn start(&self) -> Result<()> {
        let Some(listener) = self.listener() else { return Ok(()) };
        let shared = Arc::clone(&self.shared);
        self.thread.start("treering-events", Urgency::Soon, move || shared.run(&*listener))
    }

    /// Leaves an event for the listener. From any thread, under any lock.
    pub(crate) fn raise(&self, event: impl FnOnce() -> Event) {
        self.raise_if(|_| Some(event()));
    }

    /// As `raise`, if what the listener was told last calls for it.
    pub(crate) fn raise_if(&self, event: impl FnOnce(&mut Told) -> Option<Event>) {
        if !self.wanted() {
            return;
        }
        {
            let mut queue = self.shared.queue.lock();
            let Some(event) = event(&mut queue.told) else { return };
            queue.push(event);
        }
        if !self.is_manual {
            self.shared.arrived.notify_one();
        }
    }

    /// In manual mode, tells what waits. The caller holds no lock.
    pub(crate) fn tell(&self) {
        if self.is_manual
            && let Some(listener) = self.listener()
        {
            self.shared.tell(&*listener);
        }
    }

    /// Tells all that waits, and lets go of the listener. The caller holds no lock.
    pub(crate) fn close(&self) {
        self.tell();
        self.shared.queue.lock().closing = true;
        self.shared.arrived.notify_all();
        self.thread.join();
        if let Some(listener) = &self.listener {
            let gone = listener.lock().take();
            // Not under the lock: it may hold a handle of this database.
            drop(gone);
        }
    }
}

impl Queue {
    fn push(&mut self, event: Event) {
        if self.waiting.len() >= WAITING_MAX {
            self.missed += 1;
            return;
        }
        if self.missed > 0 {
            let count = std::mem::take(&mut self.missed);
            self.waiting.push_back(EventsMissed { count }.into());
        }
        self.waiting.push_back(event);
    }

    fn pop(&mut self) -> Option<Event> {
        let missed = |count| EventsMissed { count }.into();
        let left = (self.missed > 0).then_some(&mut self.missed);
        self.waiting.pop_front().or_else(|| left.map(std::mem::take).map(missed))
    }
}

impl Shared {
    fn tell(&self, listener: &dyn EventListener) {
        {
            let mut queue = self.queue.lock();
            if std::mem::replace(&mut queue.telling, true) {
                return;
            }
        }
        loop {
            let next = {
                let mut queue = self.queue.lock();
                let next = queue.pop();
                queue.telling = next.is_some();
                next
            };
            let Some(event) = next else { return };
            // The panic has printed its message, and the listener is not ours: nothing of the database can be half done.
            let _panicked = catch_unwind(AssertUnwindSafe(|| event.tell(listener)));
        }
    }

    /// The body of the thread.
    fn run(&self, listener: &dyn EventListener) {
        loop {
            {
                let mut queue = self.queue.lock();
                while queue.waiting.is_empty() && queue.missed == 0 {
                    if queue.closing {
                        return;
                    }
                    self.arrived.wait(&mut queue);
                }
            }
            self.tell(listener);
        }
    }
}
