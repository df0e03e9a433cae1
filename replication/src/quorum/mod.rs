//! Floor 7: the replication engine `quorum`.
//!
//! Any node takes a request. A write is coordinated by a replica of its tablet, which gives it a
//! dot; the others join what it sends them. A read asks as many replicas as its level says, joins
//! what they hold, and writes the result back to those that lacked some of it before it answers.
//! What a replica misses comes to it later, in three ways of growing thoroughness: hints, the next
//! read, rounds of anti-entropy. PROTOCOL.md says what each level promises, message by message.
//!
//! One file a concern; each is a part of [`Quorum`], whose state is here:
//!
//! | file | what it does |
//! | --- | --- |
//! | `level` | when enough replicas have answered |
//! | `replica` (`work`, `following`) | changes this node's own records |
//! | `joining` | records that other replicas send |
//! | `writing`, `forwarding` (`replay`), `reading` | what clients ask for |
//! | `direct` | reads that need nobody else, beside the node |
//! | `asking` | questions that are asked until they are answered |
//! | `hinting` | what a replica has missed, kept for it |
//! | `exchange` | two replicas find out what differs, by their Merkle trees |
//! | `round` | exchanges among all replicas of a tablet, after which deletions can be forgotten |
//! | `scrubbing`, `recovery` | a replica looks for damage, and begins anew where it has found some |
//! | `transfer` | a tablet comes to a new member, and leaves an old one |

mod asking;
mod direct;
mod exchange;
mod following;
mod forwarding;
mod hinting;
mod joining;
pub(crate) mod level;
mod message;
pub mod metrics;
mod reading;
mod recovery;
mod replay;
mod replica;
mod round;
mod saved;
mod scrubbing;
mod transfer;
mod work;
mod writing;

use crate::base::id_map::IdMap;
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::engine::{
    Capabilities, DirectReads, Engine, EngineContext, Level, Request, RequestError, RequestId,
    Response,
};
use crate::store::{Call, Reply, StoreError, Table};
use crate::version::{OperationId, Watermark};
use bytes::Bytes;
use message::{Joined, Message};
use replica::{Replica, tablet_of};
pub(crate) use saved::all as saved_spans;
use std::collections::BTreeMap;
use std::sync::Arc;
use work::{Concern, Done, Work};

/// How often times are looked at.
const SWEEP_US: u64 = 20_000;
/// After so long without an answer a message is sent again.
const RESEND_US: u64 = 200_000;
/// Requests that are in work at once. One takes some kilobytes.
const REQUEST_COUNT_MAX: usize = 50_000;
/// Things that the store, or a record, is waited for. With more the others are not served: they ask
/// again, or somebody else, and what they send again would only be more of it.
const WORK_COUNT_MAX: usize = 100_000;
/// The token of the sweep.
const SWEEP: u64 = 0;

/// The response to a request that does not fit the node's memory budget.
const OVER_BUDGET: RequestError = RequestError::Overloaded { retry_after_ms: 50 };

/// Limits the queueing delay that a request waits for, so that it has time to retransmit.
fn within_timeout(delay_us: u64, timeout_ms: u32) -> u64 {
    delay_us.min(u64::from(timeout_ms) * 1000 / 3)
}

/// Returns the total size of encoded records and their keys.
fn size_of_records(records: &[(Bytes, Bytes)]) -> usize {
    records.iter().map(|(key, record)| key.len() + record.len()).sum()
}

/// Whom the end of a request concerns.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Origin {
    /// A client of this node.
    Client(RequestId),
    /// A client of another node, by that node's name for the request.
    Peer(NodeId, u64),
    /// A linearizable write that learns what there is.
    Write(u64),
    /// A write that this node has promised to pass on.
    Deferred(OperationId),
}

