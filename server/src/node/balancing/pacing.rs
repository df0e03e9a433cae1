//! Spaces periodic measurements by their cost.

use std::time::Duration;

pub(super) const PAUSE_MIN: Duration = Duration::from_secs(10);
/// Applies after a stall of the disk or of a peer.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Returns the pause after a measurement: `idle_factor` times its `duration`, within the bounds.
pub(super) fn pause_after(duration: Duration, idle_factor: u32) -> Duration {
    (duration * idle_factor).clamp(PAUSE_MIN, PAUSE_MAX)
}
