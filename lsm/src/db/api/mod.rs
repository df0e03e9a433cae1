//! The public handles [`Db`] and [`Keyspace`], with write batches and range iterators. Their
//! methods validate arguments and delegate to the lower layers of the `db` module.

mod async_range;
mod async_writes;
mod corrupt_ranges;
mod database;
mod database_keyspaces;
mod database_secondary;
mod database_shorthands;
mod database_stats;
mod inline_values;
mod keyspace;
mod keyspace_loads;
mod keyspace_reads;
mod range;
mod write_batch;
mod write_future;

pub use async_range::AsyncRange;
pub use corrupt_ranges::CorruptRange;
pub use database::Db;
pub use inline_values::InlineValues;
pub use keyspace::Keyspace;
pub use range::Range;
pub use write_batch::WriteBatch;
pub use write_future::WriteFuture;

pub(crate) use range::prefix_range;
