//! Adapters that give the `loom` and `shuttle` primitives the APIs of `parking_lot` and `arc_swap`.

#[cfg(loom)]
use loom::sync as inner;
#[cfg(shuttle)]
use shuttle::sync as inner;

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::PoisonError;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Number of times that a timed wait yields to other threads before it times out.
const TIMED_WAIT_YIELDS: usize = 6;
/// A timeout of at least this length is only a safety net against lost wakeups (the background
/// scheduler uses one). It never fires under a model checker, so a lost wakeup shows up as a
/// deadlock.
const SAFETY_NET_TIMEOUT: Duration = Duration::from_secs(3);

/// A mutex without poisoning.
#[derive(Default)]
pub struct Mutex<T> {
    inner: inner::Mutex<T>,
}

/// A reader-writer lock, modelled as an exclusive lock.
#[derive(Debug, Default)]
pub struct RwLock<T> {
    exclusive: Mutex<T>,
}

impl<T> RwLock<T> {
    /// Acquires the lock for reading.
    pub fn read(&self) -> MutexGuard<'_, T> {
        self.exclusive.lock()
    }

    /// Acquires the lock for writing.
    pub fn write(&self) -> MutexGuard<'_, T> {
        self.exclusive.lock()
    }
}

/// A guard that gives access to the value of a locked [`Mutex`].
pub struct MutexGuard<'a, T> {
    mutex: &'a Mutex<T>,
    /// `None` only while the mutex is temporarily unlocked.
    inner: Option<inner::MutexGuard<'a, T>>,
}

impl<T> Mutex<T> {
    /// Creates an unlocked mutex.
    pub fn new(value: T) -> Mutex<T> {
        Mutex { inner: inner::Mutex::new(value) }
    }

    /// Blocks until the mutex is acquired.
    pub fn lock(&self) -> MutexGuard<'_, T> {
        let inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        MutexGuard { mutex: self, inner: Some(inner) }
    }

    /// Acquires the mutex if it is unlocked.
    pub fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        let inner = self.inner.try_lock().ok()?;
        Some(MutexGuard { mutex: self, inner: Some(inner) })
    }
}

impl<T> fmt::Debug for Mutex<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Mutex")
    }
}

impl<T> MutexGuard<'_, T> {
    /// Unlocks the mutex while `work` runs.
    pub fn unlocked<R>(guard: &mut Self, work: impl FnOnce() -> R) -> R {
        guard.inner = None;
        let result = work();
        guard.inner = guard.mutex.lock().inner;
        result
    }

    /// Unlocks the mutex. Equivalent to dropping the guard, since the checker may run any waiter
    /// next.
    pub fn unlock_fair(guard: Self) {
        drop(guard);
    }
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.inner.as_ref().expect("a live guard holds its mutex")
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.inner.as_mut().expect("a live guard holds its mutex")
    }
}

impl<T: fmt::Debug> fmt::Debug for MutexGuard<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

/// A condition variable.
#[derive(Default)]
pub struct Condvar {
    inner: inner::Condvar,
    /// Number of `notify_one` and `notify_all` calls. Timed waits poll it.
    notifications: AtomicU64,
}

impl Condvar {
    /// Blocks until notified.
    pub fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        let inner = guard.inner.take().expect("a live guard holds its mutex");
        guard.inner = Some(self.inner.wait(inner).unwrap_or_else(PoisonError::into_inner));
    }

    /// Blocks until notified or timed out. Time does not pass under a model checker, so the timeout
    /// is emulated by yielding a fixed number of times.
    pub fn wait_for<T>(&self, guard: &mut MutexGuard<'_, T>, time: Duration) {
        if time >= SAFETY_NET_TIMEOUT {
            return self.wait(guard);
        }
        let seen = self.notifications.load(Ordering::Relaxed);
        for _ in 0..TIMED_WAIT_YIELDS {
            MutexGuard::unlocked(guard, super::thread::yield_now);
            if self.notifications.load(Ordering::Relaxed) != seen {
                return;
            }
        }
    }

    /// Wakes one waiter.
    pub fn notify_one(&self) {
        self.notifications.fetch_add(1, Ordering::Relaxed);
        self.inner.notify_one();
    }

    /// Wakes all waiters.
    pub fn notify_all(&self) {
        self.notifications.fetch_add(1, Ordering::Relaxed);
        self.inner.notify_all();
    }
}