/// What a reply of the store is for, but for those to jobs of the replica.
#[derive(Debug)]
enum Purpose {
    /// The floors, at the start.
    Floors,
    /// Whom hints are for, at the start.
    HintedNodes,
    /// This replica's part of a read.
    OwnRead(u64, Vec<Bytes>),
    /// This replica's part of a read, of this node or another: shown once it is on the device.
    Shown { to: NodeId, id: u64, page: Option<reading::Shown> },
    /// Another node's question.
    Fetch { to: NodeId, id: u64, keys: Vec<Bytes>, tablet: TabletId },
    /// A client's write is kept here until a replica can be reached.
    Deferred(Origin, Box<crate::engine::Write>),
    /// Deferred writes, to be passed on.
    DeferredPage,
    /// Hints of a node, to be carried out.
    Hints(NodeId),
    /// The records that hints speak of.
    HintedRecords(NodeId, hinting::Page),
    /// Another node's question for sums of leaves.
    Digest(exchange::Digest, Watermark),
    /// The sync that such a question of a new member waits for.
    DigestSync(exchange::Digest),
    /// Another node's question for what differs.
    Compare { to: NodeId, id: u64, versions: Vec<(Bytes, u64)>, tablet: TabletId, floor: Watermark },
    /// A step of an exchange.
    Exchange(u64, exchange::Step),
    /// Graves of a tablet that may go, and who waits for that.
    Graves(round::Burial),
    /// Records of a tablet, to see whether they can be read.
    Scrub(TabletId),
    /// Tablets that were being copied because of damage, at the start.
    Recoveries,
    /// A damaged tablet is gone.
    Dropped(TabletId),
    /// A tablet that went elsewhere is dropped.
    HandedOver(TabletId),
    /// Whether a tablet that went elsewhere has left anything here.
    Left(TabletId),
    /// Nobody waits.
    Nobody,
}

/// The engine of one keyspace on one node.
#[derive(Debug, Default)]
pub struct Quorum {
    last_id: u64,
    /// Parts of the start that are not done.
    starting: u8,
    /// Those that the store could not read, to be tried again.
    unread: Vec<Purpose>,
    purposes: IdMap<Purpose>,
    replica: Replica,
    questions: asking::Questions,
    writes: IdMap<writing::Writing>,
    forwards: forwarding::Forwards,
    deferred: forwarding::Deferred,
    /// By node which of the writes that it passed on were heard.
    heard: BTreeMap<NodeId, replay::Heard>,
    reads: BTreeMap<u64, reading::Reading>,
    /// From the start on.
    direct: Option<Arc<direct::Direct>>,
    hints: hinting::Hints,
    exchanges: BTreeMap<u64, exchange::Exchange>,
    rounds: round::Rounds,
    transfers: transfer::Transfers,
    recoveries: recovery::Recoveries,
    scrub: scrubbing::Scrub,
    /// Until when the disk is taken for full.
    full_until_us: u64,
    counts: Counts,
}

/// What has happened so far.
#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    read_repairs: u64,
    hints_noted: u64,
    hints_delivered: u64,
    exchanges: u64,
    entries_exchanged: u64,
    rounds: u64,
    keys_forgotten: u64,
    tablets_copied: u64,
    recoveries: u64,
}

