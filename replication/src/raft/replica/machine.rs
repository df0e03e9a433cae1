//! The replicated state machine: turns committed batches into changes of the store.

use super::watch::Watchers;
use crate::raft::io::Io;
use crate::raft::io::writer::Writer;
use crate::raft::state::batch::{Batch, Effect};
use crate::raft::state::layout::{
    Applied, Link, Slot, changes_key, changes_span, expiry_key, expiry_of, receipt_key,
    receipts_before, slot_key,
};
use crate::raft::state::resident::Resident;
use crate::request::Version;
use crate::storage::Change;
use bytes::Bytes;

/// Queues the changes of `batch`, and advances the version and the generation of `applied`.
/// `link` is the index of its entry, if the stream may [link](super::links) to that.
#[inline]
pub(super) fn apply(
    io: &mut Io<'_, '_>,
    writer: &mut Writer,
    watchers: &mut Watchers,
    (applied, resident): (&mut Applied, &mut Resident),
    (batch, link): (&Batch<'_>, Option<u64>),
) {
    let (range, records, state) = (io.range, io.records(), io.state());
    if batch.generation > applied.generation {
        writer.push(Change::DeleteSpan(state, receipts_before(range, batch.generation - 1)));
    }
    (applied.version, applied.generation) = (batch.version, batch.generation);
    for effect in batch.effects() {
        let change = match effect {
            Effect::Put { key, record } => {
                io.cx.traffic().record(&key, record.len());
                watchers.note_change(&key);
                index_expiry(io, writer, &key, &record);
                Change::Put(records, key, record)
            }
            Effect::Delete { key, .. } => {
                io.cx.traffic().record(&key, 0);
                watchers.note_change(&key);
                Change::Delete(records, key)
            }
            Effect::Receipt { operation, result } => {
                applied.note_receipt();
                let key = io.key(&receipt_key(range, batch.generation, operation));
                Change::Put(state, key, result)
            }
            Effect::Unindex { key, expires_ms } => {
                Change::Delete(state, expiry_key(range, expires_ms, &key))
            }
            Effect::Set { slot, item } => {
                resident.set(slot, &item);
                if slot == Slot::HISTORY {
                    watchers.note_break();
                }
                note_transaction(io, writer, resident, (slot, batch.version));
                Change::Put(state, io.key(&slot_key(range, slot)), item)
            }
            Effect::Clear { slot } => {
                resident.clear(slot);
                resident.cleared_version = batch.version;
                note_transaction(io, writer, resident, (slot, batch.version));
                Change::Delete(state, io.key(&slot_key(range, slot)))
            }
            Effect::Retain => {
                let key = io.key(&changes_key(range, batch.version));
                let value = match link.filter(|_| resident.stream.has_only_holds()) {
                    Some(index) => io.cx.arena.copy(&Link::encode(index)),
                    None => io.cx.bytes(|bytes| batch.put_changes(bytes)),
                };
                Change::Put(state, key, value)
            }
            Effect::Trim { position } => {
                Change::DeleteSpan(state, changes_span(range, Version(0), position))
            }
            Effect::Place { .. }
            | Effect::Old { .. }
            | Effect::End { .. }
            | Effect::Expired { .. } => continue,
        };
        writer.push(change);
    }
}

/// Queues the entry of the expiry index for a record, if that has a TTL.
#[inline]
pub(super) fn index_expiry(io: &Io<'_, '_>, writer: &mut Writer, key: &[u8], record: &[u8]) {
    if let Some(expires_ms) = expiry_of(record) {
        writer.push(Change::Put(io.state(), expiry_key(io.range, expires_ms, key), Bytes::new()));
    }
}

#[inline(never)]
fn note_transaction(
    io: &mut Io<'_, '_>,
    writer: &mut Writer,
    resident: &mut Resident,
    (slot, version): (Slot, Version),
) {
    if slot >= Slot::INTENTS
        && let Some(item) = resident.note_transaction(version)
    {
        let key = io.key(&slot_key(io.range, Slot::TRANSACTED_UNTIL));
        writer.push(Change::Put(io.state(), key, item));
    }
}
