//! Options for a single read or scan.

use crate::db::snapshot::Snapshot;

/// Options for a read or a scan.
#[derive(Clone, Debug)]
pub struct ReadOptions {
    /// The snapshot to read from. `None` reads the latest state.
    pub snapshot: Option<Snapshot>,
    /// The inclusive lower bound for cursors. `range`, `prefix` and `export` narrow both bounds
    /// further.
    pub lower_bound: Option<Vec<u8>>,
    /// The exclusive upper bound for cursors.
    pub upper_bound: Option<Vec<u8>>,
    /// Whether blocks read from disk are added to the block cache. Defaults to true. Disable it for
    /// large scans.
    pub fill_cache: bool,
    /// Whether cursors read ahead once they detect a sequential scan. Defaults to true.
    pub read_ahead: bool,
}

impl Default for ReadOptions {
    fn default() -> Self {
        ReadOptions {
            snapshot: None,
            lower_bound: None,
            upper_bound: None,
            fill_cache: true,
            read_ahead: true,
        }
    }
}

impl ReadOptions {
    /// Narrows the bounds to their intersection with `lower..upper`.
    pub(crate) fn with_narrowed_bounds(
        mut self,
        (lower, upper): (Option<Vec<u8>>, Option<Vec<u8>>),
    ) -> Self {
        // `None` sorts first, so `max` works for the lower bound. The upper bound must skip `None`.
        self.lower_bound = self.lower_bound.max(lower);
        self.upper_bound = self.upper_bound.into_iter().chain(upper).min();
        self
    }
}
