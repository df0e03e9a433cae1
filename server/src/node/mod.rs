//! The components of a node around its replication state machine: identity, peer discovery,
//! keyspace name lookup, metrics, event logging, checkpoints and backups.

pub mod checkpoint;
pub mod events;
pub(crate) mod health;
pub mod identity;
pub mod metrics;
pub mod mover;
pub mod moves;
pub mod names;
pub mod neighbours;