impl Quorum {
    /// A new engine; it gets its state from the store when it starts.
    pub fn new() -> Quorum {
        Quorum::default()
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Reads what earlier processes have left, from its beginning.
    fn load(&mut self, scope: &mut EngineContext<'_>, purpose: Purpose) {
        let (span, bytes_max) = match purpose {
            Purpose::Floors => (saved::floors(scope.id), 1 << 20),
            Purpose::HintedNodes => (saved::hints(scope.id), 0),
            _ => (saved::recoveries(scope.id), 1 << 20),
        };
        self.ask_store(scope, purpose, Call::Scan(Table::System, span, bytes_max));
    }

    /// Asks the store for something.
    fn ask_store(&mut self, scope: &mut EngineContext<'_>, purpose: Purpose, call: Call) {
        let id = self.next_id();
        self.purposes.insert(id, purpose);
        scope.store(id, call);
    }

    /// Has the replica do something, unless the tablet is being dropped.
    fn work(&mut self, scope: &mut EngineContext<'_>, concern: Concern, work: Work) {
        let tablet = work.first_key().map(|key| tablet_of(scope, key));
        if tablet.is_some_and(|tablet| self.recoveries.is_closed(tablet)) {
            let done = work.refuse();
            return self.work_done(scope, concern, done);
        }
        let id = self.next_id();
        self.replica.begin(scope, id, concern, work);
    }

    fn floor(&self, tablet: TabletId) -> Watermark {
        self.replica.floors.get(&tablet.0.into()).cloned().unwrap_or_default()
    }

    fn work_done(&mut self, scope: &mut EngineContext<'_>, concern: Concern, done: Done) {
        match (concern, done) {
            (Concern::Write(id), done) => self.write_done(scope, id, done),
            (
                Concern::Sender { to, id, tablet, is_blind, has_lost },
                Done::Stored { joined, records },
            ) => {
                let has_lost = has_lost || tablet.is_some_and(|it| self.recoveries.contains(it));
                let contested = || if is_blind { joining::contested(&records) } else { Vec::new() };
                let beside = (!has_lost).then(contested);
                scope.send_all([to], |bytes| Message::Replicated { id, joined, beside }.put(bytes));
            }
            (Concern::Repair(id), Done::Stored { joined, .. }) => {
                self.read_repaired(scope, id, scope.node, joined);
            }
            (Concern::Exchange(id, step), Done::Stored { joined, records }) => {
                self.exchange_joined(scope, id, *step, joined, records);
            }
            (Concern::Burial(mut burial), Done::Stored { records, .. }) => {
                let purged = records.iter().filter(|(_, record)| record.is_empty());
                self.counts.keys_forgotten += purged.count() as u64;
                burial.has_graves |= records.iter().any(|(_, record)| !record.is_empty());
                self.bury(scope, *burial);
            }
            (Concern::Copy(copy), Done::Stored { joined, .. }) => {
                self.copy_joined(scope, copy, joined);
            }
            (Concern::Copied(copy), Done::Stored { joined, .. }) => {
                self.copy_synced(scope, copy, joined);
            }
            (Concern::Round(round), Done::Stored { joined, .. }) => {
                self.round_synced(scope, round, matches!(joined, Joined::Yes { .. }));
            }
            (concern, done @ Done::Refused(_)) => {
                unreachable!("{concern:?} does not end with {done:?}")
            }
        }
    }

    fn store_answered(
        &mut self,
        scope: &mut EngineContext<'_>,
        purpose: Purpose,
        reply: Result<Reply, StoreError>,
    ) {
        match purpose {
            Purpose::Floors => self.load_floors(scope, reply),
            Purpose::HintedNodes => self.load_hinted(scope, reply),
            Purpose::Scrub(_) => self.scrubbed(reply),
            Purpose::Recoveries => self.load_recoveries(scope, reply),
            Purpose::Dropped(tablet) => self.tablet_dropped(scope, tablet, reply),
            Purpose::OwnRead(id, keys) => {
                let page = reading::page_of(&keys, reply);
                self.show_synced(scope, scope.node, id, page);
            }
            Purpose::Fetch { to, id, keys, .. } => {
                let page = reading::page_of(&keys, reply);
                self.show_synced(scope, to, id, page);
            }
            Purpose::Shown { to, id, page } => {
                self.show(scope, to, id, page.filter(|_| reply.is_ok()));
            }
            Purpose::Deferred(origin, write) => self.write_deferred(scope, origin, *write, reply),
            Purpose::DeferredPage => self.pass_on_deferred(scope, reply),
            Purpose::Hints(node) => self.hints_found(scope, node, reply),
            Purpose::HintedRecords(node, page) => self.deliver_hints(scope, node, page, reply),
            Purpose::Digest(digest, floor) => exchange::answer_digest(scope, &digest, floor, reply),
            Purpose::DigestSync(digest) => self.digest_synced(scope, digest, reply.is_ok()),
            Purpose::Compare { to, id, versions, floor, .. } => {
                exchange::answer_compare(scope, to, id, &versions, floor, reply);
            }
            Purpose::Exchange(id, step) => self.exchange_read(scope, id, step, reply),
            Purpose::Graves(burial) => self.graves_found(scope, burial, reply),
            Purpose::Left(tablet) => self.left_found(scope, tablet, reply),
            Purpose::HandedOver(tablet) => self.left(scope, tablet, reply),
            Purpose::Nobody => {}
        }
    }

    fn load_floors(&mut self, scope: &mut EngineContext<'_>, reply: Result<Reply, StoreError>) {
        match reply {
            Ok(Reply::Page { entries, is_last }) => {
                for (key, value) in &entries {
                    if let (Some(tablet), Ok(floor)) =
                        (saved::tablet_of(key), Watermark::decode(value))
                    {
                        self.replica.floors.insert(tablet.0.into(), floor);
                    }
                }
                match entries.last().filter(|_| !is_last) {
                    Some((last, _)) => {
                        let span = saved::floors(scope.id).after(last);
                        let call = Call::Scan(Table::System, span, 1 << 20);
                        self.ask_store(scope, Purpose::Floors, call);
                    }
                    None => self.load_ended(scope),
                }
            }
            // Without floors nothing would tell old news from news: the node does not serve before
            // it has them.
            _ => self.unread.push(Purpose::Floors),
        }
    }

    /// The tablet whose records were read for this.
    fn tablet_of_purpose(&self, purpose: &Purpose) -> Option<TabletId> {
        match purpose {
            Purpose::OwnRead(id, _) => Some(self.reads.get(id)?.tablet()),
            Purpose::Exchange(id, _) => Some(self.exchanges.get(id)?.tablet()),
            Purpose::Fetch { tablet, .. }
            | Purpose::Compare { tablet, .. }
            | Purpose::Digest(exchange::Digest { tablet, .. }, _) => Some(*tablet),
            Purpose::Graves(burial) => Some(burial.tablet),
            Purpose::Scrub(tablet) | Purpose::Left(tablet) => Some(*tablet),
            _ => None,
        }
    }

    /// A part of the start is done.
    fn load_ended(&mut self, scope: &EngineContext<'_>) {
        self.starting -= 1;
        self.look_at_direct_reads(scope);
    }

    fn is_ready(&self) -> bool {
        self.starting == 0
    }

    /// Calls of the store that are not answered, and jobs.
    fn work_count(&self) -> usize {
        self.purposes.len() + self.replica.job_count()
    }

    fn request_count(&self) -> usize {
        self.reads.len() + self.writes.len() + self.forwards.len()
    }
}

impl Engine for Quorum {
    fn capabilities(&self) -> Capabilities {
        Capabilities { siblings: true, linearizable: true, datacenters: true, scans: true }
    }

