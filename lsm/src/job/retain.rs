//! Decides which versions of each key a flush or compaction keeps. This corresponds to the rules of
//! RocksDB's `CompactionIterator`.
//!
//! Live snapshots divide the sequence numbers into *stripes*, numbered from 0 for the oldest.
//! Readers can see only the newest version of a key in each stripe, so the older ones are dropped.
//! So is a version covered by a newer range delete in the same stripe. A tombstone is dropped if it
//! is visible to every reader and no older version of its key exists in a deeper level.
//!
//! Invariants:
//! 1. The job does not change the newest visible version of any key, either at the given snapshots
//!    or for any later reader.
//! 2. The caller passes the entries in key order, with the newest version of each key first.

use crate::base::key::{Kind, SEQUENCE_MAX, SequenceNumber, Tag};
use crate::base::planted::{Bug, planted};
use crate::base::range_deletes::RangeDeletes;

/// The decision for one entry.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Verdict {
    /// Keep the entry unchanged.
    Keep,
    /// Keep the entry with its sequence number set to 0, which takes less space. Every reader sees
    /// the entry, and no older version exists.
    KeepOld,
    /// Drop the entry, because a newer version or range delete shadows it for every reader.
    DropHidden,
    /// Drop the entry, a tombstone that every reader sees and that has no older version to shadow.
    DropTombstone,
    /// The entry is a merge operand. The outcome depends on the older entries that follow.
    Operand,
    /// The entry is the put or tombstone that the preceding operands apply to. Drop it unless the
    /// merge fails.
    Base,
    /// The entry follows operands but is covered by a range delete. Drop it, and merge the operands
    /// without a base value.
    DropUnderOperands,
}

/// Decides which entries of a sorted run to keep.
#[derive(Debug)]
pub struct Retain {
    snapshots: Vec<SequenceNumber>,
    bottom: bool,
    stripe: usize,
    ranges: RangeDeletes,
    /// Sequence numbers of the range deletes that cover the current key, newest first. They apply
    /// up to `covering_end` (exclusive).
    over: Vec<SequenceNumber>,
    over_to: Option<Vec<u8>>,
    over_known: bool,
    /// True if the previous entry was a merge operand in the current stripe.
    in_operands: bool,
    keeps_numbers: bool,
}

impl Retain {
    /// Creates the state for one job. `snapshots` are the live snapshots, in any order.
    /// `bottommost` is true if no level below the output overlaps the job's key range.
    pub fn new(mut snapshots: Vec<SequenceNumber>, bottom: bool) -> Retain {
        snapshots.sort_unstable();
        snapshots.dedup();
        Retain {
            snapshots,
            bottom,
            stripe: 0,
            ranges: RangeDeletes::default(),
            over: Vec::new(),
            over_to: None,
            over_known: false,
            in_operands: false,
            keeps_numbers: false,
        }
    }

    /// Disables the zeroing of sequence numbers. TTL expiry needs them to determine an entry's age.
    pub fn keeping_numbers(mut self) -> Retain {
        self.keeps_numbers = true;
        self
    }

    /// Returns true if the sequence number of the current value can be set to 0.
    fn drops_number(&self) -> bool {
        // A value that is newer than a range delete covering its key must remain newer.
        self.bottom && self.stripe == 0 && self.over.is_empty() && !self.keeps_numbers
    }

    /// Sets the range deletes to apply. Entries that they cover are dropped.
    pub fn without(mut self, ranges: RangeDeletes) -> Retain {
        self.ranges = ranges;
        self
    }

    /// Returns the sequence number up to which all range deletes have been applied to the output.
    ///
    /// The caller guarantees that every range delete up to `known_up_to` was passed to
    /// [`Retain::with_range_deletes`], was already applied to the input, or was discarded as
    /// unnecessary.
    ///
    /// The result can exceed the newest range delete that was passed in, because discarded ones
    /// count as applied. The manifest already records which ones were discarded. Recording it in
    /// the table is a second line of defence: its entries may have had their sequence numbers
    /// zeroed, and would then look older than such a range delete.
    ///
    /// A range delete that is newer than the oldest snapshot implies nothing about earlier ones,
    /// because TTL expiry can add range deletes that are newer than some still held in a memtable.
    pub fn applied(&self, known: SequenceNumber) -> SequenceNumber {
        let oldest = self.snapshots.first().copied().unwrap_or(SEQUENCE_MAX);
        self.ranges.newest(oldest).max(known).min(oldest)
    }

