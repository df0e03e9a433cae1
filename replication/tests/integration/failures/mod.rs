//! Scripted failure scenarios that the randomized simulator rarely reaches, such as a response that
//! arrives after a restart or a store that fails at a specific step. Each test drives a
//! `TestCluster` step by step.

mod backlogs;
mod contexts;
mod half_alive;
pub(crate) mod helpers;
mod hints;
mod lifecycle;
mod retries;
pub(crate) mod rollback;
mod sloppy;
mod stores;
