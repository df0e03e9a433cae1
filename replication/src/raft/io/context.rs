//! The environment of one group: the state that all groups of an engine share, and their outputs.

use super::confirmation::OpenRound;
use super::full_disk::Disk;
use super::lineage::{self, Stage};
use super::message::{self, Message, Reply, SnapshotPage};
use super::pace::Pace;
use crate::base::budget::Charge;
use crate::base::id_table::IdTable;
use crate::base::ids::{Epoch, NodeId, RangeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::base::token::Tablets;
use crate::cluster::{Command, Tablet};
use crate::membership::ClusterTime;
use crate::protocol::{EngineContext, SharedSyncs, WriteNumber, shard_of_id};
use crate::raft::consensus::config::Member;
use crate::raft::consensus::{Position, RaftMessage};
use crate::raft::state::batch::BatchBuilder;
use crate::raft::state::commit::{Address, CommitMessage};
use crate::raft::state::layout;
use crate::request::program::Interpreter;
use crate::request::{Level, Request, Response, Version};
use crate::storage::{ColumnFamily, PageLimits, Span, StoreRequest};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The timer that sends the claims of the open round.
pub(crate) const ROUND_TOKEN: u64 = 2;
/// The timer token of group 0. Lower tokens belong to the engine.
pub(crate) const GROUP_TOKEN_BASE: u64 = 3;
/// The memory of a request in addition to its keys and values.
const CALL_OVERHEAD_BYTES: usize = 512;

/// The sizes of a Raft group's log and snapshots. Tests lower them.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct RaftLimits {
    /// A replica retains applied entries, for lagging followers and for watches, until this many
    /// bytes follow them or until they are older than `retained_log_us`.
    pub retained_log_bytes: u64,
    /// See `retained_log_bytes`.
    pub retained_log_us: u64,
    /// The size of one page of a snapshot or of the log.
    pub page_bytes: u32,
}

impl RaftLimits {
    /// Returns `page_bytes`, rounded down to a power of 2. The released store interface can combine
    /// only such a size with a count limit or a reverse scan.
    pub(crate) fn rounded_page_bytes(&self) -> usize {
        1 << self.page_bytes.max(1).ilog2()
    }
}

impl Default for RaftLimits {
    fn default() -> RaftLimits {
        RaftLimits {
            retained_log_bytes: 8 << 20,
            retained_log_us: 300_000_000,
            page_bytes: 256 << 10,
        }
    }
}

/// The node that received a request from its client, and that node's id for the request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Caller {
    pub(crate) node: NodeId,
    pub(crate) id: u64,
}

/// One attempt of a client request at a replica. It may be dropped after its deadline.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) caller: Caller,
    pub(crate) request: Arc<Request>,
    pub(crate) deadline_us: u64,
    pub(crate) _charge: Charge,
}

/// Returns the memory that a request takes.
pub(crate) fn request_bytes(request: &Request) -> usize {
    CALL_OVERHEAD_BYTES
        + match request {
            Request::Transaction(transaction) => transaction.byte_count(),
            Request::Feed(it) => 2 * it.poll.span.start.len() + it.prefix.len(),
            Request::Distributed(it) => {
                it.transaction.byte_count() + it.keyspaces.len() * CALL_OVERHEAD_BYTES
            }
            _ => 0,
        }
}

/// Returns the version that a replica must have applied if any replica can serve `request`, or
/// `None` if only the leader can.
pub(crate) fn timeline_version(request: &Request) -> Option<Version> {
    match request {
        Request::Read(read) => (read.level == Level::ONE).then(|| read.session.unwrap_or_default()),
        Request::Transaction(it) => {
            (it.level == Level::ONE && !it.has_writes()).then_some(it.min_version)
        }
        Request::Feed(_) => Some(Version(0)),
        _ => None,
    }
}

/// The reads that precede the evaluation of a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Input {
    Receipts,
    Records,
    /// The starts of the records of which only the expiry time is needed.
    Heads,
}

