//! The inputs and outputs of one step of a replication engine.
//!
//! An engine does no I/O. It reads the time and the cluster state from an [`EngineContext`], and
//! queues [`Output`]s there. The *driver* (the server or the simulator) performs them.

use super::{
    Output, Outputs, RequestId, ShardPosition, SharedState, Ticket, shard_of_range, shard_of_tablet,
};
use crate::balance::{KeyspaceTraffic, Traffic};
use crate::base::arena::BytesArena;
use crate::base::budget::Budgets;
use crate::base::coding::put_varint;
use crate::base::ids::{Epoch, KeyspaceId, NodeId, RangeId, TabletId};
use crate::base::time::Timestamp;
use crate::cluster::{Cluster, Command, Keyspace, ReplicaSet};
use crate::membership::{CounterHistory, Peers, SKEW_MAX_MS};
use crate::request::{RequestError, Response, Write};
use crate::storage::{StoreRequest, StoreResponse, StoreResult};
use crate::version::{Conflict, Dot, Incarnation};
use bytes::Bytes;
use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

/// How far a client's timestamp may be ahead of this node's clock in a keyspace with siblings: 1
/// day. A clock that is further ahead is considered broken.
const AHEAD_MAX_MS: u64 = 86_400_000;

/// The clock readings for one step.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Now {
    /// The monotonic clock, in microseconds from an arbitrary origin.
    pub steady_us: u64,
    /// The local wall clock, in microseconds since the Unix epoch. It may be wrong.
    pub wall_us: u64,
}

impl Now {
    /// Returns the local wall clock in milliseconds since the Unix epoch.
    #[inline]
    pub fn wall_ms(self) -> u64 {
        self.wall_us / 1000
    }
}

/// The node's current [`Incarnation`] and write counter, from which it assigns a unique id (a
/// [`Dot`]) to each write.
#[derive(Clone, Copy, Debug, Default)]
pub struct Identity {
    incarnation: Option<Incarnation>,
    counter: u64,
    /// The first incarnation number of this process, or 0 before there is one.
    process: u64,
}

impl Identity {
    /// Starts a new incarnation, whose number must already be durable.
    pub fn begin(&mut self, incarnation: Incarnation) {
        let process = if self.process == 0 { incarnation.birth } else { self.process };
        *self = Identity { incarnation: Some(incarnation), counter: 0, process };
    }

    /// Ends the current incarnation. Call this when a write that has a dot may be lost locally but
    /// exist on other replicas. The node then starts a new incarnation.
    pub fn end(&mut self) {
        self.incarnation = None;
    }

    /// Returns the current incarnation, or `None` between incarnations.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.incarnation
    }

    /// Returns the first incarnation number of this process, or 0 before there is one.
    ///
    /// It grows with every restart of the node and does not change when an incarnation ends, so it
    /// can distinguish this process's message ids from those of earlier processes.
    pub fn process(&self) -> u64 {
        self.process
    }

    /// Assigns the next dot. Returns `None` between incarnations.
    #[inline]
    pub fn next_dot(&mut self) -> Option<Dot> {
        let incarnation = self.incarnation?;
        self.counter += 1;
        Some(Dot { incarnation, counter: self.counter })
    }

    /// Returns the counter of the last dot.
    #[inline]
    pub(crate) fn counter(&self) -> u64 {
        self.counter
    }

    /// Makes all further dots of this incarnation follow `counter`.
    #[inline]
    pub(crate) fn skip_to(&mut self, counter: u64) {
        self.counter = self.counter.max(counter);
    }

    /// Returns the last dot assigned in this incarnation, with counter 0 if there is none yet.
    /// Returns `None` between incarnations.
    pub fn last_dot(&self) -> Option<Dot> {
        Some(Dot { incarnation: self.incarnation?, counter: self.counter })
    }
}

