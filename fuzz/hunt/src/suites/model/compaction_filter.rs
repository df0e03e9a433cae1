//! The compaction filter of the `model` suite. It removes or replaces marked values, which it
//! recognizes by their first byte.
//!
//! The test cannot predict when a compaction calls the filter, so the filter logs each change that
//! it makes. This suite never takes a snapshot while a compaction runs, so every logged change
//! takes effect, atomically and for all later readers. The log is applied to the oracle after each
//! piece of background work, which keeps the oracle exact.

use super::harness::Harness;
use super::oracle::Oracle;
use crate::runner::{Random, TestFailure};
use std::sync::{Arc, Mutex, PoisonError};
use treering_lsm::{CompactionFilter, FilterDecision, FilterEntry};

/// Shorter values are never marked, because they are not unique and the oracle matches by value.
const MARKED_BYTES_MIN: usize = 8;

/// One change made by the filter. `replacement` is `None` if the value was removed.
#[derive(Debug)]
pub(super) struct FilterChange {
    pub(super) key: Vec<u8>,
    pub(super) value: Vec<u8>,
    pub(super) replacement: Option<Vec<u8>>,
}

/// The compaction filter of one keyspace, with the changes that the oracle has not yet applied.
#[derive(Debug, Default)]
pub(super) struct MarkFilter {
    changes: Mutex<Vec<FilterChange>>,
}

/// Returns the filter's decision for a value. A replacement value is never marked itself.
fn decision_for(value: &[u8]) -> FilterDecision {
    match value.first() {
        Some(first) if value.len() >= MARKED_BYTES_MIN => match first % 16 {
            3 => FilterDecision::Remove,
            5 => FilterDecision::Replace([&[first + 1], &value[1..]].concat()),
            _ => FilterDecision::Keep,
        },
        _ => FilterDecision::Keep,
    }
}

/// Returns true if the filter keeps the value unchanged.
pub(super) fn is_unmarked(value: &[u8]) -> bool {
    decision_for(value) == FilterDecision::Keep
}

impl CompactionFilter for MarkFilter {
    fn filter(&self, entry: &FilterEntry<'_>) -> FilterDecision {
        let decision_for = decision_for(entry.value);
        let replacement = match &decision_for {
            FilterDecision::Remove => None,
            FilterDecision::Replace(value) => Some(value.clone()),
            _ => return decision_for,
        };
        let (key, value) = (entry.key.to_vec(), entry.value.to_vec());
        let mut changes = self.changes.lock().unwrap_or_else(PoisonError::into_inner);
        changes.push(FilterChange { key, value, replacement });
        decision_for
    }
}

/// Returns an optional filter for each of `count` keyspaces. Only 1 in 3 databases uses filters.
pub(super) fn random_filters(random: &mut Random, count: usize) -> Vec<Option<Arc<MarkFilter>>> {
    let uses_filters = random.one_in(3);
    (0..count).map(|_| (uses_filters && random.one_in(2)).then(Arc::default)).collect()
}

impl Harness {
    /// Applies the filters' logged changes to the oracle. Call this after anything that may
    /// compact.
    pub(super) fn apply_filter_changes(&mut self) {
        for (keyspace_index, filter) in self.filters.iter().enumerate() {
            let Some(filter) = filter else { continue };
            let mut changes = filter.changes.lock().unwrap_or_else(PoisonError::into_inner);
            if !changes.is_empty() {
                self.coverage.record("values_filtered", changes.len() as u64);
                self.oracle.apply_filter_changes(keyspace_index, &std::mem::take(&mut *changes));
            }
        }
    }

    /// Checks that no marked value remains. This holds after a full compaction with no snapshots
    /// open.
    pub(super) fn check_filtered(&self) -> Result<(), TestFailure> {
        let filtered = self.filters.iter().zip(0..self.keyspaces.len());
        let mut filtered =
            filtered.filter_map(|(filter, keyspace_index)| filter.as_ref().map(|_| keyspace_index));
        filtered.try_for_each(|keyspace_index| {
            Oracle::check_filter_applied(&self.oracle, keyspace_index)
        })
    }
}