impl fmt::Debug for Condvar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Condvar")
    }
}

/// An `Arc` that can be replaced atomically.
#[derive(Debug)]
pub struct ArcSwap<T> {
    current: Mutex<Arc<T>>,
    releases: Arc<super::atomic::AtomicU64>,
}

/// The guard returned by [`ArcSwap::load`].
#[derive(Debug)]
pub struct LoadGuard<T> {
    value: Arc<T>,
    releases: Arc<super::atomic::AtomicU64>,
}

impl<T> Deref for LoadGuard<T> {
    type Target = Arc<T>;

    fn deref(&self) -> &Arc<T> {
        &self.value
    }
}

/// The thread that drops the last `Arc` sees everything that other threads did before dropping
/// theirs. The checkers cannot observe `std`'s reference counts, so an instrumented counter
/// reproduces that ordering.
impl<T> Drop for LoadGuard<T> {
    fn drop(&mut self) {
        release(&self.releases);
    }
}

fn release(releases: &super::atomic::AtomicU64) {
    releases.fetch_add(1, Ordering::AcqRel);
}

impl<T> ArcSwap<T> {
    /// Creates an `ArcSwap` that holds `value`.
    pub fn from_pointee(value: T) -> ArcSwap<T> {
        ArcSwap {
            current: Mutex::new(Arc::new(value)),
            releases: Arc::new(super::atomic::AtomicU64::new(0)),
        }
    }

    /// Returns a guard for the current value.
    pub fn load(&self) -> LoadGuard<T> {
        LoadGuard { value: self.load_full(), releases: Arc::clone(&self.releases) }
    }

    /// Returns a new reference to the current value.
    pub fn load_full(&self) -> Arc<T> {
        Arc::clone(&self.current.lock())
    }

    /// Replaces the value. The old value is dropped with its last reference.
    pub fn store(&self, value: Arc<T>) {
        let old = std::mem::replace(&mut *self.current.lock(), value);
        release(&self.releases);
        drop(old);
    }
}

/// Runs a loom model exhaustively, with at most `preemptions` preemptions per execution, or
/// `LOOM_MAX_PREEMPTIONS` if that is set. No other limit applies. Prints one line per model, and a
/// summary line after the last model in the crate.
#[cfg(all(test, loom))]
pub(crate) fn check(name: &str, preemptions: usize, model: impl Fn() + Send + Sync + 'static) {
    use std::io::Write;
    use std::sync::atomic::AtomicUsize;
    /// Number of loom models in the crate.
    const MODELS: usize = 9;
    static COMPLETE: AtomicUsize = AtomicUsize::new(0);
    let runs = Arc::new(AtomicU64::new(0));
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = builder.preemption_bound.or(Some(preemptions));
    builder.max_branches = builder.max_branches.max(50_000);
    assert!(
        builder.max_permutations.is_none() && builder.max_duration.is_none(),
        "loom models must run exhaustively; unset the permutation and duration limits"
    );
    let counter = Arc::clone(&runs);
    builder.check(move || {
        counter.fetch_add(1, Ordering::Relaxed);
        model();
    });
    // Write directly to stdout to bypass the test harness's capture. The stress test runner parses
    // these lines.
    let mut out = std::io::stdout();
    let mut print =
        |line: String| out.write_all(line.as_bytes()).expect("failed to write to stdout");
    print(format!("\nloom_model={name} executions={}\n", runs.load(Ordering::Relaxed)));
    if COMPLETE.fetch_add(1, Ordering::Relaxed) + 1 == MODELS {
        print(format!("\nloom_models={MODELS} complete={MODELS}\n"));
    }
}
