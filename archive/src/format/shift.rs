//! Gives times to the versions of a raft keyspace after its clocks were ahead.
//!
//! Versions never decrease, so they stay ahead until the time catches up. Meanwhile each round
//! closes a version on a line that starts at them and rises more slowly than the time. The log
//! stores the time on that line in place of each version, so a restore needs no knowledge of it.

use serde::{Deserialize, Serialize};

/// The line rises by 1 version in this many microseconds, which suffices for 125,000 writes per
/// second in each tablet.
const SLOWDOWN: u64 = 8;

/// The start of the line. Times count microseconds.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Shift {
    pub(crate) version: u64,
    pub(crate) time: u64,
}

impl Shift {
    /// Returns true once the time has reached the start. If that was a jump, the line is ahead of
    /// all versions, and closing it would raise them.
    pub(crate) fn has_ended(&self, time: u64) -> bool {
        time >= self.version
    }
}

/// Returns the version to close at `time`. No larger one has that time or an earlier one.
pub(crate) fn version_at(shift: Option<Shift>, time: u64) -> u64 {
    shift.map_or(time, |it| it.version.saturating_add(time.saturating_sub(it.time) / SLOWDOWN))
}

/// Returns the time that the archive stores for `version`.
pub(crate) fn time_of(shift: Option<Shift>, version: u64) -> u64 {
    shift.map_or(version, |it| {
        it.time.saturating_add(version.saturating_sub(it.version).saturating_mul(SLOWDOWN))
    })
}
