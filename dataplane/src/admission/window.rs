//! The in-flight window: an adaptive limit on the work that the node accepts at once.
//!
//! Work beyond what the node can finish soon would only wait in queues until it times out, and a
//! write that times out has an unknown outcome. The window therefore follows the measured
//! throughput: by Little's law, a window of throughput x [`TARGET_LATENCY`] keeps latency at that
//! target. While latency is lower, the same rule makes the window grow.
//!
//! Work is measured in bytes: the payload, plus [`OPERATION_BYTES`] for each operation.

use super::MEDIUM_BYTES_MAX;
use crate::base::clock::Clock;
use crate::base::semaphore::{ByteSemaphore, Permit};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use treering_replication::request::{FeedChange, FeedPage, Page, Response, VALUE_BYTES_MAX};

/// The fixed cost of an operation.
const OPERATION_BYTES: usize = 1 << 10;
const TARGET_LATENCY: Duration = Duration::from_millis(200);
/// The shortest interval over which throughput is measured.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum window. At twice the HTTP/2 window of a peer link, it keeps a link with a long round
/// trip busy.
const WINDOW_BYTES_MIN: usize = 2 << 20;

/// The expected cost of an operation.
#[derive(Clone, Copy, Debug)]
pub enum Cost {
    /// A point read with a key of this many bytes. The result size is estimated from recent reads.
    Get(usize),
    /// One page of a scan. The result size is estimated from recent pages.
    Scan,
    /// A page with a low count limit. It is far smaller than others, so it has its own estimate.
    ShortScan,
    /// A write of this many bytes.
    Write(usize),
    /// A transaction of this many bytes. The result size is estimated from recent transactions.
    Transaction(usize),
}

/// Admits operations to the replication layer.
#[derive(Debug)]
pub struct Window {
    small: Arc<ByteSemaphore>,
    /// Large operations queue separately, with their own limit of the same size, so that small ones
    /// can overtake them.
    large: Arc<ByteSemaphore>,
    bytes_max: usize,
    clock: Clock,
    /// Work completed since `interval_start`.
    completed_bytes: AtomicUsize,
    interval_start: Mutex<Duration>,
    /// Moving averages of the size of a result. They rise quickly and fall slowly.
    get_result_bytes: AtomicUsize,
    scan_result_bytes: AtomicUsize,
    short_scan_result_bytes: AtomicUsize,
    transaction_result_bytes: AtomicUsize,
}

impl Window {
    pub(super) fn new(bytes_max: usize, clock: Clock) -> Window {
        Window {
            small: ByteSemaphore::new(WINDOW_BYTES_MIN),
            large: ByteSemaphore::new(WINDOW_BYTES_MIN),
            bytes_max,
            clock,
            completed_bytes: AtomicUsize::new(0),
            interval_start: Mutex::new(clock.elapsed()),
            get_result_bytes: AtomicUsize::new(0),
            scan_result_bytes: AtomicUsize::new(0),
            short_scan_result_bytes: AtomicUsize::new(0),
            transaction_result_bytes: AtomicUsize::new(0),
        }
    }

    /// Returns the bytes in flight and the current limit of each queue. The bytes of both queues
    /// are added, so they can reach twice the limit.
    pub fn usage(&self) -> (usize, usize) {
        (self.small.used() + self.large.used(), self.small.limit())
    }

    /// Returns how many bytes of the window an operation occupies.
    pub(crate) fn bytes_of(&self, cost: Cost) -> usize {
        OPERATION_BYTES
            + match cost {
                Cost::Get(key_bytes) => key_bytes + self.get_result_bytes.load(Relaxed),
                Cost::Scan => self.scan_result_bytes.load(Relaxed),
                Cost::ShortScan => self.short_scan_result_bytes.load(Relaxed),
                Cost::Write(bytes) => bytes,
                Cost::Transaction(bytes) => bytes + self.transaction_result_bytes.load(Relaxed),
            }
    }

    /// Admits `bytes` of work if that is possible without waiting.
    pub(crate) fn try_admit(&self, bytes: usize) -> Option<Permit> {
        self.semaphore_for(bytes).try_acquire(bytes)
    }

    /// Waits until `bytes()` of work fit in the window. Cancel safe.
    pub async fn admit(&self, bytes: impl Fn() -> usize) -> Permit {
        self.resize(self.clock.elapsed());
        self.semaphore_for(bytes()).acquire_with(bytes).await
    }

    /// Releases a finished operation's permit, and updates the throughput and size estimates.
    pub fn complete(&self, cost: Cost, permit: Permit, response: &Response) {
        self.observe(cost, response);
        drop(permit);
    }

