//! The payload of a log entry: the effects of the transactions that a leader has evaluated.
//!
//! Every effect is a blind write, so replaying a log over newer data yields the same final state.
//! Snapshots rely on that. This is a stored format, in which byte strings have a varint length:
//!
//! ```text
//! batch:   last version u64 | generation varint | effect...
//! effect:  0 | key | record            a put
//!          1 | key | version u64       a deletion
//!          2 | operation u64 | result  a receipt
//!          3 | key | expiry u64        a removal from the expiry index
//!          4 | slot varint | item      a put of resident data
//!          5 | slot varint             a deletion of resident data
//!          6 | version u64 | u64       the position of the following writes with that version
//!          7 | record, or empty        the old value of the following write
//!          8                           the change stream retains the writes of this batch
//!          9 | position u64            a deletion of the retained changes up to a position
//!         10 | epoch u64               the group ends, because its tablet has split in that epoch
//!         11 | expiry u64              the following deletion is an expiry
//! ```
//!
//! The effects from 4 on require cluster version 3, and effect 11 requires version 4.
//! The change stream needs only the effects 0, 1, 6, 7 and 11 of a batch.

use super::layout::{Slot, decode_record, put_record_head};
use crate::base::arena::BytesArena;
use crate::base::coding::{
    put_bytes, put_postcard, put_varint, take_bytes, take_u8, take_u64, take_varint,
};
use crate::base::ids::Epoch;
use crate::request::{FeedChange, KeyChange, TransactionResult, Version, VersionedValue};
use crate::storage::Key;
use crate::version::OperationId;
use bytes::Bytes;

const PUT: u8 = 0;
const DELETE: u8 = 1;
const RECEIPT: u8 = 2;
const UNINDEX: u8 = 3;
const SET: u8 = 4;
const CLEAR: u8 = 5;
const PLACE: u8 = 6;
const OLD: u8 = 7;
const RETAIN: u8 = 8;
const TRIM: u8 = 9;
const END: u8 = 10;
const EXPIRED: u8 = 11;

/// A builder does not reuse a larger buffer.
const KEPT_BYTES_MAX: usize = 2 << 10;

/// `B` is the type of the byte strings.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Effect<B = Bytes> {
    Put { key: B, record: B },
    Delete { key: B, version: Version },
    Receipt { operation: OperationId, result: B },
    Unindex { key: B, expires_ms: u64 },
    Set { slot: Slot, item: B },
    Clear { slot: Slot },
    Place { version: Version, position: Version },
    Old { record: B },
    Retain,
    Trim { position: Version },
    End { epoch: Epoch },
    Expired { expires_ms: u64 },
}

impl<B> Effect<B> {
    /// Decodes the effect at the start of `rest`, and converts its byte strings with `convert`.
    #[inline(always)]
    fn take<'a>(rest: &mut &'a [u8], convert: impl Fn(&'a [u8]) -> B) -> Option<Effect<B>> {
        let take = |rest: &mut &'a [u8]| take_bytes(rest).map(&convert);
        Some(match take_u8(rest)? {
            PUT => Effect::Put { key: take(rest)?, record: take(rest)? },
            DELETE => Effect::Delete { key: take(rest)?, version: Version(take_u64(rest)?) },
            RECEIPT => {
                Effect::Receipt { operation: OperationId(take_u64(rest)?), result: take(rest)? }
            }
            UNINDEX => Effect::Unindex { key: take(rest)?, expires_ms: take_u64(rest)? },
            SET => Effect::Set { slot: Slot(take_varint(rest)?), item: take(rest)? },
            CLEAR => Effect::Clear { slot: Slot(take_varint(rest)?) },
            PLACE => Effect::Place {
                version: Version(take_u64(rest)?),
                position: Version(take_u64(rest)?),
            },
            OLD => Effect::Old { record: take(rest)? },
            RETAIN => Effect::Retain,
            TRIM => Effect::Trim { position: Version(take_u64(rest)?) },
            END => Effect::End { epoch: Epoch(take_u64(rest)?) },
            EXPIRED => Effect::Expired { expires_ms: take_u64(rest)? },
            _ => return None,
        })
    }
}

/// An encoded batch that is known to be valid.
#[derive(Debug)]
pub(crate) struct Batch<'a> {
    /// The tablet's version after this batch.
    pub(crate) version: Version,
    /// The generation of its receipts.
    pub(crate) generation: u64,
    data: &'a Bytes,
    effects: &'a [u8],
    last_effect: Option<Effect<&'a [u8]>>,
}

