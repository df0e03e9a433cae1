//! A summary of a table's filter and index, which lets a reader load and verify them in pieces of
//! about 4 KiB. It is computed from the table's tail and never stored. For typical keys it has
//! about 1/200 of the tail's size.

use crate::format::filter::FilterPages;
use crate::format::index::{Index, IndexSlices};

/// What a reader needs to find the piece of a filter or index that covers a key.
#[derive(Debug)]
pub struct TailSummary {
    /// `None` if the table has no filter that can be read in pages.
    pub filter: Option<FilterPages>,
    /// The top-level index over the slices, or over the stored partitions.
    pub top_index: Index,
    /// `None` if the stored index is already partitioned.
    pub slices: Option<IndexSlices>,
}

impl TailSummary {
    /// Returns the memory held.
    pub fn bytes(&self) -> usize {
        size_of::<TailSummary>()
            + self.top_index.partition_bytes()
            + self.top_index.heap_bytes()
            + self.filter.as_ref().map_or(0, FilterPages::heap_bytes)
            + self.slices.as_ref().map_or(0, IndexSlices::heap_bytes)
    }
}
