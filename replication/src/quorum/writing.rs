//! Writes, from the replica that coordinates them.
//!
//! ```text
//! coordinator   read, name, store ──────────────┐
//!        └────── Replicate ──► replica  join, store ──► Replicated ──► level reached? answer
//! ```
//!
//! A write whose client has not said what it replaces is to replace whatever is there ("blind"),
//! and its coordinator may lack some of that. So the others say what they hold beside it; if that
//! is anything earlier, the write is sent once more, with a context that covers it, before the
//! client hears of it. Whatever a majority had before it began is replaced then, for one of those
//! who answer has it.
//!
//! The others are sent the record as soon as this replica's store was asked to keep it, not after
//! it has; so both devices work at once. A write goes on after its client was answered, and after
//! the client has gone, until every replica has it or is known to have missed it.

mod full_disks;

pub(super) use full_disks::FullDisks;

use super::level::{self, is_reached};
use super::message::{Joined, Message, Records, Steps};
use super::work::{Concern, Done, Named, Work};
use super::{OVER_BUDGET, Origin, Quorum, RESEND_US, size_of_records, within_timeout};
use crate::base::budget::Charge;
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::base::time::Timestamp;
use crate::engine::{
    EngineContext, Level, Read, ReadTarget, Receipt, RequestError, Response, Write,
};
use crate::version::{CausalContext, Conflict, Dot, OperationId, Record};
use bytes::Bytes;
use smallvec::SmallVec;
use std::collections::BTreeSet;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// After so long a replica that is thought to be there has missed the write.
const MISSED_US: u64 = 2_000_000;

/// What was learnt for a second try is believed for so long.
const LEARNT_US: u64 = 200_000;

/// After its disk was full a replica coordinates nothing for so long.
const FULL_US: u64 = 500_000;

/// Memory of the bookkeeping for one write.
const WRITE_OVERHEAD_BYTES: usize = 1 << 10;

#[derive(Debug)]
pub(super) struct Writing {
    /// `None` once it was answered.
    origin: Option<Origin>,
    write: Arc<Write>,
    tablet: TabletId,
    since: Epoch,
    /// Encoded; empty until the write has its dots.
    records: Records,
    /// Those of the records, or nothing.
    steps: Steps,
    seen: Vec<CausalContext>,
    time: Timestamp,
    /// The first that it got here.
    dot: Option<Dot>,
    /// Who has it, and whether on the device.
    holders: SmallVec<[(NodeId, bool); 3]>,
    /// Who could not take it.
    failed: Vec<NodeId>,
    is_superseded: bool,
    /// Its client has not said what it replaces, and it was not sent a second time for that yet.
    is_blind: bool,
    /// What others hold beside it.
    beside: Records,
    /// Who has it and cannot say what else there was.
    ignorant: SmallVec<[NodeId; 1]>,
    answer_us: u64,
    resend_us: u64,
    missed_us: u64,
    /// Against the write budget at first, against the straggler budget once `is_straggling`.
    charge: Charge,
    is_straggling: bool,
}

impl Writing {
    /// Who waits for it.
    pub(super) fn origin(&self) -> Option<Origin> {
        self.origin
    }

    /// Moves an answered write to the straggler budget, so that a slow replica does not hold up new
    /// writes. Returns false if that budget is exhausted: the replica then gets a hint instead.
    fn keep_for_stragglers(&mut self, scope: &EngineContext<'_>) -> bool {
        if self.is_straggling {
            return true;
        }
        // Retransmissions need only the encoded records.
        if let Some(write) = Arc::get_mut(&mut self.write) {
            write.entries.clear();
        }
        let bytes = WRITE_OVERHEAD_BYTES + size_of_records(&self.records);
        let Some(charge) = scope.budgets.stragglers.try_charge(bytes) else { return false };
        (self.charge, self.is_straggling) = (charge, true);
        true
    }
}

