//! Decides which versions of each key a flush or compaction keeps. This corresponds to the rules of
//! RocksDB's `CompactionIterator`.
//!
//! Live snapshots divide the sequence numbers into *stripes*, numbered from 0 for the oldest.
//! Readers can see only the newest version of a key in each stripe, so the older ones are dropped.
//! So is a version covered by a newer range tombstone in the same stripe. A tombstone is dropped if
//! it is visible to every reader and no older version of its key exists in a deeper level.
//!
//! Invariants:
//! 1. The job does not change the newest visible version of any key, either at the given snapshots
//!    or for any later reader.
//! 2. The caller passes the entries in key order, with the newest version of each key first.

use crate::base::key::{Kind, SEQUENCE_MAX, SequenceNumber, Tag};
use crate::base::planted::{Bug, planted};
use crate::base::range_tombstones::RangeTombstones;

/// The decision for one entry.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Verdict {
    /// Keep the entry unchanged.
    Keep,
    /// Keep the entry with its sequence number set to 0, which takes less space. Every reader sees
    /// the entry, and no older version exists.
    KeepZeroSequence,
    /// Drop the entry, because a newer version or range tombstone shadows it for every reader.
    DropShadowed,
    /// Drop the entry, a tombstone that every reader sees and that has no older version to shadow.
    DropTombstone,
    /// The entry is a merge operand. The outcome depends on the older entries that follow.
    Operand,
    /// The entry is the put or tombstone that the preceding operands apply to. Drop it unless the
    /// merge fails.
    MergeBase,
    /// The entry follows operands but is covered by a range tombstone. Drop it, and merge the
    /// operands without a base value.
    DropCoveredBase,
}

/// Decides which entries of a sorted run to keep.
#[derive(Debug)]
pub struct Retain {
    snapshots: Vec<SequenceNumber>,
    bottommost: bool,
    stripe: usize,
    range_tombstones: RangeTombstones,
    /// Sequence numbers of the range tombstones that cover the current key, newest first. They
    /// apply up to `covering_end` (exclusive).
    covering_sequences: Vec<SequenceNumber>,
    covering_end: Option<Vec<u8>>,
    is_covering_loaded: bool,
    /// True if the previous entry was a merge operand in the current stripe.
    in_operands: bool,
    preserves_sequences: bool,
}

impl Retain {
    /// Creates the state for one job. `snapshots` are the live snapshots, in any order.
    /// `bottommost` is true if no level below the output overlaps the job's key range.
    pub fn new(mut snapshots: Vec<SequenceNumber>, bottommost: bool) -> Retain {
        snapshots.sort_unstable();
        snapshots.dedup();
        Retain {
            snapshots,
            bottommost,
            stripe: 0,
            range_tombstones: RangeTombstones::default(),
            covering_sequences: Vec::new(),
            covering_end: None,
            is_covering_loaded: false,
            in_operands: false,
            preserves_sequences: false,
        }
    }

    /// Disables the zeroing of sequence numbers. TTL expiry needs them to determine an entry's age.
    pub fn preserve_sequences(mut self) -> Retain {
        self.preserves_sequences = true;
        self
    }

    /// Returns true if the sequence number of the current value can be set to 0.
    fn can_zero_sequence(&self) -> bool {
        // A value that is newer than a range tombstone covering its key must remain newer.
        self.bottommost
            && self.stripe == 0
            && self.covering_sequences.is_empty()
            && !self.preserves_sequences
    }

    /// Sets the range tombstones to apply. Entries that they cover are dropped.
    pub fn with_range_tombstones(mut self, range_tombstones: RangeTombstones) -> Retain {
        self.range_tombstones = range_tombstones;
        self
    }

    /// Returns the sequence number up to which all range tombstones have been applied to the
    /// output.
    ///
    /// The caller guarantees that every range tombstone up to `tombstones_known_up_to` was passed
    /// to [`Retain::with_range_tombstones`], was already applied to the input, or was discarded as
    /// unnecessary.
    ///
    /// The result can exceed the newest range tombstone that was passed in, because discarded ones
    /// count as applied. The manifest already records which ones were discarded. Recording it in
    /// the table is a second line of defence: its entries may have had their sequence numbers
    /// zeroed, and would then look older than such a range tombstone.
    ///
    /// A range tombstone that is newer than the oldest snapshot implies nothing about earlier ones,
    /// because TTL expiry can add range tombstones that are newer than some still held in a
    /// memtable.
    pub fn applied_up_to(&self, tombstones_known_up_to: SequenceNumber) -> SequenceNumber {
        let oldest_snapshot = self.snapshots.first().copied().unwrap_or(SEQUENCE_MAX);
        self.range_tombstones
            .newest_visible(oldest_snapshot)
            .max(tombstones_known_up_to)
            .min(oldest_snapshot)
    }

