//! End-to-end tests that run real `treering` processes, and use them as an operator or a client
//! would. The `node`, `network` and `s3` modules are the test harness.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "these tests control real processes"
)]

mod address_reuse;
mod allocations;
mod archive;
mod autoscale;
mod backup;
mod balancing;
mod bulk;
mod bulk_loads;
mod cli;
mod configuration;
mod console;
mod corruption;
mod custom_engine;
mod demo;
#[cfg(feature = "dynamodb")]
mod dynamodb_port;
mod founders;
mod full_disk;
mod half_alive;
mod healing;
mod http;
mod interchange;
mod kubernetes;
mod large_values;
mod long {
    mod gossip;
    mod scale_out;
}
mod manual;
mod metadata;
mod network;
mod network_partition;
mod node;
mod operations;
mod overload;
mod pipe;
mod raft;
mod raft_operations;
mod recover;
mod reflection;
mod rejoin;
mod revocation;
mod s3;
mod security;
mod shards;
mod shutdown;
mod single_node;
mod sloppy;
mod split_admin;
mod split_backups;
mod split_clients;
mod split_recovery;
mod stale_copy;
mod tables;
mod three_nodes;