/// Estimates the memory of a write in flight: its entries, and their encoded records.
pub(super) fn memory_bytes(write: &Write) -> usize {
    let entries = write.entries.iter();
    let bytes = entries.map(|it| it.key.stored().len() + it.value.as_ref().map_or(0, Bytes::len));
    WRITE_OVERHEAD_BYTES + 2 * bytes.sum::<usize>()
}

impl Quorum {
    pub(super) fn begin_write(
        &mut self,
        scope: &mut EngineContext<'_>,
        origin: Origin,
        mut write: Write,
    ) {
        if write.operation == OperationId::NONE {
            write.operation = self.new_operation(scope);
        }
        let tablet = scope.keyspace().tablet_of(write.entries[0].key.token());
        let members = scope.members(tablet);
        let refused = members.write_sets().find_map(|set| level::check(write.level, set).err());
        if let Some(refusal) = refused {
            return self.reply(scope, origin, Response::Refused(refusal));
        }
        // A member that still copies lacks writes that it may have named itself, when it was a
        // member before.
        let is_named_here = match planted(Bug::IncarnationNotRenewed) {
            true => members.contains(scope.node),
            false => members.read.contains(&scope.node) && !self.recoveries.contains(tablet),
        };
        if !is_named_here {
            return self.forward(scope, origin, write, None);
        }
        // Said before anybody has it: later nobody could say that it was not made.
        let refusal = if self.full_until_us > scope.now.steady_us || self.is_disk_full(scope.node) {
            Some(RequestError::NoSpace)
        } else if scope.identity.incarnation().is_none() {
            // Between two lives, for as long as the disk is full.
            self.suspect_local_disk();
            Some(RequestError::Overloaded { retry_after_ms: 50 })
        } else {
            clock_refusal(scope)
        };
        if let Some(refusal) = refusal {
            return match origin {
                Origin::Client(_) => self.forward(scope, origin, write, Some(refusal)),
                _ => self.reply(scope, origin, Response::Refused(refusal)),
            };
        }
        if let Err(refusal) = self.check_reachable(scope, write.level, tablet) {
            return self.refuse_write(scope, origin, &write, refusal);
        }
        let Some(charge) = scope.budgets.writes.try_charge(memory_bytes(&write)) else {
            return self.refuse_write(scope, origin, &write, OVER_BUDGET);
        };
        let id = self.next_id();
        let now = scope.now.steady_us;
        let learns_at = learns_at(&write, members.read.len());
        // Where the last writer wins nothing stands beside it; a linearizable one has learnt what
        // there is.
        let is_blind = scope.keyspace().settings().conflict == Conflict::Siblings
            && write.level != Level::Linearizable
            && write.entries.iter().any(|entry| entry.seen.is_none())
            && !planted(Bug::BlindWriteKeepsSiblings);
        let (timeout_ms, write) = (write.timeout_ms, Arc::new(write));
        let writing = Writing {
            origin: Some(origin),
            tablet,
            since: members.since,
            records: Vec::new(),
            steps: Steps::new(),
            seen: Vec::new(),
            time: Timestamp(0),
            dot: None,
            holders: SmallVec::new(),
            failed: Vec::new(),
            is_superseded: false,
            is_blind,
            beside: Records::new(),
            ignorant: SmallVec::new(),
            answer_us: now + u64::from(timeout_ms) * 1000,
            resend_us: now + RESEND_US + within_timeout(scope.budgets.write_delay_us(), timeout_ms),
            missed_us: now + MISSED_US,
            write: Arc::clone(&write),
            charge,
            is_straggling: false,
        };
        self.writes.insert(id, writing);
        if let Some(level) = learns_at {
            let keys = write.entries.iter().map(|entry| entry.key.clone()).collect();
            let read = Read { what: ReadTarget::Keys(keys), level, timeout_ms };
            return self.begin_read(scope, Origin::Write(id), read);
        }
        self.name(scope, id, Vec::new());
    }

