//! The 3 steps of a transaction across tablets that a leader logs.

use super::draft::Draft;
use super::evaluation::Use;
use super::outcome::{Decided, Outcome};
use crate::base::planted::{Bug, planted};
use crate::raft::io::Io;
use crate::raft::requests::evaluate::{Writes, evaluate_with, value_bytes};
use crate::raft::requests::interpret::{collect, interpret};
use crate::raft::state::batch::Effect;
use crate::raft::state::commit::{
    Access, Address, AttemptId, Commit, Decision, Intent, Peer, Prepared, Vote,
};
use crate::raft::state::layout::Slot;
use crate::request::{
    DistributedTransaction, RESULT_BYTES_MAX, Request, TRANSACTION_BYTES_MAX, TransactionResult,
    Verdict, Version,
};
use crate::storage::{StoreError, token_of};
use crate::version::OperationId;
use bytes::Bytes;
use std::sync::Arc;

/// A commit waits this long for old values that are unreadable. Its leader needs less time to
/// hand over to an intact replica, which then resolves the intent.
const OLD_VALUES_WAIT_US: u64 = 5_000_000;
const READ_RETRY_US: u64 = 100_000;

pub(super) fn distributed(request: &Request) -> &DistributedTransaction {
    match request {
        Request::Distributed(transaction) => transaction,
        _ => unreachable!("only distributed transactions have a coordinator"),
    }
}

#[derive(Debug)]
pub(super) enum Task {
    Prepare(Prepare),
    Decide(Decide),
    Resolve(Resolve),
}

impl Task {
    pub(super) fn operation(&self) -> Option<OperationId> {
        if let Task::Decide(task) = self { task.request.write_operation() } else { None }
    }

    pub(super) fn for_each_key(&self, visit: &mut dyn FnMut(&Bytes, Use)) {
        let mut visit_all = |keys: &[Access], blind| {
            keys.iter().for_each(|it| visit(&it.key, if it.reads { Use::Read } else { blind }));
        };
        match self {
            Task::Prepare(task) => visit_all(&task.keys, Use::Write),
            Task::Decide(task) => {
                let mut steps = distributed(&task.request).transaction.steps.iter();
                let has_ttl = steps.any(|step| Use::of_step(step) == Use::ExpiringWrite);
                visit_all(&task.keys, if has_ttl { Use::ExpiringWrite } else { Use::Write });
            }
            Task::Resolve(Resolve { commit: Some(commit), is_blind: false, .. }) => {
                for (key, value) in &commit.writes {
                    let has_ttl = value.as_ref().is_some_and(|it| it.expires.is_some());
                    visit(key, if has_ttl { Use::ExpiringWrite } else { Use::Write });
                }
            }
            Task::Resolve(_) => {}
        }
    }

    /// Returns whether it writes `key` with a version that is already fixed.
    pub(super) fn resolves(&self, key: &Bytes) -> bool {
        let Task::Resolve(Resolve { commit: Some(commit), .. }) = self else { return false };
        commit.writes.iter().any(|(written, _)| written == key)
    }

    /// Returns when to repeat its reads, if they have failed.
    pub(super) fn retry_us(&self) -> Option<u64> {
        if let Task::Resolve(task) = self { task.retry_us } else { None }
    }

    /// Handles the failure of its reads. Returns `None` if the task must still run.
    pub(super) fn fail(
        &mut self,
        error: StoreError,
        now_us: u64,
        needs_old_values: bool,
    ) -> Option<Outcome> {
        match self {
            Task::Prepare(task) => Some(Outcome::Prepared((task.attempt, task.id), None)),
            Task::Decide(it) => {
                Some(Outcome::Decided(it.attempt.operation, Decided::Failed(error)))
            }
            Task::Resolve(task) => {
                let deadline_us = *task.deadline_us.get_or_insert(now_us + OLD_VALUES_WAIT_US);
                task.is_blind = task.commit.is_none() || !needs_old_values || now_us >= deadline_us;
                task.retry_us = (!task.is_blind).then_some(now_us + READ_RETRY_US);
                None
            }
        }
    }

