//! Groups that split.

mod changes;
#[cfg(feature = "lsm")]
mod offline;
mod replicas;
mod requests;
mod setup;
mod transactions;
