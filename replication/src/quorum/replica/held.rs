//! Stores the records that this node holds as a substitute for unavailable replicas.
//!
//! Held records live in the system table, apart from the node's own tablets (token ranges). They
//! take no part in Merkle trees, purges or tablet moves, and leave only through a handback.
//!
//! Jobs run like those of the replica: lock the keys, read, write, then sync. The invariant for
//! dots (write versions) is also the same. The node ends its incarnation when it loses or deletes a
//! record with a dot that it assigned here, because a later dot would claim to have seen that
//! write.

use super::apply::Update;
use super::held_format::{HeldEntry, HeldTablet};
use super::job::{FinishedJob, Job, JobOwner, JobResult, Progress};
use super::locks::{LockSet, LockTable, locks_of};
use super::tablets::TabletStates;
use crate::base::id_table::IdTable;
use crate::base::ids::TabletId;
use crate::base::planted::{Bug, planted};
use crate::protocol::EngineContext;
use crate::quorum::io::Io;
use crate::quorum::message::{HoldTerms, Records, StoreStatus, Transitions};
use crate::quorum::records::{self, tablet_of};
use crate::quorum::split::{Split, has_split};
use crate::quorum::system_keys;
use crate::request::RequestError;
use crate::storage::{
    Change, ColumnFamily, Keys, StoreError, StoreRequest, StoreResponse, StoreResult,
};
use crate::version::Actor;
use bytes::Bytes;
use std::collections::BTreeMap;

/// The least interval between two releases that end the incarnation. Each incarnation adds an entry
/// to the version vectors of the keys that it writes.
const RENEWAL_INTERVAL_US: u64 = 5_000_000;

/// A change to held records of one tablet.
#[derive(Debug)]
pub(crate) enum HeldJob {
    /// Applies a [`Job::Coordinate`] or a [`Job::Merge`].
    Store(Job, HoldTerms),
    /// Deletes these encoded entries, in key order, unless they have changed.
    Release(Records),
}

/// A change in the number and the size of held records.
#[derive(Clone, Copy, Debug, Default)]
struct Growth {
    record_count: i64,
    bytes: i64,
}

impl Growth {
    fn add(&mut self, key: &Bytes, entry: &Bytes, sign: i64) {
        self.record_count += sign;
        self.bytes += sign * (key.len() + entry.len()) as i64;
    }
}

#[derive(Debug)]
struct RunningJob {
    owner: JobOwner,
    job: HeldJob,
    tablet: TabletId,
    keys: Keys,
    /// Empty once the store has applied the write, and only the sync remains.
    locks: LockSet,
    missing_lock_count: usize,
    update: Update,
    growth: Growth,
}

impl RunningJob {
    fn is_synced(&self) -> bool {
        matches!(&self.job, HeldJob::Store(job, _) if job.is_synced())
    }

    fn needs_sync(&self) -> bool {
        self.is_synced() && !self.locks.is_empty() && !planted(Bug::SubstituteNotSynced)
    }
}

/// The held records of a keyspace.
#[derive(Debug, Default)]
pub(crate) struct HeldRecords {
    tablets: BTreeMap<TabletId, HeldTablet>,
    /// Keyed by job id, which is also the token of the job's store calls.
    jobs: IdTable<RunningJob>,
    /// The summaries that the store is deleting, with their versions. Keyed by token.
    removals: IdTable<(TabletId, u64)>,
    locks: LockTable,
    /// No release ends the incarnation before this time.
    next_renewal_us: u64,
    /// Totals may be inherited, so a tablet can have records although its count is 0.
    has_estimates: bool,
    pub(crate) released_count: u64,
    pub(crate) refused_count: u64,
}

impl HeldRecords {
    /// Returns the tablets that may have held records.
    pub(crate) fn tablets(&self) -> &BTreeMap<TabletId, HeldTablet> {
        &self.tablets
    }

