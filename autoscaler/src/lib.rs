//! The autoscaler of the `treering` program: adds and removes nodes as the load changes.
//!
//! The API of this crate serves only that program. It is unstable, and may change in any release.
//!
//! The policy is in `treering_replication::autoscale`, and does no I/O. [`Autoscaler`] performs its
//! actions through the metadata group and a [`provisioner`].

#![allow(missing_docs, reason = "many items are public only for treering-server")]

pub mod provisioner;
mod runner;

pub use runner::{Activity, Autoscaler};
