//! Generates the same keys and values, in the same order, as RocksDB's `db_bench` for a given seed.
//!
//! All output is a pure function of the flags, the seed and the thread number, so `verify` can
//! replay a run.

pub(crate) mod key;
pub(crate) mod mersenne;
pub(crate) mod mixgraph;
pub(crate) mod shuffle;
pub(crate) mod stream;
pub(crate) mod value;
