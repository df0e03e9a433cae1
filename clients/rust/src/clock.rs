//! The client's monotonic clock.

use std::time::{Duration, Instant};

/// Measures time as a `Duration` since the client was created, which fits in an atomic integer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    start: Instant,
}

impl Clock {
    pub(crate) fn start() -> Clock {
        Clock { start: Instant::now() }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    /// Converts a value of [`Clock::elapsed`] to a timer deadline, without reading the clock.
    pub(crate) fn at(&self, elapsed: Duration) -> tokio::time::Instant {
        (self.start + elapsed).into()
    }
}
