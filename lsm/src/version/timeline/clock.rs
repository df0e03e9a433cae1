//! The expiry clock, which gives entries their age.
//!
//! It follows the wall clock, but never goes backwards or stops. After the wall clock has been set
//! back, the expiry clock runs ahead of it by a constant *lead*. The manifest records that lead, so
//! the time for which a database is closed still counts.
//!
//! When the wall clock later catches up with the expiry clock, either it was corrected or that much
//! time has passed. The two cannot be told apart, and only the first is safe to assume. Entries can
//! then outlive their TTL by up to the lead.

use crate::base::clock::Clock;
use std::ops::Range;
use std::time::Duration;

/// The wall clock counts as set if it deviates from the monotonic clock by more than this.
pub(super) const STEP_MIN: Duration = Duration::from_millis(250);

/// A wall clock that is within the lead divided by this has caught up with the expiry clock.
const CORRECTION_DIVISOR: u32 = 16;

/// The values of the system's clocks at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) monotonic: Duration,
    pub(super) wall: Duration,
}

impl Sample {
    #[inline]
    pub(super) fn take(clock: &dyn Clock) -> Sample {
        Sample { monotonic: clock.now(), wall: clock.wall() }
    }
}

/// A value of the expiry clock, and how far it was ahead of the wall clock.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reading {
    /// The time since the Unix epoch.
    pub(super) time: Duration,
    pub(super) lead: Duration,
}

/// A period in terms of the system's clocks, so that testing for its end takes no lock. The default
/// is empty.
#[derive(Clone, Debug, Default)]
pub(super) struct Period {
    monotonic_end: Duration,
    /// The monotonic clock stops while the machine is suspended, so the wall clock counts too.
    wall: Range<Duration>,
}

impl Period {
    #[inline]
    pub(super) fn contains(&self, sample: Sample) -> bool {
        sample.monotonic < self.monotonic_end && self.wall.contains(&sample.wall)
    }
}

/// The state of the expiry clock. It reads no clock itself.
#[derive(Debug)]
pub(super) struct ExpiryClock {
    latest: Reading,
    /// The clock's value when it was last set, and the monotonic time at that moment.
    base: Duration,
    base_monotonic: Duration,
}

impl ExpiryClock {
    /// Continues from a reading that an earlier or another process has saved.
    pub(super) fn resume(saved: Reading, now: Sample) -> ExpiryClock {
        let mut clock =
            ExpiryClock { latest: saved, base: saved.time, base_monotonic: now.monotonic };
        clock.step(now);
        clock
    }

    pub(super) fn latest(&self) -> Reading {
        self.latest
    }

    /// Advances with the monotonic clock. Returns false if the wall clock disagrees with the
    /// result, in which case the caller must call [`ExpiryClock::step`].
    pub(super) fn advance(&mut self, now: Sample) -> bool {
        // Another thread may have set the clock since this sample was taken.
        let Some(elapsed) = now.monotonic.checked_sub(self.base_monotonic) else { return true };
        let time = self.base + elapsed;
        self.latest.time = self.latest.time.max(time);
        (now.wall + self.latest.lead).abs_diff(time) <= STEP_MIN
    }

    /// Follows a step of the wall clock, if it is forward.
    pub(super) fn step(&mut self, now: Sample) {
        let Reading { time, lead } = self.latest;
        let has_caught_up = now.wall + lead / CORRECTION_DIVISOR >= time;
        self.set(time.max(if has_caught_up { now.wall } else { now.wall + lead }), now);
    }

    /// Sets the clock to `time` if it is behind that.
    pub(super) fn raise(&mut self, time: Duration, now: Sample) {
        if time > self.latest.time {
            self.set(time, now);
        }
    }

    fn set(&mut self, time: Duration, now: Sample) {
        self.latest = Reading { time, lead: time.saturating_sub(now.wall) };
        (self.base, self.base_monotonic) = (time, now.monotonic);
    }

    /// Returns the period from now until the clock reaches `end` or the wall clock is set back.
    pub(super) fn period_until(&self, end: Duration) -> Period {
        let wall = |time: Duration| time.saturating_sub(self.latest.lead);
        Period {
            monotonic_end: self.base_monotonic + end.saturating_sub(self.base),
            wall: wall(self.latest.time).saturating_sub(STEP_MIN)..wall(end) + STEP_MIN,
        }
    }
}