    /// Returns the tag to write for a value merged from operands, with the sequence number zeroed
    /// if possible.
    pub fn tag_of_value(&self, tag: Tag) -> Tag {
        if self.drops_number() { Tag(u64::from(tag.kind_byte())) } else { tag }
    }

    /// Returns the stripe of the most recent entry.
    #[inline]
    pub fn stripe(&self) -> usize {
        self.stripe
    }

    /// Returns true if no older version of the key can exist below the output level. See
    /// [`Retain::decide`] for `may_exist_below`.
    pub fn nothing_below(&self, covers_below: impl FnOnce() -> bool) -> bool {
        self.bottom || !covers_below()
    }

    /// Returns true if the most recent entry is not visible to any snapshot.
    #[inline]
    pub fn is_unseen(&self) -> bool {
        self.stripe == self.snapshots.len() || planted(Bug::FilterIgnoresSnapshots)
    }

    /// Returns true if there are no live snapshots.
    #[inline]
    pub fn has_no_snapshots(&self) -> bool {
        self.snapshots.is_empty()
    }

    /// Updates `covering` for `key`. Keys must be passed in ascending order.
    fn look_over(&mut self, key: &[u8]) {
        if self.over_known && self.over_to.as_ref().is_none_or(|to| key < &to[..]) {
            return;
        }
        let step = self.ranges.at(key);
        self.over.clear();
        self.over.extend_from_slice(step.sequences);
        self.over_to = step.to.map(<[u8]>::to_vec);
        self.over_known = true;
    }