    /// Refuses what cannot reach its level now. Nothing was written.
    fn check_reachable(
        &self,
        scope: &EngineContext<'_>,
        level: Level,
        tablet: TabletId,
    ) -> Result<(), RequestError> {
        for set in scope.members(tablet).write_sets() {
            if !reached(scope, level, set, |node| scope.is_reachable(node)) {
                let reachable = set.iter().filter(|node| scope.is_reachable(**node)).count() as u8;
                return Err(RequestError::Unavailable { reachable, members: set.len() as u8 });
            }
            let has_space = |node| scope.is_reachable(node) && !self.is_disk_full(node);
            if !reached(scope, level, set, has_space) {
                return Err(RequestError::NoSpace);
            }
        }
        Ok(())
    }

    /// A name for a write whose client gave it none, so that this node can try it again through
    /// another replica.
    fn new_operation(&mut self, scope: &EngineContext<'_>) -> OperationId {
        let text = [u64::from(scope.id.0), scope.node.0, self.next_id()];
        OperationId(xxh3_64(text.map(u64::to_le_bytes).as_flattened()).max(1))
    }

    /// What a majority holds is known: the write gets its dots on top of it.
    pub(super) fn learnt(
        &mut self,
        scope: &mut EngineContext<'_>,
        id: u64,
        learnt: Result<Vec<(Bytes, Record)>, RequestError>,
    ) {
        match learnt {
            Ok(records) if self.is_lookup(id) => self.looked_up(scope, id, &records),
            Ok(records) => self.name(scope, id, records),
            Err(refusal) => self.write_refused(scope, id, refusal),
        }
    }

    /// It comes to an end before anybody has it.
    fn write_refused(&mut self, scope: &mut EngineContext<'_>, id: u64, refusal: RequestError) {
        if let Some(Writing { origin: Some(origin), write, .. }) = self.writes.remove(&id) {
            self.refuse_write(scope, origin, &write, refusal);
        }
    }

    /// Refuses a try of a write. If it is not the first one, that does not say that the write was
    /// not made.
    pub(super) fn refuse_write(
        &mut self,
        scope: &mut EngineContext<'_>,
        origin: Origin,
        write: &Write,
        refusal: RequestError,
    ) {
        let is_last_word =
            matches!(refusal, RequestError::Forgotten | RequestError::Invalid { .. });
        let refusal = match origin {
            Origin::Client(_) if write.age_ms.is_some() && !is_last_word => {
                let unknown = RequestError::Unknown { operation: write.operation, acknowledged: 0 };
                match refusal {
                    RequestError::NoSpace => self.blame_full_disks(origin, unknown),
                    _ => unknown,
                }
            }
            // Who has sent it here may ask another member.
            _ => refusal,
        };
        self.reply(scope, origin, Response::Refused(refusal));
    }

    /// True for a linearizable write that was tried before. It must not be made by two
    /// coordinators: what comes between them would see it twice. So it either was made, or nobody
    /// can say whether it will be.
    pub(super) fn is_lookup(&self, id: u64) -> bool {
        let write = self.writes.get(&id).map(|writing| &writing.write);
        write.is_some_and(|write| write.level == Level::Linearizable && write.age_ms.is_some())
            && !planted(Bug::RetryNotDeduplicated)
    }

    /// Who holds what a lookup has found. If the write is to be on the device, a read has made sure
    /// of that.
    pub(super) fn found_held(&mut self, id: u64, holders: &[NodeId]) {
        if let Some(writing) = self.writes.get_mut(&id) {
            let is_synced = writing.write.is_synced;
            writing.holders = holders.iter().map(|node| (*node, is_synced)).collect();
        }
    }

