//! The requests of this node's own clients, from their arrival to their one response.
//!
//! Each attempt goes to the local replica first. If that cannot serve it, the request is forwarded
//! to the leader, or to each replica in turn. Every write has an operation id, so repeating it is
//! safe. A write that may have reached a log fails only with an unknown outcome.

use super::translate;
use crate::base::budget::Charge;
use crate::base::id_table::IdTable;
use crate::base::ids::{NodeId, RangeId, TabletId};
use crate::cluster::Feature;
use crate::protocol::{EngineContext, RequestId};
use crate::raft::io::lineage::range_of;
use crate::raft::io::message::{self, Message, Reply};
use crate::raft::io::{Call, Caller, Shared, is_suspect, request_bytes, timeline_version};
use crate::request::{
    FeedRequest, Request, RequestError, Response, TRANSACTION_BYTES_MAX, Verdict,
};
use crate::version::OperationId;
use std::collections::BTreeMap;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// The interval of [`Requests::tick`] while requests are pending.
pub(crate) const TICK_US: u64 = 20_000;
/// The time after which a forwarded request is repeated. It doubles up to 3 times.
const RESEND_US: u64 = 300_000;
/// The longest pause between attempts that replicas have returned, in ticks.
const PAUSE_TICKS_MAX: u32 = 5;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Attempt {
    Local,
    /// Like `Local`, through a message to a shard. The message or its reply can be lost.
    Relayed {
        resend_us: u64,
    },
    Forwarded {
        to: NodeId,
        resend_us: u64,
        is_redirected: bool,
        was_impaired: bool,
    },
    Paused {
        until_us: u64,
    },
}

#[derive(Debug)]
struct Pending {
    client: RequestId,
    /// The client sent a write, which `request` expresses as a transaction.
    is_write: bool,
    request: Arc<Request>,
    tablet: TabletId,
    deadline_us: u64,
    attempt: Attempt,
    attempt_count: u32,
    timeout_count: u32,
    /// An attempt that is no longer at the local replica may take effect.
    is_in_doubt: bool,
    is_disk_full: bool,
    _charge: Charge,
}

#[derive(Debug, Default)]
pub(crate) struct Requests {
    pending: IdTable<Pending>,
    /// The number of racks in the receipts of each tablet, until the cluster changes.
    rack_counts: IdTable<u8>,
    /// For tablets without a local replica, the last leader that was not the preferred one.
    leaders: BTreeMap<TabletId, NodeId>,
}

/// An attempt for the local replica of a tablet, and whether it is the request's first.
pub(crate) type LocalAttempt = (RangeId, Call, bool);

/// Returns how long a request may wait at a replica by design.
fn wait_us(request: &Request) -> u64 {
    request.feed().map_or(0, |it| 1000 * u64::from(it.poll.wait_ms))
}

/// Returns the deadline of a request that arrives now with this timeout.
pub(crate) fn deadline_us(cx: &EngineContext<'_>, request: &Request, timeout_ms: u32) -> u64 {
    let timeout_ms = timeout_ms.min(cx.keyspace().settings().retry_ms);
    cx.now.steady_us + 1000 * u64::from(timeout_ms) + wait_us(request)
}

/// Reserves the memory of a request at a replica.
pub(crate) fn charge_replica(cx: &EngineContext<'_>, request: &Request) -> Option<Charge> {
    let page_bytes = match request {
        Request::Read(read) => read.target.page_limits().filter(|it| !it.is_short()),
        _ => None,
    };
    let budget = if request.has_writes() { &cx.budgets.writes } else { &cx.budgets.records };
    budget.try_charge(request_bytes(request) + page_bytes.map_or(0, |it| it.bytes_max))
}

impl Pending {
    /// Replaces `error` if the request is a write that may take effect nevertheless.
    fn honest_error(&self, error: RequestError) -> RequestError {
        let Some(operation) = self.request.write_operation() else { return error };
        // A replica returns `NoSpace` before it proposes the write.
        let is_rejected = error == RequestError::NoSpace;
        let is_in_doubt = self.is_in_doubt || self.attempt == Attempt::Local && !is_rejected;
        match (is_in_doubt, self.is_disk_full || is_rejected) {
            (true, false) => RequestError::Unknown { operation, acknowledged: 0 },
            (true, true) => RequestError::UnknownNoSpace { operation, acknowledged: 0 },
            (false, true) => RequestError::NoSpace,
            (false, false) => error,
        }
    }

