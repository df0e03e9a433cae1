//! Scripted tests of the Raft engine on a `MiniCluster`. `simulation.rs` has the randomized ones.
#![allow(clippy::unwrap_used, reason = "test code")]

#[path = "../common/mod.rs"]
mod common;
mod corruption;
mod driver;
mod fixture;
mod invalid_input;
#[cfg(feature = "lsm")]
mod large_values;
mod leaders;
mod operations;
mod recovery;
mod slow_reads;
