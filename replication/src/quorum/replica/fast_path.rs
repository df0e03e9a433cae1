//! Conditional replication: stores a coordinator's record without decoding or merging it.
//!
//! Usually all replicas of a key hold identical bytes. So the coordinator sends a [`Transition`]
//! with each record: the hash of the old record, and the effect on the Merkle leaf and the
//! tombstone index. If the hash matches, storing the record equals merging it, and the store
//! compares and writes in one call. If it does not, or the store would have to read from disk, the
//! replica merges. No transitions are sent when replicas may hold data unknown to the coordinator.
//!
//! Large records do not take this path. The hash would need the old value, and the stored form
//! differs from the received one. They take the shortcut of `overwrite`, as do new keys.

use super::heads::RecordHeads;
use super::summary::{OldRecord, RecordSummary, digest_change, tombstone_change};
use crate::base::planted::{Bug, planted};
use crate::protocol::EngineContext;
use crate::quorum::message::{Records, Transition, Transitions};
use crate::storage::{Change, ColumnFamily, Keys, StoreRequest, hash_of};
use crate::version::{Record, Watermark};
use bytes::Bytes;
use smallvec::SmallVec;

/// Returns the transitions from the `old` records of a write to the new `records`. The result is
/// empty unless every old and new record has exactly one value and is small.
pub(super) fn transitions(
    heads: &RecordHeads,
    records: &[(Bytes, Record)],
    old: &[OldRecord<'_>],
    summaries: &[RecordSummary],
    encoded: &Records,
) -> Transitions {
    let transition = |index: usize| {
        let (old, new, summary) = (&old[index], &records[index].1, summaries[index]);
        let stored = old.stored.filter(|_| old.is_simple && new.siblings().len() == 1)?;
        if !Record::has_supported_version(stored)
            || heads.is_large(stored)
            || heads.is_large(&encoded[index].1)
        {
            return None;
        }
        let old_hash = hash_of(stored);
        let digest_delta = summary.hash.wrapping_sub(old.summary.hash);
        let tombstones = (old.summary.is_tombstone, summary.is_tombstone);
        Some(Transition::new(old_hash, digest_delta, tombstones, &encoded[index]))
    };
    (0..old.len()).map(transition).collect::<Option<Transitions>>().unwrap_or_default()
}

/// Returns true if the transitions belong to these records and this version knows the records'
/// format. The fast path validates nothing else.
pub(super) fn is_valid(records: &Records, transitions: &Transitions) -> bool {
    !records.is_empty()
        && records.len() == transitions.len()
        && records.is_sorted_by(|previous, next| previous.0 < next.0)
        && records.iter().zip(transitions).all(|(record, transition)| {
            Record::has_supported_version(&record.1) && transition.matches(record)
        })
}

/// Returns the store call that writes the records if the stored ones have the expected hashes.
pub(super) fn conditional_write(
    cx: &EngineContext<'_>,
    keys: Keys,
    records: &Records,
    transitions: &Transitions,
) -> StoreRequest {
    let mut changes = Vec::with_capacity(2 * records.len());
    for ((key, record), transition) in records.iter().zip(transitions) {
        changes.push(Change::Put(ColumnFamily::Records(cx.id), key.clone(), record.clone()));
        if transition.digest_delta != 0 && !planted(Bug::MerkleUpdateSkipped) {
            changes.push(digest_change(cx, key, transition.digest_delta));
        }
        let (was_tombstone, is_tombstone) = transition.tombstone_flags;
        if let Some(change) = tombstone_change(cx, key, was_tombstone, is_tombstone) {
            changes.push(change);
        }
    }
    if transitions.iter().all(|transition| transition.tombstone_flags.1) {
        changes.push(Change::AllowReserve);
    }
    let hashes = match transitions[..] {
        [only] => SmallVec::from_buf([only.old_hash]),
        _ => transitions.iter().map(|transition| transition.old_hash).collect(),
    };
    StoreRequest::WriteIf {
        family: ColumnFamily::Records(cx.id),
        keys,
        hashes,
        changes: changes.into(),
    }
}

/// Returns true if merging gives the same result as the transitions, for debug assertions.
/// Watermarks are ignored, because only a corrupt one could cover the new dots.
pub(super) fn equals_merge(
    cx: &EngineContext<'_>,
    old: &[OldRecord<'_>],
    records: &Records,
    transitions: &Transitions,
) -> bool {
    let conflict = cx.keyspace().settings().conflict;
    let stored = old.iter().filter_map(|old| old.stored);
    stored.zip(records.iter().zip(transitions)).all(|(old, ((key, new), transition))| {
        let Some((mut merged, new)) = Record::decode(old).ok().zip(Record::decode(new).ok()) else {
            return false;
        };
        let old_summary = RecordSummary::of(key, &merged);
        merged.merge(&new, conflict, &Watermark::NONE, &Watermark::NONE);
        let new_summary = RecordSummary::of(key, &merged);
        merged == new
            && transition.digest_delta == new_summary.hash.wrapping_sub(old_summary.hash)
            && transition.tombstone_flags == (old_summary.is_tombstone, new_summary.is_tombstone)
    })
}
