//! Runs jobs against the local store.
//!
//! A job locks its keys, reads their records, computes new ones, and writes them in one batch with
//! the leaf digests and the tombstone index. It releases its locks when the store has applied the
//! batch, without waiting for the sync. Later WAL entries cannot become durable earlier, and
//! holding the locks would limit a hot key to one write per sync. Reads above level `ONE` wait for
//! the sync instead ([`Replica::has_unsynced`]).
//!
//! Invariants:
//! 1. A leaf's digest always equals the sum of its records' version hashes, because both change in
//!    one batch. After a crash during a [`BulkLoad`], the store restores this before it uses them.
//! 2. A dot (the unique version of a write) leaves this node only after its record was submitted to
//!    the store. If that write fails, the node ends its incarnation ([`Identity::end`]). The dot
//!    may be known elsewhere but not here, and the next dot of the same incarnation would claim to
//!    have seen it.

use super::acks::Acks;
use super::apply::Update;
use super::fast_path;
use super::heads::{RecordHeads, needs_values};
use super::held::HeldRecords;
use super::job::{
    FinishedJob, Job, JobOwner, JobResult, Merge, PreparedWrite, Progress, Remainder, Sender,
    TabletClosed,
};
use super::locks::{LockSet, LockTable, locks_of};
use super::overwrite;
use super::summary::OldRecord;
use super::tablets::TabletStates;
use super::tombstone_runs::{OldRecords, TombstoneRuns};
use super::unsynced::{SharedCounts, UnsyncedKeys};
use crate::base::budget::Charge;
use crate::base::id_table::IdTable;
use crate::base::ids::{Epoch, TabletId};
use crate::base::planted::{Bug, planted};
use crate::protocol::{EngineContext, Identity, SharedSyncs, WriteNumber};
use crate::quorum::io::Io;
use crate::quorum::limits::OVERLOADED;
use crate::quorum::message::{Records, Run, RunProposal, RunQuery, StoreStatus};
use crate::quorum::records::{self, tablet_of, tablet_span};
use crate::quorum::split::Split;
use crate::request::RequestError;
use crate::storage::{
    BulkLoad, Change, ColumnFamily, ReadLimit, StoreError, StoreRequest, token_of,
};
use crate::version::{Dot, Record};
use bytes::Bytes;
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::sync::Arc;

#[derive(Debug)]
struct RunningJob {
    owner: JobOwner,
    job: Job,
    locks: LockSet,
    /// How many of `locks` other jobs still hold.
    missing_lock_count: usize,
    update: Update,
    /// The job's current read may return only the start of each record.
    reads_heads: bool,
    is_load: bool,
    is_synced: bool,
    /// The job's keys are counted as unsynced.
    is_counted_as_unsynced: bool,
    /// The store has applied the changes and the locks are released. Only the sync remains.
    is_applied: bool,
    /// The job's latest write to the store.
    write_number: WriteNumber,
    /// Covers the records of a peer, or the stored records that a coordinated write has read and
    /// may keep as siblings.
    charge: Option<Charge>,
}

/// The local replica of all tablets of a keyspace.
#[derive(Debug, Default)]
pub(crate) struct Replica {
    pub(crate) tablets: TabletStates,
    pub(crate) held: HeldRecords,
    pub(crate) heads: RecordHeads,
    pub(crate) acks: Acks,
    pub(crate) runs: TombstoneRuns,
    /// The records of peers' messages that other shards must store, by the id of this shard's job.
    pub(super) remainders: IdTable<Box<Remainder>>,
    /// Keyed by job id, which is also the token of the job's store calls.
    jobs: IdTable<RunningJob>,
    newest_job_id: u64,
    locks: LockTable,
    unsynced: UnsyncedKeys,
    /// The ids of the jobs that only wait for a sync.
    pub(crate) syncs: SharedSyncs<u64>,
    /// The keys of all jobs so far, except for purges, which visit the same keys in each round.
    pub(crate) written_record_count: u64,
    /// Assigned dots whose jobs have not finished, in ascending order.
    pending_dots: VecDeque<Dot>,
}

