//! Background jobs: flushes, compactions and their throttling.
//!
//! Decisions, such as which tables to compact and which entries to keep, are made by pure
//! functions. The I/O is confined to the few modules that carry them out.

pub mod compact;
pub mod counters;
pub mod filtering;
pub mod flush;
pub mod headroom;
pub mod operands;
pub mod output;
pub mod pace;
pub mod pick;
pub mod place;
pub mod pool;
pub mod readers;
pub mod retain;
pub mod rewrite;
