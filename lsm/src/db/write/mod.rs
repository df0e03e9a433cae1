//! The write path: commits through the WAL and the memtables, commits of whole tables for batches
//! that are larger than a memtable, and asynchronous writes on top of both.

mod admission;
mod commit;
mod external_tables;
mod inline_commit;
mod large_batch;
mod merge_chains;
mod options;
mod record;
mod target_wait;
mod write_async;

pub use options::WriteOptions;

pub(crate) use external_tables::ExternalTables;
pub(crate) use inline_commit::is_inline_write;
pub(crate) use record::WriteClass;
pub(crate) use write_async::WriteProgress;
