//! Bulk data movement: checkpoints, exports, ingests and the SST files that they use.

mod checkpoint;
mod export;
mod ingest;
mod load;
mod sst_file;

pub use ingest::IngestOptions;
pub use sst_file::{SstFile, SstFileWriter};

pub(crate) use checkpoint::{Checkpoint, PinnedFile};
