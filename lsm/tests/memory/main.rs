//! Tests of memory use. They have a small binary of their own, because the resident set size that
//! they measure includes the pages of the executable.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests fail by panicking, and read /proc"
)]

#[path = "../common/mod.rs"]
mod common;
mod large_values;
mod limit;
mod resident;
