//! Passes work to the proposer, or makes it wait for locks.

use super::locks::Locks;
use crate::base::budget::Charge;
use crate::raft::io::{Call, Io};
use crate::raft::leader::proposer::Proposer;
use crate::raft::leader::tasks::Task;
use crate::raft::leader::work::Work;
use crate::raft::state::commit::{Access, AttemptId, Peer};

/// A request that waits for locks.
#[derive(Debug)]
pub(super) enum Waiter {
    Call(Call),
    Prepare { from: Peer, deadline_us: u64, charge: Charge },
    Decide,
}

/// The lock table and the proposer's queue, for the duration of one event.
pub(super) struct Scheduler<'a> {
    pub(super) locks: &'a mut Locks<Waiter>,
    pub(super) proposer: &'a mut Proposer,
    /// The holders for which an older request has started to wait.
    pub(super) wounded: Vec<AttemptId>,
}

impl Scheduler<'_> {
    pub(super) fn run(&mut self, task: Task) {
        self.proposer.submit(Work::Task(Box::new(task)));
    }

    pub(super) fn wait(
        &mut self,
        io: &mut Io<'_, '_>,
        id: AttemptId,
        keys: Vec<Access>,
        waiter: Waiter,
    ) {
        io.shared.counters.lock_waits += 1;
        self.wounded.extend(self.locks.holders(&keys).filter(|holder| *holder > id));
        self.locks.wait(id, keys, waiter);
    }
}

/// Sorts the accesses, and combines those of each key.
pub(super) fn merge_accesses(accesses: impl Iterator<Item = Access>) -> Vec<Access> {
    let mut accesses: Vec<Access> = accesses.collect();
    accesses.sort_unstable_by(|one, other| one.key.cmp(&other.key));
    accesses.dedup_by(|next, kept| {
        let is_same = next.key == kept.key;
        kept.reads |= is_same && next.reads;
        kept.writes |= is_same && next.writes;
        is_same
    });
    accesses
}
