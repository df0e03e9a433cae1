//! The replicated state of a tablet's change stream, which determines the changes that it retains.
//!
//! Changes are deleted in *segments*, so that a tablet needs few range deletes and no reads.

use crate::base::ids::Epoch;
use crate::cluster::ChangeRetention;
use crate::request::{ChangeHold, Version};
use serde::{Deserialize, Serialize};

/// A segment ends at this fraction of the retained time or size.
const SEGMENT_DIVISOR: u64 = 16;
/// Changes are deleted this fraction of the time or size after new consumers stop getting them.
/// Otherwise a consumer that starts at the oldest change would race with its deletion.
const GRACE_DIVISOR: u64 = 8;
const SEGMENT_COUNT_MAX: usize = 64;
const HOLD_COUNT_MAX: usize = 16;
/// The size and the time that are divided into segments while only holds retain changes.
const HOLD_ONLY_BYTES: u64 = 16 << 20;
const HOLD_ONLY_MS: u64 = 3_600_000;

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
struct Segment {
    end: Version,
    start_ms: u64,
    end_ms: u64,
    bytes: u64,
}

fn total_bytes<'a>(segments: impl Iterator<Item = &'a Segment>) -> u64 {
    segments.fold(0, |total, it| total.saturating_add(it.bytes))
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
struct Hold {
    id: u64,
    since: Version,
    until_ms: u64,
}

/// This is a stored format.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(crate) struct Stream {
    /// The keyspace's settings in `epoch`, with this tablet's share of the size.
    retention: Option<ChangeRetention>,
    epoch: Epoch,
    holds: Vec<Hold>,
    /// All changes after this position are stored. `None` while the stream is off.
    pub(crate) since: Option<Version>,
    segments: Vec<Segment>,
    /// The changes up to this position precede `retention`, which does not apply to them.
    held_until: Version,
}

impl Stream {
    pub(crate) fn has_old_values(&self) -> bool {
        self.retention.is_some_and(|it| it.has_old_values)
    }

    pub(crate) fn has_only_holds(&self) -> bool {
        self.retention.is_none() && self.since.is_some()
    }

    /// Returns the position after which a replica must keep its log, because it may have links.
    pub(crate) fn log_needed_after(&self) -> Option<Version> {
        self.since.filter(|since| self.retention.is_none() || *since < self.held_until)
    }

    pub(crate) fn byte_count(&self) -> u64 {
        total_bytes(self.segments.iter())
    }

    /// Returns the size at which a segment ends.
    pub(crate) fn segment_bytes(&self) -> u64 {
        self.retention.map_or(HOLD_ONLY_BYTES, |it| it.bytes_max) / SEGMENT_DIVISOR
    }

    /// Adopts the settings of `epoch`, unless those of a later one are in effect. All changes must
    /// have been appended.
    pub(crate) fn configure(&mut self, retention: Option<ChangeRetention>, epoch: Epoch) {
        if retention != self.retention && epoch > self.epoch {
            if let Some(last) = self.segments.last().filter(|_| self.retention.is_none()) {
                self.held_until = last.end;
            }
            (self.retention, self.epoch) = (retention, epoch);
        }
    }

    /// Starts, extends or releases a hold. Returns false if there are too many.
    pub(crate) fn hold(&mut self, hold: ChangeHold, latest: Version, now_ms: u64) -> bool {
        let (id, until_ms) = (hold.id, now_ms + u64::from(hold.ttl_ms));
        let has_room = self.holds.len() < HOLD_COUNT_MAX;
        match self.holds.iter_mut().find(|it| it.id == id) {
            Some(known) => {
                known.until_ms = until_ms;
                known.since = known.since.max(hold.released.min(latest));
            }
            None if hold.ttl_ms == 0 => {}
            None if has_room => self.holds.push(Hold { id, since: latest, until_ms }),
            None => return false,
        }
        true
    }

    /// Like [`Stream::hold`], on behalf of only some keys. The others may still need the hold, so
    /// it neither advances nor gets shorter.
    pub(crate) fn hold_part(&mut self, hold: ChangeHold, latest: Version, now_ms: u64) -> bool {
        let Some(known) = self.holds.iter_mut().find(|it| it.id == hold.id) else {
            return self.hold(hold, latest, now_ms);
        };
        known.until_ms = known.until_ms.max(now_ms + u64::from(hold.ttl_ms));
        true
    }

