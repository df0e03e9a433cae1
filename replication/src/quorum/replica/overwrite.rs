//! Coordinates a blind write of one key on the stored bytes, if [`overwrite`] can apply it.
//!
//! This is a shortcut for [`Update`](super::apply::Update), with the same result. It rejects
//! nothing: whatever is unusual about a write sends it to the general path.

use super::heads::RecordHeads;
use super::job::{Job, PreparedWrite};
use super::summary::{digest_change, tombstone_change};
use super::tablets::TabletStates;
use crate::protocol::EngineContext;
use crate::quorum::message::{Records, Transition, Transitions};
use crate::quorum::records::tablet_of;
use crate::quorum::timing::clock_error;
use crate::request::{Contexts, Write};
use crate::storage::{Change, ColumnFamily, hash_of};
use crate::version::{
    BlindWrite, CausalContext, Dot, RecordView, Watermark, envelope_of, head_of, overwrite,
};
use bytes::Bytes;

/// A write that has been applied to its record.
pub(super) struct Applied {
    pub(super) changes: Vec<Change>,
    pub(super) prepared: PreparedWrite,
}

/// Applies the job of the write `write_id` to `stored`, which may be only the start of a large
/// record. Assigns a dot only if it returns a result.
#[inline]
pub(super) fn apply(
    cx: &mut EngineContext<'_>,
    (tablets, heads): (&TabletStates, &mut RecordHeads),
    (write_id, job): (u64, &Job),
    stored: Option<&Bytes>,
) -> Option<Applied> {
    let Job::Coordinate { write, actor, pre_read, deadline_us, .. } = job else { return None };
    let Write { entries, operation, age_ms: None, deferred_at: None, .. } = &**write else {
        return None;
    };
    let [entry] = &entries[..] else { return None };
    let is_usual = entry.seen.is_none() && pre_read.is_empty() && cx.now.steady_us <= *deadline_us;
    if !is_usual || clock_error(cx).is_some() {
        return None;
    }
    let (key, no_watermark) = (entry.key.stored(), Watermark::NONE);
    let tablet = tablet_of(cx, key);
    let watermark = tablets.get_watermark(tablet).unwrap_or(&no_watermark);
    let last_dot = cx.identity.last_dot()?;
    let dot = Dot { counter: last_dot.counter + 1, ..last_dot }.with_actor(*actor);
    if stored.is_none() && watermark.covers(dot) {
        return None;
    }
    let min_time = cx.time_after(write.after).max(watermark.time.next());
    let (operation, expires, value) = (*operation, entry.expires, entry.value.as_deref());
    let blind_write = BlindWrite { dot, min_time, operation, expires, value };
    let old = stored.map(|stored| head_of(stored));
    let mut result = None;
    let record = cx.bytes(|bytes| result = overwrite(key, old, blind_write, bytes));
    let result = result?;
    let first_dot = cx.identity.next_dot();

    let is_large = heads.is_large(&record);
    let tombstone_flags = (result.was_tombstone, value.is_none() || expires.is_some());
    let stored_form = if is_large { envelope_of(&record, result.value) } else { record.clone() };
    let mut changes = Vec::with_capacity(2);
    changes.push(Change::Put(ColumnFamily::Records(cx.id), key.clone(), stored_form));
    changes.push(digest_change(cx, key, result.hash_delta));
    if tombstone_flags != (false, false) {
        changes.extend(tombstone_change(cx, key, tombstone_flags.0, tombstone_flags.1));
        changes.extend(tombstone_flags.1.then_some(Change::AllowReserve));
    }
    let records = Records::from_buf([(key.clone(), record)]);
    let mut transitions = Transitions::new();
    match stored.zip(old) {
        Some((stored, head)) if head.len() < stored.len() => {
            heads.hit_count += u64::from(RecordView::parse_stored(stored, 0).is_none());
        }
        // A sole replica sends nothing, and the hashes are a tenth of its work.
        _ if cx.members(tablet).all().nth(1).is_none() => {}
        Some((stored, _)) if !is_large && !heads.is_large(stored) => {
            let (old_hash, delta) = (hash_of(stored), result.hash_delta);
            transitions.push(Transition::new(old_hash, delta, tombstone_flags, &records[0]));
        }
        _ => {}
    }
    let context = CausalContext { context: result.context, operations: vec![operation] };
    let (contexts, time) = (Contexts::from_buf([context]), result.time);
    let prepared = PreparedWrite { write_id, records, transitions, contexts, time, first_dot };
    Some(Applied { changes, prepared })
}
