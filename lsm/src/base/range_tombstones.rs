//! Fragmented range tombstones: a map from each key to the sequence numbers of the range tombstones
//! that cover it. A range tombstone is the stored record of a range delete.
//!
//! Overlapping ranges are split at each other's bounds into disjoint *fragments*, so a lookup is a
//! single search in a sorted map:
//!
//! ```text
//!   delete a..m @5, delete f..z @9          a        f        m        z
//!                                           | 5      | 9 5    | 9      | -
//! ```
//!
//! A fragment extends from its start key to the start of the next one. A lookup also returns these
//! bounds, so a scan needs one lookup per fragment rather than one per key. RocksDB fragments the
//! range tombstones of each table in the same way, but here one map covers a whole keyspace.
//!
//! Guarantees:
//! 1. [`fragment_at`](RangeTombstones::fragment_at) returns exactly the sequence numbers of the
//!    added ranges that contain the key, newest first.
//! 2. Apart from the range tombstones that its caller discards, [`prune`](RangeTombstones::prune)
//!    does not change the result of a read at one of the given snapshots, or of a read that is
//!    newer than all ranges.
//!
//! A lookup takes O(log n) time. Adding a range visits every fragment inside it.

use crate::base::key::SequenceNumber;
use crate::base::perf;
use std::collections::BTreeMap;
use std::ops::Bound;

/// Memory overhead of a fragment, excluding its key and sequence numbers.
const FRAGMENT_OVERHEAD_BYTES: usize = 64;

const SEQUENCE_BYTES: isize = size_of::<SequenceNumber>() as isize;

/// Returns the map bounds for `start..end`, where an empty `end` is unbounded.
fn map_bounds<'a>(start: &'a [u8], end: &'a [u8]) -> (Bound<&'a [u8]>, Bound<&'a [u8]>) {
    let end_bound = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end) };
    (Bound::Included(start), end_bound)
}

/// A set of range tombstones for one keyspace, stored as disjoint fragments.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct RangeTombstones {
    /// Maps the start key of each fragment to its sequence numbers, newest first.
    fragments: BTreeMap<Vec<u8>, Vec<SequenceNumber>>,
    bytes: usize,
}

/// A key range in which every key is covered by the same range tombstones.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Fragment<'a> {
    /// Inclusive start key, or `None` if unbounded.
    pub start: Option<&'a [u8]>,
    /// Exclusive end key, or `None` if unbounded.
    pub end: Option<&'a [u8]>,
    /// Sequence numbers of the covering range tombstones, newest first.
    pub sequences: &'a [SequenceNumber],
}

impl Fragment<'_> {
    /// Returns the sequence number of the newest range tombstone visible at `snapshot`, or 0 if
    /// there is none.
    #[inline]
    pub fn newest_visible(&self, snapshot: SequenceNumber) -> SequenceNumber {
        let index = self.sequences.partition_point(|&sequence| sequence > snapshot);
        self.sequences.get(index).copied().unwrap_or(0)
    }
}

/// A single range tombstone, or a fragment of one.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RangeTombstone {
    /// Inclusive start key.
    pub start: Vec<u8>,
    /// Exclusive end key. Empty if the range is unbounded.
    pub end: Vec<u8>,
    /// Sequence number of the range tombstone.
    pub sequence: SequenceNumber,
}

