//! The interface between a node and its replication engines.
//!
//! An [`Engine`] serves one keyspace on one node. It is a state machine whose inputs are client
//! requests, messages from the same keyspace's engines on other nodes, store responses and timers.
//! Each call receives an [`EngineContext`], which provides the time, the cluster state and the
//! reachability of peers, and collects the [`Output`]s. An engine never blocks, reads a
//! clock or does I/O, so a whole cluster can run deterministically in one thread.
//!
//! An engine declares its [`Capabilities`]. The node rejects requests that need an unsupported
//! feature before they reach the engine. [`TestCluster`](crate::sim::TestCluster) runs an engine
//! without processes.
//!
//! An engine must:
//!
//! 1. **Respond to each request exactly once.** If it waits for other nodes, it enforces the
//!    request's `timeout_ms` itself with [`EngineContext::wake_after`].
//! 2. **Enforce the size limits.** A write from another node must pass [`Request::check`] before it
//!    has any effect.
//! 3. **Report incoming tablets.** If this node is one of a tablet's
//!    [`copying`](crate::cluster::Tablet::copying) replicas, the engine proposes
//!    [`Command::Copied`](crate::cluster::Command::Copied) once it has the data. An engine that
//!    copies nothing calls [`EngineContext::accept_tablets`].
//! 4. **Fence outdated messages.** If a message was sent before the tablet's replica set changed
//!    ([`EngineContext::is_current`]), no read or write for it may count towards a consistency
//!    level.
//!
//! An engine stores its data in [`ColumnFamily::Records`], and anything else, such as a log, in
//! [`ColumnFamily::EngineState`]. Both are deleted with the keyspace.
//!
//! The process can crash at any time. All state outside the store is then lost, and `start` is
//! called on a new engine.

mod context;
mod outputs;
mod sharding;
mod shared;
mod syncs;

pub use context::{EngineContext, Identity, Now, Timers};
pub use outputs::{Output, Outputs, RequestId, Ticket};
pub use sharding::{MessageClassifier, MessageSubject, SHARD_COUNT_MAX};

pub(crate) use context::put_envelope;
pub(crate) use sharding::{ShardPosition, shard_of_id, shard_of_range, shard_of_tablet};
pub(crate) use shared::SharedState;
pub(crate) use syncs::{SharedSyncs, WriteNumber};

use crate::base::ids::{Epoch, NodeId};
use crate::request::{Level, Request};
use crate::storage::{ColumnFamily, Span, StoreResult};
use crate::version::RecordView;
use bytes::Bytes;
use std::sync::Arc;

/// The optional features that an engine supports.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Capabilities {
    /// Concurrent writes are kept as siblings, and a write with a causal context replaces the
    /// values that the context covers.
    pub siblings: bool,
    /// Requests at [`Level::Linearizable`].
    pub linearizable: bool,
    /// Requests at [`Level::LocalQuorum`] and [`Level::EachQuorum`].
    pub datacenters: bool,
    /// Ordered range scans. The engine must respect the byte limit of a page, and may ignore its
    /// other limits.
    pub scans: bool,
    /// Scans from the end of their range.
    pub reverse_scans: bool,
    /// Requests in [`QuorumMode::Sloppy`](crate::request::QuorumMode::Sloppy).
    pub sloppy_quorums: bool,
    /// [`Request::Group`].
    pub groups: bool,
    /// The writes of a tablet have a total order, which [`Request::Transaction`],
    /// [`Request::Changes`] and reads with a session token require.
    pub versions: bool,
    /// [`Request::Distributed`], [`Request::Feed`] and [`Request::Bounds`]. Only the `raft` engine
    /// has them.
    pub(crate) distributed_transactions_and_feeds: bool,
}

/// A fast path for point reads that bypasses the node's state machine. Any number of threads can
/// use it concurrently.
///
/// The caller calls [`DirectReads::begin`], reads the key from the keyspace's
/// [`ColumnFamily::Records`], and passes the result to
/// [`DirectReads::end`]. If either call returns `None`, or the store fails or is slow, the caller
/// submits a normal request to the node, which can use other replicas and handle siblings.
///
/// Keys are in their [stored encoding](crate::storage::Key::stored).
pub trait DirectReads: std::fmt::Debug + Send + Sync {
    /// Returns a token for `end`, or `None` if this replica cannot serve the read alone at `level`.
    fn begin(&self, key: &[u8], level: Level) -> Option<u32>;