    /// Returns true if no record of the tablet is held or about to be.
    pub(crate) fn is_empty(&self, tablet: TabletId) -> bool {
        !self.tablets.contains_key(&tablet) && !self.is_busy(tablet)
    }

    fn is_busy(&self, tablet: TabletId) -> bool {
        self.jobs.values().any(|running| running.tablet == tablet)
    }

    pub(crate) fn record_count(&self) -> u64 {
        self.tablets.values().map(|it| it.record_count.max(self.has_estimates.into())).sum()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.tablets.values().map(|tablet| tablet.bytes).sum()
    }

    pub(crate) fn job_count(&self) -> usize {
        self.jobs.len() + self.removals.len()
    }

    pub(crate) fn has_job(&self, id: u64) -> bool {
        self.jobs.contains_key(&id) || self.removals.contains_key(&id)
    }

    /// Returns why this node cannot hold another write, if it cannot. A draining node refuses, so
    /// that it can be removed once it is empty.
    pub(crate) fn reason_to_refuse(&mut self, cx: &EngineContext<'_>) -> Option<StoreStatus> {
        if cx.cluster.node(cx.node).is_none_or(|node| node.weight == 0) {
            return Some(StoreStatus::Failed);
        }
        let is_full = cx.shared.is_substitute_space_full();
        self.refused_count += u64::from(is_full);
        is_full.then_some(StoreStatus::NoSpace)
    }

    /// Registers the records that an earlier process stored, or that a tablet inherits.
    pub(crate) fn restore(&mut self, cx: &EngineContext<'_>, id: TabletId, tablet: HeldTablet) {
        self.has_estimates = has_split(cx);
        let bytes = tablet.bytes;
        cx.shared.resize_held(self.tablets.insert(id, tablet).map_or(0, |old| old.bytes), bytes);
    }

    /// Gives the children of each tablet equal shares of its summary.
    pub(super) fn on_split(&mut self, cx: &EngineContext<'_>, split: Split) {
        self.removals = IdTable::default();
        self.jobs.values_mut().for_each(|running| running.tablet = tablet_of(cx, &running.keys[0]));
        for (parent, summary) in std::mem::take(&mut self.tablets) {
            cx.shared.resize_held(summary.bytes, 0);
            let share = summary.share(split.children(parent).len());
            for child in split.children(parent).filter(|_| !planted(Bug::HeldNotInherited)) {
                self.restore(cx, child, share.clone());
            }
        }
    }

    /// Removes the summary of a tablet that a scan found empty at `version`, unless a record may
    /// have been added since. If the store fails, the summary stays and the next scan retries.
    pub(crate) fn on_found_empty(&mut self, io: &mut Io<'_, '_>, tablet: TabletId, version: u64) {
        if self.is_unchanged(tablet, version) {
            let (token, changes) = (io.next_id(), system_keys::clear_held_tablet(io.cx, tablet));
            self.removals.insert(token, (tablet, version));
            io.cx.request_store(token, StoreRequest::write(changes, false));
        }
    }

    fn is_unchanged(&self, tablet: TabletId, version: u64) -> bool {
        self.tablets.get(&tablet).is_some_and(|it| it.version == version) && !self.is_busy(tablet)
    }

    /// Starts a job. Its keys must belong to one tablet, and there must be at least one.
    pub(crate) fn submit(&mut self, io: &mut Io<'_, '_>, owner: JobOwner, job: HeldJob) {
        let keys = match &job {
            HeldJob::Store(job, _) => job.sorted_keys(),
            HeldJob::Release(entries) => entries.iter().map(|(key, _)| key.clone()).collect(),
        };
        let (id, tablet, locks) = (io.next_id(), tablet_of(io.cx, &keys[0]), locks_of(keys.iter()));
        let missing_lock_count = self.locks.acquire(id, &locks);
        let (update, growth) = Default::default();
        let running =
            RunningJob { owner, job, tablet, keys, locks, missing_lock_count, update, growth };
        if missing_lock_count == 0 {
            read(io.cx, id, &running.keys);
        }
        self.jobs.insert(id, running);
    }