    fn looked_up(&mut self, scope: &mut EngineContext<'_>, id: u64, records: &[(Bytes, Record)]) {
        let Some(mut writing) = self.writes.remove(&id) else { return };
        let Some(origin) = writing.origin.take() else { return };
        let operation = writing.write.operation;
        let found = writing.write.entries.iter().map(|entry| {
            let at = records.binary_search_by(|record| record.0.cmp(entry.key.stored())).ok()?;
            let record =
                Some(&records[at].1).filter(|record| record.find_operation(operation).is_some())?;
            Some(record.causal_context_for_writer(operation, || entry.seen.clone()))
        });
        let found: Option<Vec<CausalContext>> = found.collect();
        let is_made = found.is_some();
        let latest = records.iter().filter_map(|(_, record)| record.latest());
        writing.time = latest.map(|it| it.time).max().unwrap_or_default();
        writing.seen = found.unwrap_or_default();
        if !is_made {
            writing.holders.clear();
        }
        let answer = match is_made {
            true => Response::Written(receipt(scope, &mut writing)),
            false => Response::Refused(unknown(&writing)),
        };
        self.reply(scope, origin, answer);
    }

    fn name(&mut self, scope: &mut EngineContext<'_>, id: u64, learnt: Vec<(Bytes, Record)>) {
        let Some(writing) = self.writes.get(&id) else { return };
        let write = Arc::clone(&writing.write);
        let is_here = scope.members(writing.tablet).read.contains(&scope.node)
            || planted(Bug::IncarnationNotRenewed);
        if !is_here {
            // The tablet has gone while this node learnt what there was.
            drop(write);
            if let Some(writing) = self.writes.remove(&id) {
                self.pass_on(scope, writing, None);
            }
            return;
        }
        let began_us = writing.missed_us - MISSED_US;
        let until_us = match write.age_ms {
            // Meanwhile the first try may be made, and replaced.
            Some(_) => writing.answer_us.min(scope.now.steady_us + LEARNT_US),
            None => writing.answer_us,
        };
        let work = Work::Coordinate { write, learnt, began_us, until_us };
        self.work(scope, Concern::Write(id), work);
    }

    /// Has another member take a write that nobody has heard of yet, in the time that is left.
    fn pass_on(
        &mut self,
        scope: &mut EngineContext<'_>,
        writing: Writing,
        refusal: Option<RequestError>,
    ) {
        let Some(origin) = writing.origin else { return };
        let mut write = Arc::unwrap_or_clone(writing.write);
        let left_ms = writing.answer_us.saturating_sub(scope.now.steady_us) / 1000;
        write.timeout_ms = write.timeout_ms.min(u32::try_from(left_ms).unwrap_or(u32::MAX).max(1));
        self.forward(scope, origin, write, refusal);
    }

    pub(super) fn write_done(&mut self, scope: &mut EngineContext<'_>, id: u64, done: Done) {
        match done {
            Done::Stored { joined, .. } if self.is_local_probe(id) => {
                self.disk_probed(scope, scope.node, Some(joined));
            }
            Done::Stored { joined: Joined::Failed | Joined::NoSpace, .. }
                if self.writes.get(&id).is_some_and(|writing| writing.records.is_empty()) =>
            {
                // What was there could not be read, so nobody has heard of it: another member may
                // take it.
                let Some(writing) = self.writes.remove(&id) else { return };
                let detail = "the record of the key could not be read".to_owned();
                self.pass_on(scope, writing, Some(RequestError::StoreFailed { detail }));
            }
            Done::Stored { joined, .. } => {
                self.write_acknowledged(scope, id, scope.node, joined, Some(Records::new()));
            }
            Done::Refused(refusal) => self.write_refused(scope, id, refusal),
        }
    }

    pub(super) fn write_named(&mut self, scope: &mut EngineContext<'_>, named: Named) {
        let id = named.id;
        let Some(writing) = self.writes.get_mut(&id) else { return };
        (writing.records, writing.seen, writing.time) = (named.records, named.seen, named.time);
        (writing.steps, writing.dot) = (named.steps, named.dot);
        // With their siblings, the records can be much larger than the write.
        writing.charge.grow_to(size_of_records(&writing.records));
        self.replan_write(scope, id);
        self.send_write(scope, id);
    }