impl Replica {
    pub(crate) fn start(&mut self, cx: &EngineContext<'_>) {
        self.unsynced.shared = SharedCounts::new(cx.engine_count());
        self.tablets.open_direct_reads(cx, self.unsynced.shared.clone());
    }

    /// Renumbers the tablets. Running jobs continue.
    pub(crate) fn on_split(&mut self, cx: &EngineContext<'_>, split: Split) {
        self.tablets.on_split(split);
        self.tablets.open_direct_reads(cx, self.unsynced.shared.clone());
        self.held.on_split(cx, split);
        self.jobs.values_mut().for_each(|running| running.job.on_split(cx, &mut running.owner));
    }

    /// Returns the id and a key of each running job that has issued a [`BulkLoad`].
    pub(crate) fn bulk_loads(&self) -> impl Iterator<Item = (u64, &Bytes)> {
        let loads = self.jobs.iter().filter(|(_, running)| running.is_load);
        loads.filter_map(|(id, running)| Some((*id, running.job.keys().next()?)))
    }

    pub(crate) fn has_job(&self, id: u64) -> bool {
        self.jobs.contains_key(&id)
    }

    pub(crate) fn job_count(&self) -> usize {
        self.jobs.len()
    }

    pub(crate) fn tablet_of_job(&self, cx: &EngineContext<'_>, id: u64) -> Option<TabletId> {
        self.jobs.get(&id)?.job.keys().min().map(|key| tablet_of(cx, key))
    }

    /// Returns true if any job involves a key of the tablet.
    pub(crate) fn is_busy(&self, cx: &EngineContext<'_>, tablet: TabletId) -> bool {
        let span = tablet_span(cx, tablet);
        self.jobs.values().flat_map(|running| running.job.keys()).any(|key| span.contains(key))
    }

    /// Returns true if the stored version of any of these records may be waiting for its sync.
    pub(crate) fn has_unsynced(&self, records: &Records) -> bool {
        records.iter().any(|(key, _)| self.is_unsynced(key))
    }

    pub(super) fn is_unsynced(&self, key: &[u8]) -> bool {
        self.unsynced.contains(key)
    }

    /// Returns true if any stored record may be waiting for its sync.
    pub(crate) fn has_any_unsynced(&self) -> bool {
        !self.unsynced.is_empty()
    }

    /// Returns the runs of tombstones for a query sent in `epoch`. There are none unless this node
    /// could serve a read of them.
    pub(crate) fn find_runs(
        &mut self,
        cx: &EngineContext<'_>,
        epoch: Epoch,
        query: &RunQuery,
    ) -> Vec<Run> {
        let tablet = tablet_of(cx, &query.range.start);
        let can_serve = self.tablets.can_serve_repair(cx, tablet, epoch)
            && cx.members(tablet).read.contains(&cx.node);
        if can_serve { self.runs.find(query) } else { Vec::new() }
    }

    /// Starts to check a run of tombstones, unless the check could miss a write that is in flight.
    pub(crate) fn propose_run(&mut self, io: &mut Io<'_, '_>, proposal: RunProposal) {
        let is_writing = |running: &RunningJob| {
            !running.is_applied && running.job.keys().any(|key| proposal.run.contains(key))
        };
        if self.runs.can_check(&proposal) && !self.jobs.values().any(is_writing) {
            self.runs.check(io, proposal);
        }
    }

    /// Returns the latest dot of this node up to which all its writes are in the store.
    pub(crate) fn last_stored_dot(&self, identity: &Identity) -> Option<Dot> {
        let last = identity.last_dot()?;
        // This includes dots of earlier incarnations, which `last` would also cover.
        let first_pending = self.pending_dots.front();
        Some(first_pending.map_or(last, |dot| Dot { counter: dot.counter - 1, ..*dot }))
    }

