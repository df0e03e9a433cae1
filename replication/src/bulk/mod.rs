//! Operations that take many requests: scans, range deletes and batches of writes.
//!
//! Each is a state machine that yields requests and consumes their responses. The server and the
//! simulator drive the same code. None keeps state on a node between requests, so any node can
//! continue the work.

mod attempts;
mod cursor;
mod range_delete;
mod scan;
mod selection;

pub use attempts::{Attempt, Attempts, batch_operation};
pub use range_delete::RangeDelete;
pub use scan::{PageId, Scan, ScanOptions, ScanPage};
pub use selection::{Segment, Selection};