    fn pause(&mut self, now_us: u64) {
        let pause_us = TICK_US * u64::from((self.attempt_count - 1).min(PAUSE_TICKS_MAX));
        self.attempt = Attempt::Paused { until_us: now_us + pause_us };
    }

    #[inline]
    fn try_locally(&mut self, cx: &EngineContext<'_>, id: u64) -> Option<LocalAttempt> {
        self.attempt_count += 1;
        let Some(_charge) = charge_replica(cx, &self.request) else {
            self.pause(cx.now.steady_us);
            return None;
        };
        self.attempt = Attempt::Local;
        let (caller, request) = (Caller { node: cx.node, id }, Arc::clone(&self.request));
        let call = Call { caller, request, deadline_us: self.deadline_us, _charge };
        Some((range_of(cx.keyspace(), self.tablet), call, self.attempt_count == 1))
    }

    fn resend_us(&self, cx: &EngineContext<'_>) -> u64 {
        let delay_us = (RESEND_US << self.timeout_count.min(3)) + cx.budgets.write_delay_us();
        cx.now.steady_us + delay_us + wait_us(&self.request)
    }

    fn forward(&mut self, cx: &mut EngineContext<'_>, id: u64, to: NodeId, is_redirected: bool) {
        let now_us = cx.now.steady_us;
        let (resend_us, range) = (self.resend_us(cx), range_of(cx.keyspace(), self.tablet));
        let was_impaired = cx.is_impaired(to);
        self.attempt = Attempt::Forwarded { to, resend_us, is_redirected, was_impaired };
        // The network may deliver the request again after any reply.
        self.is_in_doubt = true;
        let timeout_ms = (self.deadline_us.saturating_sub(now_us) / 1000) as u32;
        let request = match &*self.request {
            Request::Feed(it) if !cx.cluster.allows(Feature::ChangeStreams) => {
                Arc::new(FeedRequest::of_legacy(it.poll.clone()).into())
            }
            _ => Arc::clone(&self.request),
        };
        let forward = Message::Forward { id, timeout_ms, request };
        cx.send_all([to], |bytes| message::encode(bytes, range, &forward));
    }
}

