//! Computes the new records of a job, and the store changes that persist them. Does no I/O.
//!
//! A record holds one or more siblings (concurrent values), each identified by a [`Dot`]. A write
//! replaces the siblings that its causal context (`Entry::seen`) covers. The [`Watermark`] of a
//! tablet (a token range) covers the writes that all its replicas have received.

use super::fast_path;
use super::heads::RecordHeads;
use super::job::{Job, Merge, PreparedWrite};
use super::summary::{OldRecord, RecordSummary, digest_change, tombstone_change};
use super::tablets::TabletStates;
use crate::base::planted::{Bug, planted};
use crate::base::time::Timestamp;
use crate::protocol::EngineContext;
use crate::quorum::limits::OVERLOADED;
use crate::quorum::message::{Records, Transitions};
use crate::quorum::records::{DecodedRecords, index_of_key, index_of_key_at, tablet_of};
use crate::quorum::system_keys;
use crate::quorum::timing::{age_ms, clock_error};
use crate::request::{Entry, RequestError, VALUE_BYTES_MAX, Write};
use crate::storage::{Change, ColumnFamily};
use crate::version::{
    Actor, CausalContext, Conflict, Dot, Put, Record, SIBLING_COUNT_MAX, Sibling, Watermark,
};
use bytes::Bytes;
use smallvec::SmallVec;

/// The records that a job is changing.
#[derive(Debug, Default)]
pub(super) struct Update {
    /// In key order. Read from the store, then modified in place.
    pub(super) records: DecodedRecords,
    /// The dots that the job assigned, under [`Actor::Strict`] so that they are in order.
    pub(super) dots: SmallVec<[Dot; 1]>,
    /// A merged value lost to a later one under last-writer-wins.
    pub(super) is_superseded: bool,
}

impl Update {
    /// Applies the job to the records. Only a coordinated write can fail.
    pub(super) fn apply(
        &mut self,
        cx: &mut EngineContext<'_>,
        tablets: &mut TabletStates,
        job: &Job,
    ) -> Result<(), RequestError> {
        let conflict = cx.keyspace().settings().conflict;
        let no_watermark = Watermark::NONE;
        match job {
            Job::Coordinate { write, is_group, actor, pre_read, arrived_us, deadline_us } => {
                if *deadline_us < cx.now.steady_us && !planted(Bug::RetryNotDeduplicated) {
                    return Err(RequestError::TimedOut { heard: 0 });
                }
                // All keys of a write belong to one tablet.
                let tablet = self.records.first().map(|(key, _)| tablet_of(cx, key));
                let watermark = tablet
                    .and_then(|tablet| tablets.get_watermark(tablet))
                    .unwrap_or(&no_watermark);
                for (key, record) in pre_read {
                    if let Some(index) = index_of_key(&self.records, key) {
                        self.records[index].1.merge(record, conflict, watermark, &no_watermark);
                    }
                }
                self.assign_dots(cx, (write, *is_group), *actor, *arrived_us, watermark)?;
            }
            Job::Merge(merge) => {
                let Merge { records, watermark, .. } = &**merge;
                for (position, (key, record)) in records.iter().enumerate() {
                    let Some(index) = index_of_key_at(&self.records, key, position) else {
                        continue;
                    };
                    let local = &mut self.records[index].1;
                    let local_watermark = tablets.get_watermark(tablet_of(cx, key));
                    local.merge(
                        record,
                        conflict,
                        local_watermark.unwrap_or(&no_watermark),
                        watermark,
                    );
                    let latest = record.latest().map(|sibling| sibling.dot);
                    let is_kept = |dot| local.siblings().iter().any(|sibling| sibling.dot == dot);
                    self.is_superseded |= conflict == Conflict::LastWriterWins
                        && latest.is_some_and(|dot| !is_kept(dot));
                }
            }
            Job::HandBack { entries } => {
                for (key, entry) in entries {
                    let Some(index) = index_of_key(&self.records, key) else { continue };
                    let watermark = tablets.get_watermark(tablet_of(cx, key));
                    let local = &mut self.records[index].1;
                    let watermark = watermark.unwrap_or(&no_watermark);
                    local.merge(&entry.record, conflict, watermark, &no_watermark);
                    local.order_blind_writes(&entry.record, entry.replaces_before);
                }
            }
            Job::StoreIf { .. } | Job::Repeat { .. } => unreachable!("this job has become a merge"),
            Job::Purge { expired_before_ms, is_handoff_complete, .. } => {
                for (key, record) in &mut self.records {
                    let tablet = tablet_of(cx, key);
                    let watermark = tablets.watermark_mut(tablet);
                    if *is_handoff_complete {
                        record.resolve_retries(watermark);
                    }
                    if record.can_be_purged(watermark, *expired_before_ms) {
                        let times = record.siblings().iter().map(|sibling| sibling.time);
                        watermark.time = times.max().unwrap_or_default().max(watermark.time);
                        *record = Record::default();
                    } else {
                        let foreign_dots = tablets.foreign_dots.entry(tablet).or_default();
                        let replicas = cx.members(tablet);
                        let dots = record.context().last_dots();
                        dots.filter(|dot| !replicas.contains(dot.incarnation.node))
                            .for_each(|dot| foreign_dots.raise(dot));
                    }
                }
            }
        }
        Ok(())
    }

