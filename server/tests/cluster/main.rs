//! End-to-end tests that run real `treering` processes, and use them as an operator or a client
//! would. The `node` and `network` modules are the test harness.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "these tests control real processes")]

mod address_reuse;
mod cli;
mod configuration;
mod network_partition;
mod shutdown;
mod python_client;
mod full_disk;
mod scale_out;
mod http;
mod three_nodes;
mod metadata;
mod rejoin;
mod node;
mod single_node;
mod operations;
mod overload;
mod pipe;
mod revocation;
mod security;
mod network;
