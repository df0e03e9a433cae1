//! The connection of a command to the cluster.
//!
//! [`Failover`](treering_client::unstable::Failover) chooses the node of every attempt. A short
//! command uses only the nodes in `--node`, which may be the only ones that it can reach. A
//! *transfer* (a backup, restore, export or import) uses all nodes, and retries for a time.

pub(crate) mod bulk_loads;
pub(crate) mod cluster;
pub(crate) mod dynamodb;
pub(crate) mod errors;
pub(crate) mod routes;
pub(crate) mod session;
pub mod target;
pub(crate) mod writer;
pub(crate) mod writes;

pub use errors::{Effect, requires_upgrade};
pub use target::Target;
