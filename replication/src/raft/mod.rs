//! The `raft` replication engine: each tablet is a Raft group (Ongaro and Ousterhout, "In Search of
//! an Understandable Consensus Algorithm", 2014).
//!
//! It serves reads, writes, transactions with conditions and counters, and watches. Writes and
//! reads are linearizable, except that any replica serves a read at
//! [`Level::ONE`](crate::request::Level::ONE) from what it has applied.
//! `docs/internals/raft.md` describes the protocol.
//!
//! Each folder uses only those above it in this table.
//!
//! | folder | job |
//! | --- | --- |
//! | `consensus` | the Raft protocol, from raft-rs, and the members of a group |
//! | `state` | the replicated state and its stored formats |
//! | `io` | access to the store, the peers and the cluster state, and the wire format |
//! | `requests` | validates, routes, retries and evaluates client requests |
//! | `split` | ends the group of a tablet that has split, and passes its state to the children |
//! | `leader` | proposes writes, commits across tablets, confirms reads and changes members |
//! | `replica` | elections, applying the log, truncation, snapshots and watches |
//! | `group` | loads, creates, recovers and deletes this node's replica of one tablet |
//! | `offline` | reads tablets from the databases of nodes that are not running |

mod consensus;
mod group;
#[cfg(feature = "sim")]
pub(crate) mod inspect;
mod io;
mod leader;
#[cfg(feature = "lsm")]
pub mod offline;
mod replica;
mod requests;
mod split;
mod state;

pub use io::RaftLimits;
pub use state::layout::decode_record;

use crate::base::ids::{Epoch, NodeId, RangeId, TabletId};
use crate::protocol::{Capabilities, Engine, EngineContext, MessageClassifier, RequestId};
use crate::request::Request;
use crate::request::program::Interpreter;
use crate::storage::{ColumnFamily, Span, StoreError, StoreResult};
use bytes::Bytes;
use group::Group;
use io::confirmation::Claims;
use io::lineage::{self, Stage};
use io::message::{self, Incoming, Message};
use io::timing::TICK_US;
use io::{Call, Caller, GROUP_TOKEN_BASE, Io, Purpose, ROUND_TOKEN, Shared, is_suspect};
use requests::routing::{self, LocalAttempt, Requests};
use requests::translate;
use state::{layout, resident};
use xxhash_rust::xxh3::xxh3_64;

const TICK_TOKEN: u64 = 0;
const REQUESTS_TOKEN: u64 = 1;
/// The idle groups are divided into this many parts. In each interval, the groups of one part are
/// visited and send a heartbeat.
const IDLE_PART_COUNT: usize = 10;
const IDLE_INTERVAL_US: u64 = 500_000;
/// The number of groups that load their state at a time.
const LOAD_COUNT_MAX: usize = 64;

/// The `raft` engine for one keyspace on one shard of a node.
#[derive(Debug, Default)]
pub struct Raft {
    /// By range, including those that have split. Only the ranges in `owned` have a group.
    groups: Vec<Option<Box<Group>>>,
    owned: Vec<RangeId>,
    /// The groups for the next tick.
    active: Vec<RangeId>,
    /// The part of the idle groups that is visited next, and when.
    idle_part: usize,
    next_idle_us: u64,
    /// How many groups of `owned` have started loading, and how many have finished.
    load_counts: (usize, usize),
    /// The number of groups with which the engine has started.
    start_count: usize,
    /// The nodes that were suspect at the last tick, and whether each was also unreachable.
    suspects: Vec<(NodeId, bool)>,
    /// The nodes that were impaired at the last tick. This node also counts if its disk was full.
    impaired: Vec<NodeId>,
    requests: Requests,
    has_request_timer: bool,
    shared: Shared,
}

impl Raft {
    /// Creates the engine. All of its data is in the store.
    pub fn new() -> Raft {
        Raft::default()
    }

    /// Like [`Raft::new`], with other limits than the defaults.
    pub fn with_limits(limits: RaftLimits) -> Raft {
        Raft { shared: Shared { limits, ..Shared::default() }, ..Raft::default() }
    }

