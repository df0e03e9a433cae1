//! The output of a run: RocksDB-compatible console text, the CSV report and the JSON report.

pub(crate) mod csv;
pub(crate) mod engine_stats;
pub(crate) mod header;
pub(crate) mod histogram;
pub(crate) mod info_log;
pub(crate) mod json;
pub(crate) mod local_time;
pub(crate) mod memory;
pub(crate) mod repeats;
pub(crate) mod result;
pub(crate) mod thread_stats;