    /// Starts a job and returns its id. If the tablet is closed, the job produces no
    /// [`FinishedJob`], and the caller must handle the failure itself.
    #[inline(always)]
    pub(crate) fn submit(
        &mut self,
        io: &mut Io<'_, '_>,
        owner: JobOwner,
        job: Job,
    ) -> Result<u64, TabletClosed> {
        if job.keys().next().is_some_and(|key| self.tablets.is_closed(tablet_of(io.cx, key))) {
            return Err(TabletClosed);
        }
        Ok(self.enqueue(io, owner, job, None))
    }

    /// Starts a job that finishes when everything stored so far is synced to disk.
    pub(crate) fn sync(&mut self, io: &mut Io<'_, '_>, owner: JobOwner) {
        self.enqueue(io, owner, Job::merge(Vec::new(), true), None);
    }

    /// Starts a job whose tablet is known to be open. It holds `charge` until it ends.
    pub(super) fn enqueue(
        &mut self,
        io: &mut Io<'_, '_>,
        owner: JobOwner,
        job: Job,
        charge: Option<Charge>,
    ) -> u64 {
        if let Job::Coordinate { write, .. } = &job {
            io.cx.count_write(write);
        }
        let id = io.next_id();
        let locks = locks_of(job.keys());
        if !matches!(job, Job::Purge { .. }) {
            self.written_record_count += locks.len() as u64;
        }
        let missing_lock_count = self.locks.acquire(id, &locks);
        let is_synced = job.is_synced();
        let running = self.jobs.insert_with(id, || RunningJob {
            owner,
            is_synced,
            job,
            locks,
            missing_lock_count,
            update: Update::default(),
            reads_heads: false,
            is_load: false,
            is_counted_as_unsynced: false,
            is_applied: false,
            write_number: WriteNumber::default(),
            charge,
        });
        self.newest_job_id = id;
        if missing_lock_count == 0 {
            running.start(
                io.cx,
                id,
                &self.heads,
                &mut self.unsynced,
                &mut self.syncs,
                &mut self.runs,
            );
        }
        id
    }

    /// Advances a job after the store has applied its changes.
    pub(crate) fn on_written(&mut self, io: &mut Io<'_, '_>, id: u64) -> Option<FinishedJob> {
        let running = self.jobs.get_mut(&id).filter(|it| it.is_synced && !it.is_applied);
        let Some(running) = running else { return self.finish(io.cx, id, None) };
        self.syncs.join(running.write_number, id, || {
            let token = io.next_id();
            io.cx.request_store(token, StoreRequest::sync());
            token
        });
        running.is_applied = true;
        self.unlock(io.cx, id);
        None
    }

    /// Ends a job whose store call has failed.
    pub(crate) fn on_store_error(
        &mut self,
        cx: &mut EngineContext<'_>,
        id: u64,
        error: StoreError,
    ) -> Progress {
        if error == StoreError::Corruption && planted(Bug::CorruptionReadAsMissing) {
            let count = self.jobs.get(&id).map_or(0, |running| running.job.sorted_keys().len());
            return self.execute(cx, id, &vec![None; count]);
        }
        (None, self.finish(cx, id, Some(error)))
    }