    /// Sends the records to all who do not have them and can be reached.
    fn send_write(&mut self, scope: &mut EngineContext<'_>, id: u64) {
        let Some(writing) = self.writes.get_mut(&id).filter(|it| !it.records.is_empty()) else {
            return;
        };
        let members = scope.members(writing.tablet);
        // Who could not say what else there was may know it by now.
        let holds = |node: &NodeId| {
            writing.holders.iter().any(|holder| holder.0 == *node)
                && !(writing.is_blind && writing.ignorant.contains(node))
        };
        let missing = members.all().filter(|node| *node != scope.node && !holds(node));
        let asked = missing.filter(|node| scope.is_reachable(*node));
        let asked: SmallVec<[NodeId; 4]> = asked.collect();
        let (records, is_synced) = (std::mem::take(&mut writing.records), writing.write.is_synced);
        let (is_blind, steps) = (writing.is_blind, std::mem::take(&mut writing.steps));
        let message = match steps.is_empty() {
            true => Message::Replicate { id, records, is_synced, floor: None, is_blind },
            false => Message::Follow { id, records, steps, is_synced, is_blind },
        };
        scope.send_all(asked, |bytes| message.put(bytes));
        match message {
            Message::Replicate { records, .. } => writing.records = records,
            Message::Follow { records, steps, .. } => {
                (writing.records, writing.steps) = (records, steps);
            }
            _ => {}
        }
        let delay_us = match writing.origin {
            Some(_) => within_timeout(scope.budgets.write_delay_us(), writing.write.timeout_ms),
            None => scope.budgets.straggler_delay_us(),
        };
        writing.resend_us = scope.now.steady_us + RESEND_US + delay_us;
    }

    /// True if this answer came from a node that knew the members as they are now: one that knew
    /// others may have left since, dropped the tablet, and come back.
    pub(super) fn is_answer_current(&self, id: u64, epoch: Epoch) -> bool {
        self.writes.get(&id).is_some_and(|writing| writing.since <= epoch)
    }

    /// A replica says what became of the records.
    pub(super) fn write_acknowledged(
        &mut self,
        scope: &mut EngineContext<'_>,
        id: u64,
        node: NodeId,
        joined: Joined,
        beside: Option<Records>,
    ) {
        if joined == Joined::NoSpace {
            self.note_full_disk(scope, node);
        }
        let Some(writing) = self.writes.get_mut(&id) else { return };
        match beside {
            Some(beside) if matches!(joined, Joined::Yes { .. }) => {
                writing.beside.extend(beside);
                writing.ignorant.retain(|ignorant| *ignorant != node);
            }
            Some(_) => {}
            None => writing.ignorant.push(node),
        }
        match joined {
            Joined::Yes { is_synced, is_superseded } => {
                writing.is_superseded |= is_superseded;
                if writing.holders.iter().all(|holder| holder.0 != node) {
                    writing.holders.push((node, is_synced));
                }
            }
            failed => {
                writing.failed.push(node);
                if node == scope.node && failed == Joined::NoSpace {
                    self.full_until_us = scope.now.steady_us + FULL_US;
                }
            }
        }
        self.settle_write(scope, id);
    }

