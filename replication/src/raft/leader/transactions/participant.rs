//! The locks that a leader holds for the transactions of other groups.

use super::routing::{self, send};
use super::scheduler::{Scheduler, Waiter};
use crate::base::budget::Charge;
use crate::base::planted::{Bug, planted};
use crate::raft::io::Io;
use crate::raft::leader::tasks::{Prepare, Resolve, Task};
use crate::raft::state::commit::{Access, AttemptId, Body, Commit, Intent, Peer, Vote};
use crate::raft::state::layout::Slot;
use crate::raft::state::resident::{FreeSlots, Resident};
use crate::request::Version;
use crate::storage::token_of;
use std::collections::BTreeMap;

/// The age of an intent at its first inquiry, and the interval of the further ones.
const INQUIRY_US: u64 = 500_000;
/// A waiting `Prepare` is dropped after this time, in case its abort was lost. A coordinator that
/// still needs it sends it again.
const WAIT_US_MAX: u64 = 5_000_000;
/// The memory of a lock in addition to its key.
const LOCK_OVERHEAD_BYTES: usize = 512;

#[derive(Debug)]
struct Holder {
    coordinator: Peer,
    keys: Vec<Access>,
    slot: Slot,
    /// The prepare version, once the intent is committed.
    version: Option<Version>,
    /// The id of the task that will yield the next vote.
    task: Option<u64>,
    is_wounded: bool,
    next_inquiry_us: u64,
    inquiry_count: u32,
    _charge: Option<Charge>,
}

impl Holder {
    fn new(coordinator: Peer, keys: Vec<Access>, slot: Slot) -> Holder {
        Holder {
            coordinator,
            keys,
            slot,
            version: None,
            task: None,
            is_wounded: false,
            next_inquiry_us: 0,
            inquiry_count: 0,
            _charge: None,
        }
    }

    /// Starts reading the keys, and logging the intent unless that is done.
    fn prepare(&mut self, io: &mut Io<'_, '_>, scheduler: &mut Scheduler<'_>, attempt: AttemptId) {
        if self.task.is_none() {
            let (id, keys) = (*self.task.insert(io.shared.next_id()), self.keys.clone());
            let Holder { slot, version, .. } = *self;
            scheduler.run(Task::Prepare(Prepare { id, attempt, keys, slot, version }));
        }
    }

    fn inquire(&mut self, io: &mut Io<'_, '_>, attempt: AttemptId) {
        let body = Body::Inquire { wounds: self.is_wounded };
        routing::send_in_turn(io, (self.coordinator, self.inquiry_count), attempt, body);
        self.inquiry_count += 1;
        self.next_inquiry_us = io.now_us() + INQUIRY_US;
    }
}

#[derive(Debug)]
pub(super) struct Participant {
    holders: BTreeMap<AttemptId, Holder>,
    slots: FreeSlots,
}

impl Participant {
    /// Takes over the intents of earlier leaders. Returns `None` if one is malformed.
    pub(super) fn new(resident: &Resident, scheduler: &mut Scheduler<'_>) -> Option<Participant> {
        let mut holders = BTreeMap::new();
        for (slot, bytes) in resident.of_kind(Slot::INTENTS) {
            let Intent { version, attempt, keys } = postcard::from_bytes(bytes).ok()?;
            if !planted(Bug::TxnLocksNotInherited) {
                scheduler.locks.hold(attempt, &keys);
            }
            let holder = Holder::new(Peer { address: attempt.home, node: None }, keys, slot);
            // A recovery from an incomplete snapshot can leave 2 intents of one attempt.
            if let Some(other) =
                holders.insert(attempt, Holder { version: Some(version), ..holder })
            {
                scheduler.proposer.clear_later(other.slot);
            }
        }
        Some(Participant { holders, slots: FreeSlots::new(resident, Slot::INTENTS) })
    }

    pub(super) fn is_idle(&self) -> bool {
        self.holders.is_empty()
    }

    pub(super) fn on_prepare(
        &mut self,
        io: &mut Io<'_, '_>,
        scheduler: &mut Scheduler<'_>,
        (from, attempt): (Peer, AttemptId),
        keys: Vec<Access>,
    ) {
        if let Some(holder) = self.holders.get_mut(&attempt) {
            holder.coordinator = from;
            return holder.prepare(io, scheduler, attempt);
        }
        if !scheduler.locks.is_waiting(attempt) {
            let bytes = keys.iter().map(|it| LOCK_OVERHEAD_BYTES + 2 * it.key.len()).sum();
            let Some(charge) = io.cx.budgets.received.try_charge(bytes) else { return };
            if !scheduler.locks.is_blocked(attempt, &keys) {
                return self.lock(io, scheduler, (from, attempt), keys, charge);
            }
            let deadline_us = io.now_us() + WAIT_US_MAX;
            scheduler.wait(io, attempt, keys, Waiter::Prepare { from, deadline_us, charge });
        }
        send(io, from, attempt, Body::Vote(Vote::Waiting));
    }

