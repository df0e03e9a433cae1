//! The state that TTL expiry keeps between its runs.

use crate::base::sync::Mutex;
use std::time::Duration;

/// When expiry was last looked after.
#[derive(Debug, Default)]
pub(crate) struct Expiry {
    /// By the monotonic clock; `None`: never.
    pub(crate) last: Mutex<Option<Duration>>,
    /// The time in use, and the monotonic clock then.
    pub(crate) time: Mutex<Option<(u64, Duration)>>,
}
