//! The server's only source of time. All other modules read the time through [`Clock`].

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use treering_replication::protocol::Now;

/// A monotonic clock that starts at zero, together with the wall clock.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    origin: Instant,
}

impl Clock {
    /// Creates a clock whose monotonic time starts now.
    #[allow(
        clippy::disallowed_methods,
        reason = "this is the only module that reads the system clocks"
    )]
    pub fn start() -> Clock {
        Clock { origin: Instant::now() }
    }

    /// Returns the current monotonic and wall-clock times.
    #[allow(
        clippy::disallowed_methods,
        reason = "this is the only module that reads the system clocks"
    )]
    pub fn now(&self) -> Now {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Now { steady_us: self.steady_us(), wall_us: wall.as_micros() as u64 }
    }

    /// Like [`Clock::now`] shortly after `earlier`, but reads only the monotonic clock.
    pub(crate) fn now_after(&self, earlier: Now) -> Now {
        let steady_us = self.steady_us();
        Now { steady_us, wall_us: earlier.wall_us + (steady_us - earlier.steady_us) }
    }

    fn steady_us(&self) -> u64 {
        self.elapsed().as_micros() as u64 + 1
    }

    /// Converts a value of [`Clock::elapsed`] to a timer deadline, without reading the clock.
    pub fn at(&self, elapsed: Duration) -> tokio::time::Instant {
        (self.origin + elapsed).into()
    }

    /// Returns the monotonic time since [`Clock::start`].
    pub fn elapsed(&self) -> Duration {
        self.origin.elapsed()
    }
}
