//! The integration tests. They share one binary, which saves most of their build time. A test that
//! changes process-wide state runs in a child process. These need a binary of their own:
//!
//! | binary | reason |
//! | --- | --- |
//! | `compression` | Also runs in a build without the default features. |
//! | `memory` | Measures the resident set size, which includes the pages of the executable. |
//! | `scaling` | Replaces the global allocator. |
//! | `shuttle` | Has its own harness. |
//! | `spans` | Installs a global `tracing` subscriber. |
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests fail by panicking, and use real files and threads"
)]

#[path = "../common/mod.rs"]
mod common;

#[cfg(not(any(loom, shuttle)))]
mod asynchronous;
mod blobs;
mod db;
mod edge_cases;
mod fixture;
// The golden databases use every compression type.
#[cfg(feature = "zstd")]
mod format_golden;
mod io_conformance;
mod space;