    /// Halves the sizes and their limit, so that each half of a split tablet retains the same.
    pub(crate) fn halve(&mut self) {
        self.retention.iter_mut().for_each(|retention| retention.bytes_max /= 2);
        self.segments.iter_mut().for_each(|segment| segment.bytes /= 2);
    }

    /// Returns the size of the expired segments that start within a hold.
    pub(crate) fn held_bytes(&self, id: u64, now_ms: u64) -> u64 {
        let Some(hold) = self.holds.iter().find(|it| it.id == id) else { return 0 };
        let pairs = self.expired(now_ms).windows(2);
        total_bytes(pairs.filter(|pair| pair[0].end >= hold.since).map(|pair| &pair[1]))
    }

    /// Ends the holds that retain `bytes_max` or more.
    pub(crate) fn limit_holds(&mut self, bytes_max: u64, now_ms: u64) {
        let mut holds = std::mem::take(&mut self.holds);
        holds.retain(|hold| {
            let held = self.expired(now_ms).iter().filter(|it| it.end > hold.since);
            total_bytes(held) < bytes_max
        });
        self.holds = holds;
    }

    /// Records that the changes since the last call end at `latest` and `end_ms`, and take `bytes`.
    pub(crate) fn append(&mut self, latest: Version, bytes: u64, end_ms: u64) {
        let end = self.segments.last().map(|it| it.end).or(self.since);
        if end.is_none_or(|end| end >= latest && bytes == 0) {
            return;
        }
        let span_ms = self.retention.map_or(HOLD_ONLY_MS, |it| it.keep_ms) / SEGMENT_DIVISOR;
        let bytes_max = self.segment_bytes();
        let is_open =
            |it: &Segment| it.bytes < bytes_max && end_ms.saturating_sub(it.start_ms) < span_ms;
        let open = self.segments.pop_if(|last| is_open(last) && last.end > self.held_until);
        let (start_ms, earlier_bytes) = open.map_or((end_ms, 0), |it| (it.start_ms, it.bytes));
        let bytes = bytes.saturating_add(earlier_bytes);
        self.segments.push(Segment { end: latest, start_ms, end_ms, bytes });
        if self.segments.len() > SEGMENT_COUNT_MAX {
            self.merge_old_segments();
        }
    }

    /// Joins 2 segments that the same holds retain. Recent ones stay small, so that the end of a
    /// hold does not delete them. The others grow evenly, so that a hold that advances frees them.
    fn merge_old_segments(&mut self) {
        let is_joinable = |pair: &[Segment]| {
            let mut bounds = self.holds.iter().map(|hold| hold.since).chain([self.held_until]);
            bounds.all(|bound| !(pair[0].end..pair[1].end).contains(&bound))
        };
        let pairs = self.segments[..SEGMENT_COUNT_MAX / 2].windows(2).enumerate();
        let smallest =
            pairs.filter(|it| is_joinable(it.1)).min_by_key(|it| total_bytes(it.1.iter()));
        let index = smallest.map_or(0, |(index, _)| index);
        let (first, second) = (self.segments.remove(index), &mut self.segments[index]);
        (second.start_ms, second.bytes) =
            (first.start_ms, first.bytes.saturating_add(second.bytes));
    }

    /// Returns the first segments, which are older than `keep_ms` or exceed `bytes_max`. The last
    /// one may have any size, so that a large write reaches the consumers that keep up.
    fn excess(&self, now_ms: u64, keep_ms: u64, bytes_max: u64) -> &[Segment] {
        let mut total = self.byte_count();
        let excess = self.segments.iter().take_while(|segment| {
            let is_too_large = total > bytes_max && total > segment.bytes;
            total = total.saturating_sub(segment.bytes);
            is_too_large
                || segment.end <= self.held_until
                || now_ms.saturating_sub(segment.end_ms) >= keep_ms
        });
        &self.segments[..excess.count()]
    }

    /// Returns the segments that only a hold can retain.
    fn expired(&self, now_ms: u64) -> &[Segment] {
        let (keep_ms, bytes_max) = self.retention.map_or((0, 0), |it| (it.keep_ms, it.bytes_max));
        self.excess(now_ms, keep_ms.saturating_add(keep_ms / GRACE_DIVISOR), bytes_max)
    }

