//! Background jobs: flushes, compactions and their throttling.
//!
//! Decisions, such as which tables to compact and which entries to keep, are made by pure
//! functions. The I/O is confined to the few modules that carry them out.

pub mod blob_gc;
pub mod blob_input;
mod blob_output;
pub mod cgroup;
pub mod compact;
pub mod counters;
pub mod cpu_throttle;
pub(crate) mod fan_in;
pub mod filter_runner;
pub mod flush;
pub mod ingest_level;
pub mod new_tables;
pub mod operands;
pub mod output;
pub mod pick;
pub mod pool;
pub(crate) mod progress;
pub mod read_activity;
pub mod reclaim;
pub mod retain;
pub mod rewrite;
pub(crate) mod shared_pool;
pub mod space;
pub mod write_controller;