    /// Returns the tag to write for a value merged from operands, with the sequence number zeroed
    /// if possible.
    pub fn merged_value_tag(&self, tag: Tag) -> Tag {
        if self.can_zero_sequence() { Tag(u64::from(tag.kind_byte())) } else { tag }
    }

    /// Returns the stripe of the most recent entry.
    #[inline]
    pub fn stripe(&self) -> usize {
        self.stripe
    }

    /// Returns true if no older version of the key can exist below the output level. See
    /// [`Retain::decide`] for `may_exist_below`.
    pub fn is_absent_below(&self, may_exist_below: impl FnOnce() -> bool) -> bool {
        self.bottommost || !may_exist_below()
    }

    /// Returns true if the most recent entry is not visible to any snapshot.
    #[inline]
    pub fn is_newer_than_snapshots(&self) -> bool {
        // `planted` is always false except in mutation-testing builds.
        self.stripe == self.snapshots.len() || planted(Bug::FilterIgnoresSnapshots)
    }

    /// Returns true if there are no live snapshots.
    #[inline]
    pub fn has_no_snapshots(&self) -> bool {
        self.snapshots.is_empty()
    }

    /// Updates `covering_sequences` for `key`. Keys must be passed in ascending order.
    fn load_covering_tombstones(&mut self, key: &[u8]) {
        if self.is_covering_loaded && self.covering_end.as_ref().is_none_or(|to| key < &to[..]) {
            return;
        }
        let fragment = self.range_tombstones.fragment_at(key);
        self.covering_sequences.clear();
        self.covering_sequences.extend_from_slice(fragment.sequences);
        self.covering_end = fragment.end.map(<[u8]>::to_vec);
        self.is_covering_loaded = true;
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
        may_exist_below: impl FnOnce() -> bool,
    ) -> Verdict {
        if !self.range_tombstones.is_empty() && !same_key {
            self.load_covering_tombstones(key);
        }
        let stripe = match self.snapshots.first() {
            None => 0,
            Some(_) => self.snapshots.partition_point(|&snapshot| snapshot < tag.sequence()),
        };
        let same_key_and_stripe = same_key && stripe == self.stripe;
        if same_key_and_stripe && !self.in_operands {
            return Verdict::DropShadowed;
        }
        self.stripe = stripe;
        // A range tombstone hides the entry from all readers if it is newer and in the same stripe.
        let next_snapshot = self.snapshots.get(stripe).copied().unwrap_or(SEQUENCE_MAX);
        let next_snapshot =
            if planted(Bug::RangeDeleteIgnoresSnapshot) { SEQUENCE_MAX } else { next_snapshot };
        let hides = |&tombstone_sequence: &SequenceNumber| {
            tombstone_sequence > tag.sequence() && tombstone_sequence <= next_snapshot
        };
        let is_hidden = self.covering_sequences.iter().any(hides);
        self.in_operands = tag.kind() == Kind::Merge && !is_hidden;
        match tag.kind() {
            Kind::Merge if !is_hidden => return Verdict::Operand,
            _ if same_key_and_stripe && is_hidden => return Verdict::DropCoveredBase,
            _ if same_key_and_stripe => return Verdict::MergeBase,
            _ if is_hidden => return Verdict::DropShadowed,
            _ => {}
        }
        if stripe > 0 {
            return Verdict::Keep;
        }
        match tag.kind() {
            Kind::Delete if self.bottommost || !may_exist_below() => Verdict::DropTombstone,
            Kind::Delete if planted(Bug::TombstoneDroppedEarly) => Verdict::DropTombstone,
            Kind::Put if self.can_zero_sequence() => Verdict::KeepZeroSequence,
            Kind::Put if self.bottommost && planted(Bug::SequenceZeroedEarly) => {
                Verdict::KeepZeroSequence
            }
            _ => Verdict::Keep,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decide_all(
        snapshots: &[u64],
        bottommost: bool,
        may_exist_below: bool,
        tags: &[(u64, Kind)],
    ) -> Vec<(u64, Verdict)> {
        let mut retain = Retain::new(snapshots.to_vec(), bottommost);
        let decide = |(index, &(sequence, kind)): (usize, &(u64, Kind))| {
            (sequence, retain.decide(b"k", index > 0, Tag::new(sequence, kind), || may_exist_below))
        };
        tags.iter().enumerate().map(decide).collect()
    }

    #[test]
    fn range_tombstone_drops_entries_unless_a_snapshot_sees_them() {
        use Verdict::{DropShadowed, Keep, KeepZeroSequence};
        let decide = |snapshots: &[u64], key: &[u8], tags: &[u64]| -> Vec<Verdict> {
            let mut range_tombstones = RangeTombstones::default();
            range_tombstones.add(b"b", b"d", 6);
            let mut retain =
                Retain::new(snapshots.to_vec(), true).with_range_tombstones(range_tombstones);
            let tags = tags.iter().enumerate();
            tags.map(|(i, &s)| retain.decide(key, i > 0, Tag::new(s, Kind::Put), || false))
                .collect()
        };
        assert_eq!(decide(&[], b"a", &[5]), [KeepZeroSequence]);
        assert_eq!(decide(&[], b"b", &[5]), [DropShadowed]);
        assert_eq!(decide(&[], b"d", &[5]), [KeepZeroSequence]);
        // The entry is newer than the range tombstone, so it must keep its sequence number.
        assert_eq!(decide(&[], b"c", &[8, 5, 3]), [Keep, DropShadowed, DropShadowed]);
        // A snapshot older than the range tombstone still sees the deleted entry. A newer one does
        // not.
        assert_eq!(decide(&[5], b"c", &[8, 5, 3]), [Keep, Keep, DropShadowed]);
        assert_eq!(decide(&[6], b"c", &[8, 5, 3]), [Keep, DropShadowed, DropShadowed]);
        let mut range_tombstones = RangeTombstones::default();
        range_tombstones.add(b"b", b"d", 6);
        range_tombstones.add(b"x", b"", 9);
        for (snapshots, known_up_to, applied) in
            [(vec![], 0, 9), (vec![], 12, 12), (vec![8], 12, 8)]
        {
            let retain =
                Retain::new(snapshots, false).with_range_tombstones(range_tombstones.clone());
            assert_eq!(retain.applied_up_to(known_up_to), applied);
        }
    }

    #[test]
    fn only_newest_version_is_kept_without_snapshots() {
        use Verdict::{DropShadowed, Keep};
        let tags = [(9, Kind::Put), (5, Kind::Delete), (1, Kind::Put)];
        assert_eq!(
            decide_all(&[], false, true, &tags),
            [(9, Keep), (5, DropShadowed), (1, DropShadowed)]
        );
    }

    #[test]
    fn version_visible_to_a_snapshot_is_kept() {
        use Verdict::{DropShadowed, Keep, KeepZeroSequence};
        let tags = [(9, Kind::Put), (6, Kind::Put), (5, Kind::Put), (4, Kind::Put), (1, Kind::Put)];
        let expected =
            [(9, Keep), (6, DropShadowed), (5, Keep), (4, KeepZeroSequence), (1, DropShadowed)];
        assert_eq!(decide_all(&[4, 5], true, false, &tags), expected);
    }

    #[test]
    fn tombstone_is_kept_while_an_older_version_may_exist() {
        use Verdict::{DropShadowed, DropTombstone, Keep};
        let tags = [(7, Kind::Delete), (3, Kind::Put)];
        assert_eq!(decide_all(&[], false, true, &tags), [(7, Keep), (3, DropShadowed)]);
        assert_eq!(decide_all(&[], false, false, &tags), [(7, DropTombstone), (3, DropShadowed)]);
        assert_eq!(decide_all(&[5], false, false, &tags), [(7, Keep), (3, Keep)]);
        assert_eq!(decide_all(&[8], true, false, &tags), [(7, DropTombstone), (3, DropShadowed)]);
    }
}