    /// Answers the client if the level is reached or cannot be, and ends the write when nobody is
    /// left to hear from.
    fn settle_write(&mut self, scope: &mut EngineContext<'_>, id: u64) {
        let Some(writing) = self.writes.get_mut(&id) else { return };
        let members = scope.members(writing.tablet);
        let is_synced = writing.write.is_synced;
        let holds = |writing: &Writing, node| {
            writing.holders.iter().any(|it| it.0 == node && (it.1 || !is_synced))
                || planted(Bug::HintCountsAsAck) && !scope.is_reachable(node)
        };
        let mut answer = None;
        if writing.origin.is_some() {
            let level = writing.write.level;
            let reached = |holds: &dyn Fn(NodeId) -> bool| {
                members.write_sets().all(|set| reached(scope, level, set, holds))
            };
            let has_said = |node| holds(writing, node) && !writing.ignorant.contains(&node);
            let is_told = || {
                !writing.is_blind
                    || writing.ignorant.is_empty()
                    || reached(&has_said)
                    || members.write_sets().all(|set| level::meets_quorums(level, set, has_said))
            };
            if reached(&|node| holds(writing, node)) && is_told()
                || planted(Bug::WriteQuorumOfOne) && !writing.holders.is_empty()
            {
                if replaces_more(writing) {
                    return self.send_anew(scope, id);
                }
                answer = Some(Response::Written(receipt(scope, writing)));
            } else if !writing.failed.is_empty()
                && !reached(&|node| !writing.failed.contains(&node))
            {
                answer = Some(Response::Refused(unknown(writing)));
            }
        }
        let answered = answer.and_then(|answer| Some((writing.origin.take()?, answer)));
        writing.is_blind &= writing.origin.is_some();
        let is_stored_here = writing.holders.iter().any(|holder| holder.0 == scope.node);
        let is_over = writing.origin.is_none()
            && (is_stored_here || !members.contains(scope.node))
            && (members.all().all(|node| holds(writing, node) || !scope.is_reachable(node))
                || is_stored_here && !writing.keep_for_stragglers(scope));
        if let Some((origin, answer)) = answered {
            let answer = match answer {
                Response::Refused(refusal) if self.has_met_full_disk(id) => {
                    Response::Refused(self.blame_full_disks(origin, refusal))
                }
                answer => answer,
            };
            self.reply(scope, origin, answer);
        }
        if is_over {
            self.end_write(scope, id);
        }
    }

    /// True if a replica that rejected the write has a full disk.
    fn has_met_full_disk(&self, id: u64) -> bool {
        let writing = self.writes.get(&id);
        writing.is_some_and(|writing| writing.failed.iter().any(|node| self.is_disk_full(*node)))
    }

    /// The write has other records now, which nobody has. It goes on under another name: what is
    /// still said of the old ones does not count.
    fn send_anew(&mut self, scope: &mut EngineContext<'_>, id: u64) {
        let Some(mut writing) = self.writes.remove(&id) else { return };
        writing.holders.clear();
        writing.failed.clear();
        writing.steps.clear();
        let is_member = scope.members(writing.tablet).contains(scope.node);
        let id = self.next_id();
        self.writes.insert(id, writing);
        if is_member {
            self.store_again(scope, id);
        }
        self.send_write(scope, id);
    }

    /// Who does not have the write has missed it.
    fn end_write(&mut self, scope: &mut EngineContext<'_>, id: u64) {
        let Some(writing) = self.writes.remove(&id) else { return };
        let members = scope.members(writing.tablet);
        if !members.contains(scope.node) {
            // The members see to each other.
            return;
        }
        let holds = |node: &NodeId| writing.holders.iter().any(|holder| holder.0 == *node);
        let missed: Vec<NodeId> =
            members.all().filter(|node| *node != scope.node && !holds(node)).collect();
        for node in missed {
            let keys = writing.records.iter().map(|(key, _)| key);
            self.note_missed(scope, node, writing.tablet, keys);
        }
    }

    pub(super) fn sweep_writes(&mut self, scope: &mut EngineContext<'_>) {
        self.sweep_full_disks(scope);
        let now = scope.now.steady_us;
        let due = self.writes.iter().filter(|(_, it)| {
            it.resend_us <= now
                || it.missed_us <= now
                || (it.origin.is_some() && it.answer_us <= now)
        });
        let mut due: Vec<u64> = due.map(|(id, _)| *id).collect();
        due.sort_unstable();
        for id in due {
            let Some(writing) = self.writes.get_mut(&id) else { continue };
            if writing.answer_us <= now
                && let Some(origin) = writing.origin.take()
            {
                let refusal = unknown(writing);
                self.reply(scope, origin, Response::Refused(refusal));
            }
            let Some(writing) = self.writes.get(&id) else { continue };
            if writing.missed_us <= now && writing.origin.is_none() && !writing.records.is_empty() {
                self.end_write(scope, id);
            } else if writing.resend_us <= now {
                self.send_write(scope, id);
                self.settle_write(scope, id);
            }
        }
    }