    /// Lets the engine run [programs](crate::request::program). Every node needs the same one.
    #[doc(hidden)]
    #[must_use]
    pub fn with_interpreter(mut self, interpreter: Interpreter) -> Raft {
        self.shared.interpreter = Some(interpreter);
        self
    }

    /// Runs `step` on the group of `range`, if this shard has one. The group gets the next tick if
    /// `step` returns true.
    #[inline]
    fn with_group(
        &mut self,
        cx: &mut EngineContext<'_>,
        range: RangeId,
        step: impl FnOnce(&mut Group, &mut Io<'_, '_>) -> bool,
    ) {
        let Some(Some(group)) = self.groups.get_mut(range.0 as usize) else { return };
        let io = &mut Io { cx, shared: &mut self.shared, range, tablet: group.tablet };
        let is_active = step(group, io);
        group.advance(io);
        if is_active && !std::mem::replace(&mut group.is_active, true) {
            self.active.push(range);
        }
    }

    /// Like `with_group`, for an event, after which the group needs a tick.
    #[inline]
    fn notify(
        &mut self,
        cx: &mut EngineContext<'_>,
        range: RangeId,
        event: impl FnOnce(&mut Group, &mut Io<'_, '_>),
    ) {
        self.with_group(cx, range, |group, io| {
            event(group, io);
            true
        });
    }

    /// Passes a call to the group that has its keys on this node: that of `range`, or an ancestor.
    fn try_locally(
        &mut self,
        cx: &mut EngineContext<'_>,
        (mut range, call, is_first): LocalAttempt,
    ) {
        while let Some(Some(group)) = self.groups.get(range.0 as usize) {
            match group.defers_to_parent().then(|| cx.keyspace().ranges().parent(range)).flatten() {
                Some(parent) => range = parent,
                None => {
                    return self.notify(cx, range, |group, io| group.submit(io, call, is_first));
                }
            }
        }
        self.requests.relay(cx, range, call);
    }

    /// Adds the groups up to the current tablet count. Returns false if that has not changed.
    fn add_groups(&mut self, cx: &EngineContext<'_>) -> bool {
        let keyspace = cx.keyspace();
        let last = lineage::range_of(keyspace, TabletId(keyspace.settings().tablets.count() - 1));
        let added = self.groups.len() as u32..=last.0;
        if added.is_empty() {
            return false;
        }
        for range in added.map(RangeId) {
            self.groups.push(cx.owns_range(range).then(|| Box::new(Group::new())));
            self.owned.extend(cx.owns_range(range).then_some(range));
        }
        for (range, group) in (0..).map(RangeId).zip(&mut self.groups) {
            if let Some((group, tablet)) =
                group.as_mut().zip(lineage::first_tablet(keyspace, range))
            {
                group.tablet = tablet;
            }
        }
        true
    }

    /// Returns the claims that hold to `from`, and passes those of other shards on.
    fn check_claims(
        &self,
        cx: &mut EngineContext<'_>,
        (from, epoch): (NodeId, Epoch),
        mut claims: Claims,
    ) {
        let group = |range: RangeId| self.groups.get(range.0 as usize).map(Option::as_deref);
        let others = claims.claims.extract_if(.., |it| matches!(group(it.range), Some(None)));
        let others = Claims { round: claims.round, claims: others.collect() };
        if let Some(first) = others.claims.first() {
            let mut bytes = Vec::new();
            message::encode_claims(&mut bytes, message::CLAIMS, &others);
            cx.pass_on_to_range(first.range, (from, epoch), &bytes);
        }
        claims
            .claims
            .retain(|it| group(it.range).flatten().is_some_and(|group| group.confirms(*it)));
        let to = (!claims.claims.is_empty()).then_some(from);
        cx.send_all(to, |bytes| message::encode_claims(bytes, message::HELD_CLAIMS, &claims));
    }