    /// Like [`Replica::execute`], if the job can take the shortcut of [`overwrite`]. It then fills
    /// the empty state that `prepared_of` returns for the id of its write, and returns that id.
    #[inline]
    pub(crate) fn overwrite<'a>(
        &mut self,
        cx: &mut EngineContext<'_>,
        id: u64,
        values: &[Option<Bytes>],
        prepared_of: impl FnOnce(u64) -> Option<&'a mut PreparedWrite>,
    ) -> Option<u64> {
        let running = self.jobs.get_mut(&id)?;
        let (JobOwner::Write(write_id), [stored]) = (running.owner, values) else { return None };
        let (replica, prepared) = ((&self.tablets, &mut self.heads), prepared_of(write_id)?);
        let changes = overwrite::apply(cx, replica, &running.job, stored.as_ref(), prepared)?;
        if let Some(dot) = prepared.first_dot {
            running.update.dots.push(dot);
            self.pending_dots.push_back(dot);
        }
        let call = StoreRequest::write(changes, false);
        running.write(cx, id, (call, None), &mut self.unsynced, &mut self.syncs, &mut self.runs);
        Some(write_id)
    }

    /// Applies a job to the stored `values` of its keys and writes the result.
    #[inline(never)]
    pub(crate) fn execute(
        &mut self,
        cx: &mut EngineContext<'_>,
        id: u64,
        values: &[Option<Bytes>],
    ) -> Progress {
        let Some(running) = self.jobs.get_mut(&id) else { return (None, None) };
        if let Job::StoreIf { records, is_synced, .. } | Job::Repeat { records, is_synced } =
            &running.job
        {
            let replica = (&self.tablets, &mut self.heads);
            if let ([record], [stored]) = (&records[..], values)
                && let Some(changes) = overwrite::repeat(cx, replica, record, stored.as_ref())
            {
                let call = StoreRequest::write(changes, false);
                running.write(
                    cx,
                    id,
                    (call, None),
                    &mut self.unsynced,
                    &mut self.syncs,
                    &mut self.runs,
                );
                return (None, None);
            }
            let (encoded, is_synced) = (records.clone(), *is_synced);
            let Some(records) = records::decode(&encoded) else {
                return (None, self.finish(cx, id, Some(StoreError::Failed)));
            };
            running.job = Merge { records, encoded, is_synced, ..Merge::default() }.into();
        }
        if let Job::Coordinate { write, .. } = &running.job
            && write.entries.iter().any(|entry| entry.seen.is_some())
        {
            let bytes = values.iter().flatten().map(Bytes::len).sum();
            let charge = running.charge.get_or_insert_with(|| cx.budgets.records.empty_charge());
            if !charge.try_grow_to(bytes) {
                return (None, self.reject(cx, id, OVERLOADED));
            }
        }
        let (keys, update) = (running.job.sorted_keys(), &mut running.update);
        let mut old_records: SmallVec<[OldRecord<'_>; 1]> = SmallVec::new();
        update.records.reserve_exact(values.len());
        for (key, stored) in keys.iter().zip(values) {
            update.records.push((key.clone(), Record::default()));
            let Some((_, record)) = update.records.last_mut() else { continue };
            let undecoded = stored.as_ref().filter(|it| record.decode_stored_in_place(it).is_err());
            let Some(start) = undecoded else {
                old_records.push(OldRecord::new(key, record, stored.as_ref()));
                continue;
            };
            if !running.reads_heads {
                update.records.clear();
                return (None, self.finish(cx, id, Some(StoreError::Corruption)));
            }
            let Some(head) = Record::decode_head(start) else {
                return self.read_whole_records(cx, id);
            };
            old_records.push(OldRecord::from_head(key, &head, start));
            *record = head;
        }
        if let Err(error) = update.apply(cx, &mut self.tablets, &running.job) {
            return (None, self.reject(cx, id, error));
        }
        if old_records.iter().any(|old| old.head.is_some()) {
            let mut pairs = old_records.iter().zip(&update.records);
            if pairs.any(|(old, (_, new))| needs_values(running.owner, &running.job, old, new)) {
                return self.read_whole_records(cx, id);
            }
            self.heads.hit_count += 1;
        }
        let write_id = if let JobOwner::Write(id) = running.owner { Some(id) } else { None };
        let (changes, prepared) =
            update.finish(cx, (&self.tablets, &self.heads), &running.job, &old_records, write_id);
        self.pending_dots.extend(&update.dots);
        let is_unchanged = changes.is_empty();
        if is_unchanged && !running.is_synced {
            return (prepared, self.finish(cx, id, None));
        }
        // Without changes, this call is already the sync.
        let call = match running.owner {
            JobOwner::DiskProbe(_)
            | JobOwner::Peer(Sender { is_blind: true, tablet: None, .. }) => {
                StoreRequest::probe_disk(0)
            }
            _ if is_unchanged => StoreRequest::write(changes, true),
            _ => write_request(cx, running.owner, &keys, values, changes),
        };
        running.is_load = matches!(call, StoreRequest::BulkLoad(_));
        running.write(
            cx,
            id,
            (call, Some((&keys, values))),
            &mut self.unsynced,
            &mut self.syncs,
            &mut self.runs,
        );
        if is_unchanged {
            running.is_applied = true;
            self.unlock(cx, id);
        }
        (prepared, None)
    }

    /// Restarts a job for which the heads of its records were not enough. It keeps its locks.
    fn read_whole_records(&mut self, cx: &mut EngineContext<'_>, id: u64) -> Progress {
        if let Some(running) = self.jobs.get_mut(&id) {
            if let Job::Coordinate { is_group: true, .. } = running.job {
                // The size of a group does not limit the size of the values that it would load.
                let detail = "the group needs large stored values; send its writes one by one";
                return (None, self.reject(cx, id, RequestError::invalid(detail)));
            }
            (running.update, running.reads_heads) = (Update::default(), false);
            self.heads.miss_count += 1;
            cx.request_store(
                id,
                StoreRequest::read(ColumnFamily::Records(cx.id), running.job.sorted_keys()),
            );
        }
        (None, None)
    }

    /// Ends a job that has written nothing.
    fn reject(
        &mut self,
        cx: &mut EngineContext<'_>,
        id: u64,
        error: RequestError,
    ) -> Option<FinishedJob> {
        self.unlock(cx, id);
        let owner = self.jobs.remove(&id)?.owner;
        Some(FinishedJob { id, owner, result: JobResult::Rejected(error) })
    }

    /// Ends a job whose last store call has succeeded, or has failed with `error`.
    pub(crate) fn finish(
        &mut self,
        cx: &mut EngineContext<'_>,
        id: u64,
        error: Option<StoreError>,
    ) -> Option<FinishedJob> {
        let mut running = self.jobs.get_mut(&id)?;
        if !running.is_applied {
            self.unlock(cx, id);
            running = self.jobs.get_mut(&id)?;
        }
        if running.is_counted_as_unsynced && running.is_applied && error.is_some() {
            self.unsynced.on_sync_failed(&running.locks, self.newest_job_id);
        } else if running.is_counted_as_unsynced {
            self.unsynced.remove(&running.locks);
        }
        if running.is_applied && error.is_none() {
            self.unsynced.on_synced(id);
        }
        let Update { records, dots, is_superseded } = &mut running.update;
        let status = StoreStatus::of(error, running.is_synced, *is_superseded);
        if error.is_some() && !dots.is_empty() {
            // See invariant 2.
            cx.identity.end();
        }
        for dot in &*dots {
            // Jobs usually finish in order.
            if self.pending_dots.front() == Some(dot) {
                self.pending_dots.pop_front();
            } else if let Ok(index) = self.pending_dots.binary_search(dot) {
                self.pending_dots.remove(index);
            }
        }
        let (owner, records) = (running.owner, std::mem::take(records));
        self.jobs.discard(&id);
        Some(FinishedJob { id, owner, result: JobResult::Executed { status, records } })
    }

    /// Releases the locks of a job, and starts the jobs that then hold all of theirs.
    fn unlock(&mut self, cx: &mut EngineContext<'_>, id: u64) {
        let Some(running) = self.jobs.get(&id) else { return };
        let mut next_ids = Vec::new();
        for lock in &running.locks {
            next_ids.extend(self.locks.release(*lock));
        }
        for next_id in next_ids {
            let Some(waiting) = self.jobs.get_mut(&next_id) else { continue };
            waiting.missing_lock_count -= 1;
            if waiting.missing_lock_count == 0 {
                waiting.start(
                    cx,
                    next_id,
                    &self.heads,
                    &mut self.unsynced,
                    &mut self.syncs,
                    &mut self.runs,
                );
            }
        }
    }
}

