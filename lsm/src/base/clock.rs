//! The clock abstraction. The storage engine reads time only through [`Clock`], so tests can
//! control it.

use std::fmt::Debug;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// A source of monotonic time, wall-clock time and CPU time that can also sleep.
pub trait Clock: Send + Sync + Debug {
    /// Returns the time since an arbitrary fixed point. The result never decreases.
    fn now(&self) -> Duration;
    /// Returns the wall-clock time since the Unix epoch, which may jump in either direction. It is
    /// used only for times that must survive a restart. The default implementation returns
    /// [`now`](Clock::now).
    fn wall(&self) -> Duration {
        self.now()
    }
    /// Blocks the calling thread for approximately `duration`.
    fn sleep(&self, duration: Duration);
    /// Returns the CPU time used by the calling thread. It is used only for statistics. The default
    /// implementation returns zero.
    fn thread_cpu(&self) -> Duration {
        Duration::ZERO
    }
    /// Returns the CPU time used by all threads of the process. Background jobs are throttled based
    /// on it. The default implementation returns zero, which disables that throttling.
    fn process_cpu(&self) -> Duration {
        Duration::ZERO
    }
}

/// A [`Clock`] backed by the operating system's clocks.
#[derive(Debug)]
pub struct SystemClock {
    start: Instant,
}

impl SystemClock {
    /// Creates a clock whose monotonic time starts at zero.
    #[allow(clippy::disallowed_methods, reason = "only `SystemClock` may use real time")]
    pub fn new() -> SystemClock {
        SystemClock { start: Instant::now() }
    }
}

impl Default for SystemClock {
    fn default() -> Self {
        SystemClock::new()
    }
}

impl Clock for SystemClock {
    fn now(&self) -> Duration {
        self.start.elapsed()
    }

    #[allow(clippy::disallowed_methods, reason = "only `SystemClock` may use real time")]
    fn wall(&self) -> Duration {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
    }

    #[allow(clippy::disallowed_methods, reason = "only `SystemClock` may use real time")]
    fn sleep(&self, duration: Duration) {
        std::thread::sleep(duration);
    }

    fn thread_cpu(&self) -> Duration {
        cpu_time(libc::CLOCK_THREAD_CPUTIME_ID)
    }

    fn process_cpu(&self) -> Duration {
        cpu_time(libc::CLOCK_PROCESS_CPUTIME_ID)
    }
}

/// Reads one of the system's CPU-time clocks. Returns zero if the call fails.
fn cpu_time(clock: libc::clockid_t) -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a valid `timespec`, and the call writes to no other memory.
    let failed = unsafe { libc::clock_gettime(clock, &mut time) } != 0;
    if failed {
        return Duration::ZERO;
    }
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs() as u32)
}

/// A deterministic [`Clock`] for tests. Each call to `now` advances it by 1 microsecond, and
/// `sleep` advances it by the given duration without blocking.
#[derive(Debug, Default)]
pub struct ManualClock {
    nanos: AtomicU64,
}

impl Clock for ManualClock {
    fn now(&self) -> Duration {
        Duration::from_nanos(self.nanos.fetch_add(1_000, Ordering::Relaxed))
    }

    fn sleep(&self, duration: Duration) {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        self.nanos.fetch_add(nanos, Ordering::Relaxed);
    }
}