    /// Returns a view of the `stored` record, or `None` if the read must take the normal path, for
    /// example because a change since `begin` has invalidated the token.
    fn end<'a>(
        &self,
        token: u32,
        key: &[u8],
        level: Level,
        stored: Option<&'a [u8]>,
        wall_ms: u64,
    ) -> Option<RecordView<'a>>;
}

/// Creates a replication engine by name. Returns `None` for an unknown name.
pub(crate) type EngineFactory = Arc<dyn Fn(&str) -> Option<Box<dyn Engine + Send>> + Send + Sync>;

/// The state that an engine passes to its successors on all shards.
pub(crate) type Handover = Arc<dyn std::any::Any + Send + Sync>;

/// A replication engine: the protocol that replicates one keyspace, as it runs on one node.
pub trait Engine: std::fmt::Debug {
    /// Returns the optional features that the engine supports.
    fn capabilities(&self) -> Capabilities;

    /// Returns a classifier for this engine's messages if a keyspace can be divided by tablet. The
    /// default is `None`, and the keyspace then has one engine on each node.
    ///
    /// Otherwise each [`Shard`](crate::node::Shard) that owns tablets of the keyspace creates an
    /// engine, which must work only on the tablets that [`EngineContext::owns`].
    fn message_classifier(&self) -> Option<MessageClassifier> {
        None
    }

    /// Starts the engine. Called once, before it receives any event.
    fn start(&mut self, cx: &mut EngineContext<'_>);

    /// Handles a client request that has passed [`Request::check`] and needs only the engine's
    /// capabilities. The engine must call [`EngineContext::send_response`] for it exactly once.
    fn request(&mut self, cx: &mut EngineContext<'_>, id: RequestId, request: Request);

    /// Handles a message from this keyspace's engine on another node. `epoch` is the sender's epoch
    /// at the time of sending. Messages may be lost, delayed or duplicated.
    fn receive(&mut self, cx: &mut EngineContext<'_>, from: NodeId, epoch: Epoch, message: Bytes);

    /// Handles the result of the [`EngineContext::request_store`] call with this `token`.
    fn stored(&mut self, cx: &mut EngineContext<'_>, token: u64, result: StoreResult);

    /// Handles the expiry of a timer set with [`EngineContext::wake_after`]. It may be slightly
    /// late.
    fn wake(&mut self, cx: &mut EngineContext<'_>, token: u64);

    /// Handles a change of the cluster state. The context holds the new state.
    fn cluster_changed(&mut self, cx: &mut EngineContext<'_>);

    /// Called instead of [`Engine::cluster_changed`] for a new epoch in which neither this keyspace
    /// nor any node changed. The default forwards to it; most engines have nothing to do.
    fn other_keyspace_changed(&mut self, cx: &mut EngineContext<'_>) {
        self.cluster_changed(cx);
    }

    /// Handles corruption in a key range of one of the keyspace's column families. The store can
    /// discard the corrupt data once the engine has deleted all of `span`. The default does
    /// nothing.
    fn corruption_found(
        &mut self,
        _cx: &mut EngineContext<'_>,
        _family: ColumnFamily,
        _span: &Span,
    ) {
    }

    /// Returns whether the engine has loaded its state and accepts requests.
    fn has_started(&self) -> bool {
        true
    }

    /// Called when the keyspace is dropped, before its data is deleted. The engine must respond to
    /// all pending requests now.
    fn dropped(&mut self, cx: &mut EngineContext<'_>);

    /// Stops the engine for resharding, or returns `None` if it still has work in flight. After a
    /// success, the next call is `dropped`, or `cluster_changed` if the engine has to continue.
    #[doc(hidden)]
    fn suspend(&mut self, _cx: &mut EngineContext<'_>) -> Option<Handover> {
        None
    }

    /// Receives the result of `suspend` from each of the replaced engines, before `start`.
    #[doc(hidden)]
    fn take_over(&mut self, _handover: &Handover, _is_same_shard: bool) {}

    /// Returns the fast path for reads, or `None` if the engine has none or has not started.
    fn direct_reads(&self) -> Option<Arc<dyn DirectReads>> {
        None
    }

    /// Returns the name and current value of each gauge, for status output and metrics.
    fn gauges(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }

    /// Returns the name and value of each counter. Counters never decrease during the lifetime of
    /// the engine.
    fn counters(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }
}
