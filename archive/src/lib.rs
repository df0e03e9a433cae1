//! The continuous backup of the `treering` program. This crate is an internal part of
//! `treering-server`, and its interface is unstable. `docs/internals/archive.md` has the design.
//!
//! | layer | job |
//! | --- | --- |
//! | [`base`] | errors, times, entries and their order |
//! | [`storage`] | the files of a bucket or a directory |
//! | `format` | the stored types, their encryption, and the rules for retention |
//! | `repository` | reads and writes the files of one archive |
//! | [`cluster`] | the interface to a node, and the state in the metadata log |
//! | `worker` | the uploads that every node performs |
//! | `coordinator` | assigns uploads, commits catalogs and deletes files |
//! | [`control`] | starts, flushes and stops the archive |
//! | [`restore`] | reads a keyspace at a point in time |

pub mod base;
pub mod cluster;
pub mod control;
mod coordinator;
mod format;
#[cfg(any(test, feature = "fuzz"))]
#[doc(hidden)]
pub mod fuzz;
mod repository;
pub mod restore;
pub mod storage;
#[cfg(test)]
mod testing;
mod worker;

pub use base::error::{Error, ErrorKind, Result};
pub use coordinator::coordinate;
pub use format::definition::{Definition, Retention};
pub use format::envelope::Key;
pub use format::file::MARKER;
pub use format::window::Window;
pub use format::windows::KeyspaceReport;
pub use worker::Worker;