    pub(super) fn replan_writes(&mut self, scope: &mut EngineContext<'_>) {
        let ids: BTreeSet<u64> = self.writes.keys().copied().collect();
        for id in ids {
            if self.writes.get(&id).is_some_and(|writing| !writing.records.is_empty()) {
                self.replan_write(scope, id);
            }
        }
    }

    /// If the tablet has other members than when the write began, all of them are asked anew: one
    /// who had it may have left and come back.
    fn replan_write(&mut self, scope: &mut EngineContext<'_>, id: u64) {
        let Some(writing) = self.writes.get_mut(&id) else { return };
        let members = scope.members(writing.tablet);
        if members.since == writing.since {
            return;
        }
        writing.since = members.since;
        writing.holders.clear();
        writing.failed.clear();
        if members.contains(scope.node) {
            self.store_again(scope, id);
            self.send_write(scope, id);
        } else if writing.origin.is_some() {
            // It was named while this node was a member, and is told to those who are members now.
            // Another one could only name it again, if it still knew whether it was made.
            self.send_write(scope, id);
        } else {
            // What was acknowledged is handed over with the tablet.
            self.writes.remove(&id);
        }
    }

    /// Has this replica take the records of a write that it has named.
    fn store_again(&mut self, scope: &mut EngineContext<'_>, id: u64) {
        let Some(writing) = self.writes.get(&id) else { return };
        let decode = |(key, record): &(Bytes, Bytes)| {
            let record = Record::decode(record).expect("it was encoded here");
            (key.clone(), record)
        };
        let records = writing.records.iter().map(decode).collect();
        let (is_synced, floor) = (writing.write.is_synced, crate::version::Watermark::NONE);
        let work = Work::Join { records, encoded: Records::new(), floor, is_synced };
        self.work(scope, Concern::Write(id), work);
    }

    /// This replica drops what it has of a tablet: it does not count for writes that are under way
    /// any more.
    pub(super) fn lose_writes(&mut self, scope: &EngineContext<'_>, tablet: TabletId) {
        for writing in self.writes.values_mut().filter(|writing| writing.tablet == tablet) {
            writing.holders.retain(|holder| holder.0 != scope.node);
        }
    }

    /// And takes them again, once it has dropped the others.
    pub(super) fn regain_writes(&mut self, scope: &mut EngineContext<'_>, tablet: TabletId) {
        let lost = self.writes.iter().filter(|(_, writing)| {
            writing.tablet == tablet
                && !writing.records.is_empty()
                && writing.holders.iter().all(|holder| holder.0 != scope.node)
        });
        let mut lost: Vec<u64> = lost.map(|(id, _)| *id).collect();
        lost.sort_unstable();
        lost.into_iter().for_each(|id| self.store_again(scope, id));
    }

    /// The first dot of this node that it does not have itself, as its store has refused the write,
    /// while others may still get it.
    pub(super) fn first_dot_elsewhere(&self, own: NodeId) -> Option<Dot> {
        let writes = self.writes.values();
        let lacking = writes.filter(|it| it.holders.iter().all(|holder| holder.0 != own));
        lacking.filter_map(|writing| writing.dot).min()
    }

    /// Tells whoever asked.
    pub(super) fn reply(
        &mut self,
        scope: &mut EngineContext<'_>,
        origin: Origin,
        answer: Response,
    ) {
        match origin {
            Origin::Client(request) => scope.respond(request, answer),
            Origin::Peer(node, id) => scope.send(node, &Message::Forwarded { id, answer }.encode()),
            Origin::Deferred(operation) => self.deferred_answered(scope, operation, &answer),
            Origin::Write(_) => unreachable!("a read that learns has an end of its own"),
        }
    }
}