    /// Advances a job after the store has replied to its call.
    pub(crate) fn on_store_reply(
        &mut self,
        cx: &mut EngineContext<'_>,
        id: u64,
        reply: StoreResult,
    ) -> Progress {
        if let Some((tablet, version)) = self.removals.remove(&id)
            && reply.is_ok()
            && self.is_unchanged(tablet, version)
        {
            cx.shared.resize_held(self.tablets.remove(&tablet).map_or(0, |old| old.bytes), 0);
        }
        let Some(mut running) = self.jobs.remove(&id) else { return (None, None) };
        let is_read = matches!(reply, Ok(StoreResponse::Values(_)));
        let executed = match reply {
            Ok(StoreResponse::Values(values)) => self.execute(cx, id, &mut running, &values),
            Ok(_) if running.needs_sync() => {
                cx.request_store(id, StoreRequest::sync());
                Ok((None, None))
            }
            reply => Err(self.finish(cx, &mut running, reply.err())),
        };
        let is_writing = is_read && executed.is_ok();
        let locks = if is_writing { LockSet::new() } else { std::mem::take(&mut running.locks) };
        for lock in locks {
            if let Some(next_id) = self.locks.release(lock)
                && let Some(waiting) = self.jobs.get_mut(&next_id)
            {
                waiting.missing_lock_count -= 1;
                if waiting.missing_lock_count == 0 {
                    read(cx, next_id, &waiting.keys);
                }
            }
        }
        match executed {
            Ok(progress) => {
                self.jobs.insert(id, running);
                progress
            }
            Err(result) => (None, Some(FinishedJob { id, owner: running.owner, result })),
        }
    }

    /// Applies a job to the stored `values` of its keys, and submits the write. Returns the job's
    /// result as the error if it ends here.
    fn execute(
        &mut self,
        cx: &mut EngineContext<'_>,
        id: u64,
        running: &mut RunningJob,
        values: &[Option<Bytes>],
    ) -> Result<Progress, JobResult> {
        let decode = |value: &Option<Bytes>| {
            value.as_ref().map_or_else(|| Some(HeldEntry::default()), HeldEntry::decode)
        };
        let Some(old) = values.iter().map(decode).collect::<Option<Vec<HeldEntry>>>() else {
            return Err(self.finish(cx, running, Some(StoreError::Corruption)));
        };
        let mut changes = match running.job {
            HeldJob::Store(..) => store(cx, running, values, old).map_err(JobResult::Rejected)?,
            HeldJob::Release(_) => release(cx, running, values, &old, &mut self.next_renewal_us),
        };
        let summary = self.grow(cx, running.tablet, running.growth, 1);
        let mut prepared = None;
        if let HeldJob::Store(job, terms) = &running.job {
            summary.owed.insert(terms.replica);
            summary.version = id;
            if let (Job::Coordinate { write, .. }, JobOwner::Write(write_id)) = (job, running.owner)
            {
                let records = records::encode(&running.update.records);
                prepared = Some(running.update.prepare(
                    write_id,
                    (write, false),
                    records,
                    Transitions::new(),
                ));
            }
        }
        let key = system_keys::held_tablet(cx, running.tablet);
        changes.push(Change::Put(ColumnFamily::System, key, summary.encode()));
        cx.request_store(id, StoreRequest::write(changes, false));
        Ok((prepared, None))
    }

    /// Adds `growth` to the totals of a tablet, or subtracts it if `sign` is -1.
    fn grow(
        &mut self,
        cx: &mut EngineContext<'_>,
        tablet: TabletId,
        growth: Growth,
        sign: i64,
    ) -> &mut HeldTablet {
        let summary = self.tablets.entry(tablet).or_default();
        let bytes = summary.bytes.saturating_add_signed(sign * growth.bytes);
        cx.shared.resize_held(summary.bytes, bytes);
        summary.bytes = bytes;
        summary.record_count =
            summary.record_count.saturating_add_signed(sign * growth.record_count);
        summary
    }