    /// Adds each entry of a write to its record under a new dot, unless an earlier attempt did.
    fn assign_dots(
        &mut self,
        cx: &mut EngineContext<'_>,
        (write, is_group): (&Write, bool),
        actor: Actor,
        arrived_us: u64,
        watermark: &Watermark,
    ) -> Result<(), RequestError> {
        let conflict = cx.keyspace().settings().conflict;
        let (operation, is_retry) = (write.operation, write.age_ms.is_some());
        let is_applied = |record: &Record, operation| {
            record.find_operation(operation).is_some() && !planted(Bug::RetryNotDeduplicated)
        };
        if !is_group && self.records.iter().all(|(_, record)| is_applied(record, operation)) {
            if is_retry {
                self.records.iter_mut().for_each(|(_, record)| record.mark_retried(operation));
            }
            return Ok(());
        }
        if is_retry {
            self.check_retry_window(cx, write, arrived_us, watermark)?;
        }
        // The clock was checked on admission, but reading may have taken some time. A deferred
        // write already has its timestamp (`deferred_at`).
        if let Some(error) = clock_error(cx).filter(|_| write.deferred_at.is_none()) {
            return Err(error);
        }
        for (position, entry) in write.entries.iter().enumerate() {
            let Some(index) = index_of_key_at(&self.records, entry.key.stored(), position) else {
                continue;
            };
            let record = &mut self.records[index].1;
            let operation = write.operation_of(position, is_group);
            if is_group && is_applied(record, operation) {
                continue;
            }
            if is_retry && is_applied(record, operation) {
                // Only some records of the earlier attempt have reached this replica.
                record.mark_retried(operation);
                continue;
            }
            let Some(dot) = cx.identity.next_dot() else {
                return Err(RequestError::Overloaded { retry_after_ms: 100 });
            };
            self.dots.push(dot);
            let dot = dot.with_actor(actor);
            if entry.seen.as_ref().is_some_and(|causal_context| causal_context.context.covers(dot))
            {
                return Err(RequestError::invalid(
                    "the causal context covers future writes; pass it back unchanged",
                ));
            }
            if record.context().covers(dot) {
                // Another coordinator accepted such a context. With this dot the write would count
                // as already overwritten, so start a new incarnation, which has different dots.
                cx.identity.end();
                return Err(OVERLOADED);
            }
            let latest_time = record.latest().map_or(Timestamp(0), |sibling| sibling.time);
            let min_time = latest_time.max(watermark.time).next();
            let time =
                write.deferred_at.unwrap_or_else(|| cx.time_after(write.after).max(min_time));
            let (expires, value) = (entry.expires, entry.value.clone());
            let sibling = Sibling { dot, time, operation, is_again: is_retry, expires, value };
            record.put(Put { sibling, seen: entry.seen.clone() }, conflict);
            check_sibling_limits(record)?;
        }
        Ok(())
    }