/// A queue of pending timers.
#[derive(Debug, Default)]
pub struct Timers {
    /// A min-heap of (deadline, insertion order, id). Every step checks the top.
    heap: BinaryHeap<Reverse<(u64, u64, Ticket)>>,
    last_sequence: u64,
}

impl Timers {
    /// Schedules the timer `id` to expire at the monotonic time `deadline_us`.
    pub fn set(&mut self, deadline_us: u64, id: Ticket) {
        self.last_sequence += 1;
        self.heap.push(Reverse((deadline_us, self.last_sequence, id)));
    }

    /// Returns the earliest deadline.
    pub fn next_us(&self) -> Option<u64> {
        self.heap.peek().map(|Reverse((deadline_us, ..))| *deadline_us)
    }

    /// Removes the timers of a keyspace's engine, and returns them with their deadlines.
    pub(crate) fn take_all_of(&mut self, keyspace: KeyspaceId) -> Vec<(u64, Ticket)> {
        let is_taken = |id: &Ticket| id.keyspace == Some(keyspace);
        let timers = self.heap.iter().map(|Reverse((deadline_us, _, id))| (*deadline_us, *id));
        let taken = timers.filter(|(_, id)| is_taken(id)).collect();
        self.heap.retain(|Reverse((.., id))| !is_taken(id));
        taken
    }

    /// Removes and returns the earliest timer if it has expired.
    pub fn take_due(&mut self, now_us: u64) -> Option<Ticket> {
        self.next_us().filter(|deadline_us| *deadline_us <= now_us)?;
        self.heap.pop().map(|Reverse((.., id))| id)
    }
}

/// The environment of one step of an engine: the node's state, and methods that queue [`Output`]s.
#[derive(Debug)]
pub struct EngineContext<'a> {
    /// The time of this step.
    pub now: Now,
    /// The id of this node.
    pub node: NodeId,
    /// The id of the engine's keyspace.
    pub id: KeyspaceId,
    /// The latest cluster state that this node knows.
    pub cluster: &'a Cluster,
    /// The reachability and clocks of the other nodes.
    pub peers: &'a Peers,
    /// Assigns dots to writes.
    pub identity: &'a mut Identity,
    /// The recent history of each node's write counter, used to find the writes that predate a
    /// request.
    pub moments: &'a mut CounterHistory,
    pub(crate) keyspace: &'a Keyspace,
    /// The newest epoch that has been written to the store. Crash recovery never restores a later
    /// write without this epoch.
    pub(crate) saved_epoch: Epoch,
    /// The newest epoch with a migration in progress that was synced to disk, or whose sync failed
    /// because the disk was full.
    pub(crate) synced_epoch: Epoch,
    pub(crate) shard: ShardPosition,
    /// The number of splits since the keyspace's tablets were assigned to shards.
    pub(crate) shard_shift: u32,
    pub(crate) shared: &'a SharedState,
    pub(crate) timers: &'a mut Timers,
    pub(crate) budgets: &'a Budgets,
    pub(crate) traffic: &'a mut Traffic,
    pub(crate) arena: &'a mut BytesArena,
    pub(crate) outputs: &'a mut Outputs,
    /// The peers that engines have sent messages to.
    pub(crate) contacted: &'a mut BTreeSet<NodeId>,
}

