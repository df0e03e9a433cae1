//! What an engine sees of the world in one step, and how it changes it.

use super::{Answer, Refusal};
use crate::base::budget::Budgets;
use crate::base::chunk::Chunk;
use crate::base::coding::put_varint;
use crate::base::ids::{Epoch, KeyspaceId, NodeId, TabletId};
use crate::base::time::Timestamp;
use crate::cluster::{Cluster, Command, Keyspace, Members};
use crate::membership::{Moments, Peers, SKEW_MAX_MS};
use crate::store::Call;
use crate::version::{Conflict, Dot, Incarnation};
use bytes::Bytes;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// Clocks that are further ahead are not wrong but broken: a day.
const AHEAD_MAX_MS: u64 = 86_400_000;

/// The time of a step.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Now {
    /// Microseconds of a clock that never goes back, from any beginning.
    pub steady_us: u64,
    /// Microseconds since 1970 of the wall clock, right or wrong.
    pub wall_us: u64,
}

impl Now {
    /// Milliseconds since 1970 of the wall clock.
    #[inline]
    pub fn wall_ms(self) -> u64 {
        self.wall_us / 1000
    }
}

/// A request of a client, named by whoever drives the node.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct RequestId(pub u64);

/// Who asked the store or for a timer: `None` is the node itself.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Ticket {
    /// The keyspace whose engine asked.
    pub keyspace: Option<KeyspaceId>,
    /// Its name for what it asked.
    pub token: u64,
}

/// What the driver of a node is to do.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Send a message; it may get lost.
    Send {
        /// To whom.
        to: NodeId,
        /// What [`Node::step`](crate::node::Node::step) takes on the other side.
        message: Bytes,
    },
    /// Carry out a call on the store, and hand back the reply with the ticket. Calls of a node are carried out in their order.
    Store {
        /// Who asked.
        ticket: Ticket,
        /// For what.
        call: Call,
    },
    /// Answer a client.
    Answer {
        /// Which request.
        request: RequestId,
        /// How it ended.
        answer: Answer,
    },
    /// Put a command into the metadata log, if it can be reached.
    Propose(Command),
}

/// The life that a node names its writes with.
#[derive(Clone, Copy, Debug, Default)]
pub struct Identity {
    incarnation: Option<Incarnation>,
    counter: u64,
    /// The first birth of this process.
    process: u64,
}

impl Identity {
    /// Begins a new life, which the store knows of.
    pub fn begin(&mut self, incarnation: Incarnation) {
        let process = if self.process == 0 { incarnation.birth } else { self.process };
        *self = Identity { incarnation: Some(incarnation), counter: 0, process };
    }

    /// Ends it: something that was named may be lost here, and yet be known elsewhere.
    pub fn end(&mut self) {
        self.incarnation = None;
    }

    /// The life, if there is one.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.incarnation
    }

    /// A number that no other process of this node has, and later ones have larger ones: so that messages do not bear names that earlier ones had. It stays when a life ends.
    pub fn process(&self) -> u64 {
        self.process
    }

    /// A new dot.
    #[inline]
    pub fn next_dot(&mut self) -> Option<Dot> {
        let incarnation = self.incarnation?;
        self.counter += 1;
        Some(Dot { incarnation, counter: self.counter })
    }

    /// The last dot that was given out.
    pub fn last_dot(&self) -> Option<Dot> {
        Some(Dot { incarnation: self.incarnation?, counter: self.counter })
    }
}

/// Times at which somebody wants to be woken.
#[derive(Debug, Default)]
pub struct Timers {
    /// The first one on top: it is looked at in every step.
    due: BinaryHeap<Reverse<(u64, u64, Ticket)>>,
    count: u64,
}

impl Timers {
    /// Wakes a ticket at a time.
    pub fn set(&mut self, at_us: u64, ticket: Ticket) {
        self.count += 1;
        self.due.push(Reverse((at_us, self.count, ticket)));
    }

    /// The next time at which something is due.
    pub fn next_us(&self) -> Option<u64> {
        self.due.peek().map(|Reverse((at_us, ..))| *at_us)
    }

    /// One that is due.
    pub fn take_due(&mut self, now_us: u64) -> Option<Ticket> {
        self.next_us().filter(|at_us| *at_us <= now_us)?;
        self.due.pop().map(|Reverse((.., ticket))| ticket)
    }
}

/// One step of an engine.
#[derive(Debug)]
pub struct Scope<'a> {
    /// The time.
    pub now: Now,
    /// This node.
    pub node: NodeId,
    /// The keyspace.
    pub id: KeyspaceId,
    /// What all nodes agree on, as far as this one knows.
    pub cluster: &'a Cluster,
    /// Who can be reached.
    pub peers: &'a Peers,
    /// Names for writes.
    pub identity: &'a mut Identity,
    /// Which writes are older than a request.
    pub moments: &'a mut Moments,
    pub(crate) keyspace: &'a Keyspace,
    /// The newest epoch that the store has: whatever is written from now on comes back with it, or not at all.
    pub(crate) saved: Epoch,
    /// The newest epoch with a move that is on the device, or was refused there for lack of room.
    pub(crate) kept: Epoch,
    pub(crate) timers: &'a mut Timers,
    pub(crate) budgets: &'a Budgets,
    pub(crate) chunk: &'a mut Chunk,
    pub(crate) actions: &'a mut Vec<Action>,
}

