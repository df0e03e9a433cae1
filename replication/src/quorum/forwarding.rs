//! Writes that came to a node which does not hold their tablet: it has a member coordinate them,
//! and another one if that one does not answer.
//!
//! Under [`Level::Any`] a write that reaches no member at all is kept here, and the client is told
//! so; it gets its dots when a member takes it, which may be hours later. Until then no read finds
//! it.

use super::message::Message;
use super::writing::{age_ms, clock_refusal, memory_bytes};
use super::{OVER_BUDGET, Origin, Purpose, Quorum, RESEND_US, saved, within_timeout};
use crate::base::budget::Charge;
use crate::base::ids::NodeId;
use crate::base::planted::{Bug, planted};
use crate::engine::{EngineContext, Level, Receipt, RequestError, Response, Write};
use crate::store::{Call, Change, Reply, Span, StoreError, Table};
use crate::version::{CausalContext, OperationId};
use bytes::Bytes;
use std::collections::BTreeMap;

/// After so long another member is tried.
const NEXT_US: u64 = 2 * RESEND_US;
/// A message that was on its way for so much longer than others counts as a second try.
const LATE_US: u64 = NEXT_US / 2;
/// Between two looks at the writes that were kept.
const DEFERRED_US: u64 = 1_000_000;
/// How long a member has for a write that was kept.
const DEFERRED_TIMEOUT_MS: u32 = 2000;

#[derive(Debug)]
pub(super) struct Forwarding {
    origin: Origin,
    write: Write,
    tried: Vec<NodeId>,
    /// The numbers of its messages: each try has a new one.
    numbers: Vec<u64>,
    /// Somebody was asked and has not answered: the write may have been made.
    is_unknown: bool,
    began_us: u64,
    next_us: u64,
    answer_us: u64,
    _charge: Charge,
}

/// Writes that other nodes coordinate for this one.
#[derive(Debug, Default)]
pub(super) struct Forwards {
    open: BTreeMap<u64, Forwarding>,
    /// By the number of a message the write that it was about.
    by_number: BTreeMap<u64, u64>,
    /// Decides whether a write is coordinated here, forwarded or rejected.
    pub(super) full_disks: super::writing::FullDisks,
}

impl Forwards {
    pub(super) fn len(&self) -> usize {
        self.open.len()
    }

    pub(super) fn origins(&self) -> impl Iterator<Item = Origin> + '_ {
        self.open.values().map(|forwarding| forwarding.origin)
    }

    fn remove(&mut self, id: u64) -> Option<Forwarding> {
        let forwarding = self.open.remove(&id)?;
        forwarding.numbers.iter().for_each(|number| {
            self.by_number.remove(number);
        });
        Some(forwarding)
    }
}

/// Writes that were kept for later.
#[derive(Debug, Default)]
pub(super) struct Deferred {
    pub(super) may_exist: bool,
    /// By operation when it was first passed on, and whether it is under way now.
    tried: BTreeMap<OperationId, (u64, bool)>,
    next_us: u64,
    /// What this look at them has not come to yet; `None` before the beginning. Those that no
    /// member takes now must not hide the others.
    rest: Option<Span>,
    /// One was kept since the store was asked.
    is_new: bool,
}

impl Quorum {
    /// Has another member make the write; `refusal` says why not this one, for the case that there
    /// is no other.
    pub(super) fn forward(
        &mut self,
        scope: &mut EngineContext<'_>,
        origin: Origin,
        write: Write,
        refusal: Option<RequestError>,
    ) {
        if let Origin::Peer(..) = origin {
            // Who has sent it here knows other members, or will know better soon.
            let refusal = RequestError::Overloaded { retry_after_ms: 50 };
            return self.reply(scope, origin, Response::Refused(refusal));
        }
        let Some(charge) = scope.budgets.forwards.try_charge(memory_bytes(&write)) else {
            return self.refuse_write(scope, origin, &write, OVER_BUDGET);
        };
        let id = self.next_id();
        let answer_us = scope.now.steady_us + u64::from(write.timeout_ms) * 1000;
        let is_unknown = write.age_ms.is_some();
        let began_us = scope.now.steady_us;
        let forwarding = Forwarding {
            origin,
            write,
            tried: Vec::new(),
            numbers: Vec::new(),
            is_unknown,
            began_us,
            next_us: 0,
            answer_us,
            _charge: charge,
        };
        self.forwards.open.insert(id, forwarding);
        self.try_next(scope, id, refusal);
    }

