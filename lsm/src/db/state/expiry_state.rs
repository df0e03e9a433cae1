//! The state that TTL expiry keeps between its runs.

use crate::base::sync::Mutex;
use crate::version::timeline::Timeline;
use std::sync::Arc;
use std::time::Duration;

/// The time of the last expiry run, and the times of the commits.
#[derive(Debug)]
pub(crate) struct ExpiryState {
    /// The monotonic time of the last run, or `None` before the first. Locked during a run.
    pub(crate) last_run: Mutex<Option<Duration>>,
    /// The version set's timeline, for use without the `versions` lock.
    pub(crate) timeline: Arc<Timeline>,
}
