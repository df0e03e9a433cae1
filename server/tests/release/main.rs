//! Holds the working tree to the releases: their stored data opens and their interfaces work.
//!
//! `tests/compat/README.md` describes the fixtures and lists, and how they were recorded.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests panic on errors, read files and poll other processes"
)]

mod command_line;
mod contents;
mod db_bench;
mod dynamodb;
mod fixture;
mod handshake;
mod json;
mod lists;
mod metrics;
mod process;
mod proto;
mod settings;
mod stored_0_1_0;
mod stored_0_2_0;
mod stored_0_3_0;
mod upgrade;