impl<'a> Scope<'a> {
    /// The keyspace as all nodes agree on it.
    pub fn keyspace(&self) -> &'a Keyspace {
        self.keyspace
    }

    /// Who holds a tablet.
    pub fn members(&self, tablet: TabletId) -> Members<'a> {
        self.keyspace().tablet(tablet).members()
    }

    /// True unless the members of the tablet have changed since this epoch. Of reads and writes that is checked twice, for who asks holds an answer from a newer epoch back until it knows the members.
    /// But a late floor, taken by a node that has left and come back without its records, would have it call all of them deleted.
    pub fn is_current(&self, tablet: TabletId, epoch: Epoch) -> bool {
        epoch >= self.members(tablet).since
    }

    /// True if `node` copies the tablet, and a loss of power could make this one forget that.
    pub(crate) fn may_forget_copy(&self, tablet: TabletId, node: NodeId) -> bool {
        !self.is_current(tablet, self.kept)
            && self.keyspace.tablet(tablet).copying().any(|it| it == node)
    }

    /// True if the node can be reached from here; this one always can, one that has left the cluster never.
    pub fn is_reachable(&self, node: NodeId) -> bool {
        node == self.node
            || self.cluster.node(node).is_some()
                && self.peers.is_reachable(node, self.now.steady_us)
    }

    /// The datacenter of a node; `None` for one that is no more.
    pub fn datacenter(&self, node: NodeId) -> Option<&'a str> {
        self.cluster.node(node).map(|node| &node.datacenter[..])
    }

    /// True if the node stands in this one's datacenter.
    pub fn is_near(&self, node: NodeId) -> bool {
        self.datacenter(node) == self.datacenter(self.node)
    }

    /// The time by the wall clock of this node, or by those of the others if it is off. Two writes can have the same.
    pub fn time(&self) -> Timestamp {
        Timestamp::from_micros(self.peers.wall_us(self.now.steady_us, self.now.wall_us))
    }

    /// The time for a write of a client that was told of `after`: a later one, also where the clock of this node is behind those of others. What is so far ahead of it that no clock by which writes are taken can have shown it is not
    /// believed.
    pub fn time_after(&self, after: Timestamp) -> Timestamp {
        let ahead_ms = match self.keyspace.settings().conflict {
            Conflict::LastWriterWins => 2 * SKEW_MAX_MS,
            // Clocks decide about nothing but the order in which values are shown: any will do.
            Conflict::Siblings => AHEAD_MAX_MS,
        };
        let now = self.time();
        let latest = Timestamp::from_millis(now.millis().saturating_add(ahead_ms));
        now.max(after.min(latest).next())
    }

    /// Sends a message to the engine of this keyspace on another node.
    pub fn send(&mut self, to: NodeId, message: &[u8]) {
        debug_assert_ne!(to, self.node, "a node does not write to itself");
        self.send_all([to], |bytes| bytes.extend_from_slice(message));
    }

    /// Sends to several nodes the message that `write` appends. They share its bytes.
    pub fn send_all(
        &mut self,
        nodes: impl IntoIterator<Item = NodeId>,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let (epoch, id) = (self.cluster.epoch(), self.id);
        let message = self.chunk.cut(|bytes| {
            put_envelope(bytes, epoch, id);
            write(bytes);
        });
        for to in nodes {
            debug_assert_ne!(to, self.node, "a node does not write to itself");
            self.actions.push(Action::Send { to, message: message.clone() });
        }
    }

    /// The bytes that `write` appends, for calls of the store. To be copied by whoever keeps them: they share their memory with others.
    pub fn bytes(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Bytes {
        self.chunk.cut(write)
    }

    /// Asks the store.
    pub fn store(&mut self, token: u64, call: Call) {
        let ticket = Ticket { keyspace: Some(self.id), token };
        self.actions.push(Action::Store { ticket, call });
    }

    /// Wants to be woken.
    pub fn wake_after(&mut self, after_us: u64, token: u64) {
        let ticket = Ticket { keyspace: Some(self.id), token };
        self.timers.set(self.now.steady_us.saturating_add(after_us), ticket);
    }

    /// Answers a client.
    pub fn answer(&mut self, request: RequestId, answer: Answer) {
        self.actions.push(Action::Answer { request, answer });
    }

    /// Refuses a client.
    pub fn refuse(&mut self, request: RequestId, refusal: Refusal) {
        self.answer(request, Answer::Refused(refusal));
    }

    /// Says that this node has all it needs of the tablets that are coming to it. For engines that copy nothing, to be called when the cluster has changed, and now and then, for a command can get lost. A tablet whose
    /// new members do not speak stays on its way for ever, and a node that is to leave never gets rid of it.
    pub fn accept_tablets(&mut self) {
        let (keyspace, node) = (self.id, self.node);
        let coming =
            self.keyspace().tablets().filter(|(_, it)| it.copying().any(|new| new == node));
        let accepted = coming.map(|(tablet, it)| {
            let since = it.members().since;
            Action::Propose(Command::Copied { keyspace, tablet, node, since })
        });
        self.actions.extend(accepted);
    }

    /// Wants a change of the cluster.
    pub fn propose(&mut self, command: Command) {
        self.actions.push(Action::Propose(command));
    }
}

/// What stands before each message: epoch varint | keyspace varint.
pub(crate) fn put_envelope(bytes: &mut Vec<u8>, epoch: Epoch, keyspace: KeyspaceId) {
    put_varint(bytes, epoch.0);
    put_varint(bytes, u64::from(keyspace.0));
}
