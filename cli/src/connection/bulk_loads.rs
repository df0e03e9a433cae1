//! Divides entries in token order into the `BulkLoad` calls of an import or a restore.
//!
//! A replica writes a large load straight to a table, and a small one through its WAL, after which
//! it needs compactions. No cut therefore leaves a small remainder of a tablet.
//!
//! Sizes are *weights*: the memory that an entry takes on a node.

use crate::base::limits::LOAD_ROW_COUNT_MAX;
use std::cell::Cell;
use std::time::{Duration, Instant};
use treering_client::proto::RouteResponse;
use treering_client::wire::ROW_OVERHEAD_BYTES;

/// The weights from which replicas write tables, and at which larger loads gain nothing.
pub(super) const WEIGHT_MIN: usize = 1 << 20;
const WEIGHT_MAX: usize = 8 << 20;
/// Loads shrink, down to this weight, while they take longer than [`TARGET_LATENCY`].
const SLOW_WEIGHT_MIN: usize = 256 << 10;
const TARGET_LATENCY: Duration = Duration::from_secs(1);
/// After a cluster has refused a load, none is sent for this long. An upgrade may end meanwhile.
const REFUSAL_PAUSE: Duration = Duration::from_secs(30);
const _: () = assert!(WEIGHT_MAX / ROW_OVERHEAD_BYTES < LOAD_ROW_COUNT_MAX);

/// Returns the weight of an entry whose keys and values have `bytes`.
pub(crate) fn weight(bytes: usize) -> usize {
    bytes + ROW_OVERHEAD_BYTES
}

/// Returns whether the engine of a keyspace accepts loads.
pub(crate) fn has_loads(routes: &RouteResponse) -> bool {
    !routes.is_raft && !routes.is_local
}

/// Collects items in token order into batches of whole tablets, or of large parts of one.
#[derive(Debug)]
pub(crate) struct Batcher<T> {
    items: Vec<T>,
    weight: usize,
    /// The last items that weigh at least [`WEIGHT_MIN`] start at this index, after this weight.
    cut: Option<(usize, usize)>,
    tablet: usize,
}

impl<T> Batcher<T> {
    pub(crate) fn new() -> Batcher<T> {
        Batcher { items: Vec::new(), weight: 0, cut: None, tablet: 0 }
    }

    /// Adds an item, and returns the batch before it if that is complete.
    pub(crate) fn push(&mut self, item: T, tablet: usize, weight: usize) -> Option<Vec<T>> {
        let is_new_tablet = std::mem::replace(&mut self.tablet, tablet) != tablet;
        let batch = match self.cut {
            _ if is_new_tablet && self.weight >= WEIGHT_MIN => Some(self.finish()),
            _ if weight >= WEIGHT_MIN && self.weight + weight > WEIGHT_MAX => Some(self.finish()),
            Some((index, before)) if self.weight >= before + WEIGHT_MIN => {
                (self.weight, self.cut) = (self.weight - before, None);
                let rest = self.items.split_off(index);
                Some(std::mem::replace(&mut self.items, rest))
            }
            _ => None,
        };
        if self.cut.is_none() && self.weight + weight > WEIGHT_MAX - 2 * WEIGHT_MIN {
            self.cut = Some((self.items.len(), self.weight));
        }
        self.items.push(item);
        self.weight += weight;
        batch.filter(|batch| !batch.is_empty())
    }

    /// Returns the remaining items.
    pub(crate) fn finish(&mut self) -> Vec<T> {
        (self.weight, self.cut) = (0, None);
        std::mem::take(&mut self.items)
    }
}

/// The weight of a load, which adapts to the speed of the cluster so that loads do not time out.
#[derive(Debug)]
pub(super) struct LoadSize {
    weight: Cell<usize>,
    refused_at: Cell<Option<Instant>>,
    has_succeeded: Cell<bool>,
}

impl Default for LoadSize {
    fn default() -> LoadSize {
        let (refused_at, has_succeeded) = Default::default();
        LoadSize { weight: Cell::new(WEIGHT_MAX / 2), refused_at, has_succeeded }
    }
}

