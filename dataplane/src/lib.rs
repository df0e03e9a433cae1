//! The data plane of the `treering` program, which `treering-server` builds: everything that a
//! client request or a peer message runs between its socket and the replication engine.
//!
//! The API of this crate serves only that program. It is unstable, and may change in any release.
//!
//! The release build optimizes this crate, but not `treering-server`. Rust compiles an `async fn`
//! in the crate that awaits it, so the entry points of the request path are ordinary functions that
//! spawn or box their futures. `docs/internals/architecture.md` describes the modules.

#![allow(missing_docs, reason = "many items are public only for treering-server")]

pub mod admission;
pub mod base;
mod compat;
pub mod copies;
pub mod driver;
#[cfg(feature = "dynamodb")]
pub mod dynamodb;
pub mod keyspace_names;
pub mod metrics;
pub mod net;
pub mod service;
pub mod threads;