    fn start(&mut self, scope: &mut EngineContext<'_>) {
        // Births are seconds apart, or the process was short: no name of a message comes again, and
        // no late answer is taken for that to another question. `tests/restarts.rs` sees it where
        // it is not so; the simulator needs more than some hundred clusters for that.
        self.last_id = scope.identity.process() << 24;
        self.starting = 3;
        self.open_direct_reads(scope);
        for purpose in [Purpose::Floors, Purpose::HintedNodes, Purpose::Recoveries] {
            self.load(scope, purpose);
        }
        self.deferred.may_exist = true;
        scope.wake_after(SWEEP_US, SWEEP);
        self.look_for_transfers(scope);
    }

    fn request(&mut self, scope: &mut EngineContext<'_>, id: RequestId, request: Request) {
        if !self.is_ready() || self.request_count() >= REQUEST_COUNT_MAX {
            return scope.respond_error(id, RequestError::Overloaded { retry_after_ms: 50 });
        }
        match request {
            Request::Write(write) => self.begin_write(scope, Origin::Client(id), write),
            Request::Read(read) if read.level == Level::Any => {
                scope.respond_error(
                    id,
                    RequestError::invalid(
                        "level ANY is for writes: a read asks at least one replica",
                    ),
                );
            }
            Request::Read(read) => self.begin_read(scope, Origin::Client(id), read),
        }
    }

