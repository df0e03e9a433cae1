//! Scripted tests of the Raft engine on a `TestCluster`. `simulation.rs` has the randomized ones.

mod claims;
mod corruption;
mod distributed;
mod driver;
mod failover;
pub(crate) mod fixture;
mod history;
mod invalid_input;
mod isolation;
#[cfg(feature = "lsm")]
mod large_values;
mod leaders;
mod operations;
mod programs;
mod recovery;
mod restarts;
mod rollback;
mod slow_reads;
mod splits;