impl RangeTombstones {
    /// Returns true if there are no range tombstones.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.fragments.is_empty()
    }

    /// Returns the number of fragments, which is at most twice the number of ranges.
    pub fn len(&self) -> usize {
        self.fragments.len()
    }

    /// Returns the approximate memory usage in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a range tombstone for `start..end`. An empty `end` is unbounded.
    pub fn add(&mut self, start: &[u8], end: &[u8], sequence: SequenceNumber) {
        self.add_superseding(start, end, sequence, SequenceNumber::MAX);
    }

    /// Like [`add`](Self::add), but each affected fragment keeps only the newest of its sequence
    /// numbers that are at least `supersede_from`. This keeps nested ranges from growing the lists.
    /// The caller must ensure that no snapshot lies between two such sequence numbers.
    pub fn add_superseding(
        &mut self,
        start: &[u8],
        end: &[u8],
        sequence: SequenceNumber,
        supersede_from: SequenceNumber,
    ) {
        if !end.is_empty() {
            if start >= end {
                return;
            }
            self.split_at(end);
        }
        self.split_at(start);
        let mut delta_bytes = 0;
        for (_, sequences) in self.fragments.range_mut::<[u8], _>(map_bounds(start, end)) {
            perf::count(|counts| counts.range_tombstone_steps += 1);
            let old_len = sequences.len();
            let index = sequences.partition_point(|&newer| newer > sequence);
            let is_superseded = index > 0 && sequence >= supersede_from;
            if sequences.get(index) != Some(&sequence) && !is_superseded {
                let superseded_end =
                    index + sequences[index..].partition_point(|&older| older >= supersede_from);
                sequences.splice(index..superseded_end, [sequence]);
            }
            delta_bytes += (sequences.len() as isize - old_len as isize) * SEQUENCE_BYTES;
        }
        self.bytes = self.bytes.saturating_add_signed(delta_bytes);
        if supersede_from < sequence {
            self.coalesce(start, end);
        }
    }

    /// Removes the range tombstones with sequence numbers up to and including `sequence` from the
    /// keys in `start..end`. An empty `end` is unbounded.
    pub fn remove_up_to(&mut self, start: &[u8], end: &[u8], sequence: SequenceNumber) {
        if self.fragments.is_empty() || (!end.is_empty() && start >= end) {
            return;
        }
        if !end.is_empty() {
            self.split_at(end);
        }
        self.split_at(start);
        let mut freed_bytes = 0;
        for (_, sequences) in self.fragments.range_mut::<[u8], _>(map_bounds(start, end)) {
            let keep_count = sequences.partition_point(|&newer| newer > sequence);
            freed_bytes += (sequences.len() - keep_count) * size_of::<SequenceNumber>();
            sequences.truncate(keep_count);
        }
        self.bytes = self.bytes.saturating_sub(freed_bytes);
        self.coalesce(start, end);
    }

    /// Merges each fragment that starts in `start..=end` into its predecessor if both have the same
    /// sequence numbers.
    fn coalesce(&mut self, start: &[u8], end: &[u8]) {
        let end_bound = if end.is_empty() { Bound::Unbounded } else { Bound::Included(end) };
        let previous = (Bound::Unbounded, Bound::Excluded(start));
        let mut previous =
            self.fragments.range::<[u8], _>(previous).next_back().map_or(&[][..], |s| &s.1[..]);
        let mut redundant_starts = Vec::new();
        for (from, sequences) in
            self.fragments.range::<[u8], _>((Bound::Included(start), end_bound))
        {
            if sequences == previous {
                redundant_starts.push(from.clone());
            }
            previous = sequences;
        }
        for from in redundant_starts {
            if let Some(sequences) = self.fragments.remove(&from) {
                let bytes = FRAGMENT_OVERHEAD_BYTES + from.len() + size_of_val(&sequences[..]);
                self.bytes = self.bytes.saturating_sub(bytes);
            }
        }
    }

    /// Ensures that a fragment starts at `key`.
    fn split_at(&mut self, key: &[u8]) {
        if self.fragments.contains_key(key) {
            return;
        }
        let sequences = self.fragment_at(key).sequences.to_vec();
        self.bytes += FRAGMENT_OVERHEAD_BYTES + key.len() + size_of_val(&sequences[..]);
        self.fragments.insert(key.to_vec(), sequences);
    }

    /// Returns the fragment that contains `key`.
    #[inline]
    pub fn fragment_at(&self, key: &[u8]) -> Fragment<'_> {
        let up_to_key = (Bound::Unbounded, Bound::Included(key));
        let after_key = (Bound::Excluded(key), Bound::Unbounded);
        let fragment = self.fragments.range::<[u8], _>(up_to_key).next_back();
        let next = self.fragments.range::<[u8], _>(after_key).next();
        Fragment {
            start: fragment.map(|(from, _)| &from[..]),
            end: next.map(|(to, _)| &to[..]),
            sequences: fragment.map_or(&[], |(_, sequences)| sequences),
        }
    }

    /// Returns the fragments that overlap `smallest..=largest`.
    fn overlapping(&self, smallest: &[u8], largest: &[u8]) -> impl Iterator<Item = Fragment<'_>> {
        let mut fragment = Some(self.fragment_at(smallest));
        let largest = largest.to_vec();
        std::iter::from_fn(move || {
            let current = fragment?;
            fragment = current.end.filter(|&to| to <= &largest[..]).map(|to| self.fragment_at(to));
            Some(current)
        })
    }

    /// Returns the fragments that are covered by at least one range tombstone.
    pub fn fragments(&self) -> impl Iterator<Item = Fragment<'_>> {
        let ends = self.fragments.keys().skip(1).map(|key| Some(&key[..])).chain([None]);
        let fragments = self.fragments.iter().zip(ends);
        fragments
            .filter(|((_, sequences), _)| !sequences.is_empty())
            .map(|((from, sequences), end)| Fragment { start: Some(from), end, sequences })
    }

    /// Returns one [`RangeTombstone`] for each sequence number of each fragment.
    pub fn iter_tombstones(&self) -> impl Iterator<Item = RangeTombstone> {
        self.fragments().flat_map(|fragment| {
            fragment.sequences.iter().map(move |&sequence| RangeTombstone {
                start: fragment.start.unwrap_or_default().to_vec(),
                end: fragment.end.unwrap_or_default().to_vec(),
                sequence,
            })
        })
    }

    /// Returns the sequence number of the newest range tombstone visible at `snapshot` in any
    /// fragment, or 0 if there is none.
    pub fn newest_visible(&self, snapshot: SequenceNumber) -> SequenceNumber {
        self.fragments().map(|fragment| fragment.newest_visible(snapshot)).max().unwrap_or(0)
    }

    /// Returns true if any key in `smallest..=largest` is covered by a range tombstone with a
    /// sequence number greater than `newer_than`.
    pub fn has_newer_than(
        &self,
        smallest: &[u8],
        largest: &[u8],
        newer_than: SequenceNumber,
    ) -> bool {
        self.overlapping(smallest, largest)
            .any(|fragment| fragment.sequences.first().is_some_and(|&newest| newest > newer_than))
    }

    /// Returns the first key in `lower..upper` that is covered by a range tombstone with a sequence
    /// number greater than `newer_than`.
    pub fn first_covered_key(
        &self,
        lower: Option<&[u8]>,
        upper: Option<&[u8]>,
        newer_than: SequenceNumber,
    ) -> Option<Vec<u8>> {
        let lower = lower.unwrap_or_default();
        let mut fragment = self.fragment_at(lower);
        loop {
            perf::count(|counts| counts.range_tombstone_steps += 1);
            let from = fragment.start.map_or(lower, |from| from.max(lower));
            if upper.is_some_and(|upper| from >= upper) {
                return None;
            }
            if fragment.sequences.first().is_some_and(|&newest| newest > newer_than) {
                return Some(from.to_vec());
            }
            fragment = self.fragment_at(fragment.end?);
        }
    }

    /// Counts the fragments that overlap `smallest..=largest` and have a sequence number greater
    /// than `newer_than` and at most `up_to`.
    pub fn count_fragments_between(
        &self,
        smallest: &[u8],
        largest: &[u8],
        newer_than: SequenceNumber,
        up_to: SequenceNumber,
    ) -> usize {
        self.overlapping(smallest, largest)
            .filter(|fragment| fragment.newest_visible(up_to) > newer_than)
            .count()
    }

    /// Returns the oldest snapshot at which every key in `smallest..=largest` is covered by a range
    /// tombstone with a sequence number greater than `newer_than`, or `None` if there is no such
    /// snapshot.
    pub fn fully_covered_since(
        &self,
        smallest: &[u8],
        largest: &[u8],
        newer_than: SequenceNumber,
    ) -> Option<SequenceNumber> {
        let mut covered_since = 0;
        for fragment in self.overlapping(smallest, largest) {
            // The fragment is covered from its oldest qualifying range tombstone onward.
            covered_since =
                covered_since.max(fragment.sequences.iter().copied().rfind(|&s| s > newer_than)?);
        }
        Some(covered_since)
    }

    /// Removes the range tombstones that no reader needs, and coalesces neighbouring fragments that
    /// become equal. `snapshots` must be in ascending order.
    ///
    /// A sequence number is removed from a fragment if the fragment has a newer one with no
    /// snapshot in between, or if `is_needed` returns false for it.
    pub fn prune(
        &mut self,
        snapshots: &[SequenceNumber],
        mut is_needed: impl FnMut(Fragment<'_>, SequenceNumber) -> bool,
    ) {
        let snapshot_stripe = |sequence| snapshots.partition_point(|&snapshot| snapshot < sequence);
        let old = std::mem::take(self);
        let mut previous_sequences: Vec<SequenceNumber> = Vec::new();
        let ends = old.fragments.keys().skip(1).map(|key| Some(&key[..])).chain([None]);
        for ((from, sequences), end) in old.fragments.iter().zip(ends) {
            let fragment = Fragment { start: Some(from), end, sequences };
            let mut retained: Vec<SequenceNumber> = Vec::with_capacity(sequences.len());
            for &sequence in sequences {
                let is_shadowed = retained
                    .last()
                    .is_some_and(|&newer| snapshot_stripe(newer) == snapshot_stripe(sequence));
                if !is_shadowed && is_needed(fragment, sequence) {
                    retained.push(sequence);
                }
            }
            if retained != previous_sequences {
                self.bytes += FRAGMENT_OVERHEAD_BYTES + from.len() + size_of_val(&retained[..]);
                previous_sequences.clone_from(&retained);
                self.fragments.insert(from.clone(), retained);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_random::Random;

    fn key(random: &mut Random) -> Vec<u8> {
        (0..1 + random.below(3)).map(|_| b'a' + random.below(4) as u8).collect()
    }

    /// Reference implementation: returns the sequence numbers of the ranges in `added` that contain
    /// `key`, newest first.
    fn model(added: &[RangeTombstone], key: &[u8]) -> Vec<SequenceNumber> {
        let contains_key = |range: &&RangeTombstone| {
            &range.start[..] <= key && (range.end.is_empty() || key < &range.end[..])
        };
        let mut sequences: Vec<_> =
            added.iter().filter(contains_key).map(|range| range.sequence).collect();
        sequences.sort_unstable_by(|a, b| b.cmp(a));
        sequences
    }

    fn random_tombstones(random: &mut Random) -> (RangeTombstones, Vec<RangeTombstone>) {
        let (mut set, mut added) = (RangeTombstones::default(), Vec::new());
        for sequence in 1..=random.below(30) {
            let (start, end) = (key(random), key(random));
            let end = if random.one_in(8) { Vec::new() } else { end };
            set.add(&start, &end, sequence);
            if end.is_empty() || start < end {
                added.push(RangeTombstone { start, end, sequence });
            }
        }
        (set, added)
    }

    #[test]
    fn lookup_matches_added_ranges() {
        for seed in 0..300 {
            let mut random = Random::new(seed);
            let (set, added) = random_tombstones(&mut random);
            let mut rebuilt = RangeTombstones::default();
            set.iter_tombstones()
                .for_each(|range| rebuilt.add(&range.start, &range.end, range.sequence));
            for _ in 0..60 {
                let key = key(&mut random);
                let fragment = set.fragment_at(&key);
                assert_eq!(fragment.sequences, model(&added, &key), "seed {seed}");
                assert_eq!(rebuilt.fragment_at(&key).sequences, fragment.sequences);
                assert!(fragment.start.is_none_or(|from| from <= &key[..]));
                assert!(fragment.end.is_none_or(|to| to > &key[..]));
                // The result must be valid for every key in the fragment.
                let other = super::tests::key(&mut random);
                let is_inside = fragment.start.is_none_or(|from| from <= &other[..])
                    && fragment.end.is_none_or(|to| to > &other[..]);
                assert!(!is_inside || model(&added, &other) == fragment.sequences);
            }
        }
    }

    #[test]
    fn pruning_preserves_snapshot_reads() {
        for seed in 0..300 {
            let mut random = Random::new(seed);
            let (set, _) = random_tombstones(&mut random);
            let mut snapshots: Vec<_> = (0..random.below(4)).map(|_| random.below(31)).collect();
            snapshots.sort_unstable();
            snapshots.dedup();
            let mut pruned = set.clone();
            let discard_up_to = random.below(10);
            pruned.prune(&snapshots, |_, sequence| sequence > discard_up_to);
            assert!(pruned.len() <= set.len() && pruned.bytes() <= set.bytes());
            for _ in 0..60 {
                let key = key(&mut random);
                for &snapshot in snapshots.iter().chain([&SequenceNumber::MAX]) {
                    let unpruned = set.fragment_at(&key).newest_visible(snapshot);
                    let expected = if unpruned > discard_up_to { unpruned } else { 0 };
                    assert_eq!(
                        pruned.fragment_at(&key).newest_visible(snapshot),
                        expected,
                        "seed {seed}"
                    );
                }
            }
        }
    }

    #[test]
    fn superseding_and_removal_preserve_other_tombstones() {
        for seed in 0..300 {
            let mut random = Random::new(seed);
            let (mut set, mut added) = random_tombstones(&mut random);
            let supersede_from = random.below(31);
            for sequence in 31..31 + random.below(20) {
                let (start, end) = (key(&mut random), key(&mut random));
                let end = if random.one_in(8) { Vec::new() } else { end };
                // Sometimes add a range that is older than existing ones, as TTL expiry does.
                let sequence = if random.one_in(5) { sequence - 10 } else { sequence };
                set.add_superseding(&start, &end, sequence, supersede_from);
                if end.is_empty() || start < end {
                    added.push(RangeTombstone { start, end, sequence });
                }
            }
            for _ in 0..40 {
                let key = key(&mut random);
                let model_sequences = model(&added, &key);
                let (sequences, newest) = (
                    set.fragment_at(&key).sequences,
                    set.fragment_at(&key).newest_visible(u64::MAX),
                );
                assert_eq!(newest, model_sequences.first().copied().unwrap_or(0), "seed {seed}");
                let old_sequences: Vec<_> =
                    sequences.iter().filter(|&&s| s < supersede_from.min(21)).collect();
                let expected: Vec<_> =
                    model_sequences.iter().filter(|&&s| s < supersede_from.min(21)).collect();
                assert!(
                    sequences.is_sorted_by(|a, b| a > b) && old_sequences == expected,
                    "seed {seed}"
                );
            }
            let (start, end, up_to) = (key(&mut random), key(&mut random), random.below(45));
            let original = set.clone();
            set.remove_up_to(&start, &end, up_to);
            for _ in 0..40 {
                let key = key(&mut random);
                let mut expected = original.fragment_at(&key).sequences.to_vec();
                if start <= key && key < end {
                    expected.retain(|&sequence| sequence > up_to);
                }
                assert_eq!(set.fragment_at(&key).sequences, expected, "seed {seed}");
            }
            // The tracked memory usage must match the actual contents.
            let bytes = |(supersede_from, sequences): (&Vec<u8>, &Vec<u64>)| {
                FRAGMENT_OVERHEAD_BYTES + supersede_from.len() + size_of_val(&sequences[..])
            };
            assert_eq!(set.bytes(), set.fragments.iter().map(bytes).sum::<usize>(), "seed {seed}");
        }
    }

    #[test]
    fn growing_range_stays_a_single_fragment() {
        let mut set = RangeTombstones::default();
        for day in 1..=1000u64 {
            set.add(b"\0", &day.to_be_bytes(), day);
            set.prune(&[], |_, _| true);
        }
        assert_eq!((set.len(), set.newest_visible(SequenceNumber::MAX)), (2, 1000));
        let mut set = RangeTombstones::default();
        for day in 1..=1000u64 {
            set.add_superseding(b"\0", &day.to_be_bytes(), day, 0);
        }
        assert_eq!((set.len(), set.newest_visible(SequenceNumber::MAX)), (2, 1000));
    }

    #[test]
    fn coverage_queries_over_key_ranges() {
        let mut set = RangeTombstones::default();
        set.add(b"b", b"f", 5);
        set.add(b"d", b"k", 9);
        assert_eq!(set.fully_covered_since(b"b", b"e", 4), Some(5));
        assert_eq!(
            set.fully_covered_since(b"b", b"e", 5),
            None,
            "b..d is not covered by anything newer"
        );
        assert_eq!(set.fully_covered_since(b"d", b"j", 5), Some(9));
        assert_eq!(set.fully_covered_since(b"c", b"j", 3), Some(9));
        assert_eq!(set.fully_covered_since(b"a", b"e", 0), None);
        assert_eq!(set.fully_covered_since(b"d", b"k", 0), None, "the end key is exclusive");
        assert!(set.has_newer_than(b"a", b"d", 8) && !set.has_newer_than(b"a", b"c", 8));
        assert!(set.has_newer_than(b"a", b"c", 4) && !set.has_newer_than(b"k", b"z", 0));
        assert_eq!(set.count_fragments_between(b"a", b"z", 0, 9), 3);
        assert_eq!(set.count_fragments_between(b"a", b"z", 0, 8), 2);
        assert_eq!(set.count_fragments_between(b"a", b"z", 5, 9), 2);
        assert_eq!(set.first_covered_key(None, None, 4), Some(b"b".to_vec()));
        assert_eq!(set.first_covered_key(None, Some(b"b"), 4), None);
        assert_eq!(set.first_covered_key(Some(b"c"), None, 5), Some(b"d".to_vec()));
        assert_eq!(set.first_covered_key(Some(b"e"), None, 5), Some(b"e".to_vec()));
        assert_eq!(set.first_covered_key(Some(b"k"), None, 0), None);
    }
}
