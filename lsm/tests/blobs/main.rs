//! Tests blob files, and the return of disk space by an idle database. The stress suites cover
//! blob files under crashes, I/O errors and random operations.
#![allow(clippy::unwrap_used, reason = "a failed step must fail the test")]

#[path = "../common/mod.rs"]
mod common;
mod corruption;
mod fixture;
mod flush_ahead;
mod garbage;
mod idle_space;
mod reads;
