//! The replica's side: what changes the records that this node stores.
//!
//! A change reads the records of its keys, computes new ones, and writes these together with what
//! follows from them (the leaf's sum, the grave) in one batch. Between reading and writing nobody
//! else may change the same keys, so each job locks them. A job gets all its locks at once, in the
//! order of arrival, so two jobs never wait for each other. It gives them back when the store has
//! made the change, and does not keep them until that is on the device: what comes next in the log
//! is there no sooner, and a key that everybody writes would be written once for each sync. Whoever
//! reads the key at a level that promises something waits for that ([`Replica::is_unsynced`]).
//!
//! Invariants:
//! 1. The sum of a leaf is that of the version hashes of its records, always: both change in one
//!    write.
//! 2. A dot leaves this node (in a message or an answer) only after the record under which it was
//!    made has been given to the store. If that write fails, the node's life ends
//!    ([`Identity::end`](crate::engine::Identity::end)): the dot may be known elsewhere and not
//!    here, and the next one of that life would claim to have seen it.

use super::OVER_BUDGET;
use super::direct::Unsynced;
use super::following::{add, bury, follow, follows, steps};
use super::message::{Joined, Records, Steps};
use super::work::{Concern, Done, Ended, Named, Work};
use super::writing::{age_ms, clock_refusal};
use crate::base::budget::Charge;
use crate::base::id_map::IdMap;
use crate::base::ids::TabletId;
use crate::base::planted::{Bug, planted};
use crate::base::time::Timestamp;
use crate::engine::{EngineContext, Identity, RequestError, VALUE_BYTES_MAX, Write};
use crate::store::{Call, Change, Keys, Reply, Span, StoreError, Table};
use crate::version::{
    CausalContext, Conflict, Dot, Put, Record, SIBLING_COUNT_MAX, Sibling, Watermark,
};
use bytes::Bytes;
use smallvec::SmallVec;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use xxhash_rust::xxh3::xxh3_64;

/// Records by stored key.
pub(super) type Keyed = Vec<(Bytes, Record)>;

/// The engine's name for a job.
pub(super) type JobId = u64;

#[derive(Debug)]
struct Job {
    concern: Concern,
    work: Work,
    /// Rising, each once.
    keys: Keys,
    /// Hashes of the keys, each once. Keys that share one wait for each other without need, and
    /// that is all.
    locks: SmallVec<[u64; 1]>,
    /// Locks that others hold. Once the change is made it holds none itself.
    missing: usize,
    /// Filled by reading, changed by the work.
    records: Vec<(Bytes, Record)>,
    /// Is not known to the store yet.
    dots: SmallVec<[Dot; 1]>,
    is_superseded: bool,
    is_synced: bool,
    /// Its locks are counted as unsynced.
    is_counted: bool,
    /// The store has made the change; what is left is to sync it.
    is_made: bool,
    /// For stored records that a coordinated write has read and may keep as siblings.
    charge: Option<Charge>,
}

/// What is to be known of a record as it was before a job has changed it.
pub(super) struct Old<'a> {
    /// As it is stored; `None` if it is not.
    pub(super) stored: Option<&'a Bytes>,
    pub(super) mark: Mark,
    /// It has one value, and no second try has had a part in it.
    pub(super) is_plain: bool,
}

/// What the Merkle trees and the graves know of a record.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Mark {
    /// What it adds to its leaf.
    pub(super) hash: u64,
    pub(super) is_grave: bool,
}

impl Mark {
    pub(super) fn of(key: &[u8], record: &Record) -> Mark {
        Mark { hash: hash(key, record), is_grave: is_grave(record) }
    }
}