/// The continuation of a store request.
#[derive(Debug)]
pub(crate) enum Purpose {
    /// A step of [loading](crate::raft::group::loading) the group.
    Load,
    /// Checks whether a full disk has room again. It belongs to no tablet.
    DiskProbe,
    /// A client's read, of the data at this version.
    Read(Call, Version),
    /// The log entries or the retained changes after the first version, up to the second.
    Changes(Call, (Version, Version)),
    /// The log entries up to this one, for a node that has installed a snapshot.
    LogPage(NodeId, Position),
    /// The log entries for a lagging follower, which the leader of this term requested.
    Entries(Member, u64),
    /// The entries of a page for this node, and whether they may have changes of other tablets.
    Page(NodeId, Box<SnapshotPage>, bool),
    /// A page of the group's data, which may have links, for another purpose and of this size.
    Data(Box<Purpose>, usize),
    /// The log entries for the links of such a page, and whether those end its scan.
    Links(Box<Purpose>, Vec<layout::Link>, bool),
    /// An input of the evaluation with this id.
    Input(u64, Input),
    /// The start of the expiry index, which the leader of this term requested.
    Expiries(u64),
    /// One part of a scan through layers, for another purpose. If a part follows: the rest of the
    /// span, its limits, and the start of the stream when the scan began.
    Layered(Box<Purpose>, Option<Box<(Span, PageLimits, Option<Version>)>>),
    /// The page of a layer that the replica copies, with the id of the read.
    LayerCopy(u64),
    /// The log entries of an ended group, for this node.
    Tail(NodeId),
    /// The group keys of an ended group's children.
    Children,
}

