//! Floor 6: what a replication engine is.
//!
//! An [`Engine`] serves one keyspace on one node. It is a state machine: requests of clients, messages of its twins on other nodes, replies of the store and timers go in; through the [`Scope`] of each
//! step it sees time, the cluster and who can be reached, and says what is to be done. It never waits, never reads a clock and never touches a disk or a socket, so a whole cluster
//! runs in one thread and repeats itself from a seed.
//!
//! An engine says what it can do ([`Capabilities`]); what it cannot do is refused by name before it gets to see it. `tests/own_engine.rs` has one in 50 lines, [`MiniCluster`](crate::sim::MiniCluster) lets it run.
//! What an engine owes:
//!
//! 1. **One answer for each request.** Whoever waits for other nodes sees to the request's `timeout_ms` itself, by [`Scope::wake_after`].
//! 2. **Limits.** [`Write::check`] before anything is done.
//! 3. **A word for each tablet that comes here**: [`Command::Copied`](crate::cluster::Command::Copied) when this node has what it needs of a tablet among whose [`copying`](crate::cluster::Tablet::copying)
//!    members it is; [`Scope::accept_tablets`] where nothing is copied.
//! 4. **No old members.** Of what was sent before a tablet's members changed ([`Scope::is_current`]) nothing is stored or read that counts towards a level.
//!
//! A process can end at any time; what is not in the store is then gone, and `start` comes again.

mod answer;
mod request;
mod scope;

pub use answer::{Answer, Found, Page, Receipt, Refusal, Value};
pub use request::{
    ENTRY_COUNT_MAX, Entry, Level, PAGE_BYTES_MAX, Read, Request, VALUE_BYTES_MAX, WRITE_BYTES_MAX,
    What, Write,
};
pub use scope::{Action, Identity, Now, RequestId, Scope, Ticket, Timers};

pub(crate) use scope::put_envelope;

use crate::base::ids::{Epoch, NodeId};
use crate::store::{Reply, StoreError};
use crate::version::Glance;
use bytes::Bytes;
use std::sync::Arc;

/// What an engine can do.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Capabilities {
    /// Concurrent writes are kept side by side, and a context ([`Entry::seen`]) replaces what it saw.
    pub siblings: bool,
    /// Requests at [`Level::Linearizable`].
    pub linearizable: bool,
    /// [`Level::LocalQuorum`] and [`Level::EachQuorum`].
    pub datacenters: bool,
    /// [`What::Span`]: entries of a partition in order.
    pub scans: bool,
}

/// Reads that a replica answers without the steps of its node, on as many threads as come.
///
/// Whoever drives a node may ask here first: [`DirectReads::begin`], then the store for the key in the keyspace's [`Table::Records`](crate::store::Table::Records), then [`DirectReads::end`]. If either gives nothing, or the store fails or takes its
/// time, the node is to be asked: it knows who else has the key, and what to make of several values. Keys are [as they are stored](crate::store::Key::stored).
pub trait DirectReads: std::fmt::Debug + Send + Sync {
    /// A word for the end, if this replica is enough for the level.
    fn begin(&self, key: &[u8], level: Level) -> Option<u32>;

    /// The answer, made of what the store holds, unless something has come between.
    fn end<'a>(
        &self,
        word: u32,
        key: &[u8],
        level: Level,
        stored: Option<&'a [u8]>,
        wall_ms: u64,
    ) -> Option<Glance<'a>>;
}

/// Replicates one keyspace.
pub trait Engine: std::fmt::Debug {
    /// What it can do.
    fn capabilities(&self) -> Capabilities;

    /// Begins: to be called once, before anything else.
    fn start(&mut self, scope: &mut Scope<'_>);

    /// A client asks; each request is answered once by [`Scope::answer`].
    fn request(&mut self, scope: &mut Scope<'_>, id: RequestId, request: Request);

    /// A message of the same engine on another node, which worked under `epoch` when it sent it. Messages may be lost, late, and come twice.
    fn receive(&mut self, scope: &mut Scope<'_>, from: NodeId, epoch: Epoch, message: Bytes);

    /// The store has carried out what was asked under this token by [`Scope::store`].
    fn stored(&mut self, scope: &mut Scope<'_>, token: u64, reply: Result<Reply, StoreError>);

    /// A time that was asked for by [`Scope::wake_after`] has come, or is just past.
    fn wake(&mut self, scope: &mut Scope<'_>, token: u64);

    /// The cluster has changed; the scope shows the new one.
    fn cluster_changed(&mut self, scope: &mut Scope<'_>);

    /// Called instead of [`Engine::cluster_changed`] for a new epoch in which neither this keyspace
    /// nor any node changed. The default forwards to it; most engines have nothing to do.
    fn other_keyspace_changed(&mut self, scope: &mut Scope<'_>) {
        self.cluster_changed(scope);
    }

    /// Returns whether the engine has loaded its state and accepts requests.
    fn has_started(&self) -> bool {
        true
    }

    /// The keyspace is being dropped, and with it everything that is stored of it: whoever still waits for an answer is to get one now.
    fn dropped(&mut self, scope: &mut Scope<'_>);

    /// Reads that need no step of this engine, once it has started; `None` if it has none.
    fn direct_reads(&self) -> Option<Arc<dyn DirectReads>> {
        None
    }

    /// Numbers for people and metrics: name and value.
    fn gauges(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }

    /// The same for numbers that only grow, for as long as this engine lives.
    fn counters(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }
}
