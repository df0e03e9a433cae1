//! Applies a keyspace's compaction filter during one compaction and tracks the outcomes.

use crate::base::compaction_filter::{CompactionFilter, FilterEntry, FilterVerdict, filtered};
use crate::base::key::{SequenceNumber, Tag};
use std::sync::Arc;

/// The compaction filter, if any, of one compaction, with counts of its decisions.
#[derive(Debug, Default)]
pub struct Filtering {
    filter: Option<Arc<dyn CompactionFilter>>,
    level: usize,
    /// Smallest sequence number of an entry that the filter removed or changed.
    pub touched: Option<SequenceNumber>,
    /// Number of entries removed.
    pub removed: u64,
    /// Number of entries whose value was replaced.
    pub replaced: u64,
    /// Number of entries kept because the filter failed.
    pub failed: u64,
}

impl Filtering {
    /// Creates a runner for a compaction whose output level is `level`.
    pub fn new(filter: Option<Arc<dyn CompactionFilter>>, level: usize) -> Filtering {
        Filtering { filter, level, ..Filtering::default() }
    }

    /// Returns true if there is a filter.
    #[inline]
    pub fn is_on(&self) -> bool {
        self.filter.is_some()
    }

    /// Runs the filter on a value, which must not be visible to any snapshot.
    pub fn ask(&mut self, key: &[u8], tag: Tag, value: &[u8]) -> FilterVerdict {
        let Some(filter) = &self.filter else { return FilterVerdict::Keep };
        let sequence = tag.sequence();
        let entry = FilterEntry { key, value, sequence, level: self.level };
        let Some(verdict) = filtered(&**filter, &entry) else {
            self.failed += 1;
            return FilterVerdict::Keep;
        };
        match &verdict {
            FilterVerdict::Keep => return verdict,
            FilterVerdict::Remove => self.removed += 1,
            FilterVerdict::Replace(_) => self.replaced += 1,
        }
        self.touched = Some(self.touched.map_or(sequence, |touched| touched.min(sequence)));
        verdict
    }
}
