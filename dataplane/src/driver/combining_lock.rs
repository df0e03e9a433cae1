//! A combining lock: the thread that holds the lock processes the queued inputs of all threads.
//!
//! A thread adds its inputs to the inbox and then tries to take the lock. If it succeeds, it
//! becomes the *combiner* and processes the inbox. If it fails, it returns, and the lock holder
//! processes its inputs. Under full load the inbox would never become empty, so a combiner stops
//! after [`COMBINE_COUNT_MAX`] inputs. It hands the remainder to the *worker*, a dedicated thread
//! that runs until the inbox is empty. While processing may block, all inputs go to the worker.
//!
//! Invariant: while the inbox is not empty, at least one of these threads will check it later:
//! 1. A thread that has enqueued inputs and has not tried to take the lock yet.
//! 2. The lock holder, which checks the inbox after unlocking.
//! 3. The worker, if it has a pending wake-up. Wake-ups are never lost.
//!
//! A thread that fails to take the lock passes the obligation from case 1 to case 2. The holder
//! cannot have made its final check yet: if it had unlocked and checked before the inputs were
//! enqueued, the inbox mutex would have made that unlock visible to the enqueuing thread.
//!
//! A thread that unlocks and then finds inputs either takes the lock again, finds it held (case 2),
//! or wakes the worker (case 3). A thread that takes the lock only to inspect the state is also in
//! case 2, so it must process the inbox afterwards.

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// The number of inputs that a combiner processes before it hands off to the worker. They take a
/// fraction of a millisecond.
pub(super) const COMBINE_COUNT_MAX: usize = 256;

/// A state `S` with an inbox of inputs `I`, which are processed by the thread that holds the lock.
pub(super) struct CombiningLock<S, I> {
    inbox: Mutex<VecDeque<I>>,
    /// The length of the inbox. It changes only under the inbox's mutex.
    inbox_len: AtomicUsize,
    /// The state, and a buffer for the batch being processed. The buffer is empty between batches.
    state: Mutex<(S, VecDeque<I>)>,
    wake_worker: Box<dyn Fn() + Send + Sync>,
    may_block: AtomicBool,
}

impl<S, I> CombiningLock<S, I> {
    /// Creates the lock. After each call of `wake_worker`, some thread must call
    /// [`CombiningLock::process_all`] at least once.
    pub(super) fn new(
        state: S,
        wake_worker: impl Fn() + Send + Sync + 'static,
    ) -> CombiningLock<S, I> {
        let (inbox, state) = (Mutex::default(), Mutex::new((state, VecDeque::new())));
        CombiningLock {
            inbox,
            inbox_len: AtomicUsize::new(0),
            state,
            wake_worker: Box::new(wake_worker),
            may_block: AtomicBool::new(false),
        }
    }

    /// Sets whether processing may block. If so, a combiner stops after its current batch.
    pub(super) fn set_may_block(&self, may_block: bool) {
        self.may_block.store(may_block, Ordering::Relaxed);
    }

    /// Adds inputs to the inbox. The caller must then call `try_process`, `hand_off` or
    /// `process_all`.
    pub(super) fn enqueue(&self, inputs: impl IntoIterator<Item = I>) {
        let mut inbox = self.inbox.lock();
        inbox.extend(inputs);
        self.inbox_len.store(inbox.len(), Ordering::Release);
    }

    /// Like `enqueue`, for one input. Returns it if the inbox already holds `count_max` inputs.
    #[inline]
    pub(super) fn try_enqueue(&self, input: I, count_max: usize) -> Result<(), I> {
        let mut inbox = self.inbox.lock();
        if inbox.len() >= count_max {
            return Err(input);
        }
        inbox.push_back(input);
        self.inbox_len.store(inbox.len(), Ordering::Release);
        Ok(())
    }

    /// Returns the number of inputs in the inbox, without taking a lock. It includes the calling
    /// thread's own inputs until a lock holder has taken them.
    pub(super) fn inbox_len(&self) -> usize {
        self.inbox_len.load(Ordering::Acquire)
    }