impl<'a> EngineContext<'a> {
    /// Returns the metadata of the engine's keyspace.
    pub fn keyspace(&self) -> &'a Keyspace {
        self.keyspace
    }

    /// Returns whether this engine is responsible for `tablet` on this node. That is always so
    /// unless it has a [`message_classifier`](super::Engine::message_classifier).
    #[inline]
    pub fn owns(&self, tablet: TabletId) -> bool {
        self.shard.owns(self.id, TabletId(tablet.0 >> self.shard_shift))
    }

    /// Returns the shard whose engine [owns](Self::owns) `tablet`.
    pub(crate) fn shard_of(&self, tablet: TabletId) -> usize {
        match self.shard.index {
            0 => 0,
            _ => shard_of_tablet(self.id, TabletId(tablet.0 >> self.shard_shift), self.shard.count),
        }
    }

    /// Returns whether the messages for `range` arrive at this engine.
    pub(crate) fn owns_range(&self, range: RangeId) -> bool {
        self.shard.index == self.shard_of_range((self.id, self.keyspace), range)
    }

    fn shard_of_range(&self, (id, keyspace): (KeyspaceId, &Keyspace), range: RangeId) -> usize {
        match self.shard.index {
            0 => 0,
            _ => shard_of_range(id, keyspace.ranges(), range, self.shard.count),
        }
    }

    /// Returns the number of engines that divide the keyspace on this node. Each should take that
    /// fraction of any per-node limit.
    pub fn engine_count(&self) -> usize {
        let tablet_count = self.keyspace.settings().tablets.count() >> self.shard_shift;
        match self.shard.index {
            0 => 1,
            _ => self.shard.count.min(tablet_count as usize),
        }
    }

    /// Returns the number from which this engine should count the ids of its requests. It differs
    /// between shards and between processes, so that a response identifies its requester.
    pub fn first_id(&self) -> u64 {
        self.shard.first_id(self.identity.process())
    }

    /// Delivers `message` to the shard that owns `tablet`, as if a node had sent it in an epoch.
    pub(crate) fn pass_on(&mut self, tablet: TabletId, sender: (NodeId, Epoch), message: &[u8]) {
        self.pass_on_to_shard(self.shard_of(tablet), sender, message);
    }

    /// Like [`Self::pass_on`], to the shard of a range.
    pub(crate) fn pass_on_to_range(
        &mut self,
        range: RangeId,
        sender: (NodeId, Epoch),
        message: &[u8],
    ) {
        let shard = self.shard_of_range((self.id, self.keyspace), range);
        self.pass_on_to_shard(shard, sender, message);
    }

    /// Like [`Self::pass_on`]. Drops a message for a shard that only an earlier process had.
    pub(crate) fn pass_on_to_shard(
        &mut self,
        shard: usize,
        (from, epoch): (NodeId, Epoch),
        message: &[u8],
    ) {
        if shard > self.shard.count {
            return;
        }
        let mut bytes = Vec::with_capacity(message.len() + 16);
        put_envelope(&mut bytes, epoch, self.id);
        bytes.extend_from_slice(message);
        self.outputs.push_other(Output::Redirect { shard, from, message: bytes.into() });
    }

    /// Sends the message that `write` appends to the engine that owns a range of any keyspace. It
    /// may be on this node.
    pub(crate) fn send_to_range(
        &mut self,
        to: NodeId,
        (keyspace, range): (KeyspaceId, RangeId),
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let message = self.arena.alloc(|bytes| {
            put_envelope(bytes, self.cluster.epoch(), keyspace);
            write(bytes);
        });
        if to != self.node {
            return self.queue(to, message);
        }
        let state = self.cluster.keyspace(keyspace);
        let shard = state.map_or(0, |state| self.shard_of_range((keyspace, state), range));
        self.outputs.push_other(Output::Redirect { shard, from: to, message });
    }

    /// Returns the recorder for the requests that this node serves as a replica. Load balancing
    /// and autoscaling use these counts.
    #[inline]
    pub fn traffic(&mut self) -> KeyspaceTraffic<'_> {
        self.traffic.keyspace(self.id, self.keyspace.settings().tablets)
    }

    /// Counts a read of `keys`, or a scan, that the store has answered with `response`.
    pub(crate) fn count_read<'k>(
        &mut self,
        keys: impl IntoIterator<Item = &'k Bytes>,
        response: &StoreResult,
    ) {
        let mut traffic = self.traffic();
        match response {
            Ok(StoreResponse::Values(values)) => {
                for (key, value) in keys.into_iter().zip(values) {
                    traffic.record(key, value.as_ref().map_or(0, Bytes::len));
                }
            }
            Ok(StoreResponse::Page { entries, .. }) => traffic.record_page(entries),
            Ok(StoreResponse::Written) | Err(_) => {}
        }
    }

    /// Counts a client's write that this node applies.
    pub(crate) fn count_write(&mut self, write: &Write) {
        let mut traffic = self.traffic();
        for entry in &write.entries {
            traffic.record(entry.key.stored(), entry.value.as_ref().map_or(0, Bytes::len));
        }
    }

    /// Returns the replica set of `tablet`.
    #[inline]
    pub fn members(&self, tablet: TabletId) -> ReplicaSet<'a> {
        self.keyspace().tablet(tablet).members()
    }

    /// Returns whether the tablet's replica set is unchanged since `epoch`.
    ///
    /// For reads and writes this is a second safeguard, because the coordinator also defers a
    /// response from a newer epoch until it has learned that epoch. For watermarks it is essential:
    /// a node that left the replica set and rejoined without its records would treat all of them as
    /// deleted if it accepted a delayed watermark.
    pub fn is_current(&self, tablet: TabletId, epoch: Epoch) -> bool {
        epoch >= self.members(tablet).since
    }

    /// Returns whether `node` is copying the tablet under an epoch that this node has not synced,
    /// and could therefore lose in a power failure.
    pub(crate) fn is_copy_epoch_unsynced(&self, tablet: TabletId, node: NodeId) -> bool {
        !self.is_current(tablet, self.synced_epoch)
            && self.keyspace.tablet(tablet).copying().any(|copying_node| copying_node == node)
    }

    /// Returns whether messages pass between `node` and this node in both directions. This node is
    /// always reachable, and a removed node never is.
    #[inline]
    pub fn is_reachable(&self, node: NodeId) -> bool {
        node == self.node
            || self.cluster.node(node).is_some()
                && !self.peers.is_link_broken(node, self.now.steady_us)
    }

    /// Returns whether `node`, which may be this node, should be used only if no other will do.
    pub(crate) fn is_impaired(&self, node: NodeId) -> bool {
        match node == self.node {
            true => self.peers.is_locally_impaired(),
            false => self.peers.is_impaired(node),
        }
    }

    /// Returns the datacenter of `node`, or `None` if the node is not in the cluster.
    pub fn datacenter(&self, node: NodeId) -> Option<&'a str> {
        self.cluster.node(node).map(|node| &node.datacenter[..])
    }

    /// Returns whether the tablet's move replaces a dead replica, and the operator has set no limit
    /// on moves. It is then not throttled: redundancy matters more than foreground latency.
    pub(crate) fn is_urgent_move(&self, tablet: TabletId) -> bool {
        let keyspace = self.keyspace();
        let is_dead =
            |node| self.cluster.node(node).is_none() || keyspace.excluded().contains(&node);
        keyspace.tablet(tablet).sources().iter().copied().any(is_dead)
            && self.shared.moves().is_automatic()
    }

    /// Returns whether `node` is in the same datacenter as this node.
    pub fn is_in_same_datacenter(&self, node: NodeId) -> bool {
        self.datacenter(node) == self.datacenter(self.node)
    }

    /// Returns the current time: the local wall clock, or the cluster time if the local clock is
    /// skewed. Two writes can get the same timestamp.
    pub fn time(&self) -> Timestamp {
        Timestamp::from_micros(self.peers.wall_us(self.now.steady_us, self.now.wall_us))
    }

    /// Returns a timestamp for a write whose client has already seen the timestamp `after`.
    ///
    /// The result is later than `after`, even if this node's clock is behind. However, `after` is
    /// first capped at the latest time that an acceptable clock could have produced.
    pub fn time_after(&self, after: Timestamp) -> Timestamp {
        let ahead_ms = match self.keyspace.settings().conflict {
            Conflict::LastWriterWins => 2 * SKEW_MAX_MS,
            // Timestamps only determine the order in which siblings are returned, so skew is
            // harmless.
            Conflict::Siblings => AHEAD_MAX_MS,
        };
        let now = self.time();
        let latest = Timestamp::from_millis(now.millis().saturating_add(ahead_ms));
        now.max(after.min(latest).next())
    }

    /// Sends a message to this keyspace's engine on another node.
    pub fn send(&mut self, to: NodeId, message: &[u8]) {
        self.send_all([to], |bytes| bytes.extend_from_slice(message));
    }

    /// Sends the message that `write` appends to each of `nodes`. The message is encoded at most
    /// once, and shared.
    pub fn send_all(
        &mut self,
        nodes: impl IntoIterator<Item = NodeId>,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let (epoch, id, mut nodes) = (self.cluster.epoch(), self.id, nodes.into_iter());
        let Some(mut to) = nodes.next() else { return };
        let message = self.arena.alloc(|bytes| {
            put_envelope(bytes, epoch, id);
            write(bytes);
        });
        nodes.for_each(|next| self.queue(std::mem::replace(&mut to, next), message.clone()));
        self.queue(to, message);
    }

    fn queue(&mut self, to: NodeId, message: Bytes) {
        debug_assert_ne!(to, self.node, "a node must not send messages to itself");
        if !self.contacted.contains(&to) {
            self.contacted.insert(to);
        }
        self.outputs.send(to, message);
    }

    /// Returns the bytes that `write` appends, for use in store requests. They share an allocation
    /// with other short-lived data, so copy them to keep them for long.
    #[inline]
    pub fn bytes(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Bytes {
        self.arena.alloc(write)
    }

    /// Queues a store request. The response arrives in [`Engine::stored`](super::Engine::stored)
    /// with `token`.
    #[inline(always)]
    pub fn request_store(&mut self, token: u64, request: StoreRequest) {
        self.outputs.request_store(Ticket { keyspace: Some(self.id), token }, request);
    }

    /// Sets a timer that calls [`Engine::wake`](super::Engine::wake) with `token` after `after_us`.
    /// With 0, the call may follow further inputs of the burst, and can send their joint output.
    pub fn wake_after(&mut self, after_us: u64, token: u64) {
        let ticket = Ticket { keyspace: Some(self.id), token };
        self.timers.set(self.now.steady_us.saturating_add(after_us), ticket);
    }

    /// Sends the response to a client request.
    #[inline]
    pub fn send_response(&mut self, id: RequestId, response: Response) {
        self.outputs.respond(id, response);
    }

    /// Responds to a client request with an error.
    pub fn respond_error(&mut self, request: RequestId, error: RequestError) {
        self.send_response(request, Response::Error(error));
    }

    /// Reports every tablet that is migrating to this node as copied.
    ///
    /// An engine that copies no data must call this whenever the cluster changes, and also
    /// periodically, because proposals can be lost. Otherwise the migrations never finish, and the
    /// old replicas cannot be drained.
    pub fn accept_tablets(&mut self) {
        let (keyspace, node, shard) = (self.id, self.node, self.shard);
        let incoming = self.keyspace().tablets().filter(|(tablet, state)| {
            state.copying().any(|new| new == node) && shard.owns(keyspace, *tablet)
        });
        let accepted = incoming.map(|(tablet, state)| {
            let since = state.members().since;
            Output::Propose(Command::Copied { keyspace, tablet, node, since })
        });
        accepted.for_each(|output| self.outputs.push_other(output));
    }

    /// Proposes a change to the cluster state.
    pub fn propose(&mut self, command: Command) {
        self.outputs.push_other(Output::Propose(command));
    }
}

/// Appends the header of every message between nodes: `epoch varint | keyspace varint`.
#[inline]
pub(crate) fn put_envelope(bytes: &mut Vec<u8>, epoch: Epoch, keyspace: KeyspaceId) {
    put_varint(bytes, epoch.0);
    put_varint(bytes, u64::from(keyspace.0));
}
