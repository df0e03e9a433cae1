//! End-to-end tests that run real `treering` processes, and use them as an operator or a client
//! would. The `node` and `network` modules are the test harness.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "these tests control real processes")]

mod anew;
mod cli;
mod configuration;
mod divided;
mod drain;
mod foreign;
mod full_disk;
mod growing;
mod http;
mod many;
mod metadata;
mod moved;
mod node;
mod one;
mod operations;
mod overload;
mod pipe;
mod revocation;
mod secure;
mod wires;
