//! End-to-end tests that run real `treering` processes, and use them as an operator or a client
//! would. The harness is in `clock`, `formation`, `network`, `node`, `overlap` and `s3`.
//!
//! The tests that run by default cover every feature once. `.ci/run` adds those that are ignored
//! with the reason `ci`, and `.ci/long` runs those in modules named `long` and `kubernetes`.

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
mod clock;
mod configuration;
mod console;
mod corruption;
mod custom_engine;
mod demo;
#[cfg(feature = "dynamodb")]
mod dynamodb_port;
mod formation;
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
mod overlap;
mod overload;
mod pauses;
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
mod tasks;
mod three_nodes;