    /// Asks the next member; if all were asked, ends with what the last one said.
    fn try_next(&mut self, scope: &mut EngineContext<'_>, id: u64, last: Option<RequestError>) {
        let number = self.next_id();
        let Some(forwarding) = self.forwards.open.get_mut(&id) else { return };
        let first = &forwarding.write.entries[0].key;
        let members = scope.members(scope.keyspace().tablet_of(first.token()));
        // The coordinator counts the members in its own datacenter: that must be the one that the
        // client has asked.
        let is_local = forwarding.write.level == Level::LocalQuorum;
        let can_be_asked = |node: &NodeId| {
            *node != scope.node
                && !forwarding.tried.contains(node)
                && scope.is_reachable(*node)
                && (!is_local || scope.is_in_same_datacenter(*node))
        };
        let others = members.read.iter().copied().filter(can_be_asked);
        if let Some(node) = others.min_by_key(|node| !scope.is_in_same_datacenter(*node)) {
            let now = scope.now.steady_us;
            let mut write = forwarding.write.clone();
            if forwarding.is_unknown || !forwarding.tried.is_empty() {
                write.age_ms = Some(age_ms(write.age_ms, forwarding.began_us, now));
            }
            let left_ms = forwarding.answer_us.saturating_sub(now) / 1000;
            write.timeout_ms = u32::try_from(left_ms).unwrap_or(u32::MAX);
            forwarding.tried.push(node);
            forwarding.next_us = now
                + NEXT_US
                + within_timeout(scope.budgets.write_delay_us(), forwarding.write.timeout_ms);
            forwarding.numbers.push(number);
            self.forwards.by_number.insert(number, id);
            let birth = scope.identity.process();
            let to = scope.peers.process(node);
            let message = Message::Forward { id: number, birth, sent_us: now, write, to };
            return scope.send_all([node], |bytes| message.put(bytes));
        }
        let was_asked = !forwarding.tried.is_empty();
        if was_asked && last.is_none() {
            // All were asked and some may still answer; or from the beginning, the operation id
            // sees to it that this does no harm.
            forwarding.tried.clear();
            forwarding.next_us = scope.now.steady_us + NEXT_US;
            return;
        }
        let Some(forwarding) = self.forwards.remove(id) else { return };
        let Forwarding { origin, write, is_unknown, .. } = forwarding;
        if !was_asked && write.level == Level::Any && !matches!(origin, Origin::Deferred(_)) {
            return self.defer(scope, origin, write);
        }
        let unknown = RequestError::Unknown { operation: write.operation, acknowledged: 0 };
        let refusal = match last {
            Some(RequestError::NoSpace) if is_unknown => self.blame_full_disks(origin, unknown),
            _ if is_unknown => unknown,
            Some(refusal) => refusal,
            None => RequestError::Unavailable { reachable: 0, members: members.read.len() as u8 },
        };
        self.reply(scope, origin, Response::Refused(refusal));
    }

