//! Tests asynchronous writes and scans, under tokio and under a hand-written executor.

mod executor;
mod life_cycle;
mod rig;
mod scans;
mod waits;
mod writes;