#[derive(Debug, Default)]
pub(super) struct Replica {
    jobs: IdMap<Job>,
    /// Locks that a job has, each with the jobs that want it next.
    locks: IdMap<VecDeque<JobId>>,
    /// Locks of jobs whose changes were given to the store and are not synced, with how many there
    /// are.
    unsynced: IdMap<u32>,
    /// The same for threads that read beside the node.
    pub(super) unsynced_counts: Unsynced,
    /// Those of them whose sync has failed, and the last job that had begun by then: the next sync
    /// that goes well is for them, too.
    unkept: Vec<(JobId, u64)>,
    last_job: JobId,
    /// By the number of their tablet: looked at for each record.
    pub(super) floors: IdMap<Watermark>,
    /// Dots of jobs that the store does not have yet, rising as they were given out.
    unsettled: VecDeque<Dot>,
    /// Writes of nodes that are no members any more, as far as graves have them: what keeps these
    /// from being forgotten.
    pub(super) foreign: BTreeMap<TabletId, Watermark>,
}

impl Replica {
    /// The tablet that a job is about.
    pub(super) fn tablet(&self, scope: &EngineContext<'_>, id: JobId) -> Option<TabletId> {
        self.jobs.get(&id)?.keys.first().map(|key| tablet_of(scope, key))
    }

    /// True if any record of the span is in work.
    pub(super) fn is_busy(&self, span: &Span) -> bool {
        self.jobs.values().flat_map(|job| &job.keys).any(|key| span.contains(key))
    }

    /// Jobs that are not done.
    pub(super) fn job_count(&self) -> usize {
        self.jobs.len()
    }

    /// The last own dot before which everything is in the store.
    pub(super) fn last_settled(&self, identity: &Identity) -> Option<Dot> {
        let last = identity.last_dot()?;
        // Also of an earlier life, which the last dot of this one stands for too.
        let first = self.unsettled.front();
        Some(first.map_or(last, |dot| Dot { counter: dot.counter - 1, ..*dot }))
    }

    /// Takes a job, and asks the store under `id`.
    pub(super) fn begin(
        &mut self,
        scope: &mut EngineContext<'_>,
        id: JobId,
        concern: Concern,
        work: Work,
    ) {
        let mut keys: Keys = match &work {
            Work::Coordinate { write, .. } => {
                write.entries.iter().map(|entry| entry.key.stored().clone()).collect()
            }
            Work::Join { records, .. } => records.iter().map(|(key, _)| key.clone()).collect(),
            Work::Follow { records, .. } => records.iter().map(|(key, _)| key.clone()).collect(),
            Work::Forget { keys, .. } => keys.iter().cloned().collect(),
        };
        if keys.len() > 1 {
            keys.sort_unstable();
            keys.dedup();
        }
        let mut locks: SmallVec<[u64; 1]> = keys.iter().map(|key| lock(key)).collect();
        if locks.len() > 1 {
            locks.sort_unstable();
            locks.dedup();
        }
        let mut missing = 0;
        for lock in &locks {
            match self.locks.entry(*lock) {
                Entry::Vacant(lock) => drop(lock.insert(VecDeque::new())),
                Entry::Occupied(mut lock) => {
                    missing += 1;
                    lock.get_mut().push_back(id);
                }
            }
        }
        let is_synced = match &work {
            Work::Coordinate { write, .. } => write.is_synced,
            Work::Join { is_synced, .. } | Work::Follow { is_synced, .. } => *is_synced,
            Work::Forget { .. } => false,
        };
        let (records, dots, is_superseded) = (Vec::new(), SmallVec::new(), false);
        let (is_counted, is_made) = (false, false);
        let job = Job {
            concern,
            work,
            keys,
            locks,
            missing,
            records,
            dots,
            is_superseded,
            is_synced,
            is_counted,
            is_made,
            charge: None,
        };
        self.last_job = id;
        self.jobs.insert(id, job);
        if missing == 0 {
            self.ask(scope, id);
        }
    }

    /// A job has all its locks: the store is asked for its records, or to take a step at once.
    fn ask(&mut self, scope: &mut EngineContext<'_>, id: JobId) {
        let Some(job) = self.jobs.get(&id) else { return };
        let keys = job.keys.clone();
        let Work::Follow { records, steps, .. } = &job.work else {
            return scope.store(id, Call::Read(Table::Records(scope.id), keys));
        };
        let call = follow(scope, keys, records, steps);
        self.count(id);
        scope.store(id, call);
    }

