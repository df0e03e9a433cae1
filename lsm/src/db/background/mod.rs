//! Background work: flushes, compactions and TTL expiry, the threads that run them, and the calls
//! that request or wait for them.

mod compaction;
mod deleted_tables;
mod expiry;
mod flush;
mod flush_ahead;
mod garbage;
mod manual_compaction;
mod picking;
mod threads;

pub(crate) use threads::{core_count, job_count};
