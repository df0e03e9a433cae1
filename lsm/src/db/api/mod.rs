//! The public handles [`Db`] and [`Keyspace`], with write batches and range iterators. Their
//! methods check arguments and call the lower parts.

mod database;
mod database_keyspaces;
mod database_stats;
mod keyspace;
mod keyspace_reads;
mod range;
mod write_batch;

pub use database::Db;
pub use keyspace::Keyspace;
pub use range::Range;
pub use write_batch::WriteBatch;

pub(crate) use write_batch::another_database;
