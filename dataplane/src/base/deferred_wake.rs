//! Delays the wake-ups of queue consumers until their producer has finished a batch.
//!
//! A consumer on another thread that is woken by the first item of a batch often runs at once, and
//! may even preempt the producer. It then sends a packet with that item alone, and the receiver
//! passes the divided batch on. Most of the cost of a request is per packet and per sync.

use futures_util::task::AtomicWaker;
use smallvec::SmallVec;
use std::cell::RefCell;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

type Consumers = SmallVec<[Arc<Consumer>; 8]>;

thread_local! {
    /// The consumers to wake when this thread's batch ends, or `None` outside of a batch.
    static DEFERRED: RefCell<Option<Consumers>> = const { RefCell::new(None) };
}

#[derive(Default)]
struct Consumer(AtomicWaker);

impl Wake for Consumer {
    fn wake(self: Arc<Self>) {
        let defer = |deferred: &RefCell<Option<Consumers>>| {
            deferred.borrow_mut().as_mut().map(|consumers| consumers.push(Arc::clone(&self)))
        };
        // The variable is unavailable while the thread exits.
        if DEFERRED.try_with(defer).ok().flatten().is_none() {
            self.0.wake();
        }
    }
}

/// The waker of a consumer whose wake-ups [`batch`] delays.
pub(crate) struct DeferrableWaker {
    consumer: Arc<Consumer>,
    waker: Waker,
}

impl DeferrableWaker {
    pub(crate) fn new() -> DeferrableWaker {
        let consumer = Arc::<Consumer>::default();
        DeferrableWaker { waker: Arc::clone(&consumer).into(), consumer }
    }

    /// Returns the context with which the task of `context` should poll its queue.
    pub(crate) fn wrap(&self, context: &Context<'_>) -> Context<'_> {
        self.consumer.0.register(context.waker());
        Context::from_waker(&self.waker)
    }
}

/// Runs `produce`, and then delivers its wake-ups. `produce` must not wait for a consumer.
pub(crate) fn batch<T>(produce: impl FnOnce() -> T) -> T {
    /// Holds the consumers of the enclosing batch.
    struct End(Option<Consumers>);

    impl Drop for End {
        fn drop(&mut self) {
            DEFERRED.replace(self.0.take()).into_iter().flatten().for_each(Wake::wake);
        }
    }

    let _end = End(DEFERRED.replace(Some(Consumers::new())));
    produce()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    #[derive(Default)]
    struct Task(AtomicUsize);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Relaxed);
        }
    }

    #[test]
    fn only_the_wake_ups_of_a_batch_wait_for_its_end() {
        let (task, deferrable) = (Arc::<Task>::default(), DeferrableWaker::new());
        let waker = Waker::from(Arc::clone(&task));
        let wake = || deferrable.wrap(&Context::from_waker(&waker)).waker().wake_by_ref();
        batch(|| {
            batch(wake);
            assert_eq!(task.0.load(Relaxed), 0);
        });
        assert_eq!(task.0.load(Relaxed), 1);
        wake();
        assert_eq!(task.0.load(Relaxed), 2);
        batch(|| {
            std::thread::scope(|scope| drop(scope.spawn(wake)));
            assert_eq!(task.0.load(Relaxed), 3);
        });
    }
}