impl<'a> Batch<'a> {
    /// Checks a batch. Returns `None` if it is malformed.
    #[inline]
    pub(crate) fn decode(data: &'a Bytes) -> Option<Batch<'a>> {
        let rest = &mut &data[..];
        let (version, generation) = (Version(take_u64(rest)?), take_varint(rest)?);
        let (effects, mut last_effect) = (*rest, None);
        while !rest.is_empty() {
            last_effect = Some(Effect::take(rest, |bytes| bytes)?);
        }
        Some(Batch { version, generation, data, effects, last_effect })
    }

    /// Returns the effects, without copying their keys and values.
    #[inline(always)]
    pub(crate) fn effects(&self) -> impl Iterator<Item = Effect> + use<'a> {
        let (data, mut rest) = (self.data, self.effects);
        std::iter::from_fn(move || Effect::take(&mut rest, |bytes| data.slice_ref(bytes)))
    }

    /// Appends the encoding that the change stream stores.
    pub(crate) fn put_changes(&self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(&self.data[..self.data.len() - self.effects.len()]);
        let (mut start, mut rest) = (self.effects, self.effects);
        while Effect::take(&mut rest, |_| ()).is_some() {
            if matches!(start[0], PUT | DELETE | PLACE | OLD | EXPIRED) {
                bytes.extend_from_slice(&start[..start.len() - rest.len()]);
            }
            start = rest;
        }
    }

    /// Like [`Batch::put_changes`], for the writes of the stored keys for which `is_wanted` holds.
    /// Returns whether there are any.
    pub(crate) fn put_some_changes(
        &self,
        bytes: &mut Vec<u8>,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> bool {
        bytes.extend_from_slice(&self.data[..self.data.len() - self.effects.len()]);
        let (mut start, mut rest) = (self.effects, self.effects);
        let (mut old, mut expired, mut has_writes) = (&[][..], &[][..], false);
        while let Some(effect) = Effect::take(&mut rest, |bytes| bytes) {
            let encoded = &start[..start.len() - rest.len()];
            match effect {
                Effect::Old { .. } => old = encoded,
                Effect::Expired { .. } => expired = encoded,
                Effect::Place { .. } => bytes.extend_from_slice(encoded),
                Effect::Put { key, .. } | Effect::Delete { key, .. } if is_wanted(key) => {
                    bytes.extend_from_slice(std::mem::take(&mut expired));
                    bytes.extend_from_slice(std::mem::take(&mut old));
                    bytes.extend_from_slice(encoded);
                    has_writes = true;
                }
                Effect::Put { .. } | Effect::Delete { .. } => (old, expired) = (&[], &[]),
                _ => {}
            }
            start = rest;
        }
        has_writes
    }

    /// Returns the epoch of the split, if this is the last batch of its group.
    #[inline]
    pub(crate) fn end(&self) -> Option<Epoch> {
        if let Effect::End { epoch } = self.last_effect? { Some(epoch) } else { None }
    }

    /// Visits the writes of the stored keys for which `is_wanted` holds. Returns `None` if one is
    /// malformed.
    pub(crate) fn for_each_change(
        &self,
        is_wanted: impl Fn(&[u8]) -> bool,
        mut visit: impl FnMut(FeedChange),
    ) -> Option<()> {
        let (mut place, mut old, mut expired) = (None, None, None);
        for effect in self.effects() {
            let (key, version, value, expires) = match effect {
                Effect::Put { key, record } => {
                    let record = decode_record(record)?;
                    (key, record.version, Some(record.value), record.expires)
                }
                Effect::Delete { key, version } => (key, version, None, expired.take()),
                Effect::Expired { expires_ms } => {
                    expired = Some(expires_ms);
                    continue;
                }
                Effect::Place { version, position } => {
                    place = Some((version, position));
                    continue;
                }
                Effect::Old { record } => {
                    old = Some(if record.is_empty() { None } else { Some(decode_record(record)?) });
                    continue;
                }
                _ => continue,
            };
            let old = old.take();
            if is_wanted(&key) {
                let position = place.filter(|it| it.0 == version).map_or(version, |it| it.1);
                let change =
                    KeyChange { key: Key::from_stored(key).ok()?, version, value, expires };
                visit(FeedChange { change, position, old });
            }
        }
        Some(())
    }

    /// Returns the receipt that ends the batch, if that continues `generation`. Such a receipt
    /// proves that the batch was applied; see [`opening`](super::opening).
    pub(crate) fn proof(&self, generation: u64) -> Option<(OperationId, &'a [u8])> {
        let Effect::Receipt { operation, result } = self.last_effect? else { return None };
        (self.generation == generation).then_some((operation, result))
    }
}

/// Encodes one batch after another, in the same buffers.
#[derive(Debug, Default)]
pub(crate) struct BatchBuilder {
    bytes: Vec<u8>,
    scratch: Vec<u8>,
}

impl BatchBuilder {
    pub(crate) fn new(generation: u64) -> BatchBuilder {
        let mut builder = BatchBuilder::default();
        builder.start(generation);
        builder
    }