    /// Handles the result of a read, or of a probe of the disk.
    fn on_read(
        &mut self,
        cx: &mut EngineContext<'_>,
        (range, purpose): (RangeId, Purpose),
        response: StoreResult,
    ) {
        if matches!(purpose, Purpose::DiskProbe) {
            let is_full = response == Err(StoreError::NoSpace);
            return self.shared.disk.on_probe(cx.now.steady_us, is_full);
        }
        if !matches!(purpose, Purpose::Load) {
            return self.notify(cx, range, |group, io| group.stored(io, purpose, response));
        }
        let mut is_loaded = false;
        self.notify(cx, range, |group, io| {
            group.on_load_read(io, response);
            is_loaded = group.is_loaded() && !std::mem::replace(&mut group.was_loaded, true);
        });
        if is_loaded {
            self.load_counts.1 += 1;
            self.load_more(cx);
        }
    }

    /// Delivers the messages and replies of local replicas. Every step ends with this.
    #[inline(always)]
    fn finish_step(&mut self, cx: &mut EngineContext<'_>) {
        let Shared { replies, commit_messages, passed_calls, .. } = &self.shared;
        if !replies.is_empty() || !commit_messages.is_empty() || !passed_calls.is_empty() {
            self.deliver_replies(cx);
        }
        if self.requests.len() > 0 && !std::mem::replace(&mut self.has_request_timer, true) {
            cx.wake_after(routing::TICK_US, REQUESTS_TOKEN);
        }
    }

    fn deliver_replies(&mut self, cx: &mut EngineContext<'_>) {
        while let Some((range, message)) = self.shared.commit_messages.pop_front() {
            self.notify(cx, range, |group, io| group.receive_commit(io, message));
        }
        // As messages, they follow the report of the split.
        while let Some((range, call)) = self.shared.passed_calls.pop_front() {
            self.requests.relay(cx, range, call);
        }
        while let Some((id, reply)) = self.shared.replies.pop_front() {
            self.requests.on_reply(cx, cx.node, id, reply);
        }
    }

    fn load_more(&mut self, cx: &mut EngineContext<'_>) {
        while self.load_counts.0 - self.load_counts.1 < LOAD_COUNT_MAX
            && let Some(&range) = self.owned.get(self.load_counts.0)
        {
            self.load_counts.0 += 1;
            self.notify(cx, range, Group::load);
        }
    }

    fn tick(&mut self, cx: &mut EngineContext<'_>) {
        cx.wake_after(until_next_us(cx, TICK_US), TICK_TOKEN);
        if let Some(probe) = self.shared.disk.start_probe(cx.now.steady_us) {
            let io =
                &mut Io { cx, shared: &mut self.shared, range: RangeId(0), tablet: TabletId(0) };
            io.store(Purpose::DiskProbe, probe);
        }
        let suspects = cx.cluster.nodes().filter(|node| is_suspect(cx, node.id));
        let suspects: Vec<_> = suspects.map(|it| (it.id, !cx.is_reachable(it.id))).collect();
        let is_impaired =
            |node: &NodeId| cx.is_impaired(*node) || *node == cx.node && self.shared.disk.is_full();
        let impaired: Vec<_> = cx.cluster.nodes().map(|it| it.id).filter(is_impaired).collect();
        let (first, stride) = if suspects != self.suspects || impaired != self.impaired {
            // A failure or a recovery of a node may concern any group.
            (self.suspects, self.impaired) = (suspects, impaired);
            (0, 1)
        } else if cx.now.steady_us >= self.next_idle_us {
            self.next_idle_us = cx.now.steady_us + until_next_us(cx, IDLE_INTERVAL_US);
            self.idle_part = (self.idle_part + 1) % IDLE_PART_COUNT;
            (self.idle_part, IDLE_PART_COUNT)
        } else {
            (self.owned.len(), 1)
        };
        let checked = self.owned.iter().skip(first).step_by(stride).map(|it| (*it, false));
        let mut due: Vec<_> = checked.chain(self.active.drain(..).map(|it| (it, true))).collect();
        due.sort_unstable_by_key(|&(range, is_active)| {
            2 * u64::from(range.0) + u64::from(is_active)
        });
        due.dedup_by_key(|(range, _)| *range);
        for (range, is_only_active) in due {
            self.with_group(cx, range, |group, io| {
                group.is_active = false;
                group.tick(io, !is_only_active)
            });
        }
    }