    /// Another node has a client's write that this one is to coordinate.
    #[expect(clippy::too_many_arguments, reason = "the fields of one message")]
    pub(super) fn take_forwarded(
        &mut self,
        scope: &mut EngineContext<'_>,
        from: NodeId,
        id: u64,
        birth: u64,
        sent_us: u64,
        mut write: Write,
        to: u64,
    ) {
        if to != scope.identity.process() && !planted(Bug::DuplicateCoordinated) {
            // An earlier process has had it, or may have, and has perhaps refused it. That is the
            // last word.
            let refusal = RequestError::Unknown { operation: write.operation, acknowledged: 0 };
            return self.reply(scope, Origin::Peer(from, id), Response::Refused(refusal));
        }
        // Its sender may have given this message up and tried another node.
        let now_us = scope.now.steady_us;
        let Some(delay_us) = scope.peers.delay_us(from, birth, now_us, sent_us) else { return };
        if delay_us > LATE_US {
            let delay_ms = u32::try_from(delay_us / 1000).unwrap_or(u32::MAX);
            write.age_ms = Some(write.age_ms.unwrap_or(0).saturating_add(delay_ms));
        }
        match write.check() {
            Ok(()) => self.begin_write(scope, Origin::Peer(from, id), write),
            Err(refusal) => self.reply(scope, Origin::Peer(from, id), Response::Refused(refusal)),
        }
    }

    pub(super) fn forward_answered(
        &mut self,
        scope: &mut EngineContext<'_>,
        from: NodeId,
        number: u64,
        answer: Response,
    ) {
        let Some(&id) = self.forwards.by_number.get(&number) else { return };
        let Some(forwarding) = self.forwards.open.get_mut(&id) else { return };
        match answer {
            // Somebody may still know, or will.
            Response::Refused(RequestError::Unknown { .. })
                if forwarding.answer_us > scope.now.steady_us =>
            {
                forwarding.is_unknown = true;
            }
            // Another member would take it for a retry, only look for it, and leave it unknown.
            Response::Refused(refusal @ RequestError::Overloaded { .. })
                if forwarding.write.level == Level::Linearizable
                    && !forwarding.is_unknown
                    && forwarding.tried == [from] =>
            {
                if let Some(forwarding) = self.forwards.remove(id) {
                    self.reply(scope, forwarding.origin, Response::Refused(refusal));
                }
            }
            // It has done nothing, and others may.
            Response::Refused(
                refusal @ (RequestError::Overloaded { .. }
                | RequestError::Unavailable { .. }
                | RequestError::ClockSkew { .. }
                | RequestError::NoSpace),
            ) => {
                if forwarding.tried.last() == Some(&from) {
                    self.try_next(scope, id, Some(refusal));
                }
            }
            answer => {
                let Some(forwarding) = self.forwards.remove(id) else { return };
                let operation = forwarding.write.operation;
                let answer = match answer {
                    // This member has not made it, but one that was asked before may have.
                    Response::Refused(refusal)
                        if forwarding.is_unknown
                            && !matches!(
                                refusal,
                                RequestError::Forgotten | RequestError::Invalid { .. }
                            ) =>
                    {
                        Response::Refused(RequestError::Unknown { operation, acknowledged: 0 })
                    }
                    answer => answer,
                };
                self.reply(scope, forwarding.origin, answer);
            }
        }
    }

    pub(super) fn sweep_forwards(&mut self, scope: &mut EngineContext<'_>) {
        let now = scope.now.steady_us;
        let due = self.forwards.open.iter().filter(|(_, it)| it.next_us.min(it.answer_us) <= now);
        let due: Vec<u64> = due.map(|(id, _)| *id).collect();
        for id in due {
            let Some(forwarding) = self.forwards.open.get_mut(&id) else { continue };
            forwarding.is_unknown = true;
            if forwarding.answer_us > now {
                self.try_next(scope, id, None);
            } else if let Some(forwarding) = self.forwards.remove(id) {
                let operation = forwarding.write.operation;
                let refusal = RequestError::Unknown { operation, acknowledged: 0 };
                self.reply(scope, forwarding.origin, Response::Refused(refusal));
            }
        }
        if self.deferred.may_exist && self.deferred.next_us <= now {
            self.deferred.next_us = now + DEFERRED_US;
            self.deferred.is_new = false;
            let rest = self.deferred.rest.clone().unwrap_or_else(|| saved::writes(scope.id));
            let call = Call::Scan(Table::System, rest, 64 << 10);
            self.ask_store(scope, Purpose::DeferredPage, call);
        }
    }

