//! Scripted failure scenarios that the randomized simulator rarely reaches, such as a response that
//! arrives after a restart or a store that fails at a specific step. Each test drives a
//! `MiniCluster` step by step.
#![allow(clippy::unwrap_used, reason = "test code")]

#[path = "../common/mod.rs"]
mod common;
mod contexts;
mod helpers;
mod hints;
mod lifecycle;
mod retries;
mod rollback;
mod sloppy;
mod stores;
