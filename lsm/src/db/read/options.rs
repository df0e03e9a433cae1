//! Options for a single read or scan.

use crate::db::snapshot::Snapshot;

/// Choices for one read.
#[derive(Clone, Debug)]
pub struct ReadOptions {
    /// Read as of this snapshot; `None` reads the newest state.
    pub snapshot: Option<Snapshot>,
    /// Cursors: smallest key shown. `range`, `prefix` and `export` narrow both bounds further.
    pub lower_bound: Option<Vec<u8>>,
    /// Cursors: first key no longer shown.
    pub upper_bound: Option<Vec<u8>>,
    /// Put blocks that had to be read into the block cache. Default true; switch it off for large scans.
    pub fill_cache: bool,
    /// Cursors: read ahead once the scan is seen to be sequential. Default true.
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
    pub(crate) fn within(mut self, (lower, upper): (Option<Vec<u8>>, Option<Vec<u8>>)) -> Self {
        // `None` sorts first, which is right for a lower bound only.
        self.lower_bound = self.lower_bound.max(lower);
        self.upper_bound = self.upper_bound.into_iter().chain(upper).min();
        self
    }
}
