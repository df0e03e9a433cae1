//! Hybrid logical timestamps: wall-clock time combined with a logical counter.
//!
//! A [`Timestamp`] has 48 bits of milliseconds since the Unix epoch and a 16-bit counter (Kulkarni
//! et al., "Logical Physical Clocks", OPODIS 2014). Each microsecond within the millisecond adds 64
//! to the counter.
//!
//! The timestamp of a write is the later of the coordinator's wall-clock time and the
//! [successor](Timestamp::next) of the latest timestamp that the record or the client has seen. The
//! logical state is therefore kept in records and clients, not in the node. A clock that was
//! temporarily ahead affects only the data written during that time.
//!
//! Clock skew is detected by `membership::Peers`, not here.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Width of the counter, which orders timestamps within one millisecond.
const COUNTER_BITS: u32 = 16;
/// Counter steps per microsecond. 1000 times this value must fit in the counter.
const COUNTS_PER_MICRO: u64 = 64;

/// A hybrid logical timestamp. Larger is later.
#[derive(
    Clone, Copy, Debug, Default, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize,
)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// Returns the first timestamp of the given millisecond since the Unix epoch. Saturates in the
    /// year 10889.
    #[inline]
    pub fn from_millis(millis: u64) -> Timestamp {
        Timestamp(millis.min(u64::MAX >> COUNTER_BITS) << COUNTER_BITS)
    }

    /// Returns the first timestamp of the given microsecond since the Unix epoch.
    #[inline]
    pub fn from_micros(micros: u64) -> Timestamp {
        let Timestamp(millis) = Timestamp::from_millis(micros / 1000);
        Timestamp(millis + (micros % 1000) * COUNTS_PER_MICRO)
    }

    /// Returns the next larger timestamp, saturating at the maximum.
    #[inline]
    pub fn next(self) -> Timestamp {
        Timestamp(self.0.saturating_add(1))
    }

    /// Returns the microseconds since the Unix epoch.
    #[inline]
    pub fn micros(self) -> u64 {
        let counter = self.0 & ((1 << COUNTER_BITS) - 1);
        self.millis() * 1000 + (counter / COUNTS_PER_MICRO).min(999)
    }

    /// Returns the milliseconds since the Unix epoch.
    #[inline]
    pub fn millis(self) -> u64 {
        self.0 >> COUNTER_BITS
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.millis(), self.0 & ((1 << COUNTER_BITS) - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maximum_timestamp_saturates() {
        assert_eq!(Timestamp(u64::MAX).next(), Timestamp(u64::MAX));
        assert!(Timestamp::from_millis(u64::MAX) > Timestamp::from_millis(u64::MAX >> 17));
        assert!(Timestamp::from_micros(u64::MAX) > Timestamp::from_micros(u64::MAX - 1));
    }

    #[test]
    fn microseconds_are_ordered_within_their_millisecond() {
        let times = [1999, 2000, 2001, 2999, 3000].map(Timestamp::from_micros);
        assert!(times.is_sorted() && times.map(Timestamp::millis) == [1, 2, 2, 2, 3]);
    }
}
