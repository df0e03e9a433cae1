//! The parts of the client on which `treering-cli` builds its commands: the choice of nodes, the
//! reading of pages, and the retries of writes.
//!
//! This module is unstable. Its items may change or disappear in any release.

pub use crate::attempts::WriteAttempts;
pub use crate::conflicts::ConflictBackoff;
pub use crate::failover::{CallError, Failover, Failure, FailureKind, SharedProgress};
pub use crate::failover::{check_node, is_avoided, is_connection_error, reason};
pub use crate::pages::{PagedRequest, Pages, Remainder};
pub use crate::route::{tablet_of, token_of};

use crate::inner::Inner;
use crate::{Client, Error, Options};
use std::sync::Arc;

/// The entries of a DynamoDB catalog that both the nodes and the commands use. These keys are part
/// of the stored format.
pub mod dynamodb_catalog {
    /// The partition key of all entries.
    pub const PARTITION: &[u8] = b"catalog";
    /// The sort key of the entry that a keyspace gets with its first table.
    pub const EPOCH: &[u8] = b"e";
    /// The sort key of the entry that hides all tables during a restore or an import.
    pub const RESTORE_MARKER: &[u8] = b"r";
}

/// Creates a client without contacting a node. Unless `cluster` is 0, nodes of a cluster with
/// another ID reject its requests.
pub fn new_client(seeds: Vec<String>, options: Options, cluster: u64) -> Client {
    Client(Arc::new(Inner::new(seeds, options, cluster)))
}

/// Wraps `message` in a request with the access token and the cluster ID of `client`.
pub fn request<T>(client: &Client, message: T) -> Result<tonic::Request<T>, Error> {
    client.0.request(message)
}
