//! How much of the node's memory one stream may hold: requests that are in work, and answers that were not taken yet.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::{Notify, Semaphore};

/// Bytes of requests, and as many of answers.
const WINDOW_BYTES: u32 = 64 << 20;
/// What an operation counts for at least, its answer included: 4096 of them are in work at most.
pub(super) const OPERATION_BYTES_MIN: u32 = 16 << 10;
/// With less room for answers than this nothing more is asked for.
const ANSWER_BYTES_MIN: u32 = WINDOW_BYTES / 2;

/// The window of a stream.
pub(super) struct Window {
    requests: Semaphore,
    /// Bytes left for answers. Only those that are larger than [`OPERATION_BYTES_MIN`] count.
    answers: AtomicUsize,
    /// Answers were taken. A semaphore would set aside for who waits what those that come now could have.
    taken: Notify,
}

/// The part of the window that an operation holds until its answer was taken.
pub(super) struct Hold {
    window: Arc<Window>,
    request_bytes: u32,
    answer_bytes: u32,
}

fn clamp(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX).min(WINDOW_BYTES)
}

impl Window {
    pub(super) fn new() -> Arc<Window> {
        let bytes = WINDOW_BYTES as usize;
        Arc::new(Window {
            requests: Semaphore::new(bytes),
            answers: AtomicUsize::new(bytes),
            taken: Notify::new(),
        })
    }

    /// Waits until there is room for a request of so many bytes, and for its answer as far as that can be known. For one task.
    pub(super) async fn enter(self: &Arc<Window>, bytes: usize) -> Hold {
        let request_bytes = clamp(bytes).max(OPERATION_BYTES_MIN);
        // Nobody closes the semaphore.
        if let Ok(room) = self.requests.acquire_many(request_bytes).await {
            room.forget();
        }
        // What is taken between the look and the wait is remembered.
        while self.answers.load(Ordering::Acquire) < ANSWER_BYTES_MIN as usize {
            self.taken.notified().await;
        }
        Hold { window: Arc::clone(self), request_bytes, answer_bytes: 0 }
    }
}

impl Hold {
    /// Gives back what it has entered with beyond so many bytes.
    pub(super) fn shrink_to(&mut self, bytes: usize) {
        let surplus = self.request_bytes.saturating_sub(clamp(bytes));
        self.request_bytes -= surplus;
        self.window.requests.add_permits(surplus as usize);
    }

    /// True if there is room for an answer of so many bytes, however many came at once.
    pub(super) fn has_room(&mut self, bytes: usize) -> bool {
        if bytes <= OPERATION_BYTES_MIN as usize {
            return true;
        }
        let bytes = clamp(bytes);
        let take = |left: usize| left.checked_sub(bytes as usize);
        let taken = self.window.answers.fetch_update(Ordering::AcqRel, Ordering::Relaxed, take);
        if taken.is_ok() {
            self.answer_bytes += bytes;
        }
        taken.is_ok()
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.window.requests.add_permits(self.request_bytes as usize);
        if self.answer_bytes > 0 {
            self.window.answers.fetch_add(self.answer_bytes as usize, Ordering::AcqRel);
            self.window.taken.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    /// What comes without waiting.
    fn now<T>(work: impl Future<Output = T>) -> Option<T> {
        match pin!(work).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(done) => Some(done),
            Poll::Pending => None,
        }
    }

    #[test]
    fn a_stream_holds_a_bounded_number_of_bytes_and_of_operations() {
        let window = Window::new();
        let small: Vec<Hold> = std::iter::from_fn(|| now(window.enter(10))).take(5000).collect();
        assert_eq!(small.len(), 4096);
        drop(small);
        // Larger than the window: alone it goes through.
        let large = now(window.enter(usize::MAX)).unwrap();
        assert!(now(window.enter(10)).is_none());
        drop(large);
        let megabytes: Vec<Hold> =
            std::iter::from_fn(|| now(window.enter(1 << 20))).take(100).collect();
        assert_eq!(megabytes.len(), 64);
    }

    #[test]
    fn answers_that_nobody_takes_stop_the_stream_and_are_not_piled_up() {
        let window = Window::new();
        let mut holds: Vec<Hold> = (0..100).map(|_| now(window.enter(10)).unwrap()).collect();
        let kept = holds.iter_mut().filter_map(|hold| hold.has_room(1 << 20).then_some(()));
        assert_eq!(kept.count(), 64, "all came at once");
        assert!(holds[99].has_room(100), "a small answer always finds its place");
        assert!(now(window.enter(10)).is_none());
        holds.truncate(32);
        assert!(now(window.enter(10)).is_some());
    }

    #[test]
    fn who_waits_for_room_takes_none_from_answers_that_come() {
        let window = Window::new();
        let mut holds: Vec<Hold> = (0..50).map(|_| now(window.enter(10)).unwrap()).collect();
        assert!(holds[..40].iter_mut().all(|hold| hold.has_room(1 << 20)));
        let mut waiting = pin!(window.enter(10));
        let mut context = Context::from_waker(Waker::noop());
        assert!(waiting.as_mut().poll(&mut context).is_pending());
        assert!(holds[40..].iter_mut().all(|hold| hold.has_room(1 << 20)));
        holds.clear();
        assert!(waiting.as_mut().poll(&mut context).is_ready());
    }
}
