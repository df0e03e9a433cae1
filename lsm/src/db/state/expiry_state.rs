//! The state that TTL expiry keeps between its runs.

use crate::base::sync::Mutex;
use std::time::Duration;

/// The time of the last expiry run, and the clock that expiry uses.
#[derive(Debug, Default)]
pub(crate) struct ExpiryState {
    /// The monotonic time of the last run, or `None` before the first. Locked during a run.
    pub(crate) last_run: Mutex<Option<Duration>>,
    /// The reference point of the expiry clock: its value in milliseconds since the Unix epoch, and
    /// the monotonic time at that moment.
    pub(crate) clock_reference: Mutex<Option<(u64, Duration)>>,
}