    /// Adds the effects, apart from a receipt. `has_inputs` is false if they were too large.
    #[inline(never)]
    pub(super) fn run(
        self,
        io: &mut Io<'_, '_>,
        draft: &mut Draft<'_>,
        has_inputs: bool,
    ) -> Outcome {
        match self {
            Task::Prepare(it) => {
                Outcome::Prepared((it.attempt, it.id), Some(it.run(io, draft, has_inputs)))
            }
            Task::Decide(it) => {
                Outcome::Decided(it.attempt.operation, it.run(io, draft, has_inputs))
            }
            Task::Resolve(task) => task.run(io, draft),
        }
    }
}

/// Reads the locked keys of a participant, and stores its intent.
#[derive(Debug)]
pub(super) struct Prepare {
    pub(super) id: u64,
    pub(super) attempt: AttemptId,
    pub(super) keys: Vec<Access>,
    pub(super) slot: Slot,
    /// The prepare version, if the intent exists and its vote was lost.
    pub(super) version: Option<Version>,
}

impl Prepare {
    fn run(self, io: &mut Io<'_, '_>, draft: &mut Draft<'_>, has_inputs: bool) -> Vote {
        let Prepare { attempt, keys, slot, version, .. } = self;
        let read = |it: &Access| draft.values.get(&it.key).filter(|_| it.reads)?.clone();
        let values: Vec<_> = keys.iter().map(read).collect();
        let old_bytes = draft.old_bytes(keys.iter().filter(|it| it.writes).map(|it| &it.key));
        if !has_inputs || value_bytes(&values).max(old_bytes) > RESULT_BYTES_MAX {
            return Vote::Refused(Verdict::ResultTooLarge);
        }
        // The values stay in memory as long as the entry.
        draft.proposal.byte_count += value_bytes(&values);
        let version = version.unwrap_or_else(|| {
            draft.tail.version = draft.next_version();
            io.shared.builder.set(slot, &Intent { version: draft.tail.version, attempt, keys });
            draft.tail.version
        });
        Vote::Prepared((version, values))
    }
}

/// Evaluates a whole transaction at its coordinator. Its entry is the commit point.
#[derive(Debug)]
pub(super) struct Decide {
    pub(super) attempt: AttemptId,
    pub(super) slot: Slot,
    pub(super) request: Arc<Request>,
    /// The keys in this tablet.
    pub(super) keys: Vec<Access>,
    /// The keys and the vote of each participant, or the verdict of an abort.
    pub(super) votes: Result<Vec<(Address, Vec<Access>, Prepared)>, Verdict>,
}

