//! The sizes of bulk loads, and the buffers in which tablet copies collect them.
//!
//! A bulk load is a write of many new records, which a store may turn into a table without a log.

use super::budget::{Budget, Charge};
use bytes::Bytes;
use std::sync::Arc;

/// The memory that a record takes while it is loaded, beyond its key and value. Counting it also
/// bounds the time for which a load of small records occupies its shard.
const RECORD_OVERHEAD_BYTES: usize = 768;
/// The number of copies per node that collect a load at a time.
const BUFFER_COUNT: usize = 4;

/// The sizes of the loads of one node, in [weight](BulkLimits::weight). Clones share their budget.
#[derive(Clone, Debug)]
pub(crate) struct BulkLimits {
    /// Smaller writes cost less in the log than the syncs of a table would.
    weight_min: usize,
    /// The size at which a copy stores what it has collected.
    weight_max: usize,
    buffers: Arc<Budget>,
}

impl BulkLimits {
    /// Returns the limits for a node whose copies may hold `bytes`, or less if that gains nothing.
    pub(crate) fn new(bytes: usize) -> BulkLimits {
        let weight_max = (bytes / BUFFER_COUNT).min(8 << 20);
        let buffers = Budget::new(BUFFER_COUNT * weight_max);
        BulkLimits { weight_min: (weight_max / 2).min(1 << 20), weight_max, buffers }
    }

    /// Returns the memory of a record whose key and value have `bytes`.
    pub(crate) fn weight(bytes: usize) -> usize {
        bytes + RECORD_OVERHEAD_BYTES
    }

    /// Returns whether records of these sizes should be written as a load. A copy is
    /// worth it sooner, because no client waits for it, and it is a tablet's only small load.
    pub(crate) fn is_worthwhile(&self, sizes: impl Iterator<Item = usize>, is_copy: bool) -> bool {
        let weight_min = if is_copy { self.weight_min / 4 } else { self.weight_min };
        sizes.map(BulkLimits::weight).sum::<usize>() >= weight_min.max(1)
    }

    fn try_charge(&self) -> Option<Charge> {
        self.buffers.try_charge(self.weight_max)
    }
}

pub(crate) fn weight_of((key, value): &(Bytes, Bytes)) -> usize {
    BulkLimits::weight(key.len() + value.len())
}

/// Collects the pages of a tablet's copy until they make a load.
#[derive(Debug, Default)]
pub(crate) struct BulkBuffer {
    records: Vec<(Bytes, Bytes)>,
    weight: usize,
    charge: Option<Charge>,
    is_throttled: bool,
}

impl BulkBuffer {
    pub(crate) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Reserves the memory for a load, and returns whether the buffer has it. Without it, a buffer
    /// may hold only 1 page. Throttled copies are slow to return the memory, so they leave some.
    pub(crate) fn reserve(&mut self, limits: &BulkLimits, is_throttled: bool) -> bool {
        self.is_throttled = is_throttled;
        if self.charge.is_none() {
            self.charge = limits.try_charge();
            self.charge.take_if(|_| is_throttled && limits.try_charge().is_none());
        }
        self.charge.is_some()
    }

    pub(crate) fn extend(&mut self, page: impl IntoIterator<Item = (Bytes, Bytes)>) {
        let start = self.records.len();
        self.records.extend(page);
        self.weight += self.records[start..].iter().map(weight_of).sum::<usize>();
    }

    /// Takes the records of a load, if there are enough. It leaves enough for another load, because
    /// the copy may end with the next page. A throttled copy takes all if no buffer is free.
    pub(crate) fn take_full(&mut self, limits: &BulkLimits) -> Option<Vec<(Bytes, Bytes)>> {
        let is_holding = self.charge.is_some() && !self.is_empty();
        if self.is_throttled && is_holding && limits.try_charge().is_none() {
            return Some(self.take_all());
        }
        if self.weight < limits.weight_max {
            return None;
        }
        let (mut end, mut kept_weight) = (self.records.len(), 0);
        while kept_weight < limits.weight_min
            && let [_, .., last] = &self.records[..end]
            && kept_weight + weight_of(last) < limits.weight_max
        {
            (end, kept_weight) = (end - 1, kept_weight + weight_of(last));
        }
        self.weight = kept_weight;
        let kept = self.records.split_off(end);
        Some(std::mem::replace(&mut self.records, kept))
    }

    /// Takes all records, at the end of the copy or when it stalls.
    pub(crate) fn take_all(&mut self) -> Vec<(Bytes, Bytes)> {
        self.weight = 0;
        std::mem::take(&mut self.records)
    }

    /// Returns the memory to the other copies if no record is left. Call it once the records that
    /// were taken are stored.
    pub(crate) fn release(&mut self) {
        if self.is_empty() {
            self.charge = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(weights: impl IntoIterator<Item = usize>) -> impl Iterator<Item = (Bytes, Bytes)> {
        let value = |weight| Bytes::from(vec![0; weight - RECORD_OVERHEAD_BYTES]);
        weights.into_iter().map(move |weight| (Bytes::new(), value(weight)))
    }

    #[test]
    fn full_buffer_keeps_enough_for_another_load_but_no_huge_record() {
        let (limits, mut buffer) = (BulkLimits::new(40_000), BulkBuffer::default());
        buffer.extend(page([1000; 9]));
        assert_eq!(buffer.take_full(&limits), None);
        buffer.extend(page([1000; 3]));
        assert_eq!(buffer.take_full(&limits).unwrap().len(), 7);
        buffer.extend(page([50_000]));
        assert_eq!(buffer.take_full(&limits).unwrap().len(), 6);
        assert!(buffer.is_empty());
    }

    #[test]
    fn throttled_copies_leave_a_buffer_for_the_others() {
        let limits = BulkLimits::new(40_000);
        let mut buffers = [(); 5].map(|()| BulkBuffer::default());
        buffers.iter_mut().for_each(|it| it.extend(page([1000])));
        let reserve = |buffers: &mut [BulkBuffer], is_throttled| {
            buffers.iter_mut().map(|it| it.reserve(&limits, is_throttled)).filter(|it| *it).count()
        };
        assert_eq!((reserve(&mut buffers, true), reserve(&mut buffers, false)), (3, 4));
        buffers[0].take_all();
        buffers[0].release();
        assert_eq!(reserve(&mut buffers[1..], false), 4);
        // The throttle begins while they hold all buffers.
        assert_eq!(buffers[1].take_full(&limits), None);
        assert_eq!(reserve(&mut buffers[1..], true), 4);
        assert!(buffers[1].take_full(&limits).is_some());
        buffers[1].release();
        assert_eq!(buffers[2].take_full(&limits), None);
    }
}
