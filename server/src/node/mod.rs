//! The components of a node around its replication state machine: identity, peer discovery,
//! keyspace name lookup, metrics, event logging, checkpoints and backups.

pub mod backup_streamer;
pub mod checkpoint;
pub mod events;
pub(crate) mod health;
pub mod identity;
pub mod keyspace_names;
pub mod metrics;
pub mod peer_discovery;
pub mod rebalance_progress;

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::{
    backup_streamer as mover, keyspace_names as names, peer_discovery as neighbours,
    rebalance_progress as moves,
};
