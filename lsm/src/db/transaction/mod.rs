//! Optimistic transactions and indexed batches. Both buffer their writes in an overlay, so that
//! reads see those writes before the commit.

mod commit;
mod derived_reads;
mod empty_prefix;
mod indexed_batch;
mod optimistic;
mod overlay;

pub use indexed_batch::IndexedBatch;
pub use optimistic::{Isolation, Transaction};
pub use overlay::OverlayRange;
