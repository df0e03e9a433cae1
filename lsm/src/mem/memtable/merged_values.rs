//! A cache of merge results, so that a read does not apply a long chain of operands again.
//!
//! Each result is the value of a key just after one of its operands. A read that reaches that
//! operand uses the result as its base value. Writes never invalidate a result, because they add
//! only newer versions. A new [epoch](super::ReadPoint::epoch) invalidates all of them.
//!
//! Older results serve reads at older snapshots. A result is kept once a newer one exists only if
//! it replaces enough operands for its size, so memory grows no faster than the number of operands.

use super::ReadPoint;
use crate::base::key::SequenceNumber;
use crate::base::slice::PinnedSlice;
use std::collections::BTreeMap;

/// The memory that a key or a result uses besides its bytes.
const OVERHEAD_BYTES: usize = 96;

/// The bytes of older results that are kept for each operand that they replace.
const RETAINED_BYTES_PER_OPERAND: usize = 4;

#[derive(Debug)]
struct MergedValue {
    /// The sequence number of the newest operand that was applied.
    sequence: SequenceNumber,
    value: PinnedSlice,
    /// The number of operands that were applied since the previous result.
    operand_count: usize,
}

impl MergedValue {
    fn bytes(&self) -> usize {
        OVERHEAD_BYTES + self.value.len()
    }
}

/// The cached merge results of one memtable.
#[derive(Debug, Default)]
pub(super) struct MergedValues {
    /// The results of each key, oldest first.
    keys: BTreeMap<Vec<u8>, Vec<MergedValue>>,
    epoch: u64,
    bytes: usize,
}

impl MergedValues {
    /// Returns the approximate memory usage in bytes, which is 0 only if there are no results.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns true if there is any result for `key`.
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.keys.contains_key(key)
    }

    /// Returns the newest result for `key` that `reader` can use, with its sequence number.
    pub(super) fn get(
        &self,
        key: &[u8],
        reader: ReadPoint,
    ) -> Option<(SequenceNumber, PinnedSlice)> {
        let results = self.keys.get(key).filter(|_| reader.epoch == self.epoch)?;
        let count = results.partition_point(|result| result.sequence <= reader.sequence);
        results[..count].last().map(|result| (result.sequence, result.value.clone()))
    }

    /// Stores the value of `key` at `point`, which took `operand_count` operands to compute, unless
    /// the cache would then exceed `bytes_max`.
    pub(super) fn insert(
        &mut self,
        key: &[u8],
        point: ReadPoint,
        value: PinnedSlice,
        operand_count: usize,
        bytes_max: usize,
    ) {
        if point.epoch < self.epoch {
            return;
        }
        if point.epoch > self.epoch {
            *self = MergedValues { epoch: point.epoch, ..MergedValues::default() };
        }
        let mut result = MergedValue { sequence: point.sequence, value, operand_count };
        let Some(results) = self.keys.get_mut(key) else {
            let bytes = self.bytes + OVERHEAD_BYTES + key.len() + result.bytes();
            if bytes <= bytes_max {
                self.bytes = bytes;
                self.keys.insert(key.to_vec(), vec![result]);
            }
            return;
        };
        let index = results.partition_point(|older| older.sequence <= result.sequence);
        let previous = results[..index].last();
        if previous.is_some_and(|previous| previous.sequence == result.sequence) {
            return;
        }
        let replaced = previous.filter(|previous| {
            previous.operand_count * RETAINED_BYTES_PER_OPERAND < previous.bytes()
        });
        let bytes = self.bytes + result.bytes() - replaced.map_or(0, MergedValue::bytes);
        if bytes > bytes_max {
            return;
        }
        self.bytes = bytes;
        match replaced {
            Some(replaced) => {
                result.operand_count += replaced.operand_count;
                results[index - 1] = result;
            }
            None => results.insert(index, result),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_is_bounded_and_separates_epochs() {
        let at = |sequence, epoch| ReadPoint { sequence, epoch };
        let value = |length: usize| PinnedSlice::from(vec![0; length]);
        let mut cache = MergedValues::default();
        // A value that grows with each operand must not be kept in every version.
        for count in (32..=32_000).step_by(32) {
            cache.insert(b"k", at(count as u64, 1), value(count), 32, usize::MAX);
            assert!(cache.bytes() <= 1000 + (RETAINED_BYTES_PER_OPERAND + 1) * count);
        }
        assert_eq!(cache.get(b"k", at(40_000, 1)), Some((32_000, value(32_000))));
        let (sequence, older) = cache.get(b"k", at(10_000, 1)).unwrap();
        assert!((5000..=10_000).contains(&sequence) && older.len() as u64 == sequence);
        cache.insert(b"large", at(1, 1), value(1000), 32, cache.bytes() + 1000);
        cache.insert(b"old", at(1, 0), value(1), 32, usize::MAX);
        assert_eq!((cache.get(b"large", at(1, 1)), cache.get(b"old", at(1, 1))), (None, None));
        assert_eq!((cache.get(b"k", at(40_000, 0)), cache.get(b"k", at(40_000, 2))), (None, None));
        cache.insert(b"new", at(1, 2), value(1), 32, usize::MAX);
        assert!(cache.get(b"k", at(40_000, 2)).is_none() && cache.bytes() < 1000);
    }
}