/// Has a blind write replace what others held beside it. True if that has changed its records.
fn replaces_more(writing: &mut Writing) -> bool {
    let beside = std::mem::take(&mut writing.beside);
    if beside.is_empty() || !std::mem::take(&mut writing.is_blind) {
        return false;
    }
    let (write, mut is_changed) = (&writing.write, false);
    for (key, encoded) in &mut writing.records {
        let Some(at) = write.entries.iter().position(|entry| entry.key.stored() == key) else {
            continue;
        };
        if write.entries[at].seen.is_some() {
            continue;
        }
        let mut record = Record::decode(encoded).expect("it was encoded here");
        let held = beside.iter().filter(|held| held.0 == *key);
        let mut is_earlier = false;
        for held in held.filter_map(|(_, held)| Record::decode(held).ok()) {
            is_earlier |= record.replace_earlier(write.operation, &held);
        }
        if is_earlier {
            is_changed = true;
            *encoded = Bytes::from(record.encode());
            if let Some(seen) = writing.seen.get_mut(at) {
                *seen = record.causal_context_for_writer(write.operation, || None);
            }
        }
    }
    is_changed
}

/// The level at which a write first asks what there is.
fn learns_at(write: &Write, member_count: usize) -> Option<Level> {
    match write.level {
        // It must be later than any that has ended, wherever that was written. One that was tried
        // before is only looked for.
        Level::Linearizable => (!planted(Bug::ReadPhaseSkipped)).then_some(Level::Linearizable),
        _ if write.age_ms.is_none() || planted(Bug::RetryNotDeduplicated) => None,
        // One that was tried before may have been made, and replaced by so many others that only
        // those who have seen them can say that it is forgotten.
        Level::LocalQuorum | Level::EachQuorum => Some(write.level),
        level => (level::needed(level, member_count) > member_count / 2).then_some(Level::Quorum),
    }
}

/// How old an operation is that had an age when it came here.
pub(super) fn age_ms(before: Option<u32>, began_us: u64, now_us: u64) -> u32 {
    let here = u32::try_from(now_us.saturating_sub(began_us) / 1000).unwrap_or(u32::MAX);
    before.unwrap_or(0).saturating_add(here)
}

pub(super) fn encode(records: &[(Bytes, Record)]) -> Records {
    records.iter().map(|(key, record)| (key.clone(), Bytes::from(record.encode()))).collect()
}

/// True if the level is reached in a set by those for whom `holds` says yes.
pub(super) fn reached(
    scope: &EngineContext<'_>,
    level: Level,
    set: &[NodeId],
    holds: impl Fn(NodeId) -> bool,
) -> bool {
    let is_local = level == Level::LocalQuorum;
    let own = if is_local { scope.datacenter(scope.node) } else { None };
    is_reached(level, set, |node| scope.datacenter(node), own, holds)
}

/// For the end of a write: what was seen goes with it.
fn receipt(scope: &EngineContext<'_>, writing: &mut Writing) -> Receipt {
    let mut racks: SmallVec<[(&str, &str); 3]> = SmallVec::new();
    for node in writing.holders.iter().filter_map(|holder| scope.cluster.node(holder.0)) {
        let rack = (node.datacenter.as_str(), node.rack.as_str());
        if !racks.contains(&rack) {
            racks.push(rack);
        }
    }
    Receipt {
        seen: std::mem::take(&mut writing.seen),
        replica_count: writing.holders.len() as u8,
        rack_count: racks.len() as u8,
        synced_count: writing.holders.iter().filter(|holder| holder.1).count() as u8,
        is_deferred: false,
        is_superseded: writing.is_superseded,
        time: writing.time,
    }
}

fn unknown(writing: &Writing) -> RequestError {
    let acknowledged = writing.holders.len() as u8;
    RequestError::Unknown { operation: writing.write.operation, acknowledged }
}

/// Where the last writer wins, a node whose clock is off cannot say who that is.
pub(super) fn clock_refusal(scope: &EngineContext<'_>) -> Option<RequestError> {
    let last_writer_wins = scope.keyspace().settings().conflict == Conflict::LastWriterWins;
    let (steady_us, wall_ms) = (scope.now.steady_us, scope.now.wall_ms());
    (last_writer_wins && !scope.peers.can_trust_clock(steady_us, wall_ms))
        .then(|| RequestError::ClockSkew { skew_ms: scope.peers.skew_ms(steady_us, wall_ms) })
}