    fn receive(
        &mut self,
        scope: &mut EngineContext<'_>,
        from: NodeId,
        epoch: Epoch,
        message: Bytes,
    ) {
        // Bytes that are no message come from a newer version or a broken wire; the sender asks
        // again and gives up.
        let Ok(message) = Message::decode(&message) else { return };
        if !self.is_ready() || self.work_count() >= WORK_COUNT_MAX && message.is_question() {
            return;
        }
        match message {
            Message::Forward { id, birth, sent_us, write, to } => {
                let heard = self.heard.entry(from).or_insert_with(replay::Heard::new);
                if heard.is_new(birth, id) || planted(Bug::DuplicateCoordinated) {
                    self.take_forwarded(scope, from, id, birth, sent_us, write, to);
                }
            }
            Message::Forwarded { id, answer } => self.forward_answered(scope, from, id, answer),
            Message::Replicate { id, records, is_synced, floor, is_blind } => {
                let sender = self.sender(scope, (from, id), &records, is_blind);
                self.take_records(scope, sender, epoch, records, is_synced, floor);
            }
            Message::Follow { id, records, steps, is_synced, is_blind } => {
                let sender = self.sender(scope, (from, id), &records, is_blind);
                self.take_steps(scope, sender, epoch, records, steps, is_synced);
            }
            Message::Replicated { id, joined, beside } => {
                if self.writes.contains_key(&id) {
                    if self.is_answer_current(id, epoch) {
                        self.write_acknowledged(scope, id, from, joined, beside);
                    }
                } else if self.reads.contains_key(&id) {
                    self.read_repaired(scope, id, from, joined);
                } else {
                    self.answered(scope, from, id, asking::Reply::Joined(joined));
                }
            }
            Message::Fetch { id, what } => self.take_fetch(scope, from, epoch, id, &what),
            Message::Fetched { id, page } => {
                if self.reads.contains_key(&id) {
                    self.read_answered(scope, id, from, page);
                } else {
                    self.answered(scope, from, id, asking::Reply::Page(page));
                }
            }
            Message::Digest { id, tablet, firsts, width } => {
                self.take_digest(
                    scope,
                    exchange::Digest { from, epoch, id, tablet, firsts, width },
                );
            }
            Message::Digested { id, sums, floor } => {
                self.answered(scope, from, id, asking::Reply::Sums(sums, floor));
            }
            Message::Compare { id, span, versions } => {
                self.take_compare(scope, from, epoch, id, span, versions);
            }
            Message::Compared { id, records, wanted, until, floor } => {
                let reply = asking::Reply::Difference { records, wanted, until, floor };
                self.answered(scope, from, id, reply);
            }
            Message::Begin { id, tablet, floor, expired_before_ms } => {
                self.take_begin(scope, from, epoch, id, tablet, &floor, expired_before_ms);
            }
            Message::Begun { id, last, wall_ms, has_graves } => {
                let reply = asking::Reply::Begun { last, wall_ms, has_graves };
                self.answered(scope, from, id, reply);
            }
            Message::Raise { tablet, floor, expired_before_ms, has_all } => {
                // Who has lost something has not seen everything that the others have.
                if self.may_take_floor(scope, tablet, epoch) {
                    self.raise(scope, tablet, &floor, expired_before_ms, has_all, None);
                }
            }
            Message::Leave { id, tablet } => self.take_leave(scope, from, epoch, id, tablet),
        }
    }

