//! Key ranges in which scans found only deleted entries, so that later scans can seek past them.
//!
//! Each range has the [`ReadPoint`] from which it is known to be empty. A put or merge removes its
//! key from the ranges before it is published, so a range stays empty for every later read point.
//! The ranges are only a cache: they are not writes, and are never stored on disk.
//!
//! The consumer of a queue extends one range again and again. If each extension renewed the read
//! point of the whole range, a reader with a slightly older snapshot could not use any of it.
//! Adjacent pieces are therefore joined only when they are older than the span of sequence numbers
//! that they would cover together, which leaves a logarithmic number of pieces.

use super::ReadPoint;
use crate::base::key::SequenceNumber;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

/// The memory that a piece uses besides its keys.
const PIECE_OVERHEAD_BYTES: usize = 128;

/// A run that consists of more pieces than this is joined regardless of their ages.
const RUN_PIECES_MAX: usize = 64;

#[derive(Clone, Debug)]
struct Piece {
    /// The exclusive end key.
    end: Vec<u8>,
    /// The earliest read point for which the whole piece is empty.
    since: ReadPoint,
    /// The sequence number at which the oldest part of the piece was found to be empty.
    first_sequence: SequenceNumber,
}

impl Piece {
    fn is_empty_at(&self, reader: ReadPoint) -> bool {
        self.since.sequence <= reader.sequence && self.since.epoch <= reader.epoch
    }
}

/// Disjoint key ranges without visible keys.
#[derive(Clone, Debug, Default)]
pub(super) struct EmptyRanges {
    /// The pieces by their start keys.
    pieces: BTreeMap<Vec<u8>, Piece>,
    bytes: usize,
}

impl EmptyRanges {
    /// Returns the approximate memory usage in bytes, which is 0 only if there are no ranges.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that `start..end` has no visible key from `since` on. `start` must precede `end`.
    pub(super) fn add(&mut self, start: &[u8], end: &[u8], since: ReadPoint) {
        let gap = |end: &[u8]| Piece { end: end.to_vec(), since, first_sequence: since.sequence };
        let first_start = self.piece_at(start).map_or(start, |(start, _)| start).to_vec();
        let overlapping = self.pieces.range::<[u8], _>((Included(&first_start[..]), Excluded(end)));
        let starts: Vec<Vec<u8>> = overlapping.map(|(start, _)| start.clone()).collect();
        let joins_all = starts.len() > RUN_PIECES_MAX;
        let mut run: Vec<(Vec<u8>, Piece)> = Vec::new();
        let mut append = |start: Vec<u8>, piece: Piece| {
            if let Some((_, last)) = run.last_mut() {
                let sequence = last.since.sequence.max(piece.since.sequence);
                let first_sequence = last.first_sequence.min(piece.first_sequence);
                let age = since.sequence.saturating_sub(sequence);
                if joins_all || sequence - first_sequence <= age {
                    let epoch = last.since.epoch.max(piece.since.epoch);
                    let since = ReadPoint { sequence, epoch };
                    *last = Piece { end: piece.end, since, first_sequence };
                    return;
                }
            }
            run.push((start, piece));
        };
        let mut position = first_start;
        for start in starts {
            let Some(piece) = self.remove(&start) else { continue };
            if position < start {
                append(position, gap(&start));
            }
            position = piece.end.clone();
            append(start, piece);
        }
        if &position[..] < end {
            append(position, gap(end));
        }
        run.into_iter().for_each(|(start, piece)| self.insert(start, piece));
    }

    /// Returns true if any range contains `key`.
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.piece_at(key).is_some()
    }

    /// Removes `key` from the range that contains it.
    pub(super) fn exclude(&mut self, key: &[u8]) {
        let Some(start) = self.piece_at(key).map(|(start, _)| start.to_vec()) else { return };
        let Some(piece) = self.remove(&start) else { return };
        if &start[..] < key {
            self.insert(start, Piece { end: key.to_vec(), ..piece });
        }
        let successor = [key, &[0]].concat();
        if successor < piece.end {
            self.insert(successor, piece);
        }
    }

    /// Returns the start and the exclusive end of the largest range around `key` that is known to
    /// be empty for `reader`.
    pub(super) fn around(&self, key: &[u8], reader: ReadPoint) -> Option<(&[u8], &[u8])> {
        let (first, piece) = self.piece_at(key).filter(|(_, piece)| piece.is_empty_at(reader))?;
        let (mut start, mut end) = (first, &piece.end[..]);
        for (earlier, piece) in self.pieces.range::<[u8], _>((Unbounded, Excluded(first))).rev() {
            if piece.end != start || !piece.is_empty_at(reader) {
                break;
            }
            start = earlier;
        }
        for (later, piece) in self.pieces.range::<[u8], _>((Excluded(first), Unbounded)) {
            if later != end || !piece.is_empty_at(reader) {
                break;
            }
            end = &piece.end;
        }
        Some((start, end))
    }

    fn piece_at(&self, key: &[u8]) -> Option<(&[u8], &Piece)> {
        let (start, piece) =
            self.pieces.range::<[u8], _>((Unbounded, Included(key))).next_back()?;
        (key < &piece.end[..]).then_some((&start[..], piece))
    }

    fn insert(&mut self, start: Vec<u8>, piece: Piece) {
        self.bytes += PIECE_OVERHEAD_BYTES + start.len() + piece.end.len();
        self.pieces.insert(start, piece);
    }

    fn remove(&mut self, start: &[u8]) -> Option<Piece> {
        let piece = self.pieces.remove(start)?;
        self.bytes -= PIECE_OVERHEAD_BYTES + start.len() + piece.end.len();
        Some(piece)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_random::Random;

    fn at(sequence: SequenceNumber) -> ReadPoint {
        ReadPoint { sequence, epoch: sequence / 100 }
    }

    #[test]
    fn ranges_contain_only_keys_that_are_empty_for_the_reader() {
        for seed in 0..50 {
            let mut random = Random::new(seed);
            let mut ranges = EmptyRanges::default();
            // The sequence number from which each key is empty.
            let mut model = [None; 200];
            for sequence in 1..500 {
                let key = random.below(200) as u8;
                if random.one_in(10) {
                    let end = key + 1 + random.below(u64::from(200 - key)) as u8;
                    ranges.add(&[key], &[end], at(sequence));
                    for since in &mut model[key.into()..end.into()] {
                        since.get_or_insert(sequence);
                    }
                } else {
                    ranges.exclude(&[key]);
                    model[usize::from(key)] = None;
                }
                let (key, reader) = (random.below(200) as u8, random.below(sequence + 1));
                assert_eq!(ranges.contains(&[key]), model[usize::from(key)].is_some());
                let Some((start, end)) = ranges.around(&[key], at(reader)) else { continue };
                for key in (0..200).filter(|&key| (start..end).contains(&&[key][..])) {
                    assert!(model[usize::from(key)].is_some_and(|since| since <= reader));
                }
            }
        }
    }

    #[test]
    fn growing_range_has_few_pieces_and_serves_older_readers() {
        let mut ranges = EmptyRanges::default();
        let key = u64::to_be_bytes;
        for sequence in 1..=10_000 {
            ranges.add(&key(0), &key(sequence), at(sequence));
            assert!(ranges.pieces.len() < 40);
        }
        for lag in [0, 1, 10, 1000] {
            let (_, end) = ranges.around(&key(0), at(10_000 - lag)).unwrap();
            assert!(end >= &key(10_000 - 2 * lag - 1)[..], "lag {lag}");
        }
    }
}
