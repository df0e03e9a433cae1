//! A channel that carries one value from a thread of the database to a future.

use crate::base::error::{Error, Result};
use crate::base::process::ProcessLocal;
use crate::base::sync::Mutex;
use std::sync::Arc;
use std::task::{Poll, Waker};

struct Slot<T> {
    value: Option<Result<T>>,
    waker: Option<Waker>,
}

/// The sending half. Dropping it without a value sends [`Error::Closed`], so a future never waits
/// forever.
pub(crate) struct Sender<T> {
    /// `None` once a value has been sent.
    slot: Option<Arc<Mutex<Slot<T>>>>,
}

/// The receiving half.
pub(crate) struct Receiver<T> {
    slot: ProcessLocal<Arc<Mutex<Slot<T>>>>,
}

/// Creates a channel.
pub(crate) fn channel<T>() -> (Sender<T>, Receiver<T>) {
    let slot = Arc::new(Mutex::new(Slot { value: None, waker: None }));
    (Sender { slot: Some(Arc::clone(&slot)) }, Receiver { slot: ProcessLocal::new(slot) })
}

impl<T> Sender<T> {
    /// Stores `value` and wakes the future. The caller must hold no lock, because a waker can run
    /// arbitrary code.
    pub(crate) fn send(mut self, value: T) {
        self.complete(Ok(value));
    }

    fn complete(&mut self, value: Result<T>) {
        let Some(slot) = self.slot.take() else { return };
        let waker = {
            let mut slot = slot.lock();
            slot.value = Some(value);
            slot.waker.take()
        };
        waker.into_iter().for_each(Waker::wake);
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.complete(Err(Error::Closed));
    }
}

impl<T> Receiver<T> {
    /// Takes the value, or registers `waker`. Fails in a forked child, which has no sender.
    pub(crate) fn poll(&self, waker: &Waker) -> Poll<Result<T>> {
        self.slot.process().check()?;
        let mut slot = self.slot.lock();
        if let Some(value) = slot.value.take() {
            return Poll::Ready(value);
        }
        match &mut slot.waker {
            Some(registered) => registered.clone_from(waker),
            empty => *empty = Some(waker.clone()),
        }
        Poll::Pending
    }
}
