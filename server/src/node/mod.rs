//! Floor 7: what a node has besides its state machine: an identity, names, numbers, checkpoints, a mover of its files.

pub mod checkpoint;
pub mod events;
pub(crate) mod health;
pub mod identity;
pub mod metrics;
pub mod mover;
pub mod moves;
pub mod names;
pub mod neighbours;
