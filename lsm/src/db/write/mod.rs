//! The write path: commits through the WAL and the memtables, and commits of whole tables for
//! batches that are larger than a memtable.

mod admission;
mod commit;
mod external_tables;
mod large_batch;
mod merge_chains;
mod options;

pub use options::WriteOptions;

pub(crate) use admission::WriteClass;
pub(crate) use external_tables::ExternalTables;
