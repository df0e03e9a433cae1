//! Remembers the key ranges that scans may skip, such as the deleted head of a queue.
//!
//! A *run* is a range within a partition. Invariant: every local record in a run is a tombstone
//! that a completed read has found, and has therefore left on enough replicas for its level.
//!
//! 1. The coordinator of that read proposes the run with the digest of its tombstones. The replica
//!    reads the range, and accepts it if the digest is the same, or if it has no record there.
//! 2. A record is excluded from all runs and proposals before the store receives it.
//! 3. Purging a record or dropping a tablet cannot break the invariant, so runs outlast both. The
//!    same holds for a tombstone that is rewritten without having seen another write, as when
//!    anti-entropy passes on a peer's purge.
//!
//! Runs are only a cache. They are lost at a restart, when unused, and when memory is short.

use super::local_read::{digest_of, stored_page_of};
use super::run_set::{RunSet, overlaps};
use crate::base::budget::{Budget, Charge};
use crate::base::id_table::IdTable;
use crate::base::planted::{Bug, planted};
use crate::base::token::Token;
use crate::protocol::EngineContext;
use crate::quorum::io::Io;
use crate::quorum::message::{Run, RunProposal, RunQuery, RunScope};
use crate::request::PAGE_BYTES_MAX;
use crate::storage::{
    Change, ColumnFamily, KEY_BYTES_MAX, PageLimits, Span, StoreRequest, StoreResult, token_of,
};
use crate::version::Record;
use bytes::Bytes;
use std::sync::Arc;

/// The number of proposals that are checked at a time. A later scan repeats any other.
const CHECK_COUNT_MAX: usize = 8;
/// The number of scopes in a partition, beyond which the oldest is dropped.
const SCOPE_COUNT_MAX: usize = 8;
/// The number of runs in a response. A read uses 2: one to skip, and one to stop at.
const REPORTED_COUNT_MAX: usize = 4;
/// The size of a run's bounds. A page can end at one, so it must fit into a cursor, which the
/// bounds of a client's scan need not.
const BOUND_BYTES_MAX: usize = KEY_BYTES_MAX + 16;
/// The memory of a partition without its runs, including the slack of the tables.
const PARTITION_BYTES: usize = 512;
/// A partition that was not scanned for a whole period of this length is dropped.
const EXPIRY_PERIOD_US: u64 = 600_000_000;

/// The sorted keys of a job, and the records that were stored under them.
pub(super) type OldRecords<'a> = (&'a [Bytes], &'a [Option<Bytes>]);

/// Returns true if `new` has no value, and has seen the same writes as the old record of `key`.
fn is_same_deletion((keys, stored): OldRecords<'_>, key: &Bytes, new: &Bytes) -> bool {
    let old = keys.binary_search(key).ok().and_then(|index| stored.get(index)?.as_ref());
    let decode = |bytes| {
        let record = Record::decode_stored(bytes).ok()?;
        record.siblings().iter().all(|it| it.value.is_none()).then_some(record)
    };
    old.and_then(decode)
        .is_some_and(|old| decode(new).is_some_and(|it| it.context() == old.context()))
}

#[derive(Debug)]
struct Partition {
    sets: Vec<(RunScope, RunSet)>,
    is_used: bool,
    budget: Arc<Budget>,
    /// Covers [`PARTITION_BYTES`].
    _charge: Charge,
    sets_charge: Option<Charge>,
}

impl Partition {
    /// Returns `None` if memory is short.
    fn new(budget: &Arc<Budget>) -> Option<Partition> {
        Some(Partition {
            sets: Vec::new(),
            is_used: true,
            budget: Arc::clone(budget),
            _charge: budget.try_charge_whole(PARTITION_BYTES)?,
            sets_charge: None,
        })
    }

    fn set(&self, scope: RunScope) -> Option<&RunSet> {
        self.sets.iter().find(|it| it.0 == scope).map(|it| &it.1)
    }

    fn insert(&mut self, scope: RunScope, run: &Run) {
        let index = self.sets.iter().position(|it| it.0 == scope);
        let mut set = index.map(|index| self.sets.remove(index).1).unwrap_or_default();
        set.insert(run);
        self.sets.truncate(SCOPE_COUNT_MAX - 1);
        self.sets.insert(0, (scope, set));
        self.charge_or_clear();
    }

    fn exclude(&mut self, key: &Bytes) {
        let mut is_changed = false;
        self.sets.iter_mut().for_each(|(_, set)| is_changed |= set.exclude(key));
        if is_changed {
            self.charge_or_clear();
        }
    }

    fn charge_or_clear(&mut self) {
        let bytes: usize = self.sets.iter().map(|(_, set)| set.bytes()).sum();
        // A charge cannot shrink, so the old one is returned first.
        drop(self.sets_charge.take());
        self.sets_charge = self.budget.try_charge_whole(bytes);
        if self.sets_charge.is_none() {
            self.sets.clear();
        }
    }
}

/// A proposal whose range is being read.
#[derive(Debug)]
struct Check {
    token: u64,
    proposal: RunProposal,
    /// A record in the range was written since.
    is_outdated: bool,
}

/// The runs of the local replica.
#[derive(Debug, Default)]
pub(crate) struct TombstoneRuns {
    /// Keyed by token. It includes the partition of every check.
    partitions: IdTable<Partition>,
    checks: Vec<Check>,
    next_expiry_us: u64,
}

