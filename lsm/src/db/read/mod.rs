//! The read path: point reads, multi-gets, cursors and size estimates.

mod block_reads;
mod cursor;
mod estimate;
mod get;
mod get_async;
mod multi_get;
mod options;
mod tombstone_runs;

pub use cursor::Cursor;
pub use estimate::Estimate;
pub use get::{Cached, KeyLocation};
pub use options::ReadOptions;
