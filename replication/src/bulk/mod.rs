//! Operations that take many requests: scans, change streams, range deletes and batches of writes.
//!
//! Each is a state machine that yields requests and consumes their responses. The server and the
//! simulator drive the same code. None keeps state on a node between requests, so any node can
//! continue the work.

mod attempts;
mod changes;
mod cursor;
mod range_delete;
mod scan;
mod selection;

pub use attempts::{Attempt, Attempts, batch_operation};
pub use changes::{
    ChangeStream, GapCause, StreamChange, StreamError, StreamOptions, StreamPage, StreamRequestId,
    StreamStart,
};
pub use range_delete::RangeDelete;
pub use scan::{PageId, Scan, ScanOptions, ScanPage};
pub use selection::{Segment, Selection};
