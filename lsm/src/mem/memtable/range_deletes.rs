//! The range deletes of one memtable, readable at any sequence number.
//!
//! A read without a snapshot is not registered, so a memtable must keep every range delete. A map
//! that lists all of them for each key would grow quadratically when the ranges are nested, as they
//! are when a log is trimmed from its start. This type keeps two structures instead:
//!
//! - A map of the newest range delete over each key. It answers nearly every read.
//! - The list of all range deletes, for a read that predates the newest one over its key. Each
//!   aligned block of 8, 64, 512, ... range deletes has a *summary*: the newest of them over each
//!   key. Any prefix of the list is the union of a few blocks (Bentley and Saxe, "Decomposable
//!   searching problems", 1980). The first read that needs a summary builds it.
//!
//! Adding a range takes O(log n) amortized time, and a lookup O(log^2 n).

use crate::base::key::SequenceNumber;
use crate::base::perf;
use crate::base::range_tombstones::{Fragment, RangeTombstones};
use std::borrow::Cow;
use std::cmp::Ordering;
use std::sync::OnceLock;

/// A block consists of 2 to this power of the next smaller blocks.
const FANOUT_BITS: u32 = 3;

/// The memory that a range uses besides its keys, including a typical share of the summaries.
const RANGE_OVERHEAD_BYTES: usize = 64;

/// A part of a summary, which extends to the start of the next part.
#[derive(Clone, Copy, Debug)]
struct Piece {
    /// The index of the bound at which the piece starts.
    start: u32,
    /// The index of the newest range that covers the piece.
    range: Option<u32>,
}

/// The range deletes of one memtable.
#[derive(Debug, Default)]
pub(super) struct RangeDeletes {
    newest: RangeTombstones,
    /// The sequence number of each range, ascending.
    sequences: Vec<SequenceNumber>,
    /// The concatenated bounds. Range `i` has the bounds `2 * i` and `2 * i + 1`.
    bounds: Vec<u8>,
    /// The offset in `bounds` at which each bound ends.
    bound_ends: Vec<usize>,
    /// The summaries of the complete blocks, starting with level 1. Level 0 is a single range.
    summaries: Vec<Vec<OnceLock<Vec<Piece>>>>,
}

impl RangeDeletes {
    /// Returns the approximate memory usage in bytes, which is 0 only if there are no ranges.
    pub(super) fn bytes(&self) -> usize {
        self.newest.bytes() + self.bounds.len() + self.sequences.len() * RANGE_OVERHEAD_BYTES
    }

    /// Adds `start..end`, where an empty `end` is unbounded. Sequence numbers must not decrease.
    pub(super) fn add(&mut self, start: &[u8], end: &[u8], sequence: SequenceNumber) {
        if !end.is_empty() && start >= end {
            return;
        }
        debug_assert!(self.sequences.last().is_none_or(|&last| last <= sequence));
        self.newest.add_superseding(start, end, sequence, 0);
        self.sequences.push(sequence);
        for bound in [start, end] {
            self.bounds.extend_from_slice(bound);
            self.bound_ends.push(self.bounds.len());
        }
        for index in 0..largest_level(self.sequences.len()) as usize {
            if index == self.summaries.len() {
                self.summaries.push(Vec::new());
            }
            self.summaries[index].push(OnceLock::new());
        }
    }