    /// Turns the stream on or off, and drops its old segments. Returns the position up to which
    /// the stored changes must be deleted, if any.
    pub(crate) fn trim(&mut self, latest: Version, now_ms: u64) -> Option<Version> {
        self.holds.retain(|hold| now_ms < hold.until_ms);
        if self.retention.is_none() && self.holds.is_empty() {
            self.segments = Vec::new();
            return self.since.take().map(|_| latest);
        }
        self.since.get_or_insert(latest);
        let is_free = |it: &&Segment| self.holds.iter().all(|hold| it.end <= hold.since);
        let count = self.expired(now_ms).iter().take_while(is_free).count();
        self.since = Some(self.segments.drain(..count).next_back()?.end);
        self.since
    }

    /// Returns the position after which a new consumer should start.
    pub(crate) fn oldest(&self, now_ms: u64) -> Option<Version> {
        let excess = self.retention.and_then(|ChangeRetention { keep_ms, bytes_max, .. }| {
            self.excess(now_ms, keep_ms, bytes_max - bytes_max / GRACE_DIVISOR).last()
        });
        excess.map(|segment| segment.end).or(self.since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hold_advances_but_never_returns_or_passes_the_present() {
        let (mut stream, bytes) = (Stream::default(), HOLD_ONLY_BYTES / SEGMENT_DIVISOR);
        stream.hold(ChangeHold::new(1, 10), Version(0), 0);
        stream.trim(Version(0), 0);
        (1..=9).for_each(|step| stream.append(Version(10 * step), bytes, 0));
        for (released, since, held_count) in [(35, 30, 5), (5, 30, 5), (999, 90, 0)] {
            let hold = ChangeHold { released: Version(released), ..ChangeHold::new(1, 10) };
            stream.hold(hold, Version(90), 0);
            stream.trim(Version(90), 0);
            assert_eq!(stream.since, Some(Version(since)));
            assert_eq!(stream.held_bytes(1, 0), held_count * bytes);
        }
        stream.append(Version(100), bytes, 0);
        assert_eq!(stream.trim(Version(100), 0), None);
    }

    #[test]
    fn hold_of_many_segments_is_measured_and_freed() {
        let (mut stream, bytes) = (Stream::default(), HOLD_ONLY_BYTES / SEGMENT_DIVISOR);
        stream.hold(ChangeHold::new(1, 10), Version(0), 0);
        stream.trim(Version(0), 0);
        for start in (0..10_000).step_by(1000) {
            (1..=1000).for_each(|step| stream.append(Version(start + step), bytes, 0));
            let hold = ChangeHold { released: Version(start), ..ChangeHold::new(1, 10) };
            stream.hold(hold, Version(start + 1000), 0);
            stream.trim(Version(start + 1000), 0);
            assert!((850..=1000).contains(&(stream.held_bytes(1, 0) / bytes)), "{start}");
            assert!((1000..=1150).contains(&(stream.byte_count() / bytes)), "{start}");
        }
    }

    #[test]
    fn retention_that_starts_during_a_hold_does_not_keep_the_log() {
        let mut stream = Stream::default();
        stream.hold(ChangeHold::new(1, 10), Version(1), 0);
        stream.trim(Version(1), 0);
        stream.append(Version(2), 100, 0);
        stream.configure(Some(ChangeRetention::new(60_000)), Epoch(1));
        stream.append(Version(3), 100, 0);
        assert_eq!(stream.trim(Version(3), 0), None);
        assert_eq!(stream.log_needed_after(), Some(Version(1)));
        assert_eq!(stream.oldest(0), Some(Version(2)));
        assert_eq!(stream.trim(Version(3), 10), Some(Version(2)));
        assert_eq!((stream.log_needed_after(), stream.byte_count()), (None, 100));
    }

    #[test]
    fn end_of_a_long_hold_keeps_what_others_retain() {
        let mut stream = Stream::default();
        let retention = ChangeRetention { bytes_max: 1600, ..ChangeRetention::new(60_000) };
        stream.configure(Some(retention), Epoch(1));
        stream.trim(Version(0), 0);
        for (id, start) in [(1, 0), (2, 500)] {
            assert!(stream.hold(ChangeHold::new(id, 10 * id as u32), Version(start), 0));
            (1..=500).for_each(|step| stream.append(Version(start + step), 100, 0));
        }
        assert_eq!((stream.segments.len(), stream.byte_count()), (SEGMENT_COUNT_MAX, 100_000));
        let trimmed = [0, 10, 20].map(|now_ms| stream.trim(Version(1000), now_ms));
        assert_eq!(trimmed, [None, Some(Version(500)), Some(Version(984))]);
    }
}