    /// The store has answered a job. What came of it: a coordinated write is named first and done
    /// later, or both at once if it changes nothing.
    pub(super) fn stored(
        &mut self,
        scope: &mut EngineContext<'_>,
        id: JobId,
        reply: Result<Reply, StoreError>,
    ) -> (Option<Named>, Option<Ended>) {
        match reply {
            Ok(Reply::Values(values)) => self.run(scope, id, &values),
            Ok(Reply::Written) => {
                let unsynced = self.jobs.get(&id).filter(|job| job.is_synced && !job.is_made);
                if unsynced.is_none() {
                    return (None, self.finish(scope, id, None));
                }
                scope.store(id, Call::Write { changes: Vec::new(), is_synced: true });
                self.made(scope, id);
                (None, None)
            }
            Ok(Reply::Page { .. }) => unreachable!("a job does not scan"),
            Err(StoreError::Damaged) if planted(Bug::CorruptionReadAsMissing) => {
                let count = self.jobs.get(&id).map_or(0, |job| job.keys.len());
                self.run(scope, id, &vec![None; count])
            }
            Err(error) => (None, self.finish(scope, id, Some(error))),
        }
    }

    fn run(
        &mut self,
        scope: &mut EngineContext<'_>,
        id: JobId,
        values: &[Option<Bytes>],
    ) -> (Option<Named>, Option<Ended>) {
        let Some(job) = self.jobs.get_mut(&id) else { return (None, None) };
        if let Work::Follow { records, is_synced, .. } = &job.work {
            // The store holds something else, or had to read it from the device.
            let (encoded, is_synced) = (records.clone(), *is_synced);
            let decode =
                |(key, record): &(Bytes, Bytes)| Some((key.clone(), Record::decode(record).ok()?));
            let Some(records) = encoded.iter().map(decode).collect() else {
                return (None, self.finish(scope, id, Some(StoreError::Failed)));
            };
            job.work = Work::Join { records, encoded, floor: Watermark::NONE, is_synced };
        }
        if let Work::Coordinate { write, .. } = &job.work
            && write.entries.iter().any(|entry| entry.seen.is_some())
        {
            let bytes = values.iter().flatten().map(Bytes::len).sum();
            job.charge = scope.budgets.records.try_charge(bytes);
            if job.charge.is_none() {
                let job = self.release(scope, id);
                return (None, job.map(|job| (job.concern, Done::Refused(OVER_BUDGET))));
            }
        }
        let mut old: SmallVec<[Old<'_>; 1]> = SmallVec::new();
        job.records.reserve_exact(values.len());
        for (key, value) in job.keys.iter().zip(values) {
            job.records.push((key.clone(), Record::default()));
            let Some((_, record)) = job.records.last_mut() else { continue };
            let stored = value.as_ref();
            if stored.is_some_and(|stored| record.decode_in_place(stored).is_err()) {
                job.records.clear();
                return (None, self.finish(scope, id, Some(StoreError::Damaged)));
            }
            let is_plain = matches!(record.siblings(), [only] if !only.is_again)
                && !record.has_unresolved_retries();
            old.push(Old { stored, mark: Mark::of(key, record), is_plain });
        }
        if let Err(refusal) = change(&mut self.floors, &mut self.foreign, scope, job) {
            let job = self.release(scope, id);
            return (None, job.map(|job| (job.concern, Done::Refused(refusal))));
        }
        let marks = job.records.iter().map(|(key, record)| Mark::of(key, record));
        let marks: SmallVec<[Mark; 1]> = marks.collect();
        let (changes, named) = match (&job.work, &job.concern) {
            (Work::Coordinate { write, learnt, .. }, Concern::Write(write_id)) => {
                let encode = |(key, record): &(Bytes, Record)| {
                    (key.clone(), scope.bytes(|bytes| record.encode_to(bytes)))
                };
                let records: Records = job.records.iter().map(encode).collect();
                let changes = changes(&self.floors, scope, job, &old, &marks, &records);
                // Others are to look for themselves if a first try may have reached them, or if
                // this one has learnt something.
                let is_new = learnt.is_empty() && write.age_ms.is_none();
                let steps =
                    if is_new { steps(&job.records, &old, &marks, &records) } else { Steps::new() };
                debug_assert!(follows(scope, &old, &records, &steps));
                let seen = |entry: &crate::engine::Entry| {
                    let record = find(&job.records, entry.key.stored());
                    record.map_or(CausalContext::EMPTY, |at| {
                        let record = &job.records[at].1;
                        record.causal_context_for_writer(write.operation, || entry.seen.clone())
                    })
                };
                let seen = write.entries.iter().map(seen).collect();
                let latest = job.records.iter().filter_map(|(_, record)| record.latest());
                let time = latest.map(|it| it.time).max().unwrap_or_default();
                let (id, dot) = (*write_id, job.dots.first().copied());
                (changes, Some(Named { id, records, steps, seen, time, dot }))
            }
            _ => (changes(&self.floors, scope, job, &old, &marks, &Records::new()), None),
        };
        self.unsettled.extend(&job.dots);
        if changes.is_empty() && !job.is_synced {
            return (named, self.finish(scope, id, None));
        }
        // With nothing to change it is made already.
        let is_made = changes.is_empty();
        self.count(id);
        scope.store(id, Call::Write { changes, is_synced: is_made });
        if is_made {
            self.made(scope, id);
        }
        (named, None)
    }

    /// The store has the changes of a job that is to be synced: others may go on with its keys.
    fn made(&mut self, scope: &mut EngineContext<'_>, id: JobId) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        job.is_made = true;
        let locks = job.locks.clone();
        self.unlock(scope, &locks);
    }

    /// The store is given the changes of a job. If that is to be synced, what it shows from now on
    /// may not be on the device.
    fn count(&mut self, id: JobId) {
        let job = self.jobs.get_mut(&id).filter(|job| job.is_synced && !job.is_counted);
        let Some(job) = job else { return };
        job.is_counted = true;
        for lock in &job.locks {
            *self.unsynced.entry(*lock).or_default() += 1;
            self.unsynced_counts.add(*lock);
        }
    }

    fn uncount(&mut self, lock: u64) {
        if let Entry::Occupied(mut count) = self.unsynced.entry(lock) {
            self.unsynced_counts.remove(lock);
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    /// True if what is stored under the key may be on its way to the device.
    pub(super) fn is_unsynced(&self, key: &[u8]) -> bool {
        !self.unsynced.is_empty() && self.unsynced.contains_key(&lock(key))
    }

    fn finish(
        &mut self,
        scope: &mut EngineContext<'_>,
        id: JobId,
        error: Option<StoreError>,
    ) -> Option<Ended> {
        let job = self.release(scope, id)?;
        if job.is_counted && error.is_some() && job.is_made {
            let last = self.last_job;
            self.unkept.extend(job.locks.iter().map(|lock| (last, *lock)));
        } else if job.is_counted {
            job.locks.iter().for_each(|lock| self.uncount(*lock));
        }
        if job.is_made && error.is_none() && !self.unkept.is_empty() {
            let kept: Vec<_> = self.unkept.extract_if(.., |(last, _)| *last < id).collect();
            kept.into_iter().for_each(|(_, lock)| self.uncount(lock));
        }
        let joined = match error {
            None => Joined::Yes { is_synced: job.is_synced, is_superseded: job.is_superseded },
            Some(StoreError::NoSpace) => Joined::NoSpace,
            Some(StoreError::Damaged | StoreError::Failed) => Joined::Failed,
        };
        if error.is_some() && !job.dots.is_empty() {
            scope.identity.end();
        }
        for dot in &job.dots {
            // Mostly the first ones come back first.
            match self.unsettled.front() == Some(dot) {
                true => drop(self.unsettled.pop_front()),
                false => {
                    let at = self.unsettled.binary_search(dot);
                    at.ok().and_then(|at| self.unsettled.remove(at));
                }
            }
        }
        Some((job.concern, Done::Stored { joined, records: job.records }))
    }

    /// Ends a job.
    fn release(&mut self, scope: &mut EngineContext<'_>, id: JobId) -> Option<Job> {
        let job = self.jobs.remove(&id)?;
        if !job.is_made {
            self.unlock(scope, &job.locks);
        }
        Some(job)
    }

    /// Gives locks to those who wait for them.
    fn unlock(&mut self, scope: &mut EngineContext<'_>, locks: &[u64]) {
        for lock in locks {
            let Some(queue) = self.locks.get_mut(lock) else { continue };
            let Some(next) = queue.pop_front() else {
                self.locks.remove(lock);
                continue;
            };
            if let Some(next_job) = self.jobs.get_mut(&next) {
                next_job.missing -= 1;
                if next_job.missing == 0 {
                    self.ask(scope, next);
                }
            }
        }
    }
}

/// Changes the records of a job.
fn change(
    floors: &mut IdMap<Watermark>,
    foreign: &mut BTreeMap<TabletId, Watermark>,
    scope: &mut EngineContext<'_>,
    job: &mut Job,
) -> Result<(), RequestError> {
    let conflict = scope.keyspace().settings().conflict;
    let none = Watermark::NONE;
    match &job.work {
        Work::Coordinate { write, learnt, began_us, until_us } => {
            if *until_us < scope.now.steady_us && !planted(Bug::RetryNotDeduplicated) {
                return Err(RequestError::TimedOut { heard: 0 });
            }
            // All keys of a write are of one partition.
            let tablet = job.keys.first().map(|key| tablet_of(scope, key));
            let floor = tablet.and_then(|tablet| floors.get(&tablet.0.into())).unwrap_or(&none);
            for (key, record) in learnt {
                if let Some(at) = find(&job.records, key) {
                    job.records[at].1.merge(record, conflict, floor, &none);
                }
            }
            coordinate(scope, write, *began_us, &mut job.records, &mut job.dots, floor)?;
        }
        Work::Join { records, floor, .. } => {
            for (key, record) in records {
                let Some(at) = find(&job.records, key) else { continue };
                let own = &mut job.records[at].1;
                let tablet = tablet_of(scope, key);
                let own_floor = floors.get(&tablet.0.into()).unwrap_or(&none);
                own.merge(record, conflict, own_floor, floor);
                let latest = record.latest().map(|sibling| sibling.dot);
                let is_there = |dot| own.siblings().iter().any(|sibling| sibling.dot == dot);
                job.is_superseded |= conflict == Conflict::LastWriterWins
                    && latest.is_some_and(|dot| !is_there(dot));
            }
        }
        Work::Follow { .. } => unreachable!("it is followed, or made a join"),
        Work::Forget { expired_before_ms, settles_names, .. } => {
            for (key, record) in &mut job.records {
                let tablet = tablet_of(scope, key);
                let floor = floors.entry(tablet.0.into()).or_default();
                if *settles_names {
                    record.resolve_retries(floor);
                }
                if record.can_be_purged(floor, *expired_before_ms) {
                    let times = record.siblings().iter().map(|sibling| sibling.time);
                    floor.time = times.max().unwrap_or_default().max(floor.time);
                    *record = Record::default();
                } else {
                    let foreign = foreign.entry(tablet).or_default();
                    let members = scope.members(tablet);
                    let dots = record.context().last_dots();
                    dots.filter(|dot| !members.contains(dot.incarnation.node))
                        .for_each(|dot| foreign.raise(dot));
                }
            }
        }
    }
    Ok(())
}

/// What the store is to change so that it holds the records of the job, which have these marks,
/// instead of the old ones. `encoded` are these records if somebody has encoded them.
fn changes(
    floors: &IdMap<Watermark>,
    scope: &mut EngineContext<'_>,
    job: &Job,
    old: &[Old<'_>],
    marks: &[Mark],
    encoded: &Records,
) -> Vec<Change> {
    let records = Table::Records(scope.id);
    let none = Watermark::NONE;
    let mut changes = Vec::with_capacity(2 * old.len());
    for (at, (old, (key, new))) in old.iter().zip(&job.records).enumerate() {
        let tablet = tablet_of(scope, key);
        let floor = floors.get(&tablet.0.into()).unwrap_or(&none);
        // What an old message brings of a key that was forgotten is forgotten at once.
        let is_old_news = old.stored.is_none() && new.can_be_purged(floor, 0);
        let stays = !new.is_empty() && !is_old_news;
        let encoded = stays.then(|| match (&job.work, encoded.get(at)) {
            (_, Some((_, encoded))) => encoded.clone(),
            // Mostly all that was here is replaced by what has come.
            (Work::Join { records, encoded, .. }, _)
                if !encoded.is_empty()
                    && records.get(at).is_some_and(|it| it.0 == *key && it.1 == *new) =>
            {
                encoded[at].1.clone()
            }
            _ => scope.bytes(|bytes| new.encode_to(bytes)),
        });
        // Equal records have equal bytes.
        if encoded.as_ref() == old.stored && (stays || new.is_empty()) {
            continue;
        }
        let (before, after) = (old.mark, if stays { marks[at] } else { Mark::default() });
        if let Some(encoded) = encoded {
            changes.push(Change::Put(records, key.clone(), encoded));
        } else if old.stored.is_some() {
            changes.push(Change::Delete(records, key.clone()));
        }
        let is_heard =
            !(planted(Bug::MerkleUpdateSkipped) && matches!(job.work, Work::Join { .. }));
        if before.hash != after.hash && is_heard {
            changes.push(add(scope, key, after.hash.wrapping_sub(before.hash)));
        }
        changes.extend(bury(scope, key, before.is_grave, after.is_grave));
        if matches!(job.work, Work::Forget { .. }) && !stays {
            changes.push(super::saved::floor(scope.id, tablet, floor));
        }
    }
    changes
}

/// Gives the entries of a write their dots, unless they had them before.
fn coordinate(
    scope: &mut EngineContext<'_>,
    write: &Write,
    began_us: u64,
    records: &mut [(Bytes, Record)],
    dots: &mut SmallVec<[Dot; 1]>,
    floor: &Watermark,
) -> Result<(), RequestError> {
    let conflict = scope.keyspace().settings().conflict;
    let known = |records: &[(Bytes, Record)]| {
        records.iter().all(|(_, record)| record.find_operation(write.operation).is_some())
            && !planted(Bug::RetryNotDeduplicated)
    };
    if known(records) {
        if write.age_ms.is_some() {
            records.iter_mut().for_each(|(_, record)| record.mark_retried(write.operation));
        }
        return Ok(());
    }
    let retry_ms = scope.keyspace().settings().retry_ms;
    if write.age_ms.is_some() {
        let now_us = scope.now.steady_us;
        let age_ms = age_ms(write.age_ms, began_us, now_us);
        let mut before = scope.moments.assigned_before(now_us, u64::from(age_ms) * 1000);
        // What is under it was named longer ago than anybody tries again.
        before.merge(floor);
        // Should this one be refused, a later try may know more.
        let dots = records.iter().flat_map(|(_, record)| record.context().last_dots());
        dots.for_each(|dot| scope.moments.record(now_us, dot));
        let may_have_gone = |(_, record): &(Bytes, Record)| {
            record.may_have_evicted(&before) || record.is_at_retry_limit()
        };
        if age_ms > retry_ms || records.iter().any(may_have_gone) {
            return Err(RequestError::Forgotten);
        }
    }
    // Looked at again: reading may have taken some time.
    if let Some(refusal) = clock_refusal(scope).filter(|_| write.taken.is_none()) {
        return Err(refusal);
    }
    for entry in &write.entries {
        let Some(at) = find(records, entry.key.stored()) else { continue };
        let record = &mut records[at].1;
        let is_known =
            record.find_operation(write.operation).is_some() && !planted(Bug::RetryNotDeduplicated);
        if write.age_ms.is_some() && is_known {
            // Of its records not all have come here.
            record.mark_retried(write.operation);
            continue;
        }
        let Some(dot) = scope.identity.next_dot() else {
            return Err(RequestError::Overloaded { retry_after_ms: 100 });
        };
        dots.push(dot);
        if entry.seen.as_ref().is_some_and(|seen| seen.context.covers(dot)) {
            return Err(RequestError::invalid(
                "a context that no answer has had: it knows writes to come",
            ));
        }
        if record.context().covers(dot) {
            // Somebody has passed back such a context elsewhere. Under this name the write would be
            // taken for one that was replaced; in the next life it has another.
            scope.identity.end();
            return Err(RequestError::Overloaded { retry_after_ms: 50 });
        }
        let latest = record.latest().map_or(Timestamp(0), |sibling| sibling.time);
        let next = latest.max(floor.time).next();
        let time = write.taken.unwrap_or_else(|| scope.time_after(write.after).max(next));
        let operation = write.operation;
        let (expires, value) = (entry.expires, entry.value.clone());
        let is_again = write.age_ms.is_some();
        let sibling = Sibling { dot, time, operation, is_again, expires, value };
        record.put(Put { sibling, seen: entry.seen.clone() }, conflict);
        // By bytes too: what several replicas took without knowing of each other has to fit one
        // value of the store.
        let siblings = record.siblings();
        let bytes =
            siblings.iter().filter_map(|it| it.value.as_ref()).map(Bytes::len).sum::<usize>();
        if siblings.len() > SIBLING_COUNT_MAX || siblings.len() > 1 && bytes > VALUE_BYTES_MAX {
            let count = siblings.len() as u32 - 1;
            return Err(RequestError::TooManySiblings { count });
        }
    }
    Ok(())
}

/// What a job locks for a key.
pub(super) fn lock(key: &[u8]) -> u64 {
    xxh3_64(key)
}

/// Where the record of a key is.
fn find(records: &[(Bytes, Record)], key: &Bytes) -> Option<usize> {
    records.binary_search_by(|entry| entry.0.cmp(key)).ok()
}

pub(super) fn tablet_of(scope: &EngineContext<'_>, key: &[u8]) -> TabletId {
    scope.keyspace().tablet_of(crate::store::token_of(key))
}

/// What a record adds to its leaf.
pub(super) fn hash(key: &[u8], record: &Record) -> u64 {
    if record.is_empty() { 0 } else { record.version_hash(key) }
}

/// True if the record, or some of what it remembers, may be forgotten one day without another
/// write.
fn is_grave(record: &Record) -> bool {
    !record.is_empty()
        && (record.has_unresolved_retries()
            || record.siblings().iter().all(|it| it.value.is_none() || it.expires.is_some()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::NodeId;
    use crate::version::Incarnation;

    #[test]
    fn what_an_earlier_life_has_under_way_is_not_settled() {
        // Guards: a floor that covers a write which the store then does not take.
        let node = NodeId(1);
        let (mut identity, mut replica) = (Identity::default(), Replica::default());
        identity.begin(Incarnation { node, birth: 1 });
        let dots: Vec<Dot> = (0..3).filter_map(|_| identity.next_dot()).collect();
        replica.unsettled.push_back(dots[1]);
        identity.end();
        identity.begin(Incarnation { node, birth: 2 });
        assert_eq!(replica.last_settled(&identity), Some(dots[0]));
        replica.unsettled.clear();
        assert_eq!(replica.last_settled(&identity), identity.last_dot());
    }
}
