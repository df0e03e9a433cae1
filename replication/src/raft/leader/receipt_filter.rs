//! A Bloom filter of the operations that have a receipt, so that a new write needs no store read.
//!
//! A leader knows only the operations that it has proposed itself. The filter therefore rules
//! nothing out until the receipts of earlier leaders are deleted. The same holds for its own
//! receipts after it has run out of memory.

use crate::base::budget::{Budget, Charge};
use crate::version::OperationId;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// Each operation sets 4 bits of one word. A full segment then has 0.5% false positives.
const OPERATIONS_PER_WORD: usize = 4;
const WORD_COUNT_MIN: usize = 16;

/// Some operations of one generation of receipts.
#[derive(Debug)]
struct Segment {
    generation: u64,
    words: Box<[u64]>,
    count: usize,
    _charge: Charge,
}

#[derive(Debug, Default)]
pub(super) struct ReceiptFilter {
    /// From this generation on, every retained receipt is in `segments`.
    complete_from: Option<u64>,
    segments: Vec<Segment>,
}

/// Returns a hash that differs for all operations: XXH3 is a bijection for 8 bytes.
#[inline]
pub(super) fn hash_of(operation: OperationId) -> u64 {
    xxh3_64(&operation.0.to_le_bytes())
}

fn bits_of(hash: u64) -> u64 {
    (0..4).fold(0, |bits, probe| bits | 1 << (hash >> (6 * probe) & 63))
}

impl Segment {
    fn index_of(&self, hash: u64) -> usize {
        (((hash >> 32) * self.words.len() as u64) >> 32) as usize
    }
}

impl ReceiptFilter {
    /// Sets the generation from which no receipt of an earlier leader remains. Only the first call
    /// counts, and it must precede the first operation.
    pub(super) fn start(&mut self, empty_generation: u64) {
        self.complete_from.get_or_insert(empty_generation);
    }

    /// Returns false only if the operation has no receipt in `generation` or the one before.
    #[inline]
    pub(super) fn may_contain(&self, generation: u64, hash: u64) -> bool {
        let bits = bits_of(hash);
        self.complete_from.is_none_or(|first| generation < first)
            || self.segments.iter().any(|it| it.words[it.index_of(hash)] & bits == bits)
    }

    #[inline]
    pub(super) fn add(&mut self, budget: &Arc<Budget>, generation: u64, hash: u64) {
        let has_room = |it: &Segment| {
            it.generation == generation && it.count < it.words.len() * OPERATIONS_PER_WORD
        };
        let is_needed = Some(generation.saturating_add(1)) >= self.complete_from;
        if is_needed && !self.segments.last().is_some_and(has_room) {
            self.grow(budget, generation);
        }
        if let Some(segment) = self.segments.last_mut() {
            segment.words[segment.index_of(hash)] |= bits_of(hash);
            segment.count += 1;
        }
    }

    /// Adds room for twice the current operations, or gives up on `generation`.
    #[cold]
    fn grow(&mut self, budget: &Arc<Budget>, generation: u64) {
        let count: usize = self.segments.iter().map(|segment| segment.count).sum();
        let word_count = (2 * count / OPERATIONS_PER_WORD).max(WORD_COUNT_MIN);
        match budget.try_charge_whole(size_of::<Segment>() + 8 * word_count) {
            Some(_charge) => {
                let words = vec![0; word_count].into();
                self.segments.push(Segment { generation, words, count: 0, _charge });
            }
            None => {
                (self.complete_from, self.segments) =
                    (Some(generation.saturating_add(2)), Vec::new())
            }
        }
    }

    /// Drops the operations whose receipts are deleted when `generation` starts.
    pub(super) fn advance(&mut self, generation: u64) {
        self.segments.retain(|segment| segment.generation >= generation - 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hashes(generation: u64, count: u64) -> impl Iterator<Item = u64> {
        (0..count).map(move |number| hash_of(OperationId(number << 32 | generation)))
    }

    #[test]
    fn filter_misses_no_retained_receipt_and_works_again_after_its_memory_ran_out() {
        let (budget, mut filter) = (Budget::new(20_000), ReceiptFilter::default());
        filter.start(3);
        let (counts, mut is_selective) =
            ([9, 1000, 1000, 1000, 20_000, 1000, 1000, 0, 0], Vec::new());
        for (generation, pair) in (1..).zip(counts.windows(2)) {
            filter.advance(generation);
            hashes(generation, pair[1]).for_each(|hash| filter.add(&budget, generation, hash));
            let may_contain = |hash: &u64| filter.may_contain(generation, *hash);
            let mut retained = hashes(generation - 1, pair[0]).chain(hashes(generation, pair[1]));
            assert!(retained.all(|hash| may_contain(&hash)));
            is_selective.push(hashes(99, 1000).filter(may_contain).count() < 40);
        }
        assert_eq!(is_selective, [false, false, true, false, false, true, true, true]);
        assert!(filter.segments.is_empty());
    }
}