    fn finish(
        &mut self,
        cx: &mut EngineContext<'_>,
        running: &mut RunningJob,
        error: Option<StoreError>,
    ) -> JobResult {
        let Update { records, dots, is_superseded } = std::mem::take(&mut running.update);
        if error.is_none() && matches!(running.job, HeldJob::Release(_)) {
            self.released_count += running.growth.record_count.unsigned_abs();
        }
        if error.is_some() && !running.locks.is_empty() {
            self.grow(cx, running.tablet, running.growth, -1);
        }
        if error.is_some() && !dots.is_empty() {
            cx.identity.end();
        }
        let status = StoreStatus::of(error, running.is_synced(), is_superseded);
        JobResult::Executed { status, records }
    }
}

fn read(cx: &mut EngineContext<'_>, id: u64, keys: &Keys) {
    let keys = keys.iter().map(|key| system_keys::held_record(cx.id, key)).collect();
    cx.request_store(id, StoreRequest::read(ColumnFamily::System, keys));
}

/// Returns the changes of a [`HeldJob::Store`]. `old` is the decoded form of `values`.
fn store(
    cx: &mut EngineContext<'_>,
    running: &mut RunningJob,
    values: &[Option<Bytes>],
    old: Vec<HeldEntry>,
) -> Result<Vec<Change>, RequestError> {
    let RunningJob { job: HeldJob::Store(job, terms), keys, update, growth, .. } = running else {
        unreachable!("the caller has matched the job");
    };
    let times: Vec<_> = old.iter().map(|entry| entry.replaces_before).collect();
    update.records = keys.iter().cloned().zip(old.into_iter().map(|it| it.record)).collect();
    // No watermark applies, because a substitute has not seen the writes that one covers.
    update.apply(cx, &mut TabletStates::default(), job)?;
    let mut changes = Vec::new();
    for (((key, record), old_value), time) in update.records.iter().zip(values).zip(times) {
        let is_blind = terms.blind_keys.binary_search(key).is_ok();
        let time = if is_blind { time.max(terms.replaces_before) } else { time };
        let entry = HeldEntry::encode(time, record);
        old_value.iter().for_each(|old_value| growth.add(key, old_value, -1));
        growth.add(key, &entry, 1);
        changes.push(Change::Put(
            ColumnFamily::System,
            system_keys::held_record(cx.id, key),
            entry,
        ));
    }
    Ok(changes)
}

/// Returns the changes of a [`HeldJob::Release`]. `old` is the decoded form of `values`.
fn release(
    cx: &mut EngineContext<'_>,
    running: &mut RunningJob,
    values: &[Option<Bytes>],
    old: &[HeldEntry],
    next_renewal_us: &mut u64,
) -> Vec<Change> {
    let RunningJob { job: HeldJob::Release(delivered), growth, .. } = running else {
        unreachable!("the caller has matched the job");
    };
    let own = cx.identity.last_dot().map(|dot| dot.with_actor(Actor::Substitute).incarnation);
    let mut changes = Vec::new();
    for (((key, entry), value), old) in delivered.iter().zip(values).zip(old) {
        if value.as_ref() != Some(entry) {
            continue;
        }
        if old.record.context().last_dots().any(|dot| Some(dot.incarnation) == own)
            && !planted(Bug::ReleaseKeepsIncarnation)
        {
            if cx.identity.incarnation().is_some() && *next_renewal_us > cx.now.steady_us {
                continue;
            }
            *next_renewal_us = cx.now.steady_us + RENEWAL_INTERVAL_US;
            cx.identity.end();
        }
        growth.add(key, entry, -1);
        changes.push(Change::Delete(ColumnFamily::System, system_keys::held_record(cx.id, key)));
    }
    changes
}