    /// Returns a key range around `key` in which all keys have the same newest range delete at
    /// `snapshot`. The fragment lists only that range delete, if there is one.
    pub(super) fn fragment_at(&self, key: &[u8], snapshot: SequenceNumber) -> Fragment<'_> {
        let newest = self.newest.fragment_at(key);
        if newest.sequences.first().is_none_or(|&sequence| sequence <= snapshot) {
            return newest;
        }
        let mut fragment = Fragment { start: None, end: None, sequences: &[] };
        let mut remaining = self.sequences.partition_point(|&sequence| sequence <= snapshot);
        while remaining > 0 {
            perf::count(|counts| counts.range_tombstone_steps += 1);
            let level = largest_level(remaining);
            remaining -= 1 << (level * FANOUT_BITS);
            let pieces = self.summary(level, remaining >> (level * FANOUT_BITS));
            let next = pieces.partition_point(|piece| self.bound(piece.start) <= key);
            if let Some(end) = pieces.get(next).map(|piece| self.bound(piece.start)) {
                fragment.end = Some(fragment.end.map_or(end, |other| other.min(end)));
            }
            let Some(piece) = pieces[..next].last() else { continue };
            fragment.start = fragment.start.max(Some(self.bound(piece.start)));
            if let Some(range) = piece.range {
                fragment.sequences = std::slice::from_ref(&self.sequences[range as usize]);
                break;
            }
        }
        fragment
    }

    /// Returns the first key in `lower..upper` that is covered by a range delete with a sequence
    /// number above `newer_than`.
    pub(super) fn first_covered_key(
        &self,
        lower: Option<&[u8]>,
        upper: Option<&[u8]>,
        newer_than: SequenceNumber,
    ) -> Option<Vec<u8>> {
        // Examine either the newer ranges or the fragments, whichever are much fewer.
        let newer = self.sequences.partition_point(|&sequence| sequence <= newer_than);
        if self.sequences.len() - newer > self.newest.len().isqrt() {
            return self.newest.first_covered_key(lower, upper, newer_than);
        }
        let overlaps = (newer..self.sequences.len()).filter_map(|index| {
            perf::count(|counts| counts.range_tombstone_steps += 1);
            let (start, end) = self.range(index);
            let first = start.max(lower.unwrap_or_default());
            ((end.is_empty() || first < end) && upper.is_none_or(|upper| first < upper))
                .then_some(first)
        });
        overlaps.min().map(<[u8]>::to_vec)
    }

    /// Returns the range tombstones that are needed for reads at `snapshots`, which must be in
    /// ascending order, and for reads that are newer than all ranges.
    pub(super) fn for_snapshots(&self, snapshots: &[SequenceNumber]) -> RangeTombstones {
        let stripe = |sequence: &u64| snapshots.partition_point(|snapshot| snapshot < sequence);
        if self.sequences.first().map(stripe) == self.sequences.last().map(stripe) {
            return self.newest.clone();
        }
        let (mut all, mut indexes) = (RangeTombstones::default(), 0..);
        for sequences in self.sequences.chunk_by(|a, b| stripe(a) == stripe(b)) {
            let mut newest = RangeTombstones::default();
            for (&sequence, index) in sequences.iter().zip(&mut indexes) {
                let (start, end) = self.range(index);
                newest.add_superseding(start, end, sequence, 0);
            }
            for range in newest.iter_tombstones() {
                all.add(&range.start, &range.end, range.sequence);
            }
        }
        all
    }

    fn bound(&self, index: u32) -> &[u8] {
        let ends = &self.bound_ends[..index as usize];
        &self.bounds[ends.last().copied().unwrap_or(0)..self.bound_ends[index as usize]]
    }

    fn range(&self, index: usize) -> (&[u8], &[u8]) {
        (self.bound(2 * index as u32), self.bound(2 * index as u32 + 1))
    }

    /// Returns the summary of a complete block.
    fn summary(&self, level: u32, block: usize) -> Cow<'_, [Piece]> {
        let Some(lower_level) = level.checked_sub(1) else {
            let range = block as u32;
            let pieces = [
                Piece { start: 2 * range, range: Some(range) },
                Piece { start: 2 * range + 1, range: None },
            ];
            let is_unbounded = self.range(block).1.is_empty();
            return Cow::Owned(pieces[..if is_unbounded { 1 } else { 2 }].to_vec());
        };
        Cow::Borrowed(self.summaries[lower_level as usize][block].get_or_init(|| {
            let parts = block << FANOUT_BITS..(block + 1) << FANOUT_BITS;
            parts.fold(Vec::new(), |older, part| {
                self.overlay(&older, &self.summary(lower_level, part))
            })
        }))
    }

    /// Combines two summaries. `newer` takes precedence wherever it covers a key.
    fn overlay(&self, mut older: &[Piece], mut newer: &[Piece]) -> Vec<Piece> {
        let mut pieces: Vec<Piece> = Vec::new();
        let (mut older_range, mut newer_range) = (None, None);
        loop {
            let (order, start) = match (older.first(), newer.first()) {
                (Some(old), Some(new)) => {
                    let order = self.bound(old.start).cmp(self.bound(new.start));
                    (order, if order.is_le() { old.start } else { new.start })
                }
                (Some(old), None) => (Ordering::Less, old.start),
                (None, Some(new)) => (Ordering::Greater, new.start),
                (None, None) => return pieces,
            };
            if order.is_le() {
                (older_range, older) = (older[0].range, &older[1..]);
            }
            if order.is_ge() {
                (newer_range, newer) = (newer[0].range, &newer[1..]);
            }
            let range = newer_range.or(older_range);
            if range != pieces.last().and_then(|piece| piece.range) {
                pieces.push(Piece { start, range });
            }
        }
    }
}

/// Returns the level of the largest block that ends after `count` ranges. `count` must not be 0.
fn largest_level(count: usize) -> u32 {
    count.trailing_zeros() / FANOUT_BITS
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_random::Random;

    fn key(random: &mut Random) -> Vec<u8> {
        (0..1 + random.below(3)).map(|_| b'a' + random.below(6) as u8).collect()
    }

    #[test]
    fn reads_at_every_sequence_number_match_the_full_map() {
        for seed in 0..100 {
            let mut random = Random::new(seed);
            let (mut deletes, mut model) = (RangeDeletes::default(), RangeTombstones::default());
            let last = 1 + random.below(700);
            for sequence in 1..=last {
                let start = key(&mut random);
                let end = match random.below(40) {
                    0 => Vec::new(),
                    1..4 => key(&mut random),
                    _ => [&start[..], b"c"].concat(),
                };
                deletes.add(&start, &end, sequence);
                model.add(&start, &end, sequence);
            }
            let mut snapshots: Vec<_> = (0..seed % 4).map(|_| random.below(last)).collect();
            snapshots.sort_unstable();
            let flushed = deletes.for_snapshots(&snapshots);
            for _ in 0..200 {
                let (key, other) = (key(&mut random), key(&mut random));
                let snapshot = last - random.below(last + 1) / (1 + random.below(30));
                let expected = |key: &[u8], at| model.fragment_at(key).newest_visible(at);
                let fragment = deletes.fragment_at(&key, snapshot);
                let contains = |key: &[u8]| {
                    fragment.start <= Some(key) && fragment.end.is_none_or(|end| key < end)
                };
                assert!(contains(&key), "seed {seed}");
                for key in [&key, &other].into_iter().filter(|key| contains(key)) {
                    assert_eq!(fragment.newest_visible(snapshot), expected(key, snapshot));
                }
                let (lower, upper) = (Some(&key[..]), (seed % 2 == 0).then_some(&other[..]));
                assert_eq!(
                    deletes.first_covered_key(lower, upper, snapshot),
                    model.first_covered_key(lower, upper, snapshot),
                );
                for &at in snapshots.iter().chain([&last]) {
                    assert_eq!(flushed.fragment_at(&key).newest_visible(at), expected(&key, at));
                }
            }
        }
    }
}