impl Decide {
    fn run(self, io: &mut Io<'_, '_>, draft: &mut Draft<'_>, has_inputs: bool) -> Decided {
        let unwritten =
            |verdict| Decided::Ended(TransactionResult { verdict, version: Version(0) });
        let votes = match self.votes {
            Ok(votes) if has_inputs => votes,
            votes => return unwritten(votes.err().unwrap_or(Verdict::ResultTooLarge)),
        };
        let prepared = votes.iter().map(|(.., vote)| vote.0.0.saturating_add(1));
        let version = draft.version_from(prepared.fold(draft.wall_us, u64::max));
        let remote = votes.iter().flat_map(|(address, keys, (_, values))| {
            keys.iter().map(|it| (address.keyspace, &it.key)).zip(values)
        });
        let effects;
        let (mut remote, mut writes) = (remote.collect::<Vec<_>>(), Writes::new());
        // During a split, the addresses are not in the order of their tokens.
        if !planted(Bug::SplitVotesUnsorted) {
            tiny_sort::unstable::sort_by_key(&mut remote, |(name, _)| *name);
        }
        let DistributedTransaction { transaction, keyspaces } = distributed(&self.request);
        let (values, now) = (&*draft.values, (version, draft.wall_us / 1000));
        let read = |name: (_, &Bytes)| match remote.binary_search_by(|it| it.0.cmp(&name)) {
            Ok(index) => remote[index].1.as_ref(),
            Err(_) => values.get(name.1)?.as_ref(),
        };
        let verdict = if transaction.program().is_some() {
            let read = |key| read((io.cx.id, key));
            effects = interpret(io.shared.interpreter, transaction, &read, now);
            collect(effects.as_ref(), |key| (io.cx.id, key), version, &mut writes)
        } else {
            evaluate_with(transaction, |index, key| (keyspaces[index], key), read, now, &mut writes)
        };
        if writes.is_empty() {
            return unwritten(verdict);
        }
        // The writes of a tablet are those within the tokens of its keys.
        let writes_of = |keyspace, keys: &[Access]| -> Vec<_> {
            let [first, last] =
                [keys.first(), keys.last()].map(|it| Some((keyspace, token_of(&it?.key))));
            let start = writes.partition_point(|((id, key), _)| Some((*id, token_of(key))) < first);
            let end = writes.partition_point(|((id, key), _)| Some((*id, token_of(key))) <= last);
            writes[start..end].iter().map(|it| (it.0.1.clone(), it.1.clone())).collect()
        };
        let own = writes_of(io.cx.id, &self.keys);
        let bytes: usize = writes.iter().map(|it| it.0.1.len() + value_bytes([&it.1])).sum();
        if bytes + draft.old_bytes(own.iter().map(|it| &it.0)) > TRANSACTION_BYTES_MAX {
            return unwritten(Verdict::ResultTooLarge);
        }
        draft.tail.version = version;
        own.into_iter().for_each(|write| draft.write(io, write, version));
        let result = TransactionResult { verdict, version };
        if votes.is_empty() {
            return Decided::Ended(result);
        }
        let commits = votes.iter().map(|&(address, ref keys, (prepared, _))| {
            (address, Commit { prepared, version, writes: writes_of(address.keyspace, keys) })
        });
        let decision = Decision { attempt: self.attempt, commits: commits.collect() };
        io.shared.builder.set(self.slot, &decision);
        Decided::Committed(result, decision)
    }
}

/// Deletes the intent of a participant, and applies its writes. This cannot fail.
#[derive(Debug)]
pub(super) struct Resolve {
    attempt: AttemptId,
    /// The coordinator, if it awaits an acknowledgement.
    pub(super) coordinator: Option<Peer>,
    pub(super) slot: Option<Slot>,
    pub(super) commit: Option<Commit>,
    /// It runs without the old records, because they are unreadable.
    is_blind: bool,
    retry_us: Option<u64>,
    /// The end of the retries.
    deadline_us: Option<u64>,
}

impl Resolve {
    pub(super) fn new(attempt: AttemptId, coordinator: Option<Peer>) -> Resolve {
        Resolve {
            attempt,
            coordinator,
            slot: None,
            commit: None,
            is_blind: false,
            retry_us: None,
            deadline_us: None,
        }
    }

    fn run(self, io: &mut Io<'_, '_>, draft: &mut Draft<'_>) -> Outcome {
        if let Some(Commit { version, writes, .. }) = self.commit {
            let position = draft.version_from(version.0);
            (draft.tail.version, draft.tail.raised_ms) = (position, draft.wall_us / 1000);
            if position != version && !planted(Bug::StreamPositionOmitted) {
                io.shared.builder.push(Effect::Place { version, position });
            }
            // `Prepare` has not checked this size if old values were off then.
            let fits = draft.old_bytes(writes.iter().map(|it| &it.0)) <= RESULT_BYTES_MAX;
            let keeps_old_values = draft.tail.keeps_old_values;
            draft.tail.keeps_old_values &= fits;
            writes.into_iter().for_each(|write| draft.write(io, write, version));
            draft.tail.keeps_old_values = keeps_old_values;
        }
        self.slot.into_iter().for_each(|slot| io.shared.builder.push(Effect::Clear { slot }));
        Outcome::Resolved(self.attempt, self.coordinator)
    }
}
