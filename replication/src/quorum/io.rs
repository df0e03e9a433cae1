//! Allocates ids and tracks the store calls and peer requests that are in flight.
//!
//! All ids of an engine come from one sequence, so a store token or a message id identifies the
//! part that issued it. Each part keeps the continuations of its store calls in its own
//! [`StoreCalls`].

use super::message::Message;
use super::peer_requests::{PeerRequests, Requester};
use crate::base::id_table::IdTable;
use crate::base::ids::NodeId;
use crate::protocol::EngineContext;
use crate::storage::{Change, StoreRequest};

/// The id sequence and the request tables that all parts of the engine share.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    last_id: u64,
    /// Store writes whose result is ignored. They are tracked because they count as backlog.
    pub(super) detached_writes: StoreCalls<()>,
    pub(super) peer_requests: PeerRequests,
}

/// The environment of a part during one step.
pub(crate) struct Io<'a, 'b> {
    pub(crate) cx: &'a mut EngineContext<'b>,
    pub(super) shared: &'a mut Shared,
}

impl Shared {
    #[inline]
    pub(crate) fn io<'a, 'b>(&'a mut self, cx: &'a mut EngineContext<'b>) -> Io<'a, 'b> {
        Io { cx, shared: self }
    }

    /// Starts the id sequence of a new process.
    ///
    /// Ids must not repeat across restarts, or a late response could match a new request. The
    /// ranges do not overlap because incarnation numbers are seconds apart unless the process was
    /// short-lived. The restart tests check this; the simulator would need many hundreds of runs.
    pub(crate) fn start(&mut self, cx: &EngineContext<'_>) {
        self.continue_after(cx.first_id());
    }

    /// Makes all further ids follow `id`.
    pub(crate) fn continue_after(&mut self, id: u64) {
        self.last_id = self.last_id.max(id);
    }
}

impl Io<'_, '_> {
    pub(crate) fn next_id(&mut self) -> u64 {
        self.shared.last_id += 1;
        self.shared.last_id
    }

    /// Writes to the store without syncing and ignores the result. Use it only for changes whose
    /// loss a later retry or repair round makes up for.
    pub(crate) fn write_detached(&mut self, changes: Vec<Change>) {
        let token = self.next_id();
        self.shared.detached_writes.pending.insert(token, ());
        self.cx.request_store(token, StoreRequest::write(changes, false));
    }

    /// Sends a request with retransmission and returns its id. `build_message` receives that id.
    pub(crate) fn request(
        &mut self,
        peer: NodeId,
        requester: Requester,
        build_message: impl FnOnce(u64) -> Message,
    ) -> u64 {
        let id = self.next_id();
        self.shared.peer_requests.send(self.cx, id, peer, requester, build_message(id).encode());
        id
    }
}

/// The store calls that one part has in flight, each with a continuation of type `T`.
#[derive(Debug)]
pub(crate) struct StoreCalls<T> {
    pending: IdTable<T>,
}

impl<T> Default for StoreCalls<T> {
    fn default() -> Self {
        StoreCalls { pending: IdTable::default() }
    }
}

impl<T> StoreCalls<T> {
    /// Issues `call` under a new token.
    #[inline]
    pub(crate) fn issue(&mut self, io: &mut Io<'_, '_>, continuation: T, call: StoreRequest) {
        let token = io.next_id();
        self.pending.insert(token, continuation);
        io.cx.request_store(token, call);
    }

    pub(crate) fn get(&self, token: u64) -> Option<&T> {
        self.pending.get(&token)
    }

    #[inline]
    pub(crate) fn take(&mut self, token: u64) -> Option<T> {
        self.pending.remove(&token)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.pending.values()
    }

    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }
}