/// Returns the request that stores the `changes` of a job. `values` were stored under its `keys`.
///
/// Many new records make a load, unless they are a batch in one partition, which must stay fast.
fn write_request(
    cx: &EngineContext<'_>,
    owner: JobOwner,
    keys: &[Bytes],
    values: &[Option<Bytes>],
    changes: Vec<Change>,
) -> StoreRequest {
    let records = changes.iter().filter_map(|change| match change {
        Change::Put(ColumnFamily::Records(_), key, value) => Some((key, value)),
        _ => None,
    });
    let sizes = records.clone().map(|(key, value)| key.len() + value.len());
    let mut stored = keys.iter().zip(values);
    let is_load = matches!(keys, [first, .., last] if token_of(first) != token_of(last))
        && cx.budgets.bulk_loads.is_worthwhile(sizes, matches!(owner, JobOwner::CopyPage(_)))
        && records.clone().all(|(key, _)| stored.any(|it| it.1.is_none() && it.0 == key));
    match if is_load { BulkLoad::from_changes(cx.id, changes) } else { Err(changes) } {
        Ok(load) => StoreRequest::BulkLoad(Arc::new(load)),
        Err(changes) => StoreRequest::write(changes, false),
    }
}

impl RunningJob {
    /// Issues the first store call of a job that holds all its locks.
    fn start(
        &mut self,
        cx: &mut EngineContext<'_>,
        id: u64,
        heads: &RecordHeads,
        unsynced: &mut UnsyncedKeys,
        syncs: &mut SharedSyncs<u64>,
        runs: &mut TombstoneRuns,
    ) {
        let keys = self.job.sorted_keys();
        let Job::StoreIf { records, transitions, .. } = &self.job else {
            self.reads_heads = heads.min_bytes.is_some();
            let limit = if self.reads_heads { ReadLimit::Heads } else { ReadLimit::None };
            let read = StoreRequest::Read(ColumnFamily::Records(cx.id), keys, limit);
            return cx.request_store(id, read);
        };
        self.reads_heads = true;
        let call = fast_path::conditional_write(cx, keys, records, transitions);
        self.write(cx, id, (call, None), unsynced, syncs, runs);
    }