impl Requests {
    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }

    /// Accepts a request, or responds with an error. Returns its first attempt.
    pub(crate) fn submit(
        &mut self,
        cx: &mut EngineContext<'_>,
        shared: &mut Shared,
        client: RequestId,
        request: Request,
    ) -> Option<LocalAttempt> {
        let id = shared.next_id();
        let (is_write, mut request) = match request {
            Request::Write(write) => (true, translate::to_transaction(write).into()),
            Request::Changes(poll) => (false, FeedRequest::of_legacy(poll).into()),
            request => (false, request),
        };
        let (timeout_ms, mut age_ms) = (*request.timeout_ms_mut(), None);
        let transaction = match &mut request {
            Request::Transaction(transaction) => Some(transaction),
            Request::Distributed(it) => Some(&mut it.transaction),
            _ => None,
        };
        if let Some(transaction) = transaction {
            // A read that waits for locks must not share the result of another request with its id.
            let has_writes = transaction.has_writes();
            if transaction.operation == OperationId::NONE || !has_writes {
                let unique = [cx.node.0, id].map(u64::to_le_bytes);
                transaction.operation = OperationId(xxh3_64(unique.as_flattened()));
            }
            age_ms = transaction.age_ms.filter(|_| has_writes);
        }
        let admitted = translate::check(cx, &request).and_then(|tablet| {
            if age_ms.is_some_and(|age_ms| age_ms > cx.keyspace().settings().retry_ms) {
                return Err(RequestError::Forgotten);
            }
            let charge = cx.budgets.forwards.try_charge(request_bytes(&request));
            Ok((tablet, charge.ok_or(RequestError::Overloaded { retry_after_ms: 50 })?))
        });
        let (tablet, _charge) = match admitted {
            Ok(admitted) => admitted,
            Err(error) => {
                cx.respond_error(client, error);
                return None;
            }
        };
        let pending = self.pending.insert_with(id, || Pending {
            client,
            is_write,
            deadline_us: deadline_us(cx, &request, timeout_ms),
            request: Arc::new(request),
            tablet,
            attempt: Attempt::Local,
            attempt_count: 0,
            timeout_count: 0,
            is_in_doubt: age_ms.is_some(),
            is_disk_full: false,
            _charge,
        });
        pending.try_locally(cx, id)
    }

    fn finish(&mut self, cx: &mut EngineContext<'_>, id: u64, response: Response) {
        let Some(pending) = self.pending.get(&id) else { return };
        let (client, tablet) = (pending.client, pending.tablet);
        match response {
            Response::Error(error) => cx.respond_error(client, pending.honest_error(error)),
            Response::Changes(page) if pending.request.feed().is_some_and(|it| !it.is_legacy) => {
                cx.send_response(client, Response::Feed(page.into()));
            }
            Response::Transaction(it)
                if pending.is_write && matches!(it.verdict, Verdict::ResultTooLarge) =>
            {
                let detail = format!(
                    "the new values and the old values for the change stream exceed {} MiB, so \
                     nothing was written; write fewer entries at a time",
                    TRANSACTION_BYTES_MAX >> 20
                );
                cx.respond_error(client, RequestError::invalid(detail));
            }
            Response::Transaction(result) if pending.is_write => {
                let count_racks = || translate::min_rack_count(cx, tablet);
                let rack_count = *self.rack_counts.get_or_insert_with(tablet.0.into(), count_racks);
                let receipt = translate::to_receipt(cx, tablet, result.version, rack_count);
                cx.send_response(client, Response::Written(receipt));
            }
            response => cx.send_response(client, response),
        }
        self.pending.discard(&id);
    }

    /// Handles the reply of the replica on `from`, which may be this node.
    #[inline]
    pub(crate) fn on_reply(
        &mut self,
        cx: &mut EngineContext<'_>,
        from: NodeId,
        id: u64,
        reply: Reply,
    ) {
        match reply {
            Reply::Done(response) => self.finish(cx, id, response),
            Reply::Retry { leader, was_proposed, is_disk_full } => {
                self.retry(cx, (from, id), leader, (was_proposed, is_disk_full));
            }
        }
    }

    fn retry(
        &mut self,
        cx: &mut EngineContext<'_>,
        (from, id): (NodeId, u64),
        leader: Option<NodeId>,
        (was_proposed, is_disk_full): (bool, bool),
    ) {
        let Some(pending) = self.pending.get_mut(&id) else { return };
        pending.is_in_doubt |= was_proposed;
        let leader = leader.filter(|it| ![cx.node, from].contains(it) && !is_suspect(cx, *it));
        let (attempt, tablet) = (pending.attempt, pending.tablet);
        match attempt {
            Attempt::Local | Attempt::Relayed { .. } if from == cx.node => {}
            Attempt::Forwarded { to, is_redirected, .. } if to == from => {
                pending.is_disk_full |= is_disk_full;
                self.leaders.remove(&tablet);
                return match leader.filter(|_| !is_redirected) {
                    Some(leader) => {
                        self.leaders.insert(tablet, leader);
                        pending.forward(cx, id, leader, true);
                    }
                    None => pending.pause(cx.now.steady_us),
                };
            }
            _ => return,
        }
        pending.is_disk_full |= is_disk_full && leader.is_none();
        pending.pause(cx.now.steady_us);
        // After a timeout, another replica may have a working link to the leader, or a newer one.
        if let Some(leader) = leader.filter(|_| pending.timeout_count.is_multiple_of(2)) {
            return pending.forward(cx, id, leader, false);
        }
        let replicas = cx.members(tablet).read;
        let reachable_count = replicas.iter().filter(|it| cx.is_reachable(**it)).count();
        let needed_count =
            if timeline_version(&pending.request).is_some() { 1 } else { replicas.len() / 2 + 1 };
        if leader.is_none() && reachable_count < needed_count {
            let (reachable, members) = (reachable_count as u8, replicas.len() as u8);
            let error = RequestError::Unavailable { reachable, members };
            return self.finish(cx, id, Response::Error(error));
        }
        // In a minority, a write that is never forwarded can still fail with a known outcome.
        let others =
            || replicas.iter().copied().filter(|it| *it != cx.node && !is_suspect(cx, *it));
        let live_count = others().count() + usize::from(replicas.contains(&cx.node));
        let known = self.leaders.get(&tablet).copied();
        let is_preferred = |node: &NodeId| !is_suspect(cx, *node) && !cx.is_impaired(*node);
        let known = known.filter(|it| pending.attempt_count == 1 && is_preferred(it));
        let turn = (pending.attempt_count as usize - 1).checked_rem(others().count());
        let mut ordered =
            others().filter(is_preferred).chain(others().filter(|it| !is_preferred(it)));
        match known.or(turn.and_then(|turn| ordered.nth(turn))) {
            Some(to) if live_count >= needed_count => pending.forward(cx, id, to, false),
            None if pending.is_disk_full && needed_count == live_count => {
                self.finish(cx, id, Response::Error(RequestError::NoSpace));
            }
            _ => {}
        }
    }

    /// Fails the requests that are out of time, and returns the next attempts of others. A request
    /// whose tablet is in `new_leaders` moves to that leader, and its backoff starts again.
    pub(crate) fn tick(
        &mut self,
        cx: &mut EngineContext<'_>,
        new_leaders: &BTreeMap<TabletId, NodeId>,
    ) -> Vec<LocalAttempt> {
        let (now_us, mut attempts, mut expired) = (cx.now.steady_us, Vec::new(), Vec::new());
        let is_due =
            |pending: &Pending| pending.attempt != Attempt::Local || now_us >= pending.deadline_us;
        for id in &self.pending.matching_ids(is_due) {
            let Some(pending) = self.pending.get_mut(id) else { continue };
            let new_leader = new_leaders.get(&pending.tablet);
            if new_leader.is_some() {
                pending.timeout_count = 0;
            }
            match pending.attempt {
                _ if now_us >= pending.deadline_us => expired.push(*id),
                Attempt::Paused { until_us } if now_us >= until_us || new_leader.is_some() => {
                    attempts.extend(pending.try_locally(cx, *id));
                }
                Attempt::Relayed { resend_us } if now_us >= resend_us => {
                    pending.timeout_count += 1;
                    attempts.extend(pending.try_locally(cx, *id));
                }
                // Another leader has taken over, or is about to.
                Attempt::Forwarded { to, was_impaired, .. }
                    if new_leader.is_some_and(|it| *it != to)
                        || !was_impaired && cx.is_impaired(to) =>
                {
                    pending.timeout_count = 0;
                    attempts.extend(pending.try_locally(cx, *id));
                }
                Attempt::Forwarded { to, resend_us, .. }
                    if now_us >= resend_us || is_suspect(cx, to) =>
                {
                    pending.timeout_count += 1;
                    self.leaders.remove(&pending.tablet);
                    attempts.extend(pending.try_locally(cx, *id));
                }
                _ => {}
            }
        }
        for id in expired {
            self.finish(cx, id, Response::Error(RequestError::TimedOut { heard: 0 }));
        }
        attempts
    }

    /// Fails all requests, because the keyspace is dropped.
    pub(crate) fn drop_all(&mut self, cx: &mut EngineContext<'_>) {
        for id in self.pending.matching_ids(|_| true) {
            let client = self.pending.remove(&id).map(|pending| pending.client);
            client.into_iter().for_each(|it| cx.respond_error(it, RequestError::dropped()));
        }
    }

    /// Passes a call of any node to a group, as a message to its shard.
    pub(crate) fn relay(&mut self, cx: &mut EngineContext<'_>, range: RangeId, call: Call) {
        let Call { caller: Caller { node, id }, request, deadline_us, .. } = call;
        if let Some(pending) =
            self.pending.get_mut(&id).filter(|it| node == cx.node && it.attempt == Attempt::Local)
        {
            pending.attempt = Attempt::Relayed { resend_us: pending.resend_us(cx) };
            pending.is_in_doubt = true;
        }
        let timeout_ms = (deadline_us.saturating_sub(cx.now.steady_us) / 1000) as u32;
        let mut bytes = Vec::new();
        message::encode(&mut bytes, range, &Message::Forward { id, timeout_ms, request });
        cx.pass_on_to_range(range, (node, cx.cluster.epoch()), &bytes);
    }

    /// Renumbers the tablets of all requests, and fails those that now cover several.
    pub(crate) fn on_split(&mut self, cx: &mut EngineContext<'_>) {
        self.leaders.clear();
        for id in self.pending.matching_ids(|_| true) {
            let Some(pending) = self.pending.get_mut(&id) else { continue };
            match translate::check(cx, &pending.request) {
                Ok(tablet) => pending.tablet = tablet,
                Err(error) => self.finish(cx, id, Response::Error(error)),
            }
        }
    }

    pub(crate) fn on_cluster_changed(&mut self) {
        self.rack_counts = IdTable::default();
    }
}