    /// Keeps a write until a member can be reached. By then others may have written: it must not
    /// replace what its client cannot have seen.
    fn defer(&mut self, scope: &mut EngineContext<'_>, origin: Origin, mut write: Write) {
        if let Some(refusal) = clock_refusal(scope) {
            return self.reply(scope, origin, Response::Refused(refusal));
        }
        write.taken = Some(scope.time_after(write.after));
        for entry in &mut write.entries {
            entry.seen.get_or_insert(CausalContext::EMPTY);
        }
        let key = saved::write(scope.id, write.operation);
        let value = postcard::to_allocvec(&write).expect("a write can be encoded");
        let changes = vec![Change::Put(Table::System, key, Bytes::from(value))];
        let is_synced = write.is_synced;
        let purpose = Purpose::Deferred(origin, Box::new(write));
        self.ask_store(scope, purpose, Call::Write { changes, is_synced });
    }

    pub(super) fn write_deferred(
        &mut self,
        scope: &mut EngineContext<'_>,
        origin: Origin,
        write: Write,
        reply: Result<Reply, StoreError>,
    ) {
        let answer = match reply {
            Ok(_) => {
                (self.deferred.may_exist, self.deferred.is_new) = (true, true);
                Response::Written(Receipt { is_deferred: true, ..Receipt::default() })
            }
            Err(_) => {
                let operation = write.operation;
                Response::Refused(RequestError::Unknown { operation, acknowledged: 0 })
            }
        };
        self.reply(scope, origin, answer);
    }

    pub(super) fn pass_on_deferred(
        &mut self,
        scope: &mut EngineContext<'_>,
        reply: Result<Reply, StoreError>,
    ) {
        let Ok(Reply::Page { entries, is_last }) = reply else { return };
        if self.deferred.rest.is_none() {
            self.deferred.may_exist = !entries.is_empty() || self.deferred.is_new;
        }
        let last = entries.last().filter(|_| !is_last);
        self.deferred.rest = last.map(|(key, _)| saved::writes(scope.id).after(key));
        for (_, value) in entries {
            let Ok(mut write) = postcard::from_bytes::<Write>(&value) else { continue };
            let now = scope.now.steady_us;
            let (first_us, is_under_way) =
                self.deferred.tried.entry(write.operation).or_insert((now, false));
            if !*is_under_way {
                *is_under_way = true;
                // It was promised. So when nobody can know any more whether an earlier try was
                // made, it is made once more: better twice than never.
                let age_ms = age_ms(None, *first_us, now);
                let is_known = age_ms <= scope.keyspace().settings().retry_ms;
                write.age_ms = (*first_us < now && is_known).then_some(age_ms);
                write.level = Level::ONE;
                write.timeout_ms = DEFERRED_TIMEOUT_MS;
                self.begin_write(scope, Origin::Deferred(write.operation), write);
            }
        }
    }

    pub(super) fn deferred_answered(
        &mut self,
        scope: &mut EngineContext<'_>,
        operation: OperationId,
        answer: &Response,
    ) {
        if let Some((_, is_under_way)) = self.deferred.tried.get_mut(&operation) {
            *is_under_way = false;
        }
        // What no member takes would be refused for ever.
        if matches!(answer, Response::Written(_) | Response::Refused(RequestError::Invalid { .. }))
        {
            self.deferred.tried.remove(&operation);
            let changes = vec![Change::Delete(Table::System, saved::write(scope.id, operation))];
            self.ask_store(scope, Purpose::Nobody, Call::Write { changes, is_synced: false });
        }
    }
}
