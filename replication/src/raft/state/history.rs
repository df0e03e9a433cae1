//! Recognizes the versions that belong to another history of a tablet, so that a watch or a change
//! stream never continues from a write that is lost.
//!
//! Versions are times. A keyspace that is created again, or nodes that start from an old copy of
//! their disks, therefore lack the versions between their last write and their start.

use crate::request::Version;
use serde::{Deserialize, Serialize};

/// A recovery skips this many terms, which the lost replicas may have used.
pub(crate) const SKIPPED_TERM_COUNT: u64 = 1 << 20;
/// A recovery skips the versions of this much time, in case the lost leader's clock was ahead.
const SKIPPED_US: u64 = 1_000_000;
const UNUSED_COUNT_MAX: usize = 64;
/// No write has an earlier version, which is in the year 2001. A client passes one to mean "from
/// the first write".
const VERSION_MIN: Version = Version(1_000_000_000_000_000);

/// This is a stored format.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(crate) struct History {
    recovery_count: u64,
    /// Earlier versions precede the last recovery, or a range that `unused` has no room for.
    pub(crate) start: Version,
    /// The latest ranges of versions that were never assigned, with exclusive bounds.
    unused: Vec<(Version, Version)>,
}

impl History {
    /// Returns the next position from which a consumer can continue, unless it can from `after`.
    pub(crate) fn gap(&self, after: Version) -> Option<Version> {
        let is_inside = |it: &&(Version, Version)| it.0.max(VERSION_MIN) < after && after < it.1;
        let end = self.unused.iter().find(is_inside).map(|range| range.1);
        end.or((after < self.start).then_some(self.start))
    }

    /// Returns a version that all further ones must exceed.
    pub(crate) fn end(&self) -> Version {
        self.unused.last().map_or(self.start, |range| range.1)
    }

    /// Starts a new history if `term` follows a recovery. `latest` is at least the current time.
    pub(crate) fn note_term(&mut self, term: u64, latest: Version) {
        let recovery_count = term / SKIPPED_TERM_COUNT;
        if recovery_count != self.recovery_count {
            let start = Version(latest.max(self.end()).0.saturating_add(SKIPPED_US));
            *self = History { recovery_count, start, unused: Vec::new() };
        }
    }

    /// Records that the tablet is at `version`, and that its leader's replica started at `started`.
    pub(crate) fn note_start(&mut self, version: Version, started: Version) {
        if started > version.max(self.end()) {
            self.unused.pop_if(|range| range.0 == version);
            self.unused.push((version, started));
            if self.unused.len() > UNUSED_COUNT_MAX {
                self.start = self.unused.remove(0).1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicted_range_is_still_a_gap() {
        let at = |offset: usize| Version(VERSION_MIN.0 + offset as u64);
        let mut history = History::default();
        for index in 1..=UNUSED_COUNT_MAX + 1 {
            assert_eq!(history.gap(at(100)), None);
            history.note_start(at(index * 100), at(index * 100 + 50));
            assert_eq!(history.gap(at(125)), Some(at(150)));
        }
        assert_eq!(history.unused.len(), UNUSED_COUNT_MAX);
        let gaps = [100, 150, 200, 225].map(|offset| history.gap(at(offset)));
        assert_eq!(gaps, [Some(at(150)), None, None, Some(at(250))]);
    }
}
