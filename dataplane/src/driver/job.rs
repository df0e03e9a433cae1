//! The entries of a shard's inbox.

use super::callbacks::Callback;
use crate::base::semaphore::Permit;
use treering_replication::base::ids::KeyspaceId;
use treering_replication::node::Input;
use treering_replication::request::Request;

/// An entry of a shard's inbox.
pub(super) enum Job {
    Request(KeyspaceId, Request, Callback),
    Input(Input),
    /// The memory permit of the preceding input. It is released once that has been processed.
    Release(Permit),
    /// Causes a batch, which sends the outputs that earlier ones have held.
    SendOutputs,
}