    fn count(&self, counts: impl Fn(&Group) -> bool) -> u64 {
        self.groups.iter().flatten().filter(|group| counts(group)).count() as u64
    }
}

/// Returns the time until the next multiple of `interval_us`, with an offset for each node. All
/// engines of a node thus wake together, and their heartbeats share packets.
fn until_next_us(cx: &EngineContext<'_>, interval_us: u64) -> u64 {
    let offset_us = xxh3_64(&cx.node.0.to_le_bytes()) % IDLE_INTERVAL_US;
    interval_us - (cx.now.steady_us + offset_us) % interval_us
}

impl Engine for Raft {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            siblings: false,
            linearizable: true,
            datacenters: true,
            scans: true,
            reverse_scans: true,
            sloppy_quorums: false,
            groups: false,
            versions: true,
            distributed_transactions_and_feeds: true,
        }
    }

    fn message_classifier(&self) -> Option<MessageClassifier> {
        Some(message::subject)
    }

    fn start(&mut self, cx: &mut EngineContext<'_>) {
        // The tokens below these belong to the writes of the groups.
        self.shared.last_id = cx.first_id().max(layout::RANGE_END.0.into());
        self.add_groups(cx);
        self.start_count = self.owned.len();
        self.load_more(cx);
        cx.wake_after(TICK_US, TICK_TOKEN);
    }

    fn has_started(&self) -> bool {
        self.load_counts.1 >= self.start_count
    }

    fn request(&mut self, cx: &mut EngineContext<'_>, id: RequestId, request: Request) {
        if let Some(attempt) = self.requests.submit(cx, &mut self.shared, id, request) {
            self.try_locally(cx, attempt);
        }
        self.finish_step(cx);
    }

    fn receive(&mut self, cx: &mut EngineContext<'_>, from: NodeId, epoch: Epoch, message: Bytes) {
        // A removed node may still run, and may hold a majority of a group that has been recovered.
        if cx.cluster.node(from).is_none() {
            return;
        }
        let Some((range, message)) = message::decode(&message) else { return };
        match message {
            Incoming::Raft(message) => {
                self.notify(cx, range, |group, io| group.receive_raft(io, from, message))
            }
            Incoming::Claims(claims) => {
                if let Some(claims) = Claims::decode(&claims, cx.node) {
                    self.check_claims(cx, (from, epoch), claims);
                }
            }
            Incoming::HeldClaims(claims) => {
                let Some(Claims { round, claims }) = Claims::decode(&claims, from) else { return };
                for claim in claims {
                    self.notify(cx, claim.range, |group, _| group.on_claim_held(round, claim));
                }
            }
            Incoming::Other(Message::Reply { id, reply }) => {
                self.requests.on_reply(cx, from, id, reply)
            }
            Incoming::Other(Message::Forward { id, timeout_ms, request }) => {
                let caller = Caller { node: from, id };
                let is_valid = translate::check(cx, &request)
                    .is_ok_and(|tablet| lineage::covers(cx.keyspace(), range, tablet));
                let charge = is_valid.then(|| routing::charge_replica(cx, &request)).flatten();
                let deadline_us = routing::deadline_us(cx, &request, timeout_ms);
                match charge {
                    Some(_charge) => {
                        let call = Call { caller, request, deadline_us, _charge };
                        self.try_locally(cx, (range, call, false));
                    }
                    None => self.notify(cx, range, |_, io| io.decline(caller)),
                }
            }
            Incoming::Other(message) => {
                self.notify(cx, range, |group, io| group.receive(io, from, message))
            }
        }
        self.finish_step(cx);
    }

    fn stored(&mut self, cx: &mut EngineContext<'_>, token: u64, response: StoreResult) {
        let error = response.as_ref().err().copied();
        if token < layout::RANGE_END.0.into() {
            self.notify(cx, RangeId(token as u32), |group, io| group.on_written(io, error));
        } else if let Some(read) = self.shared.store_requests.remove(&token) {
            self.on_read(cx, read, response);
        } else if let Some(waiters) = self.shared.syncs.complete(token) {
            for &(range, write) in &waiters {
                self.notify(cx, range, |group, io| group.on_synced(io, write, error));
            }
        }
        self.finish_step(cx);
    }

    fn wake(&mut self, cx: &mut EngineContext<'_>, token: u64) {
        match token {
            TICK_TOKEN => self.tick(cx),
            ROUND_TOKEN => {
                for (peer, claims) in self.shared.round.close() {
                    let to = cx.cluster.node(peer).map(|_| peer);
                    cx.send_all(to, |it| message::encode_claims(it, message::CLAIMS, &claims));
                }
            }
            REQUESTS_TOKEN => {
                self.has_request_timer = false;
                self.requests
                    .tick(cx, &std::mem::take(&mut self.shared.new_leaders))
                    .into_iter()
                    .for_each(|attempt| self.try_locally(cx, attempt));
            }
            _ => self.notify(cx, RangeId((token - GROUP_TOKEN_BASE) as u32), |_, _| {}),
        }
        self.finish_step(cx);
    }

    fn cluster_changed(&mut self, cx: &mut EngineContext<'_>) {
        self.requests.on_cluster_changed();
        if self.add_groups(cx) {
            self.shared.new_leaders.clear();
            self.requests.on_split(cx);
            self.load_more(cx);
        }
        for index in 0..self.owned.len() {
            self.notify(cx, self.owned[index], Group::follow_placement);
        }
        self.other_keyspace_changed(cx);
        self.finish_step(cx);
    }

    fn other_keyspace_changed(&mut self, cx: &mut EngineContext<'_>) {
        self.shared.ended.retain(|it| {
            let keyspace = cx.cluster.keyspace(it.keyspace);
            keyspace.is_ok_and(|keyspace| lineage::stage(keyspace, it.range) != Stage::Superseded)
        });
    }

    fn corruption_found(&mut self, cx: &mut EngineContext<'_>, family: ColumnFamily, span: &Span) {
        for index in 0..self.owned.len() {
            self.with_group(cx, self.owned[index], |group, io| {
                group.on_corruption(io, family, span)
            });
        }
        self.finish_step(cx);
    }

    fn dropped(&mut self, cx: &mut EngineContext<'_>) {
        self.requests.drop_all(cx);
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        let replicas = |counts: fn(&replica::Replica) -> bool| {
            self.count(|group| group.replica().is_some_and(counts))
        };
        let of_leaders = |measure: fn(&resident::Resident) -> u64| {
            let replicas = self.groups.iter().flatten().filter_map(|group| group.replica());
            replicas.filter(|it| it.is_leader()).map(|it| measure(it.resident())).sum()
        };
        vec![
            ("raft leaders", replicas(|it| it.is_leader())),
            ("raft movable leaders", replicas(|it| it.can_hand_over())),
            ("raft replicas", replicas(|_| true)),
            ("raft leaderless", replicas(|it| !it.knows_leader())),
            ("raft copying", replicas(|it| it.state().lacks_data)),
            ("raft unusable", self.count(Group::is_unusable)),
            ("raft unloadable", self.count(Group::is_unloadable)),
            ("raft unsplit", self.count(Group::is_unborn)),
            ("raft layers", self.count(Group::has_layers)),
            ("raft intents", of_leaders(|it| it.of_kind(layout::Slot::INTENTS).count() as u64)),
            ("raft change bytes", of_leaders(|it| it.stream.byte_count())),
        ]
    }

    fn counters(&self) -> Vec<(&'static str, u64)> {
        let counters = &self.shared.counters;
        vec![
            ("raft elections", counters.elections),
            ("raft snapshots", counters.snapshots),
            ("raft truncations", counters.truncations),
            ("raft retries deduplicated", counters.deduplicated),
            ("raft membership changes", counters.config_changes),
            ("raft recoveries", counters.recoveries),
            ("raft keys expired", counters.expired),
            ("raft distributed transactions", counters.transactions),
            ("raft transactions aborted", counters.aborted),
            ("raft lock waits", counters.lock_waits),
            ("raft transactions withdrawn", counters.withdrawn),
            ("raft splits", counters.splits),
            ("raft forced splits", counters.forced_splits),
            ("raft tails", counters.tails),
        ]
    }
}
