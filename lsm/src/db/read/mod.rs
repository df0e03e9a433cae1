//! The read path: point reads, multi-gets, cursors, asynchronous scans and size estimates.

mod block_reads;
mod cursor;
mod estimate;
mod get;
mod get_async;
mod multi_get;
mod options;
mod prefetch;
mod scan_async;
mod tombstone_runs;

pub use cursor::Cursor;
pub use estimate::Estimate;
pub use get::{Cached, KeyLocation};
pub use options::ReadOptions;

pub(crate) use scan_async::AsyncScan;
