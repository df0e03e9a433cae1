//! Applies a keyspace's compaction filter during one compaction and tracks the outcomes.

use crate::base::compaction_filter::{CompactionFilter, FilterDecision, FilterEntry, run_filter};
use crate::base::key::{SequenceNumber, Tag};
use std::sync::Arc;

/// The compaction filter, if any, of one compaction, with counts of its decisions.
#[derive(Debug, Default)]
pub struct FilterRunner {
    filter: Option<Arc<dyn CompactionFilter>>,
    level: usize,
    /// Smallest sequence number of an entry that the filter removed or changed.
    pub oldest_filtered: Option<SequenceNumber>,
    /// Number of entries removed.
    pub removed: u64,
    /// Number of entries whose value was replaced.
    pub replaced: u64,
    /// Number of entries kept because the filter failed.
    pub failed: u64,
}

impl FilterRunner {
    /// Creates a runner for a compaction whose output level is `level`.
    pub fn new(filter: Option<Arc<dyn CompactionFilter>>, level: usize) -> FilterRunner {
        FilterRunner { filter, level, ..FilterRunner::default() }
    }

    /// Returns true if there is a filter.
    #[inline]
    pub fn is_enabled(&self) -> bool {
        self.filter.is_some()
    }

    /// Runs the filter on a value, which must not be visible to any snapshot.
    pub fn apply(&mut self, key: &[u8], tag: Tag, value: &[u8]) -> FilterDecision {
        let Some(filter) = &self.filter else { return FilterDecision::Keep };
        let sequence = tag.sequence();
        let entry = FilterEntry { key, value, sequence, level: self.level };
        let Some(decision) = run_filter(&**filter, &entry) else {
            self.failed += 1;
            return FilterDecision::Keep;
        };
        match &decision {
            FilterDecision::Keep => return decision,
            FilterDecision::Remove => self.removed += 1,
            FilterDecision::Replace(_) => self.replaced += 1,
        }
        self.oldest_filtered =
            Some(self.oldest_filtered.map_or(sequence, |oldest| oldest.min(sequence)));
        decision
    }
}