impl Purpose {
    /// Drops a scan without its result. Its requester tries again.
    pub(crate) fn abandon(self, io: &mut Io<'_, '_>) {
        match self {
            Purpose::Changes(call, _) => io.decline(call.caller),
            Purpose::Data(purpose, _)
            | Purpose::Links(purpose, ..)
            | Purpose::Layered(purpose, _) => purpose.abandon(io),
            _ => {}
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) elections: u64,
    pub(crate) snapshots: u64,
    pub(crate) truncations: u64,
    pub(crate) deduplicated: u64,
    pub(crate) config_changes: u64,
    pub(crate) recoveries: u64,
    pub(crate) expired: u64,
    pub(crate) transactions: u64,
    pub(crate) aborted: u64,
    pub(crate) lock_waits: u64,
    pub(crate) withdrawn: u64,
    pub(crate) splits: u64,
    pub(crate) forced_splits: u64,
    pub(crate) tails: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Shared {
    pub(crate) limits: RaftLimits,
    pub(crate) interpreter: Option<Interpreter>,
    pub(crate) last_id: u64,
    /// The reads and disk probes in flight. The token of a group's only write is its range.
    pub(crate) store_requests: IdTable<(RangeId, Purpose)>,
    /// The groups that wait for a sync, each with the number of its own last write.
    pub(crate) syncs: SharedSyncs<(RangeId, u64)>,
    pub(crate) round: OpenRound,
    /// One group at a time uses its buffers.
    pub(crate) builder: BatchBuilder,
    /// Replies to the requests of this node's own clients.
    pub(crate) replies: VecDeque<(u64, Reply)>,
    /// The leaders that the local replicas have learned of since the last tick of the requests.
    pub(crate) new_leaders: BTreeMap<TabletId, NodeId>,
    /// Messages between the groups of this engine.
    pub(crate) commit_messages: VecDeque<(RangeId, CommitMessage)>,
    /// Calls from ended groups to their descendants.
    pub(crate) passed_calls: VecDeque<(RangeId, Call)>,
    /// The groups that have a request for a page of a snapshot in flight, or are about to.
    pub(crate) copying: BTreeSet<RangeId>,
    /// The groups that have ended, although the cluster state does not show that yet.
    pub(crate) ended: BTreeSet<Address>,
    pub(crate) ending_pace: Pace,
    pub(crate) counters: Counters,
    pub(crate) disk: Disk,
}

impl Shared {
    /// Returns an id that no engine of this node has used for this keyspace.
    pub(crate) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

/// Returns whether `node` is unreachable, or has not answered probes for about 1 s.
pub(crate) fn is_suspect(cx: &EngineContext<'_>, node: NodeId) -> bool {
    node != cx.node && (!cx.is_reachable(node) || cx.peers.has_failed_probes(node))
}

#[derive(Debug)]
pub(crate) struct Io<'a, 'b> {
    pub(crate) cx: &'a mut EngineContext<'b>,
    pub(crate) shared: &'a mut Shared,
    pub(crate) range: RangeId,
    /// The first tablet within the range. A group that has not split has no other.
    pub(crate) tablet: TabletId,
}

impl<'b> Io<'_, 'b> {
    pub(crate) fn now_us(&self) -> u64 {
        self.cx.now.steady_us
    }

    /// Returns the cluster time in microseconds.
    pub(crate) fn wall_us(&self) -> u64 {
        self.cx.peers.wall_us(self.cx.now.steady_us, self.cx.now.wall_us)
    }

    /// Returns whether [`Io::wall_us`] is valid, which versions and expiry require.
    pub(crate) fn knows_time(&self) -> bool {
        self.cx.peers.cluster_time() != ClusterTime::Unknown
    }

    pub(crate) fn address(&self) -> Address {
        Address { keyspace: self.cx.id, range: self.range }
    }

    /// Returns the tablet count at which the group was created, and its index at that count.
    pub(crate) fn origin(&self) -> (Tablets, TabletId) {
        self.cx.keyspace().ranges().locate(self.range).expect("a group has a valid id")
    }

    pub(crate) fn tokens(&self) -> RangeInclusive<u64> {
        let (tablets, tablet) = self.origin();
        tablets.tokens(tablet)
    }

    pub(crate) fn stage(&self) -> Stage {
        lineage::stage(self.cx.keyspace(), self.range)
    }

    pub(crate) fn parent(&self) -> Option<RangeId> {
        self.cx.keyspace().ranges().parent(self.range)
    }

    pub(crate) fn children(&self) -> impl Iterator<Item = RangeId> + use<> {
        self.cx.keyspace().ranges().children(self.range).into_iter().flatten()
    }

    /// Returns the epoch in which the group's tablet has split, if it has.
    pub(crate) fn split_epoch(&self) -> Option<Epoch> {
        self.cx.keyspace().split_epoch(self.origin().0.doubled()?)
    }

    pub(crate) fn has_saved_split(&self) -> bool {
        self.split_epoch().is_some_and(|epoch| epoch <= self.cx.saved_epoch)
    }

    /// Returns the tablet's replicas according to the cluster state.
    pub(crate) fn placement(&self) -> &'b Tablet {
        self.cx.keyspace().tablet(self.tablet)
    }

    pub(crate) fn has_lost_majority(&self) -> bool {
        self.placement().has_lost_majority(|node| self.cx.cluster.node(node).is_some())
    }

    pub(crate) fn is_suspect(&self, member: Member) -> bool {
        is_suspect(self.cx, member.node())
    }

    /// Returns whether this node should lead only the groups that have no other suitable replica.
    pub(crate) fn is_impaired(&self) -> bool {
        self.cx.is_impaired(self.cx.node) || self.shared.disk.is_full()
    }

    pub(crate) fn records(&self) -> ColumnFamily {
        ColumnFamily::Records(self.cx.id)
    }

    pub(crate) fn state(&self) -> ColumnFamily {
        ColumnFamily::EngineState(self.cx.id)
    }

    pub(crate) fn record_span(&self) -> Span {
        let (tablets, tablet) = self.origin();
        Span::tablet(tablets, tablet)
    }

    pub(crate) fn state_span(&self) -> Span {
        layout::group_span(self.range)
    }

    /// Returns a copy of a key for a store request.
    #[inline]
    pub(crate) fn key(&mut self, key: &[u8]) -> Bytes {
        self.cx.arena.copy(key)
    }

    /// Issues the group's write.
    #[inline(always)]
    pub(crate) fn write(&mut self, request: StoreRequest) -> WriteNumber {
        self.cx.request_store(self.range.0.into(), request);
        self.shared.syncs.count_write()
    }

    /// Waits for a sync after the write `number`, which the group knows as `write`.
    pub(crate) fn sync(&mut self, number: WriteNumber, write: u64) {
        let token = self.shared.next_id();
        self.shared.syncs.join(number, (self.range, write), || {
            let is_synced = !planted(Bug::RaftAckBeforeSync);
            self.cx.request_store(token, StoreRequest::write(Vec::new(), is_synced));
            token
        });
    }

    #[inline]
    pub(crate) fn store(&mut self, purpose: Purpose, request: StoreRequest) {
        let token = self.shared.next_id();
        self.shared.store_requests.insert(token, (self.range, purpose));
        self.cx.request_store(token, request);
    }

    /// Makes the engine advance this group after `after_us`.
    pub(crate) fn wake_after(&mut self, after_us: u64) {
        self.cx.wake_after(after_us, GROUP_TOKEN_BASE + u64::from(self.range.0));
    }

    fn recipient(&self, node: NodeId) -> Option<NodeId> {
        (node != self.cx.node && self.cx.cluster.node(node).is_some()).then_some(node)
    }

    pub(crate) fn send(&mut self, to: NodeId, message: &Message) {
        let (to, range) = (self.recipient(to), self.range);
        self.cx.send_all(to, |bytes| message::encode(bytes, range, message));
    }

    /// Sends a message to another group of this node. It can be lost.
    pub(crate) fn send_locally(&mut self, to: RangeId, message: &Message) {
        let (node, keyspace) = (self.cx.node, self.cx.id);
        self.cx.send_to_range(node, (keyspace, to), |bytes| message::encode(bytes, to, message));
    }

    /// Asks the parent on this node to repeat the report of its split, if it has split.
    pub(crate) fn query_birth(&mut self) {
        if let Some(parent) = self.parent() {
            self.send_locally(parent, &Message::BirthQuery);
        }
    }

    #[inline(never)]
    fn send_reply(&mut self, Caller { node, id }: Caller, reply: Reply) {
        let message = Message::Reply { id, reply };
        if node != self.cx.node {
            return self.send(node, &message);
        }
        let mut bytes = Vec::new();
        message::encode(&mut bytes, self.range, &message);
        self.cx.pass_on_to_shard(shard_of_id(id), (node, self.cx.cluster.epoch()), &bytes);
    }

    pub(crate) fn send_raft(&mut self, message: &RaftMessage) {
        let (to, range) = (self.recipient(message.recipient().node()), self.range);
        self.cx.send_all(to, |bytes| message::encode_raft(bytes, range, message));
    }

    #[inline(always)]
    pub(crate) fn reply(&mut self, Caller { node, id }: Caller, reply: Reply) {
        match node == self.cx.node && shard_of_id(id) == self.cx.shard.index {
            true => self.shared.replies.push_back((id, reply)),
            false => self.send_reply(Caller { node, id }, reply),
        }
    }

    #[inline(always)]
    pub(crate) fn respond(&mut self, call: Call, response: Response) {
        self.reply(call.caller, Reply::Done(response));
    }

    /// Returns a request that has had no effect here, for a retry elsewhere or later.
    pub(crate) fn decline(&mut self, caller: Caller) {
        self.reply(caller, Reply::Retry { leader: None, was_proposed: false, is_disk_full: false });
    }

    pub(crate) fn decline_all(&mut self, calls: Vec<Call>) {
        calls.into_iter().for_each(|call| self.decline(call.caller));
    }

    /// Like [`Io::decline`], for a request that may still take effect.
    pub(crate) fn return_proposed(&mut self, caller: Caller) {
        self.reply(caller, Reply::Retry { leader: None, was_proposed: true, is_disk_full: false });
    }

    /// Reports the end of the tablet's phase that began in `since`; see `cluster::consensus`.
    pub(crate) fn report(&mut self, node: NodeId, since: Epoch) {
        if self.stage() == Stage::Current {
            let (keyspace, tablet) = (self.cx.id, self.tablet);
            self.cx.propose(Command::Copied { keyspace, tablet, node, since });
        }
    }
}
