//! Applies a blind write of one key to the stored bytes, if [`overwrite`] can apply it.
//!
//! This is a shortcut for [`Update`](super::apply::Update), with the same result. It rejects
//! nothing: whatever is unusual about a write sends it to the general path.

use super::heads::RecordHeads;
use super::job::{Job, PreparedWrite};
use super::summary::{digest_change, tombstone_change};
use super::tablets::TabletStates;
use crate::protocol::EngineContext;
use crate::quorum::message::Transition;
use crate::quorum::records::tablet_of;
use crate::quorum::timing::clock_error;
use crate::request::Write;
use crate::storage::{Change, ColumnFamily, hash_of};
use crate::version::{
    BlindWrite, CausalContext, Dot, Overwritten, Record, VersionVector, Watermark, envelope_of,
    head_of, lacks_values, overwrite, repeat_overwrite,
};
use bytes::Bytes;

/// Applies a job to `stored`, which may be only the start of a large record, and returns the store
/// changes. Only then has it assigned a dot, and filled the empty `prepared`.
#[inline]
pub(super) fn apply(
    cx: &mut EngineContext<'_>,
    (tablets, heads): (&TabletStates, &mut RecordHeads),
    job: &Job,
    stored: Option<&Bytes>,
    prepared: &mut PreparedWrite,
) -> Option<Vec<Change>> {
    let Job::Coordinate { write, actor, pre_read, deadline_us, .. } = job else { return None };
    let Write { entries, operation, age_ms: None, deferred_at: None, .. } = &**write else {
        return None;
    };
    let [entry] = &entries[..] else { return None };
    let is_usual = entry.seen.is_none() && pre_read.is_empty() && cx.now.steady_us <= *deadline_us;
    if !is_usual || clock_error(cx).is_some() {
        return None;
    }
    let key = entry.key.stored();
    let tablet = tablet_of(cx, key);
    let watermark = tablets.get_watermark(tablet).unwrap_or(const { &Watermark::NONE });
    let last_dot = cx.identity.last_dot()?;
    let dot = Dot { counter: last_dot.counter + 1, ..last_dot }.with_actor(*actor);
    if stored.is_none() && watermark.covers(dot) {
        return None;
    }
    let min_time = cx.time_after(write.after).max(watermark.time.next());
    let (operation, expires, value) = (*operation, entry.expires, entry.value.as_deref());
    let blind_write = BlindWrite { dot, min_time, operation, expires, value };
    let old = stored.map(|stored| head_of(stored));
    let (mut context, mut result) = (VersionVector::EMPTY, None);
    let record = cx.bytes(|bytes| result = overwrite(key, old, blind_write, &mut context, bytes));
    let result = result?;
    (prepared.first_dot, prepared.time) = (cx.identity.next_dot(), result.time);

    let record = (key.clone(), record);
    let changes = changes_of(cx, heads, &record, stored, &result);
    // A sole replica sends nothing, and the hashes are a tenth of its work.
    if let Some(stored) = stored
        && cx.members(tablet).any(|node| node != cx.node)
        && Record::has_supported_version(stored)
        && !heads.is_large(stored)
        && !heads.is_large(&record.1)
    {
        let Overwritten { hash_delta, tombstone_flags, .. } = result;
        prepared.transitions.push(Transition::new(
            hash_of(stored),
            hash_delta,
            tombstone_flags,
            &record,
        ));
    }
    prepared.records.push(record);
    prepared.contexts.push(CausalContext { context, operations: vec![operation] });
    Some(changes)
}

/// Returns the changes that store a peer's `record`, if a blind write makes exactly that record of
/// `stored`. Merging the two would have the same result.
pub(super) fn repeat(
    cx: &mut EngineContext<'_>,
    (tablets, heads): (&TabletStates, &mut RecordHeads),
    record: &(Bytes, Bytes),
    stored: Option<&Bytes>,
) -> Option<Vec<Change>> {
    let old = stored.map(|it| head_of(it));
    let (dot, result) =
        cx.arena.with_buffer(|head| repeat_overwrite(&record.0, old, &record.1, head))?;
    // A delayed message must not recreate a key that was purged.
    let is_old = tablets.get_watermark(tablet_of(cx, &record.0)).is_some_and(|it| it.covers(dot));
    (!is_old).then(|| changes_of(cx, heads, record, stored, &result))
}

#[inline(always)]
fn changes_of(
    cx: &EngineContext<'_>,
    heads: &mut RecordHeads,
    (key, record): &(Bytes, Bytes),
    stored: Option<&Bytes>,
    result: &Overwritten,
) -> Vec<Change> {
    heads.hit_count += u64::from(stored.is_some_and(|it| lacks_values(it)));
    let stored_form = match heads.is_large(record) {
        true => envelope_of(record, result.value.clone()),
        false => record.clone(),
    };
    let put = Change::Put(ColumnFamily::Records(cx.id), key.clone(), stored_form);
    let mut changes = vec![put, digest_change(cx, key, result.hash_delta)];
    let (was_tombstone, is_tombstone) = result.tombstone_flags;
    if was_tombstone || is_tombstone {
        changes.extend(tombstone_change(cx, key, was_tombstone, is_tombstone));
        changes.extend(is_tombstone.then_some(Change::AllowReserve));
    }
    changes
}
