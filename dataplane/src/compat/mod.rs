//! Released methods that newer ones have replaced. `treering-server` re-exports their types.

pub(crate) mod driver;
mod kv;
