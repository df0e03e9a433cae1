//! A semaphore of bytes whose limit can change.

use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use tokio::sync::{Mutex, Notify};

/// Bounds the bytes that its [`Permit`]s hold together. Waiters are served in order.
///
/// A permit counts for at most 75% of the limit. An oversized request can therefore pass, but only
/// one at a time, and it leaves room for small requests.
#[derive(Debug)]
pub struct ByteSemaphore {
    limit: AtomicUsize,
    used: AtomicUsize,
    waiter_count: AtomicUsize,
    /// Held by the first waiter. The mutex is fair, so it is also the queue.
    queue_head: Mutex<()>,
    released: Notify,
}

/// Bytes acquired from a [`ByteSemaphore`]. They are released on drop.
#[derive(Debug)]
pub struct Permit {
    semaphore: Arc<ByteSemaphore>,
    bytes: usize,
}

/// Counts a waiter for as long as its future exists.
struct Waiter<'a>(&'a ByteSemaphore);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.waiter_count.fetch_sub(1, SeqCst);
    }
}

impl ByteSemaphore {
    pub(crate) fn new(limit: usize) -> Arc<ByteSemaphore> {
        Arc::new(ByteSemaphore {
            limit: AtomicUsize::new(limit),
            used: AtomicUsize::new(0),
            waiter_count: AtomicUsize::new(0),
            queue_head: Mutex::new(()),
            released: Notify::new(),
        })
    }

    pub(crate) fn limit(&self) -> usize {
        self.limit.load(SeqCst)
    }

    pub(crate) fn set_limit(&self, limit: usize) {
        self.limit.store(limit, SeqCst);
        self.wake();
    }

    pub fn used(&self) -> usize {
        self.used.load(SeqCst)
    }

    /// Takes `bytes` if they fit and no other task is waiting.
    pub fn try_acquire(self: &Arc<ByteSemaphore>, bytes: usize) -> Option<Permit> {
        if self.waiter_count.load(SeqCst) > 0 { None } else { self.try_take(bytes) }
    }

    /// Waits until `bytes` fit, and takes them. Cancel safe.
    pub(crate) async fn acquire(self: &Arc<ByteSemaphore>, bytes: usize) -> Permit {
        self.acquire_with(|| bytes).await
    }

    /// Like [`ByteSemaphore::acquire`], for a size that can change during the wait.
    pub(crate) async fn acquire_with(
        self: &Arc<ByteSemaphore>,
        bytes: impl Fn() -> usize,
    ) -> Permit {
        if let Some(permit) = self.try_acquire(bytes()) {
            return permit;
        }
        self.waiter_count.fetch_add(1, SeqCst);
        let _waiter = Waiter(self);
        let _queue_head = self.queue_head.lock().await;
        loop {
            if let Some(permit) = self.try_take(bytes()) {
                return permit;
            }
            // `Notify` remembers a release that happened after the attempt above.
            self.released.notified().await;
        }
    }

    /// Takes all of `bytes`, even past the limit: the memory is already in use.
    pub(crate) fn force_acquire(self: &Arc<ByteSemaphore>, bytes: usize) -> Permit {
        self.used.fetch_add(bytes, SeqCst);
        Permit { semaphore: Arc::clone(self), bytes }
    }

    fn try_take(self: &Arc<ByteSemaphore>, bytes: usize) -> Option<Permit> {
        let limit = self.limit();
        let bytes = bytes.min(limit - limit / 4);
        let add = |used: usize| Some(used + bytes).filter(|total| *total <= limit);
        self.used.fetch_update(SeqCst, SeqCst, add).ok()?;
        Some(Permit { semaphore: Arc::clone(self), bytes })
    }

    fn wake(&self) {
        if self.waiter_count.load(SeqCst) > 0 {
            self.released.notify_one();
        }
    }
}

impl Permit {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Moves up to `bytes` into a new permit.
    pub(crate) fn split(&mut self, bytes: usize) -> Permit {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Permit { semaphore: Arc::clone(&self.semaphore), bytes }
    }

    /// Takes over the bytes of another permit of the same semaphore.
    pub(crate) fn merge(&mut self, mut other: Permit) {
        debug_assert!(Arc::ptr_eq(&self.semaphore, &other.semaphore));
        self.bytes += std::mem::take(&mut other.bytes);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.semaphore.used.fetch_sub(self.bytes, SeqCst);
            self.semaphore.wake();
        }
    }
}

/// Returns `data` as a buffer that keeps `guard` alive until its last slice is dropped.
pub(crate) fn attach_guard(
    data: impl AsRef<[u8]> + Send + 'static,
    guard: impl Send + 'static,
) -> Bytes {
    struct Guarded<D, G>(D, G);

    impl<D: AsRef<[u8]>, G> AsRef<[u8]> for Guarded<D, G> {
        fn as_ref(&self) -> &[u8] {
            self.0.as_ref()
        }
    }

    Bytes::from_owner(Guarded(data, guard))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::task::{Context, Waker};

    #[test]
    fn waiters_are_not_overtaken_and_cancelled_ones_leave_no_trace() {
        let context = &mut Context::from_waker(Waker::noop());
        let semaphore = ByteSemaphore::new(100);
        let first = semaphore.try_acquire(60).unwrap();
        let mut cancelled = Box::pin(semaphore.acquire(50));
        assert!(cancelled.as_mut().poll(context).is_pending());
        let mut second = pin!(semaphore.acquire(1000));
        assert!(second.as_mut().poll(context).is_pending());
        assert!(semaphore.try_acquire(1).is_none());
        drop((cancelled, first));
        let oversized = second.poll(context);
        assert!(oversized.is_ready());
        assert!(semaphore.try_acquire(1000).is_none());
        assert!(semaphore.try_acquire(25).is_some());
    }

    #[test]
    fn buffer_holds_its_permit_until_the_last_slice_is_dropped() {
        let semaphore = ByteSemaphore::new(100);
        let slice = attach_guard(vec![0; 10], semaphore.force_acquire(10)).slice(..1);
        assert_eq!(semaphore.used(), 10);
        drop(slice);
        assert_eq!(semaphore.used(), 0);
    }
}
