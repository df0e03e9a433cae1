//! Real processes on loopback: what an operator and a client see.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests of processes")]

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