    /// Rejects a retry with `Forgotten` if the id of its first attempt may have been evicted from
    /// the records, so that it can no longer be deduplicated.
    fn check_retry_window(
        &self,
        cx: &mut EngineContext<'_>,
        write: &Write,
        arrived_us: u64,
        watermark: &Watermark,
    ) -> Result<(), RequestError> {
        let now_us = cx.now.steady_us;
        let age_ms = age_ms(write.age_ms, arrived_us, now_us);
        let mut older_dots = cx.moments.assigned_before(now_us, u64::from(age_ms) * 1000);
        // Dots below the watermark are older than any permitted retry.
        older_dots.merge(watermark);
        // If this attempt is rejected, these dots may let a later one decide.
        let dots = self.records.iter().flat_map(|(_, record)| record.context().last_dots());
        dots.for_each(|dot| cx.moments.record(now_us, dot));
        let may_be_evicted = |(_, record): &(Bytes, Record)| {
            record.may_have_evicted(&older_dots) || record.is_at_retry_limit()
        };
        if age_ms > cx.keyspace().settings().retry_ms || self.records.iter().any(may_be_evicted) {
            return Err(RequestError::Forgotten);
        }
        Ok(())
    }

    /// Returns the changes that replace the `old` records. If the job coordinates the write
    /// `write_id`, also returns what to send to the other replicas.
    pub(super) fn finish(
        &self,
        cx: &mut EngineContext<'_>,
        (tablets, heads): (&TabletStates, &RecordHeads),
        job: &Job,
        old: &[OldRecord<'_>],
        write_id: Option<u64>,
    ) -> (Vec<Change>, Option<(u64, PreparedWrite)>) {
        let summaries = self.records.iter().map(|(key, record)| RecordSummary::of(key, record));
        let summaries: SmallVec<[RecordSummary; 1]> = summaries.collect();
        let (Job::Coordinate { write, is_group, pre_read, .. }, Some(write_id)) = (job, write_id)
        else {
            return (
                self.store_changes(cx, (tablets, heads), job, old, &summaries, &Records::new()),
                None,
            );
        };
        let encode = |(key, record): &(Bytes, Record)| {
            (key.clone(), cx.bytes(|bytes| record.encode_to(bytes)))
        };
        let records: Records = self.records.iter().map(encode).collect();
        let changes = self.store_changes(cx, (tablets, heads), job, old, &summaries, &records);
        // Replicas must merge if an earlier attempt may have reached them, or after a pre-read.
        let transitions = match pre_read.is_empty() && write.age_ms.is_none() {
            true => fast_path::transitions(heads, &self.records, old, &summaries, &records),
            false => Transitions::new(),
        };
        debug_assert!(fast_path::equals_merge(cx, old, &records, &transitions));
        (changes, Some(self.prepare(write_id, (write, *is_group), records, transitions)))
    }

    /// Returns what the coordinator of `write` needs to replicate it. `records` holds the encoded
    /// new records.
    pub(super) fn prepare(
        &self,
        write_id: u64,
        (write, is_group): (&Write, bool),
        records: Records,
        transitions: Transitions,
    ) -> (u64, PreparedWrite) {
        let context = |(position, entry): (usize, &Entry)| {
            let operation = write.operation_of(position, is_group);
            let index = index_of_key_at(&self.records, entry.key.stored(), position);
            index.map_or(CausalContext::EMPTY, |index| {
                self.records[index].1.causal_context_for_writer(operation, || entry.seen.clone())
            })
        };
        let contexts = write.entries.iter().enumerate().map(context).collect();
        let latest = self.records.iter().filter_map(|(_, record)| record.latest());
        let time = latest.map(|sibling| sibling.time).max().unwrap_or_default();
        let first_dot = self.dots.first().copied();
        (write_id, PreparedWrite { records, transitions, contexts, time, first_dot })
    }

    /// Returns the changes to records, leaf digests and the tombstone index. `encoded` holds the
    /// new records if the caller has already encoded them.
    fn store_changes(
        &self,
        cx: &mut EngineContext<'_>,
        (tablets, heads): (&TabletStates, &RecordHeads),
        job: &Job,
        old: &[OldRecord<'_>],
        summaries: &[RecordSummary],
        encoded: &Records,
    ) -> Vec<Change> {
        let table = ColumnFamily::Records(cx.id);
        let no_watermark = Watermark::NONE;
        let mut changes = Vec::with_capacity(2 * old.len());
        for (index, (old, (key, new))) in old.iter().zip(&self.records).enumerate() {
            if old.head.as_deref() == Some(new) {
                continue;
            }
            let tablet = tablet_of(cx, key);
            let watermark = tablets.get_watermark(tablet).unwrap_or(&no_watermark);
            // A delayed message must not recreate a key that was purged.
            let is_stale = old.stored.is_none() && new.can_be_purged(watermark, 0);
            let is_kept = !new.is_empty() && !is_stale;
            let encoded = is_kept.then(|| match (job, encoded.get(index)) {
                (_, Some((_, encoded))) => encoded.clone(),
                // Usually the received record replaces the local one, so its bytes can be reused.
                (Job::Merge(merge), _)
                    if !merge.encoded.is_empty()
                        && merge
                            .records
                            .get(index)
                            .is_some_and(|received| received.0 == *key && received.1 == *new) =>
                {
                    merge.encoded[index].1.clone()
                }
                _ => cx.bytes(|bytes| new.encode_to(bytes)),
            });
            // Equal records have equal encodings. A large one that is stored without a head stays
            // as it is until it changes.
            if encoded.as_ref() == old.stored && (is_kept || new.is_empty()) {
                continue;
            }
            let encoded = encoded.map(|encoded| heads.stored_form(new, encoded));
            if is_kept && encoded.as_ref() == old.stored {
                continue;
            }
            let old_summary = old.summary;
            let new_summary = if is_kept { summaries[index] } else { RecordSummary::default() };
            if let Some(encoded) = encoded {
                changes.push(Change::Put(table, key.clone(), encoded));
            } else if old.stored.is_some() {
                changes.push(Change::Delete(table, key.clone()));
            }
            let skips_digest = planted(Bug::MerkleUpdateSkipped) && matches!(job, Job::Merge(_));
            if old_summary.hash != new_summary.hash && !skips_digest {
                changes.push(digest_change(
                    cx,
                    key,
                    new_summary.hash.wrapping_sub(old_summary.hash),
                ));
            }
            changes.extend(tombstone_change(
                cx,
                key,
                old_summary.is_tombstone,
                new_summary.is_tombstone,
            ));
            if matches!(job, Job::Purge { .. }) && !is_kept {
                changes.push(system_keys::put_watermark(cx, tablet, watermark));
            }
        }
        let has_no_value = |(new, (_, record)): (&RecordSummary, &(Bytes, Record))| {
            new.is_tombstone || record.is_empty()
        };
        if !changes.is_empty() && summaries.iter().zip(&self.records).all(has_no_value) {
            changes.push(Change::AllowReserve);
        }
        changes
    }
}

/// Limits the number and the total size of siblings. The size is limited because siblings that
/// several replicas accepted independently must still fit into one value of the store.
fn check_sibling_limits(record: &Record) -> Result<(), RequestError> {
    let siblings = record.siblings();
    let bytes: usize =
        siblings.iter().filter_map(|sibling| sibling.value.as_ref()).map(Bytes::len).sum();
    if siblings.len() > SIBLING_COUNT_MAX || siblings.len() > 1 && bytes > VALUE_BYTES_MAX {
        return Err(RequestError::TooManySiblings { count: siblings.len() as u32 - 1 });
    }
    Ok(())
}