    /// Takes the locks of a `Prepare` that is not blocked.
    pub(super) fn lock(
        &mut self,
        io: &mut Io<'_, '_>,
        scheduler: &mut Scheduler<'_>,
        (from, attempt): (Peer, AttemptId),
        keys: Vec<Access>,
        charge: Charge,
    ) {
        scheduler.locks.hold(attempt, &keys);
        let mut holder = Holder::new(from, keys, self.slots.take());
        (holder.next_inquiry_us, holder._charge) = (io.now_us() + INQUIRY_US, Some(charge));
        holder.prepare(io, scheduler, attempt);
        self.holders.insert(attempt, holder);
    }

    /// Sends the vote of a task. It has none if its read has failed.
    pub(super) fn on_prepared(
        &mut self,
        io: &mut Io<'_, '_>,
        (attempt, task): (AttemptId, u64),
        vote: Option<Vote>,
    ) {
        let Some(holder) = self.holders.get_mut(&attempt) else { return };
        if let Some(vote) = holder.task.take_if(|id| *id == task).and(vote) {
            if let Vote::Prepared((version, _)) = vote {
                holder.version = Some(version);
            }
            send(io, holder.coordinator, attempt, Body::Vote(vote));
        }
    }

    /// Releases the locks at once: the requests that waited for them follow the writes in the log.
    pub(super) fn on_resolve(
        &mut self,
        scheduler: &mut Scheduler<'_>,
        (from, attempt): (Peer, AttemptId),
        commit: Option<Commit>,
    ) {
        scheduler.locks.cancel(attempt);
        // Even without an intent, only a committed entry proves that this leader is current.
        let mut task = Resolve::new(attempt, commit.is_some().then_some(from));
        if let Some(Holder { mut keys, slot, version, .. }) = self.holders.remove(&attempt) {
            scheduler.locks.release(attempt, &keys);
            self.slots.release(slot);
            // A program also writes dependent keys in the partitions of its write locks.
            keys.retain(|it| it.writes);
            let is_locked =
                |key| keys.binary_search_by_key(&token_of(key), |it| token_of(&it.key)).is_ok();
            let is_own = commit.as_ref().is_some_and(|commit| {
                (version == Some(commit.prepared) || planted(Bug::TxnDuplicatedPrepare))
                    && commit.writes.iter().all(|(key, _)| is_locked(key))
            });
            (task.slot, task.commit) = (Some(slot), commit.filter(|_| is_own));
        }
        if task.slot.is_some() || task.coordinator.is_some() {
            scheduler.run(Task::Resolve(task));
        }
    }

    /// Asks the coordinator of a holder to abort it.
    pub(super) fn wound(&mut self, io: &mut Io<'_, '_>, attempt: AttemptId) {
        if let Some(holder) = self.holders.get_mut(&attempt).filter(|it| !it.is_wounded) {
            holder.is_wounded = true;
            holder.inquire(io, attempt);
        }
    }

    /// Refuses every waiting `Prepare`, and wounds every holder.
    pub(super) fn drain(&self, io: &mut Io<'_, '_>, scheduler: &mut Scheduler<'_>) {
        let waiting = scheduler.locks.cancel_if(|it| matches!(it, Waiter::Prepare { .. }));
        for (attempt, waiter) in waiting {
            if let Waiter::Prepare { from, .. } = waiter {
                send(io, from, attempt, Body::Retry { has_ended: false });
            }
        }
        scheduler.wounded.extend(self.holders.keys());
    }

    pub(super) fn tick(&mut self, io: &mut Io<'_, '_>, scheduler: &mut Scheduler<'_>) {
        let (now_us, mut orphans) = (io.now_us(), Vec::new());
        for (attempt, holder) in self.holders.iter_mut().filter(|it| it.1.next_inquiry_us <= now_us)
        {
            match routing::is_gone(io, attempt.home) || planted(Bug::TxnLocksExpire) {
                true => orphans.push((holder.coordinator, *attempt)),
                false => holder.inquire(io, *attempt),
            }
        }
        orphans.into_iter().for_each(|orphan| self.on_resolve(scheduler, orphan, None));
    }
}