impl LoadSize {
    /// Records how long a load has taken, or `None` if its outcome is unknown.
    pub(super) fn observe(&self, latency: Option<Duration>) {
        self.has_succeeded.set(self.has_succeeded.get() || latency.is_some());
        let is_fast = latency.is_some_and(|latency| latency <= TARGET_LATENCY);
        let weight = if is_fast { self.weight.get() * 2 } else { self.weight.get() / 2 };
        self.weight.set(weight.clamp(SLOW_WEIGHT_MIN, WEIGHT_MAX));
    }

    /// Records that a node lacks the call, or finds a load invalid. The cause of the latter may be
    /// the level of the command, unless a load has succeeded.
    pub(super) fn observe_refusal(&self, is_unknown_call: bool) {
        if is_unknown_call || !self.has_succeeded.get() {
            self.refused_at.set(Some(Instant::now()));
        }
    }

    pub(super) fn is_refused(&self) -> bool {
        self.refused_at.get().is_some_and(|time| time.elapsed() < REFUSAL_PAUSE)
    }

    /// Returns the number of entries in the first of several similar loads that hold `weights`.
    pub(super) fn first_count(&self, weights: impl Iterator<Item = usize> + Clone) -> usize {
        let total: usize = weights.clone().sum();
        let (share, mut sum) = (total.div_ceil(total.div_ceil(self.weight.get()).max(1)), 0);
        let fits = |weight: &usize| {
            let is_short = sum < share;
            sum += weight;
            is_short && sum <= WEIGHT_MAX
        };
        weights.take_while(fits).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the weights of the batches, for items given as (tablet, count, weight of each).
    fn batch_weights(runs: &[(usize, usize, usize)]) -> Vec<usize> {
        let mut batcher = Batcher::new();
        let items = runs.iter().flat_map(|&(tablet, count, weight)| vec![(tablet, weight); count]);
        let mut batches: Vec<_> = items.filter_map(|it| batcher.push(it.1, it.0, it.1)).collect();
        batches.push(batcher.finish());
        batches.iter().map(|batch| batch.iter().sum()).collect()
    }

    #[test]
    fn large_tablet_leaves_no_small_batch() {
        for count in (1024..20_000).step_by(257) {
            let weights = batch_weights(&[(0, count, 1024), (1, count, 1024)]);
            assert_eq!(weights.iter().sum::<usize>(), 2 * count * 1024);
            assert!(weights.iter().all(|it| (WEIGHT_MIN..=WEIGHT_MAX).contains(it)), "{weights:?}");
        }
    }

    #[test]
    fn small_tablets_share_a_batch_and_huge_entries_do_not() {
        let half = WEIGHT_MIN / 2;
        assert_eq!(batch_weights(&[(0, 1, half), (1, 1, half), (2, 1, half)]), [2 * half, half]);
        assert_eq!(batch_weights(&[(0, 1, half), (0, 2, 16 << 20)]), [half, 16 << 20, 16 << 20]);
    }

    #[test]
    fn invalid_row_does_not_pause_loads_that_have_worked() {
        for (has_worked, is_unknown_call) in [(false, false), (true, false), (true, true)] {
            let size = LoadSize::default();
            size.observe(has_worked.then_some(Duration::ZERO));
            size.observe_refusal(is_unknown_call);
            assert_eq!(size.is_refused(), is_unknown_call || !has_worked);
        }
    }

    #[test]
    fn slow_loads_shrink_and_stay_similar() {
        let (size, weights) = (LoadSize::default(), std::iter::repeat_n(1024, 6144));
        assert_eq!(size.first_count(weights.clone()), 3072);
        size.observe(Some(TARGET_LATENCY));
        assert_eq!(size.first_count(weights.clone()), 6144);
        (0..9).for_each(|_| size.observe(None));
        assert_eq!(size.first_count(weights), SLOW_WEIGHT_MIN / 1024);
        assert_eq!(size.first_count([WEIGHT_MAX + 1].into_iter()), 0);
    }
}