    /// Returns the decision for the next entry.
    ///
    /// `same_key` is true if the previous entry had the same user key. `may_exist_below` returns
    /// whether an older version of the key may exist below the output level, and is called only for
    /// tombstones.
    #[inline]
    pub fn decide(
        &mut self,
        key: &[u8],
        same_key: bool,
        tag: Tag,
        covers_below: impl FnOnce() -> bool,
    ) -> Verdict {
        if !self.ranges.is_empty() && !same_key {
            self.look_over(key);
        }
        let stripe = match self.snapshots.first() {
            None => 0,
            Some(_) => self.snapshots.partition_point(|&snapshot| snapshot < tag.sequence()),
        };
        let is_under = same_key && stripe == self.stripe;
        if is_under && !self.in_operands {
            return Verdict::DropHidden;
        }
        self.stripe = stripe;
        // A range delete hides the entry from all readers if it is newer and in the same stripe.
        let next_snapshot = self.snapshots.get(stripe).copied().unwrap_or(SEQUENCE_MAX);
        let next_snapshot =
            if planted(Bug::RangeCrossesSnapshot) { SEQUENCE_MAX } else { next_snapshot };
        let hides = |&range: &SequenceNumber| range > tag.sequence() && range <= next_snapshot;
        let is_hidden = self.over.iter().any(hides);
        self.in_operands = tag.kind() == Kind::Merge && !is_hidden;
        match tag.kind() {
            Kind::Merge if !is_hidden => return Verdict::Operand,
            _ if is_under && is_hidden => return Verdict::DropUnderOperands,
            _ if is_under => return Verdict::Base,
            _ if is_hidden => return Verdict::DropHidden,
            _ => {}
        }
        if stripe > 0 {
            return Verdict::Keep;
        }
        match tag.kind() {
            Kind::Delete if self.bottom || !covers_below() => Verdict::DropTombstone,
            Kind::Delete if planted(Bug::TombstoneDroppedEarly) => Verdict::DropTombstone,
            Kind::Put if self.drops_number() => Verdict::KeepOld,
            Kind::Put if self.bottom && planted(Bug::NumberLostUnderRange) => Verdict::KeepOld,
            _ => Verdict::Keep,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(
        snapshots: &[u64],
        bottom: bool,
        below: bool,
        tags: &[(u64, Kind)],
    ) -> Vec<(u64, Verdict)> {
        let mut retain = Retain::new(snapshots.to_vec(), bottom);
        let decide = |(index, &(sequence, kind)): (usize, &(u64, Kind))| {
            (sequence, retain.decide(b"k", index > 0, Tag::new(sequence, kind), || below))
        };
        tags.iter().enumerate().map(decide).collect()
    }

    #[test]
    fn a_range_delete_hides_what_no_snapshot_sees_past_it() {
        use Verdict::{DropHidden, Keep, KeepOld};
        let decide = |snapshots: &[u64], key: &[u8], tags: &[u64]| -> Vec<Verdict> {
            let mut ranges = RangeDeletes::default();
            ranges.add(b"b", b"d", 6);
            let mut retain = Retain::new(snapshots.to_vec(), true).without(ranges);
            let tags = tags.iter().enumerate();
            tags.map(|(i, &s)| retain.decide(key, i > 0, Tag::new(s, Kind::Put), || false))
                .collect()
        };
        assert_eq!(decide(&[], b"a", &[5]), [KeepOld]);
        assert_eq!(decide(&[], b"b", &[5]), [DropHidden]);
        assert_eq!(decide(&[], b"d", &[5]), [KeepOld]);
        // The entry is newer than the range delete, so it must keep its sequence number.
        assert_eq!(decide(&[], b"c", &[8, 5, 3]), [Keep, DropHidden, DropHidden]);
        // A snapshot older than the range delete still sees the deleted entry. A newer one does
        // not.
        assert_eq!(decide(&[5], b"c", &[8, 5, 3]), [Keep, Keep, DropHidden]);
        assert_eq!(decide(&[6], b"c", &[8, 5, 3]), [Keep, DropHidden, DropHidden]);
        let mut ranges = RangeDeletes::default();
        ranges.add(b"b", b"d", 6);
        ranges.add(b"x", b"", 9);
        assert_eq!(Retain::new(vec![], false).without(ranges.clone()).applied(0), 9);
        assert_eq!(Retain::new(vec![], false).without(ranges.clone()).applied(12), 12);
        assert_eq!(Retain::new(vec![8], false).without(ranges).applied(12), 8);
    }

    #[test]
    fn without_snapshots_only_the_newest_version_stays() {
        use Verdict::{DropHidden, Keep};
        let tags = [(9, Kind::Put), (5, Kind::Delete), (1, Kind::Put)];
        assert_eq!(run(&[], false, true, &tags), [(9, Keep), (5, DropHidden), (1, DropHidden)]);
    }

    #[test]
    fn a_version_that_a_snapshot_sees_is_never_dropped() {
        use Verdict::{DropHidden, Keep, KeepOld};
        let tags = [(9, Kind::Put), (6, Kind::Put), (5, Kind::Put), (4, Kind::Put), (1, Kind::Put)];
        let expected = [(9, Keep), (6, DropHidden), (5, Keep), (4, KeepOld), (1, DropHidden)];
        assert_eq!(run(&[4, 5], true, false, &tags), expected);
    }

    #[test]
    fn a_tombstone_stays_while_something_older_lies_below_or_a_snapshot_looks_past_it() {
        use Verdict::{DropHidden, DropTombstone, Keep};
        let tags = [(7, Kind::Delete), (3, Kind::Put)];
        assert_eq!(run(&[], false, true, &tags), [(7, Keep), (3, DropHidden)]);
        assert_eq!(run(&[], false, false, &tags), [(7, DropTombstone), (3, DropHidden)]);
        assert_eq!(run(&[5], false, false, &tags), [(7, Keep), (3, Keep)]);
        assert_eq!(run(&[8], true, false, &tags), [(7, DropTombstone), (3, DropHidden)]);
    }
}
