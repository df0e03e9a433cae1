//! The clients of a Raft run, which send requests, retry them and record the history.
//!
//! A client has one operation in flight. It retries a write through other nodes with the same
//! operation id, and sometimes discards a response, as if the connection had failed.

use super::checks::Losses;
use super::event::RaftEvent;
use super::history::{Call, Outcome, Partition};
use super::keys::{
    EXPIRING, KEYSPACES, PARTITIONS, is_marker, key, keyspace, keyspace_of, partition_of, span,
    tablet_of,
};
use super::plain;
use super::workload::{TIMEOUT_MS, Workload, get};
use crate::base::ids::NodeId;
use crate::cluster::Feature;
use crate::node::Input;
use crate::protocol::RequestId;
use crate::request::{
    AbortCause, ChangesRequest, Expectation, FeedRequest, Request, RequestError, Response, Step,
    Verdict, Version,
};
use crate::sim::run::{SimEvent, Simulation};
use crate::version::OperationId;
use std::collections::BTreeMap;

/// How long a watch waits for a change.
const WATCH_WAIT_MS: u32 = 300;
/// A client that has no response after this time assumes that the node is dead.
const CLIENT_TIMEOUT_US: u64 = (TIMEOUT_MS + WATCH_WAIT_MS + 100) as u64 * 1000;
/// A running node must have responded after this time, even if it was paused.
const RESPONSE_DEADLINE_US: u64 = 6_000_000;
const ATTEMPTS_MAX: u32 = 5;
const RUSH_COUNT: usize = 12;

#[derive(Debug)]
enum Role {
    /// Runs random operations.
    Worker,
    /// Follows the changes of a partition. Holds its next request.
    Watcher(Partition, FeedRequest),
    /// Runs a single operation for a targeted fault or a final check.
    Witness,
    /// Repeats a write that has ended, which must return the same result.
    Repeater,
}

#[derive(Debug)]
struct Client {
    role: Role,
    pending: Option<Pending>,
    /// The session token for each partition, which is that of its tablet.
    tokens: BTreeMap<Partition, Version>,
}

#[derive(Debug)]
struct Pending {
    call: Call,
    /// The nodes to use, or none for all nodes.
    nodes: Vec<NodeId>,
    /// Whether to send a plain read or write instead, if one is equivalent.
    prefers_plain: bool,
    attempt: RequestId,
    attempt_count: u32,
    /// A response that the client discarded. A retry must get the same one.
    discarded: Option<Response>,
}

/// A request to which its node has not responded.
#[derive(Debug)]
struct OpenRequest {
    client: usize,
    node: NodeId,
    process_number: u64,
    sent_us: u64,
}

#[derive(Debug)]
pub(super) struct Clients {
    workload: Workload,
    clients: Vec<Client>,
    open_requests: BTreeMap<RequestId, OpenRequest>,
    last_id: u64,
    /// In these partitions, a retry may return another result, and a session may be rejected.
    pub(super) losses: Losses,
    /// The operations that have ended, in that order.
    pub(super) history: Vec<Call>,
    /// How often clients met the cases that a run is meant to reach.
    pub(super) counts: BTreeMap<&'static str, u64>,
}

/// Returns whether a node has rejected a request only because its cluster state is old.
pub(super) fn is_outdated_node(detail: &str) -> bool {
    detail.contains("not known on this node") || detail.contains("later than 0.2.0")
}