    fn stored(
        &mut self,
        scope: &mut EngineContext<'_>,
        token: u64,
        reply: Result<Reply, StoreError>,
    ) {
        if reply == Err(StoreError::Damaged) && !planted(Bug::CorruptionReadAsMissing) {
            let of_job = self.replica.tablet(scope, token);
            let tablet = of_job.or_else(|| self.tablet_of_purpose(self.purposes.get(&token)?));
            if let Some(tablet) = tablet {
                self.damaged(scope, tablet);
            }
        }
        if let Some(purpose) = self.purposes.remove(&token) {
            return self.store_answered(scope, purpose, reply);
        }
        let (named, ended) = self.replica.stored(scope, token, reply);
        if let Some(named) = named {
            self.write_named(scope, named);
        }
        if let Some((concern, done)) = ended {
            self.work_done(scope, concern, done);
        }
    }

    fn wake(&mut self, scope: &mut EngineContext<'_>, _token: u64) {
        scope.wake_after(SWEEP_US, SWEEP);
        if !self.is_ready() {
            for purpose in std::mem::take(&mut self.unread) {
                self.load(scope, purpose);
            }
            return;
        }
        self.sweep_questions(scope);
        self.sweep_writes(scope);
        self.sweep_forwards(scope);
        self.sweep_reads(scope);
        self.sweep_hints(scope);
        self.sweep_scrub(scope);
        self.sweep_recoveries(scope);
        self.sweep_transfers(scope);
        self.sweep_rounds(scope);
    }

    fn direct_reads(&self) -> Option<Arc<dyn DirectReads>> {
        self.direct.clone().map(|direct| direct as Arc<dyn DirectReads>)
    }

    fn cluster_changed(&mut self, scope: &mut EngineContext<'_>) {
        self.look_at_direct_reads(scope);
        self.replan_writes(scope);
        self.replan_reads(scope);
        self.replan_exchanges(scope);
        self.look_for_transfers(scope);
    }

    fn other_keyspace_changed(&mut self, _scope: &mut EngineContext<'_>) {}

    fn has_started(&self) -> bool {
        self.is_ready()
    }

    fn dropped(&mut self, scope: &mut EngineContext<'_>) {
        self.end_direct_reads();
        let kept = self.purposes.values().filter_map(|purpose| match purpose {
            Purpose::Deferred(origin, _) => Some(*origin),
            _ => None,
        });
        let writes = self.writes.values().filter_map(|writing| writing.origin());
        let reads = self.reads.values().map(|reading| reading.origin());
        let mut waiting: Vec<RequestId> = (kept.chain(writes).chain(reads))
            .chain(self.forwards.origins())
            .filter_map(
                |origin| if let Origin::Client(request) = origin { Some(request) } else { None },
            )
            .collect();
        waiting.sort_unstable();
        for request in waiting {
            scope.respond(request, Response::Refused(RequestError::dropped()));
        }
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![
            (metrics::REQUESTS_IN_FLIGHT, self.request_count() as u64),
            (metrics::RECORDS_IN_FLIGHT, self.replica.job_count() as u64),
            (metrics::OLDEST_UNVERIFIED_MS, self.rounds.oldest_ms()),
        ]
    }

    fn counters(&self) -> Vec<(&'static str, u64)> {
        let counts = &self.counts;
        vec![
            (metrics::READ_REPAIRS, counts.read_repairs),
            (metrics::HINTS_STORED, counts.hints_noted),
            (metrics::HINTS_DELIVERED, counts.hints_delivered),
            (metrics::EXCHANGES, counts.exchanges),
            (metrics::ENTRIES_EXCHANGED, counts.entries_exchanged),
            (metrics::ROUNDS_COMPLETED, counts.rounds),
            (metrics::TOMBSTONES_PURGED, counts.keys_forgotten),
            (metrics::TABLETS_COPIED, counts.tablets_copied),
            (metrics::TABLETS_REBUILT, counts.recoveries),
        ]
    }
}
