//! The clocks of the process. Everyone else gets the time from here.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use treering_replication::engine::Now;

/// A steady clock that began with the process, and the wall clock.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    began: Instant,
}

impl Clock {
    /// A clock that begins now.
    #[allow(clippy::disallowed_methods, reason = "the one place that reads the clocks")]
    pub fn start() -> Clock {
        Clock { began: Instant::now() }
    }

    /// The time by both clocks.
    #[allow(clippy::disallowed_methods, reason = "the one place that reads the clocks")]
    pub fn now(&self) -> Now {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Now { steady_us: self.elapsed().as_micros() as u64 + 1, wall_us: wall.as_micros() as u64 }
    }

    /// The moment at which [`Clock::elapsed`] says this, for a timer. No clock is read.
    pub fn at(&self, elapsed: Duration) -> tokio::time::Instant {
        (self.began + elapsed).into()
    }

    /// How long the process has been running.
    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }
}
