//! The integration tests. They share one binary, which saves most of their build time.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod acks;
mod anti_entropy;
mod autoscale;
mod balancing;
mod bulk;
mod bulk_copy;
#[cfg(feature = "lsm")]
mod bulk_loads;
mod change_stream;
mod clocks;
mod cluster_state;
mod common;
mod custom_engine;
mod datacenters;
mod dead_replicas;
mod direct_reads;
mod failures;
mod gossip;
mod local;
mod malformed_input;
mod pacelc;
mod placement;
mod queues;
mod raft;
#[cfg(feature = "lsm")]
mod record_heads;
mod released;
mod reshard;
mod restarts;
mod shards;
mod simulation;
mod split_consumers;
mod split_policy;
mod split_quorum;
mod split_state;
mod stores;
mod tablet_moves;
mod versions;
