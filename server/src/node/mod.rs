//! The supporting components of a server node. [`crate::serve`] creates and connects them. The
//! replication state machine is not here: [`treering_dataplane::driver`] runs it.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`identity`] | Stores the node and cluster IDs; bootstraps or joins a cluster. |
//! | `membership` | Finds peers that have moved or need a relay; rebuilds a stale or corrupt node. |
//! | `healer` | Rebuilds the replicas of dead nodes. |
//! | `backup` | Creates and streams checkpoints. |
//! | `balancing` | Splits tablets, swaps replicas to balance load, and frees their space. |
//! | `monitoring` | Provides metrics, event logs and health. |
//! | `slowness` | Compares the disk and the network with those of the peers. |
//! | `watchdog` | Gives up leaderships while the node is stalled, slow, isolated or stopping. |
//! | `resources` | Measures CPU and disk space. |
//! | `engine_format` | Raises the format of the database with the cluster version. |
//! | `engines` | Creates the built-in and the registered replication engines. |

pub(crate) mod backup;
pub(crate) mod balancing;
pub(crate) mod engine_format;
pub(crate) mod engines;
pub(crate) mod healer;
pub mod identity;
pub(crate) mod membership;
pub(crate) mod monitoring;
pub(crate) mod resources;
pub(crate) mod slowness;
pub(crate) mod watchdog;

// Former paths, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::{
    backup::{checkpoint, streamer as backup_streamer, streamer as mover},
    balancing::{rebalance_progress, rebalance_progress as moves},
    membership::{peer_discovery, peer_discovery as neighbours},
    monitoring::{events, metrics},
};
#[doc(hidden)]
pub use crate::compat::{keyspace_names, keyspace_names as names};