impl TombstoneRuns {
    /// Starts to track a partition, which has runs on this node or on its replicas. Returns false
    /// if memory is short.
    pub(crate) fn track(&mut self, cx: &EngineContext<'_>, token: Token) -> bool {
        if !self.touch(token) {
            let Some(partition) = Partition::new(&cx.budgets.tombstone_runs) else { return false };
            self.partitions.insert(token.0, partition);
        }
        true
    }

    /// Delays the expiry of a partition. Returns false if it is not tracked.
    pub(crate) fn touch(&mut self, token: Token) -> bool {
        self.partitions.get_mut(&token.0).map(|partition| partition.is_used = true).is_some()
    }

    /// Returns the first runs in the order of the scan.
    pub(super) fn find(&mut self, query: &RunQuery) -> Vec<Run> {
        let token = token_of(&query.range.start);
        self.touch(token);
        let runs = self.set(token, query.scope).into_iter().flat_map(|it| it.within(&query.range));
        match query.is_reverse {
            true => runs.rev().take(REPORTED_COUNT_MAX).collect(),
            false => runs.take(REPORTED_COUNT_MAX).collect(),
        }
    }

    fn set(&self, token: Token, scope: RunScope) -> Option<&RunSet> {
        self.partitions.get(&token.0)?.set(scope)
    }

    /// Returns true if the proposal is valid and new, and can be checked now.
    pub(super) fn can_check(&self, RunProposal { scope, run, .. }: &RunProposal) -> bool {
        let token = token_of(&run.start);
        !run.is_empty()
            && token == token_of(&run.end)
            && run.start.len().max(run.end.len()) <= BOUND_BYTES_MAX
            && self.checks.len() < CHECK_COUNT_MAX
            && !self.checks.iter().any(|check| overlaps(&check.proposal.run, run))
            && !self.set(token, *scope).is_some_and(|set| set.covers(run))
    }

    /// Reads the range of a proposal. No write to it may be in flight.
    pub(super) fn check(&mut self, io: &mut Io<'_, '_>, proposal: RunProposal) {
        let Run { start, end } = proposal.run.clone();
        if self.track(io.cx, token_of(&start)) {
            // A replica with more records differs anyway, and need not read them all.
            let count_max = proposal.count.saturating_add(1);
            let limits = PageLimits { count_max, ..PageLimits::bytes(PAGE_BYTES_MAX as usize) };
            let (token, span) = (io.next_id(), Span { start, end: Some(end) });
            io.cx.request_store(
                token,
                StoreRequest::Scan(ColumnFamily::Records(io.cx.id), span, limits),
            );
            self.checks.push(Check { token, proposal, is_outdated: false });
        }
    }

    pub(crate) fn has_check(&self, token: u64) -> bool {
        self.checks.iter().any(|check| check.token == token)
    }

    /// Accepts or drops a proposal. A store error is left to the scans of the range.
    pub(crate) fn on_store_reply(&mut self, token: u64, reply: StoreResult) {
        let Some(index) = self.checks.iter().position(|it| it.token == token) else { return };
        let Check { proposal, is_outdated, .. } = self.checks.swap_remove(index);
        if !is_outdated
            && let Some(page) = stored_page_of([], false, reply)
            && (page.0.is_empty() || digest_of(page) == Some(proposal.digest))
            && let Some(partition) = self.partitions.get_mut(&token_of(&proposal.run.start).0)
        {
            partition.insert(proposal.scope, &proposal.run);
        }
    }

    /// Excludes the records that `call` may store. Must be called before the store receives it.
    #[inline(always)]
    pub(super) fn on_write(&mut self, call: &StoreRequest, old: Option<OldRecords<'_>>) {
        if !self.partitions.is_empty() && !planted(Bug::RunSurvivesWrite) {
            self.exclude_records(call, old);
        }
    }

    #[inline(never)]
    fn exclude_records(&mut self, call: &StoreRequest, old: Option<OldRecords<'_>>) {
        match call {
            StoreRequest::Write { changes, .. } | StoreRequest::WriteIf { changes, .. } => {
                for change in changes {
                    if let Change::Put(ColumnFamily::Records(_), key, new) = change
                        && self.partitions.contains_key(&token_of(key).0)
                        && !old.is_some_and(|old| is_same_deletion(old, key, new))
                    {
                        self.exclude(key);
                    }
                }
            }
            StoreRequest::BulkLoad(load) => load.records.iter().for_each(|it| self.exclude(&it.0)),
            StoreRequest::Read(..) | StoreRequest::Scan(..) | StoreRequest::SumRecords { .. } => {}
        }
    }

    #[inline]
    fn exclude(&mut self, key: &Bytes) {
        if let Some(partition) = self.partitions.get_mut(&token_of(key).0) {
            partition.exclude(key);
            self.checks.iter_mut().for_each(|it| it.is_outdated |= it.proposal.run.contains(key));
        }
    }

    /// Drops the partitions that are no longer scanned.
    pub(crate) fn tick(&mut self, now_us: u64) {
        if now_us < self.next_expiry_us {
            return;
        }
        self.next_expiry_us = now_us + EXPIRY_PERIOD_US;
        for token in self.partitions.matching_ids(|partition| !partition.is_used) {
            if self.checks.iter().all(|check| token_of(&check.proposal.run.start).0 != token) {
                self.partitions.discard(&token);
            }
        }
        self.partitions.values_mut().for_each(|partition| partition.is_used = false);
    }
}
