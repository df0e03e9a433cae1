//! Tablet splits in quorum keyspaces: the cases that the simulator rarely reaches or cannot see.

mod fixture;
mod inheritance;
mod leaves;
#[cfg(feature = "lsm")]
mod offline;
mod requests;
