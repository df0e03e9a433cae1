//! A minimal executor that runs a fixed number of futures concurrently on the calling thread.
//!
//! Each future occupies a slot, and its waker queues that slot as ready. The thread sleeps while no
//! slot is ready.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

/// The slots whose futures are ready to be polled.
#[derive(Debug, Default)]
struct ReadyQueue {
    slots: Mutex<VecDeque<usize>>,
    not_empty: Condvar,
}

struct SlotWaker {
    slot: usize,
    ready: Arc<ReadyQueue>,
}

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        let mut slots = self.ready.slots.lock().unwrap_or_else(PoisonError::into_inner);
        slots.push_back(self.slot);
        if slots.len() == 1 {
            self.ready.not_empty.notify_one();
        }
    }
}

/// Keeps `count` futures from `next` in flight until it returns `None`, and passes each output to
/// `done`.
pub(crate) fn run_concurrently<F: Future>(
    count: usize,
    mut next: impl FnMut() -> Option<F>,
    mut done: impl FnMut(F::Output),
) {
    let ready = Arc::new(ReadyQueue::default());
    let wakers: Vec<Waker> = (0..count)
        .map(|slot| Waker::from(Arc::new(SlotWaker { slot, ready: Arc::clone(&ready) })))
        .collect();
    let mut futures: Vec<Option<Pin<Box<F>>>> = (0..count).map(|_| None).collect();
    let mut running = 0;
    let mut work: VecDeque<usize> = (0..count).collect();
    loop {
        while let Some(slot) = work.pop_front() {
            // When a future completes, refill its slot immediately.
            loop {
                if futures[slot].is_none() {
                    let Some(future) = next() else { break };
                    futures[slot] = Some(Box::pin(future));
                    running += 1;
                }
                let Some(future) = &mut futures[slot] else { break };
                match future.as_mut().poll(&mut Context::from_waker(&wakers[slot])) {
                    Poll::Ready(output) => {
                        futures[slot] = None;
                        running -= 1;
                        done(output);
                    }
                    Poll::Pending => break,
                }
            }
        }
        if running == 0 {
            return;
        }
        let mut slots = ready.slots.lock().unwrap_or_else(PoisonError::into_inner);
        while slots.is_empty() {
            slots = ready.not_empty.wait(slots).unwrap_or_else(PoisonError::into_inner);
        }
        std::mem::swap(&mut *slots, &mut work);
    }
}