    /// Processes up to [`COMBINE_COUNT_MAX`] inputs and hands the remainder to the worker. Does
    /// nothing if another thread holds the lock.
    pub(super) fn try_process(&self, process: impl FnMut(&mut S, &mut VecDeque<I>)) {
        let quota = |count| match self.may_block.load(Ordering::Relaxed) {
            true => 0,
            false => COMBINE_COUNT_MAX - count,
        };
        self.process_up_to(quota, process);
    }

    /// Wakes the worker to process the inbox.
    pub(super) fn hand_off(&self) {
        (self.wake_worker)();
    }

    /// Processes inputs until the inbox is empty or another thread holds the lock.
    pub(super) fn process_all(&self, process: impl FnMut(&mut S, &mut VecDeque<I>)) {
        // Even the worker uses bounded batches, because outputs are sent between batches.
        self.process_up_to(|_| COMBINE_COUNT_MAX, process);
    }

    /// Calls `update` with the state between two batches, blocking until the lock is free.
    ///
    /// Other threads may fail to take the lock meanwhile, so the caller must then call
    /// `try_process`, `hand_off` or `process_all`.
    pub(super) fn update<T>(&self, update: impl FnOnce(&mut S) -> T) -> T {
        update(&mut self.state.lock().0)
    }

    /// Returns the state, unless another thread holds the lock. After dropping it, the caller has
    /// the same duty as after [`CombiningLock::update`].
    pub(super) fn try_lock(&self) -> Option<MappedMutexGuard<'_, S>> {
        Some(MutexGuard::map(self.state.try_lock()?, |(state, _)| state))
    }

    /// `next_quota` returns the size limit of the next batch, given the number of inputs so far.
    fn process_up_to(
        &self,
        next_quota: impl Fn(usize) -> usize,
        mut process: impl FnMut(&mut S, &mut VecDeque<I>),
    ) {
        let (mut count, mut quota) = (0, next_quota(0));
        while let Some(mut guard) = self.state.try_lock() {
            while quota > 0 && self.dequeue(quota, &mut guard.1) {
                let (state, inputs) = &mut *guard;
                count += inputs.len();
                process(state, inputs);
                quota = next_quota(count);
                debug_assert!(inputs.is_empty());
                // Yield the lock, or a thread blocked in `update` would starve under load.
                MutexGuard::bump(&mut guard);
            }
            drop(guard);
            if self.inbox.lock().is_empty() {
                return;
            }
            if quota == 0 {
                return self.hand_off();
            }
        }
    }

    /// Moves up to `count_max` inputs from the inbox to `inputs`. Returns false if there were none.
    fn dequeue(&self, count_max: usize, inputs: &mut VecDeque<I>) -> bool {
        let mut inbox = self.inbox.lock();
        match inbox.len() <= count_max {
            true => std::mem::swap(&mut *inbox, inputs),
            false => inputs.extend(inbox.drain(..count_max)),
        }
        self.inbox_len.store(inbox.len(), Ordering::Release);
        !inputs.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::mpsc::sync_channel;

    #[test]
    fn combiner_leaves_inputs_that_may_block_to_the_worker() {
        let (wake, wakeups) = sync_channel(1);
        let lock = CombiningLock::new(Vec::new(), move || _ = wake.try_send(()));
        lock.enqueue([1]);
        lock.try_process(|done, inputs| {
            done.extend(inputs.drain(..));
            lock.enqueue([2]);
            lock.set_may_block(true);
        });
        assert_eq!((lock.update(|done| done.clone()), wakeups.try_recv()), (vec![1], Ok(())));
        lock.process_all(|done, inputs| done.extend(inputs.drain(..)));
        assert_eq!(lock.update(|done| done.clone()), [1, 2]);
    }

    const THREAD_COUNT: usize = 4;
    const ROUND_COUNT: usize = 500;

    #[test]
    fn full_inbox_returns_the_input() {
        let lock = CombiningLock::new(Vec::new(), || {});
        assert_eq!([1, 2, 3].map(|input| lock.try_enqueue(input, 2)), [Ok(()), Ok(()), Err(3)]);
        lock.try_process(|processed, inputs| processed.extend(inputs.drain(..)));
        assert_eq!((lock.update(std::mem::take), lock.try_enqueue(4, 2)), (vec![1, 2], Ok(())));
    }

    /// Every input is processed exactly once, even if no other thread arrives afterwards.
    #[test]
    fn every_input_is_processed_exactly_once() {
        let (sender, wakeups) = sync_channel(1);
        let sender = Arc::new(Mutex::new(Some(sender)));
        let shared_sender = Arc::clone(&sender);
        let lock = CombiningLock::new([0_usize; 2], move || {
            // If the channel is full, the pending wake-up covers this one too.
            let _ = shared_sender
                .lock()
                .as_ref()
                .expect("the wake-up channel is still open")
                .try_send(());
        });
        let process = |counter_index: usize| {
            move |processed: &mut [usize; 2], inputs: &mut VecDeque<()>| {
                processed[counter_index] += inputs.drain(..).count();
            }
        };
        std::thread::scope(|scope| {
            let lock = &lock;
            let worker = scope.spawn(move || {
                for () in wakeups {
                    lock.process_all(process(1));
                }
            });
            let combiners: Vec<_> = (0..THREAD_COUNT)
                .map(|_| {
                    scope.spawn(|| {
                        for round in 0..ROUND_COUNT {
                            // Mix single inputs with bursts that exceed a combiner's quota.
                            let count = if round % 8 == 0 { COMBINE_COUNT_MAX + 1 } else { 1 };
                            lock.enqueue(std::iter::repeat_n((), count));
                            if round % 16 == 0 {
                                lock.update(|_| ());
                            }
                            match round % 3 {
                                0 => lock.hand_off(),
                                _ => lock.try_process(process(0)),
                            }
                        }
                    })
                })
                .collect();
            combiners.into_iter().for_each(|combiner| combiner.join().unwrap());
            // No other combiner follows, so the worker must process the remainder.
            lock.enqueue(std::iter::repeat_n((), COMBINE_COUNT_MAX + 1));
            lock.try_process(process(0));
            // Closing the channel stops the worker after it has handled all pending wake-ups. Only
            // combiners send them.
            sender.lock().take();
            worker.join().unwrap();
        });
        let [by_combiners, by_worker] = lock.update(|processed| *processed);
        let burst_count = ROUND_COUNT.div_ceil(8);
        let enqueued_count =
            THREAD_COUNT * (ROUND_COUNT - burst_count + burst_count * (COMBINE_COUNT_MAX + 1));
        assert_eq!(by_combiners + by_worker, enqueued_count + COMBINE_COUNT_MAX + 1);
        assert!(by_worker > 0, "the worker processed no inputs, so the hand-off was not tested");
        assert_eq!(lock.inbox_len(), 0);
    }

    #[test]
    fn combiner_hands_off_after_its_quota() {
        let (sender, wakeups) = sync_channel(1);
        let lock = CombiningLock::new(0, move || {
            let _ = sender.try_send(());
        });
        lock.enqueue(std::iter::repeat_n((), 3 * COMBINE_COUNT_MAX));
        // Refill the inbox, so that it never becomes empty.
        let mut process = |processed: &mut usize, inputs: &mut VecDeque<()>| {
            *processed += inputs.len();
            lock.enqueue(inputs.drain(..));
        };
        lock.try_process(&mut process);
        assert_eq!(lock.update(|processed| *processed), COMBINE_COUNT_MAX);
        assert_eq!(wakeups.try_recv(), Ok(()), "the worker was not woken");
        assert_eq!(lock.inbox_len(), 3 * COMBINE_COUNT_MAX);
    }
}