    /// Issues a write. Its keys first count as unsynced, because it is visible before its sync.
    #[inline(always)]
    fn write(
        &mut self,
        cx: &mut EngineContext<'_>,
        id: u64,
        (call, old): (StoreRequest, Option<OldRecords<'_>>),
        unsynced: &mut UnsyncedKeys,
        syncs: &mut SharedSyncs<u64>,
        runs: &mut TombstoneRuns,
    ) {
        if self.is_synced && !self.is_counted_as_unsynced {
            self.is_counted_as_unsynced = true;
            unsynced.add(&self.locks);
        }
        runs.on_write(&call, old);
        cx.request_store(id, call);
        self.write_number = syncs.count_write();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::NodeId;
    use crate::version::Incarnation;

    #[test]
    fn pending_dots_of_an_earlier_incarnation_are_not_reported_as_stored() {
        // Otherwise a watermark could cover a write that the store then rejects.
        let node = NodeId(1);
        let (mut identity, mut replica) = (Identity::default(), Replica::default());
        identity.begin(Incarnation { node, birth: 1 });
        let dots: Vec<Dot> = (0..3).filter_map(|_| identity.next_dot()).collect();
        replica.pending_dots.push_back(dots[1]);
        identity.end();
        identity.begin(Incarnation { node, birth: 2 });
        assert_eq!(replica.last_stored_dot(&identity), Some(dots[0]));
        replica.pending_dots.clear();
        assert_eq!(replica.last_stored_dot(&identity), identity.last_dot());
    }
}