    /// Discards the batch, and starts the next.
    pub(crate) fn start(&mut self, generation: u64) {
        self.bytes.clear();
        self.bytes.extend_from_slice(&[0; 8]);
        put_varint(&mut self.bytes, generation);
    }

    pub(crate) fn byte_count(&self) -> usize {
        self.bytes.len()
    }

    /// Adds a put of `value`, or for `None` a deletion at `version`.
    pub(crate) fn write(&mut self, key: &[u8], value: Option<&VersionedValue>, version: Version) {
        self.bytes.push(if value.is_some() { PUT } else { DELETE });
        put_bytes(&mut self.bytes, key);
        match value {
            Some(value) => self.put_record(value),
            None => self.bytes.extend_from_slice(&version.0.to_le_bytes()),
        }
    }

    /// Adds the value that the next write replaces.
    pub(crate) fn old_value(&mut self, value: Option<&VersionedValue>) {
        self.bytes.push(OLD);
        match value {
            Some(value) => self.put_record(value),
            None => put_bytes(&mut self.bytes, &[]),
        }
    }

    #[inline(always)]
    fn put_record(&mut self, value: &VersionedValue) {
        self.scratch.clear();
        put_record_head(&mut self.scratch, value);
        // Leave room for a receipt, so that it does not double the buffer of a large value.
        self.bytes.reserve(value.value.len() + 64);
        put_varint(&mut self.bytes, (self.scratch.len() + value.value.len()) as u64);
        self.bytes.extend_from_slice(&self.scratch);
        self.bytes.extend_from_slice(&value.value);
    }

    pub(crate) fn receipt(&mut self, operation: OperationId, result: &TransactionResult) {
        self.bytes.push(RECEIPT);
        self.bytes.extend_from_slice(&operation.0.to_le_bytes());
        self.put_encoded(result);
    }

    pub(crate) fn set(&mut self, slot: Slot, item: &impl serde::Serialize) {
        self.bytes.push(SET);
        put_varint(&mut self.bytes, slot.0);
        self.put_encoded(item);
    }

    #[inline(always)]
    fn put_encoded(&mut self, value: &impl serde::Serialize) {
        self.scratch.clear();
        put_postcard(&mut self.scratch, value);
        put_bytes(&mut self.bytes, &self.scratch);
        if self.scratch.capacity() > KEPT_BYTES_MAX {
            self.scratch = Vec::new();
        }
    }

    /// Adds an effect whose byte strings are already encoded.
    pub(crate) fn push(&mut self, effect: Effect<&[u8]>) {
        let mut put = |kind, slot: Option<Slot>, before: &[&[u8]], numbers: &[u64]| {
            self.bytes.push(kind);
            slot.into_iter().for_each(|slot| put_varint(&mut self.bytes, slot.0));
            before.iter().for_each(|string| put_bytes(&mut self.bytes, string));
            numbers.iter().for_each(|it| self.bytes.extend_from_slice(&it.to_le_bytes()));
        };
        match effect {
            Effect::Put { key, record } => put(PUT, None, &[key, record], &[]),
            Effect::Delete { key, version } => put(DELETE, None, &[key], &[version.0]),
            Effect::Receipt { operation, result } => {
                put(RECEIPT, None, &[], &[operation.0]);
                put_bytes(&mut self.bytes, result);
            }
            Effect::Unindex { key, expires_ms } => put(UNINDEX, None, &[key], &[expires_ms]),
            Effect::Set { slot, item } => put(SET, Some(slot), &[item], &[]),
            Effect::Clear { slot } => put(CLEAR, Some(slot), &[], &[]),
            Effect::Place { version, position } => put(PLACE, None, &[], &[version.0, position.0]),
            Effect::Old { record } => put(OLD, None, &[record], &[]),
            Effect::Retain => put(RETAIN, None, &[], &[]),
            Effect::Trim { position } => put(TRIM, None, &[], &[position.0]),
            Effect::End { epoch } => put(END, None, &[], &[epoch.0]),
            Effect::Expired { expires_ms } => put(EXPIRED, None, &[], &[expires_ms]),
        }
    }