/// Returns the cases that a run is meant to reach, each with whether `call` is one.
fn cases(call: &Call) -> [(&'static str, bool); 10] {
    let committed = call.committed_version().and(call.request.transaction());
    let has_step =
        |matches: fn(&Step) -> bool| committed.is_some_and(|it| it.steps.iter().any(matches));
    let mut conditions = committed.iter().flat_map(|it| &it.conditions);
    let keys = || committed.into_iter().flat_map(|it| it.keys());
    let spans_keyspaces = KEYSPACES.iter().all(|id| keys().any(|key| keyspace_of(key) == *id));
    let is_read = committed.is_none() && matches!(call.verdict(), Some(Verdict::Committed(_)));
    let is_aborted = |cause| call.verdict() == Some(&Verdict::Aborted(cause));
    [
        ("session reads", call.is_session_read() && call.response().is_some()),
        ("committed writes", committed.is_some()),
        ("writes across partitions", committed.is_some() && call.is_distributed()),
        ("writes across keyspaces", spans_keyspaces),
        ("reads across partitions", is_read && call.is_distributed()),
        ("conflicts", is_aborted(AbortCause::Conflict)),
        ("unavailable participants", is_aborted(AbortCause::Unavailable)),
        (
            "range conditions",
            conditions.any(|it| matches!(it.expectation, Expectation::Range { .. })),
        ),
        ("touches", has_step(|step| matches!(step, Step::Touch { .. }))),
        ("puts keeping a ttl", has_step(|step| matches!(step, Step::Replace { .. }))),
    ]
}

impl Clients {
    /// Creates the plan's clients and 2 watchers, and schedules their first operations.
    pub(super) fn start(sim: &mut Simulation<'_>, loses_majorities: bool) -> Clients {
        let mut clients = Clients {
            workload: Workload::new(sim.random.next_u64()),
            clients: Vec::new(),
            open_requests: BTreeMap::new(),
            last_id: 0,
            losses: Losses::default(),
            history: Vec::new(),
            counts: BTreeMap::new(),
        };
        clients.workload.is_idempotent = loses_majorities;
        sim.schedule(1_200_000, SimEvent::Raft(RaftEvent::Rush));
        let watcher = |partition, prefix, after| {
            let mut request = ChangesRequest::new(span(partition, prefix), after);
            (request.wait_ms, request.timeout_ms) = (WATCH_WAIT_MS, TIMEOUT_MS);
            Role::Watcher(partition, FeedRequest::of_log(request))
        };
        let watchers =
            [watcher(PARTITIONS[0], "", Some(Version(0))), watcher(PARTITIONS[1], "r0", None)];
        for role in (0..sim.plan.clients).map(|_| Role::Worker).chain(watchers) {
            let client = clients.add(role);
            sim.schedule(500_000 + 1000 * client as u64, SimEvent::Raft(RaftEvent::Start(client)));
        }
        clients
    }

    fn add(&mut self, role: Role) -> usize {
        self.clients.push(Client { role, pending: None, tokens: BTreeMap::new() });
        self.clients.len() - 1
    }

    pub(super) fn is_idle(&self) -> bool {
        self.clients.iter().all(|client| client.pending.is_none())
    }

    /// Returns each watcher, with its partition and the version that it has reached.
    pub(super) fn watchers(&self) -> Vec<(usize, Partition, Option<Version>)> {
        let watchers = self.clients.iter().enumerate().filter_map(|(index, it)| match &it.role {
            Role::Watcher(partition, request) => Some((index, *partition, request.poll.after)),
            _ => None,
        });
        watchers.collect()
    }

    /// Starts the next operation of an idle worker or watcher.
    pub(super) fn start_next(&mut self, sim: &mut Simulation<'_>, client: usize) {
        self.last_id += 1;
        self.workload.is_extended = sim.cluster.allows(Feature::Transactions);
        let (partition, request) = match &self.clients[client].role {
            Role::Watcher(partition, it) => (*partition, it.clone().into()),
            _ => self.workload.next(self.last_id, sim.wall_ms()),
        };
        self.begin(sim, client, (partition, request), Vec::new());
    }

    /// Has a new client send a request through `nodes`, or through any node if there are none.
    /// `request` receives the workload and the operation id.
    pub(super) fn probe(
        &mut self,
        sim: &mut Simulation<'_>,
        partition: Partition,
        nodes: Vec<NodeId>,
        request: impl FnOnce(&Workload, u64) -> Request,
    ) {
        self.last_id += 1;
        let (client, request) = (self.add(Role::Witness), request(&self.workload, self.last_id));
        self.begin(sim, client, (partition, request), nodes);
    }

    /// Starts random operations that compete for locks.
    pub(super) fn rush(&mut self, sim: &mut Simulation<'_>) {
        for number in 0..RUSH_COUNT {
            self.last_id += 1;
            let operation = match self.workload.is_extended && number % 3 > 0 {
                true => self.workload.across_partitions(self.last_id, sim.wall_ms()),
                false => self.workload.next(self.last_id, sim.wall_ms()),
            };
            let client = self.add(Role::Witness);
            self.begin(sim, client, operation, Vec::new());
        }
    }

    /// Has witnesses read and write the keys of the transaction `id`.
    pub(super) fn contend(&mut self, sim: &mut Simulation<'_>, id: u64) {
        let pending = self.clients.iter().filter_map(|it| Some(&it.pending.as_ref()?.call));
        let call = pending.chain(&self.history).find(|call| call.id == id);
        let Some(transaction) = call.and_then(|it| it.request.transaction()).cloned() else {
            return;
        };
        for key in transaction.keys().filter(|key| !is_marker(key)) {
            let writes = sim.random.per_mille(500);
            self.probe(sim, partition_of(key), Vec::new(), |workload, id| {
                if writes { workload.overwrite(key, id) } else { get(key) }
            });
        }
    }

    /// Starts new sessions, for which no write is lost.
    pub(super) fn forget_losses(&mut self) {
        self.losses = Losses::default();
        self.clients.iter_mut().for_each(|client| client.tokens.clear());
    }

    /// Sends the write at `index` of the history again, as a late retry.
    pub(super) fn repeat(&mut self, sim: &mut Simulation<'_>, index: usize) {
        let (client, call) = (self.add(Role::Repeater), self.history[index].clone());
        self.clients[client].pending = Some(Pending {
            discarded: call.response().cloned(),
            call,
            nodes: Vec::new(),
            prefers_plain: false,
            attempt: RequestId(0),
            attempt_count: ATTEMPTS_MAX - 1,
        });
        self.send(sim, client);
    }

    fn begin(
        &mut self,
        sim: &mut Simulation<'_>,
        client: usize,
        (partition, mut request): (Partition, Request),
        nodes: Vec<NodeId>,
    ) {
        let token = self.clients[client].tokens.get(&partition);
        match &mut request {
            Request::Read(read) => read.session = Some(*token.unwrap_or(&Version(0))),
            Request::Transaction(it) => it.min_version = *token.unwrap_or(&Version(0)),
            _ => {}
        }
        let (id, begin_us, outcome) = (self.last_id, sim.now_us, Outcome::Unknown);
        let call = Call { id, client, partition, request, begin_us, end_us: u64::MAX, outcome };
        let prefers_plain = sim.random.per_mille(400);
        let (attempt, attempt_count, discarded) = (RequestId(0), 0, None);
        self.clients[client].pending =
            Some(Pending { call, nodes, prefers_plain, attempt, attempt_count, discarded });
        self.send(sim, client);
    }

    /// Sends the next attempt of the client's operation. Its node may be down or paused.
    pub(super) fn send(&mut self, sim: &mut Simulation<'_>, client: usize) {
        let Some(pending) = &mut self.clients[client].pending else { return };
        sim.last_request += 1;
        let (id, keyspace) =
            (RequestId(sim.last_request), tablet_of(&sim.cluster, pending.call.partition).0);
        let mut request = pending.call.request.clone();
        let age_ms = (sim.now_us - pending.call.begin_us).div_ceil(1000) as u32;
        match (&mut request, pending.attempt_count) {
            (Request::Transaction(it), 1..) => it.age_ms = Some(age_ms),
            (Request::Distributed(it), 1..) => it.transaction.age_ms = Some(age_ms),
            _ => {}
        }
        (pending.attempt, pending.attempt_count) = (id, pending.attempt_count + 1);
        let node = sim.random.pick(&pending.nodes).copied().unwrap_or_else(|| sim.random_node());
        if sim.plan.watch == Some(pending.call.partition) {
            sim.log_event(|| format!("operation {} goes to {node}", pending.call.id));
        }
        let machine = sim.machines.get(&node).filter(|it| it.paused_until_us <= sim.now_us);
        let Some(process_number) =
            machine.and_then(|it| it.node.as_ref().map(|_| it.process_number))
        else {
            let delay_us = sim.random.below(100_000);
            return sim.schedule(delay_us, SimEvent::Raft(RaftEvent::Timeout(client, id)));
        };
        let sent_us = sim.now_us;
        self.open_requests.insert(id, OpenRequest { client, node, process_number, sent_us });
        let request = plain::request(&request).filter(|_| pending.prefers_plain).unwrap_or(request);
        sim.step(node, Input::Request { id, keyspace, request });
        sim.schedule(CLIENT_TIMEOUT_US, SimEvent::Raft(RaftEvent::Timeout(client, id)));
    }

    /// Handles a node's response. Returns whether it ended an operation.
    pub(super) fn on_response(
        &mut self,
        sim: &mut Simulation<'_>,
        id: RequestId,
        response: Response,
    ) -> Result<bool, String> {
        let request = self.open_requests.remove(&id).ok_or("a request received 2 responses")?;
        self.end_attempt(sim, request.client, id, response)
    }

    pub(super) fn on_timeout(
        &mut self,
        sim: &mut Simulation<'_>,
        client: usize,
        id: RequestId,
    ) -> Result<bool, String> {
        let error = RequestError::Unknown { operation: OperationId::NONE, acknowledged: 0 };
        self.end_attempt(sim, client, id, Response::Error(error))
    }

    fn end_attempt(
        &mut self,
        sim: &mut Simulation<'_>,
        client: usize,
        id: RequestId,
        response: Response,
    ) -> Result<bool, String> {
        let Some(pending) = self.clients[client].pending.as_mut().filter(|it| it.attempt == id)
        else {
            return Ok(false);
        };
        pending.attempt = RequestId(0);
        let response = plain::response(&pending.call.request, response);
        let (call, has_writes) = (&pending.call, pending.call.request.has_writes());
        if sim.plan.watch == Some(call.partition) {
            sim.log_event(|| format!("operation {} gets {response:?}", call.id));
        }
        let fail = |reason: String| Err(call.failure(reason));
        let has_lost_writes = self.losses.includes(call.partition);
        let may_retry = has_writes && pending.attempt_count < ATTEMPTS_MAX;
        let is_expected = |detail: &str| {
            is_outdated_node(detail) || has_lost_writes && detail.contains("lost in a recovery")
        };
        let outcome = match response {
            Response::Error(RequestError::Invalid { detail }) if !is_expected(&detail) => {
                return fail(format!("a valid request was refused: {detail}"));
            }
            Response::Error(RequestError::Split) => {
                return fail("a split has failed a request that it does not divide".to_owned());
            }
            Response::Error(error) => {
                let name = format!("{error:?}");
                let name = name.split([' ', '{']).next().unwrap_or_default().to_owned();
                let is_unknown = name.starts_with("Unknown") || pending.attempt_count > 1;
                *sim.error_counts.entry(name).or_default() += 1;
                let is_final = error == RequestError::Forgotten || sim.random.per_mille(100);
                match is_unknown {
                    true if may_retry && !is_final => None,
                    true => Some(Outcome::Unknown),
                    false => Some(Outcome::Refused),
                }
            }
            response
                if !has_lost_writes
                    && pending.discarded.as_ref().is_some_and(|first| *first != response) =>
            {
                let first = &pending.discarded;
                return fail(format!("a retry returned {response:?} instead of {first:?}"));
            }
            response
                if may_retry && sim.is_fault_phase && sim.random.per_mille(sim.plan.ambushes) =>
            {
                pending.discarded = Some(response);
                *sim.fault_counts.entry("lost response").or_default() += 1;
                None
            }
            response => Some(Outcome::Done(response)),
        };
        match outcome {
            Some(_) if matches!(self.clients[client].role, Role::Repeater) => {
                self.clients[client].pending = None;
            }
            Some(outcome) => {
                self.finish(sim, client, outcome);
                return Ok(true);
            }
            None => {
                let delay_us = 1000 << sim.random.below(11);
                sim.schedule(delay_us, SimEvent::Raft(RaftEvent::Retry(client)));
            }
        }
        Ok(false)
    }

    fn finish(&mut self, sim: &mut Simulation<'_>, index: usize, outcome: Outcome) {
        let Some(Pending { mut call, .. }) = self.clients[index].pending.take() else { return };
        let client = &mut self.clients[index];
        call.outcome = outcome;
        if call.outcome != Outcome::Unknown {
            call.end_us = sim.now_us;
        }
        let mut count = |name, count| *self.counts.entry(name).or_default() += count;
        let tablet_of = |partition| {
            let key = key(partition, "");
            let keyspace = keyspace(&sim.cluster, keyspace_of(&key));
            // Every other client never learns of splits, like those of version 0.2.0.
            let tablets = [keyspace.settings().tablets, keyspace.first_tablets()][index % 2];
            (keyspace_of(&key), tablets.of(key.token()))
        };
        let used: Vec<_> = call.partitions().into_iter().map(tablet_of).collect();
        let partitions = PARTITIONS.into_iter().chain([EXPIRING]);
        for partition in partitions.filter(|it| used.contains(&tablet_of(*it))) {
            let token = client.tokens.entry(partition).or_default();
            *token = call.reported_version().unwrap_or_default().max(*token);
        }
        match (call.response(), &mut client.role) {
            (Some(Response::Feed(page)), Role::Watcher(_, request)) => {
                count("watched changes", page.changes.len() as u64);
                request.continue_after(page);
            }
            (Some(Response::Gap { oldest }), Role::Watcher(_, request)) => {
                count("watch gaps", 1);
                (request.poll.after, request.poll.hint) = (Some(*oldest), Default::default());
            }
            _ => {}
        }
        cases(&call).into_iter().for_each(|(name, is_met)| count(name, is_met.into()));
        self.workload.observe(call.observations());
        if call.request.has_writes() && call.response().is_some() && sim.random.per_mille(200) {
            let delay_us = sim.random.below(u64::from(sim.plan.retry_ms) * 1100);
            sim.schedule(delay_us, SimEvent::Raft(RaftEvent::Repeat(self.history.len())));
        }
        self.history.push(call);
        let pause_max_us = match client.role {
            Role::Witness | Role::Repeater => return,
            // A slow watcher falls behind the retained log.
            Role::Watcher(..) if sim.random.per_mille(50) => 3_000_000,
            Role::Watcher(..) => 200_000,
            Role::Worker => sim.plan.pause_us,
        };
        let pause_us = 1000 + sim.random.below(pause_max_us);
        sim.schedule(pause_us, SimEvent::Raft(RaftEvent::Start(index)));
    }

    /// Checks that every node that has kept running has responded to its requests.
    pub(super) fn check_responses(&self, sim: &Simulation<'_>) -> Result<(), String> {
        let is_overdue = |it: &&OpenRequest| {
            let machine = sim.machines.get(&it.node);
            machine.is_some_and(|machine| machine.process_number == it.process_number)
                && it.sent_us + RESPONSE_DEADLINE_US < sim.now_us
        };
        match self.open_requests.values().find(is_overdue) {
            Some(request) => Err(format!("a node never responded to {request:?}")),
            None => Ok(()),
        }
    }
}