    /// Like [`Window::complete`], for a caller that releases the permit itself.
    #[inline]
    pub fn observe(&self, cost: Cost, response: &Response) {
        // Rejections are fast, but must not count as throughput.
        if !matches!(response, Response::Error(_)) {
            self.completed_bytes.fetch_add(self.bytes_of(cost), Relaxed);
        }
        let estimate = match cost {
            Cost::Get(_) => &self.get_result_bytes,
            Cost::Scan => &self.scan_result_bytes,
            Cost::ShortScan => &self.short_scan_result_bytes,
            Cost::Write(_) | Cost::Transaction(_) => return,
        };
        // Concurrent updates may overwrite each other, which an estimate tolerates.
        let old_estimate = estimate.load(Relaxed);
        let new_estimate = match response {
            Response::Read(page) => next_estimate(old_estimate, page_bytes(page)),
            Response::Feed(page) => next_estimate(old_estimate, feed_bytes(page)),
            // The results in flight did not fit the replication layer's budget.
            Response::Error(error) if error.is_from_load() => {
                (2 * old_estimate + 1).min(VALUE_BYTES_MAX)
            }
            _ => old_estimate,
        };
        estimate.store(new_estimate, Relaxed);
    }

    /// Like [`Window::complete`], for a transaction. `result_bytes` is `None` if it was refused.
    pub(crate) fn complete_transaction(
        &self,
        cost: Cost,
        permit: Permit,
        result_bytes: Option<usize>,
    ) {
        if let Some(bytes) = result_bytes {
            self.completed_bytes.fetch_add(self.bytes_of(cost), Relaxed);
            let estimate = &self.transaction_result_bytes;
            estimate.store(next_estimate(estimate.load(Relaxed), bytes), Relaxed);
        }
        drop(permit);
    }

    fn semaphore_for(&self, bytes: usize) -> &Arc<ByteSemaphore> {
        if bytes <= MEDIUM_BYTES_MAX { &self.small } else { &self.large }
    }

    fn resize(&self, now: Duration) {
        let mut start = self.interval_start.lock();
        let elapsed = now.saturating_sub(*start);
        if elapsed < SAMPLE_INTERVAL {
            return;
        }
        *start = now;
        let completed_bytes = self.completed_bytes.swap(0, Relaxed) as f64;
        let ideal_bytes = (completed_bytes * TARGET_LATENCY.div_duration_f64(elapsed)) as usize;
        let limit =
            self.small.limit().midpoint(ideal_bytes).clamp(WINDOW_BYTES_MIN, self.bytes_max);
        self.small.set_limit(limit);
        self.large.set_limit(limit);
    }
}

/// Returns a moving average after a result of `bytes`.
fn next_estimate(estimate: usize, bytes: usize) -> usize {
    match bytes > estimate {
        true => estimate.midpoint(bytes),
        false => estimate - (estimate - bytes).div_ceil(8),
    }
}

/// Returns the size of the keys and values of a page.
pub(crate) fn page_bytes(page: &Page) -> usize {
    let entries = page.entries.iter().map(|entry| {
        entry.key.stored().len()
            + entry.values.iter().map(|sibling| sibling.value.len()).sum::<usize>()
    });
    entries.sum()
}

/// Returns the size of the keys, the values and the old values of a page of changes.
pub(crate) fn feed_bytes(page: &FeedPage) -> usize {
    let changes = page.changes.iter().map(|FeedChange { change, old, .. }| {
        let values = old.iter().flatten().map(|old| &old.value).chain(&change.value);
        change.key.stored().len() + values.map(|value| value.len()).sum::<usize>()
    });
    changes.sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_replication::request::{RequestError, WriteReceipt};

    #[test]
    fn window_follows_throughput_and_ignores_rejections() {
        let window = Window::new(64 << 20, Clock::start());
        let mut now = Duration::from_secs(1);
        let mut limit_mib_after = |bytes_per_second: usize, response: Response| {
            for _ in 0..30 {
                let cost = Cost::Write(bytes_per_second / 10 - OPERATION_BYTES);
                window.complete(cost, window.small.force_acquire(0), &response);
                now += SAMPLE_INTERVAL;
                window.resize(now);
            }
            window.usage().1.div_ceil(1 << 20)
        };
        let written = || Response::Written(WriteReceipt::default());
        assert_eq!(limit_mib_after(100 << 20, written()), 20);
        assert_eq!(limit_mib_after(1000 << 20, written()), 64);
        let rejected = Response::Error(RequestError::Overloaded { retry_after_ms: 1 });
        assert_eq!(limit_mib_after(1000 << 20, rejected), 2);
    }

    #[test]
    fn only_rejections_from_load_raise_the_size_of_reads() {
        let window = Window::new(64 << 20, Clock::start());
        let bytes_after = |retry_after_ms| {
            let rejected = Response::Error(RequestError::Overloaded { retry_after_ms });
            window.observe(Cost::Scan, &rejected);
            window.bytes_of(Cost::Scan)
        };
        let first = window.bytes_of(Cost::Scan);
        assert_eq!([1, 10].map(bytes_after), [first; 2]);
        assert!(bytes_after(50) > first);
    }
}