    pub(crate) fn finish(&mut self, version: Version, arena: &mut BytesArena) -> Bytes {
        self.bytes[..8].copy_from_slice(&version.0.to_le_bytes());
        match self.bytes.capacity() > KEPT_BYTES_MAX {
            true => std::mem::take(&mut self.bytes).into(),
            false => arena.copy(&self.bytes),
        }
    }
}

#[cfg(feature = "sim")]
impl crate::base::coding::Reencode {
    /// Re-encodes a stored log entry, including the records and receipts of its batch.
    pub fn raft_log_entry(bytes: &Bytes) -> Option<Vec<u8>> {
        use super::layout::{decode_state, encode_state};
        let mut entry = crate::raft::consensus::Entry::decode(1, bytes)?;
        if entry.is_config {
            entry.data =
                encode_state(&decode_state::<crate::raft::consensus::config::Config>(&entry.data)?);
        } else if !entry.data.is_empty() {
            let batch = Batch::decode(&entry.data)?;
            let mut builder = BatchBuilder::new(batch.generation);
            let mut rest = batch.effects;
            while let Some(effect) = Effect::take(&mut rest, |bytes| bytes) {
                match effect {
                    Effect::Put { key, record } => {
                        let value = decode_record(batch.data.slice_ref(record))?;
                        builder.write(key, Some(&value), batch.version);
                    }
                    Effect::Receipt { operation, result } => {
                        builder.receipt(operation, &postcard::from_bytes(result).ok()?);
                    }
                    effect => builder.push(effect),
                }
            }
            entry.data = builder.finish(batch.version, &mut BytesArena::default());
        }
        let mut encoded = Vec::new();
        entry.encode(&mut encoded);
        Some(encoded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::Verdict;

    #[test]
    fn stored_encoding_is_stable() {
        let value = VersionedValue { value: "v".into(), version: Version(7), expires: Some(9) };
        let verdict = Verdict::Committed(vec![Some(value.clone())]);
        let mut builder = BatchBuilder::new(3);
        builder.write(b"a", Some(&value), Version(7));
        builder.write(b"b", None, Version(7));
        builder.receipt(OperationId(5), &TransactionResult { verdict, version: Version(7) });
        builder.push(Effect::Unindex { key: b"c", expires_ms: 4 });
        builder.set(Slot::STREAM, &9u8);
        builder.push(Effect::Clear { slot: Slot::INTENTS });
        builder.push(Effect::Place { version: Version(5), position: Version(6) });
        builder.old_value(Some(&value));
        builder.old_value(None);
        builder.push(Effect::Retain);
        builder.push(Effect::Trim { position: Version(2) });
        builder.push(Effect::End { epoch: Epoch(3) });
        builder.push(Effect::Expired { expires_ms: 4 });
        let bytes = builder.finish(Version(7), &mut BytesArena::default());
        let expected: [&[u8]; 11] = [
            b"\x07\0\0\0\0\0\0\0\x03",
            b"\0\x01a\x0a\x07\0\0\0\0\0\0\0\x09v",
            b"\x01\x01b\x07\0\0\0\0\0\0\0",
            b"\x02\x05\0\0\0\0\0\0\0\x09\0\x01\x01\x01v\x07\x01\x09\x07",
            b"\x03\x01c\x04\0\0\0\0\0\0\0",
            b"\x04\x01\x01\x09\x05\x80\x80\x80\x80\x10",
            b"\x06\x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0",
            b"\x07\x0a\x07\0\0\0\0\0\0\0\x09v\x07\0",
            b"\x08\x09\x02\0\0\0\0\0\0\0",
            b"\x0a\x03\0\0\0\0\0\0\0",
            b"\x0b\x04\0\0\0\0\0\0\0",
        ];
        assert_eq!(bytes, expected.concat());
        assert_eq!(Batch::decode(&bytes).unwrap().effects().count(), 13);
        assert!(Batch::decode(&bytes.slice(..bytes.len() - 1)).is_none());
    }
}
