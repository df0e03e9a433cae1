//! The supporting components of a server node. [`crate::serve`] creates and connects them. The
//! replication state machine is not here: [`crate::driver`] runs it.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`identity`] | Stores the node and cluster IDs; bootstraps or joins a cluster. |
//! | `copy_check` | Detects at startup that the data directory is a copy. |
//! | `rebuild` | Sets a stale copy aside, so that the node can join again. |
//! | [`peer_discovery`] | Finds the addresses of peers while there is no metadata leader. |
//! | `engines` | Creates the built-in and the registered replication engines. |
//! | [`keyspace_names`] | Resolves the keyspace names in client requests to IDs. |
//! | [`checkpoint`] | Creates checkpoints, and prevents unsafe restores from them. |
//! | [`backup_streamer`] | Streams a checkpoint to `treering backup`. |
//! | [`metrics`] | Exports Prometheus metrics. |
//! | [`events`] | Logs the cluster and health changes that concern an operator. |
//! | `health` | Classifies storage faults, Raft faults and clock skew. |
//! | `diagnosis`, `hot_spots` | Derive problems, remedies and hot keys from a cluster status. |
//! | `load_sampler`, `cpu`, `disk_usage` | Measure the node's load. |
//! | `balancer` | Swaps replicas between busy and quiet nodes. |
//! | `space_reclaimer` | Frees the disk space of tablets that have moved away. |
//! | [`rebalance_progress`] | Estimates the remaining time of rebalancing. |

pub mod backup_streamer;
pub(crate) mod balancer;
pub mod checkpoint;
pub(crate) mod copy_check;
mod cpu;
pub(crate) mod diagnosis;
pub(crate) mod disk_usage;
pub(crate) mod engines;
pub mod events;
pub(crate) mod health;
pub(crate) mod hot_spots;
pub mod identity;
pub mod keyspace_names;
mod load_sampler;
pub mod metrics;
pub mod peer_discovery;
pub mod rebalance_progress;
pub(crate) mod rebuild;
mod space_reclaimer;
pub(crate) mod substitute_space;

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::{
    backup_streamer as mover, keyspace_names as names, peer_discovery as neighbours,
    rebalance_progress as moves,
};
