//! The binary encoding of records, version vectors and watermarks, used on disk, between replicas
//! and in client contexts. The parent module defines the terms (dot, sibling, incarnation).
//!
//! ```text
//! record:          version u8 = 3 | version vector
//!                  | count varint | sibling...
//!                  | count varint | superseded...      newest first
//!                  | count varint | dot...             evicted operations
//!   dot:           index into the version vector varint
//!                  | counter of that entry minus counter of the dot varint
//!   sibling:       flags u8 | dot | time u64 | operation u64 if flag 4
//!                  | expires varint if flag 2 | (length varint | value) if flag 1
//!   superseded:    flags u8 | dot | previous time minus this time varint | operation u64
//!                  | superseding operation u64 if flag 16
//! version vector:  count varint | entry...             ascending by node and incarnation
//! watermark:       time u64 | count varint | entry...  ascending by node
//!   entry:         node varint | incarnation number varint | counter varint
//! ```
//!
//! Fixed-width integers are little-endian. A dot is encoded relative to the record's version
//! vector, which covers it, so a record with one value has about 30 bytes of overhead.
//!
//! Superseded operations are stored newest first, each relative to the previous entry, and the
//! first relative to the first sibling. An operation was usually replaced by that previous one,
//! whose id is then omitted, so each entry takes about 16 bytes.
//!
//! The decoders treat their input as untrusted and return [`Error::Malformed`] if it is invalid.
//! [`RecordView`] is meant for records from the local store. It checks only the structure, not the
//! numbers in the version vector and the dots.

use super::dot::{Dot, Incarnation, OperationId};
use super::record::{Record, SUPERSEDED_COUNT_MAX, Sibling, Superseded};
use super::record_view::RecordView;
use super::version_vector::VersionVector;
use super::watermark::Watermark;
use crate::base::coding::{
    put_bytes, put_varint, skip_varints, take_bytes, take_u8, take_u64, take_varint,
};
use crate::base::error::{Error, Result};
use crate::base::ids::NodeId;
use crate::base::slice_writer::SliceWriter;
use crate::base::time::Timestamp;
use bytes::Bytes;

pub(super) const VERSION: u8 = 3;
pub(super) const HAS_VALUE: u8 = 1;
pub(super) const EXPIRES: u8 = 2;
pub(super) const HAS_OPERATION: u8 = 4;
/// The write was retried.
pub(super) const IS_RETRIED: u8 = 8;
/// The id of the superseding operation follows, because it is not the previous entry's operation.
pub(super) const HAS_SUPERSEDED_BY: u8 = 16;

impl VersionVector {
    /// Encodes the version vector. Clients receive these bytes and pass them back.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(1 + 12 * self.entries.len());
        self.put(&mut bytes);
        bytes
    }

    /// Decodes the output of [`VersionVector::encode`].
    ///
    /// # Errors
    /// [`Error::Malformed`] if the encoding is invalid.
    pub fn decode(bytes: &[u8]) -> Result<VersionVector> {
        let mut context = VersionVector::EMPTY;
        decode_exact(bytes, "context", |rest| context.take_entries(rest))?;
        Ok(context)
    }

    fn put(&self, bytes: &mut Vec<u8>) {
        put_varint(bytes, self.entries.len() as u64);
        for (incarnation, counter) in &self.entries {
            put_varint(bytes, incarnation.node.0);
            put_varint(bytes, incarnation.birth);
            put_varint(bytes, *counter);
        }
    }

    /// Like [`VersionVector::encode`], into a buffer with 10 bytes and 30 more for each entry.
    #[inline(always)]
    pub(super) fn write(&self, writer: &mut SliceWriter<'_>) {
        writer.varint(self.entries.len() as u64);
        for (incarnation, counter) in &self.entries {
            writer.varint(incarnation.node.0);
            writer.varint(incarnation.birth);
            writer.varint(*counter);
        }
    }

    /// Decodes entries from the front of `bytes` into this vector, which must be empty.
    #[inline(always)]
    pub(super) fn take_entries(&mut self, bytes: &mut &[u8]) -> Option<()> {
        let mut previous = None;
        for _ in 0..take_varint(bytes)? {
            let node = NodeId(take_varint(bytes)?);
            let incarnation = Incarnation { node, birth: take_varint(bytes)? };
            let counter = take_varint(bytes)?;
            if counter == 0 || previous >= Some(incarnation) {
                return None;
            }
            previous = Some(incarnation);
            self.entries.push((incarnation, counter));
        }
        Some(())
    }
}

impl Watermark {
    /// Encodes the watermark.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(9 + 12 * self.entries.len());
        bytes.extend_from_slice(&self.time.0.to_le_bytes());
        put_varint(&mut bytes, self.entries.len() as u64);
        for (node, (incarnation_number, counter)) in &self.entries {
            put_varint(&mut bytes, node.0);
            put_varint(&mut bytes, *incarnation_number);
            put_varint(&mut bytes, *counter);
        }
        bytes
    }

    /// Decodes the output of [`Watermark::encode`].
    ///
    /// # Errors
    /// [`Error::Malformed`] if the encoding is invalid.
    pub fn decode(bytes: &[u8]) -> Result<Watermark> {
        decode_exact(bytes, "watermark", |bytes| {
            let time = Timestamp(take_u64(bytes)?);
            let mut entries: Vec<(NodeId, (u64, u64))> = Vec::new();
            for _ in 0..take_varint(bytes)? {
                let node = NodeId(take_varint(bytes)?);
                if entries.last().is_some_and(|entry| entry.0 >= node) {
                    return None;
                }
                entries.push((node, (take_varint(bytes)?, take_varint(bytes)?)));
            }
            Some(Watermark { entries, time })
        })
    }
}

impl Record {
    /// Encodes the record.
    pub fn encode(&self) -> Vec<u8> {
        let values =
            self.siblings.iter().map(|sibling| sibling.value.as_ref().map_or(0, Bytes::len));
        let values: usize = values.map(|length| length + 40).sum();
        let length = 8 + values + 28 * self.context.entries.len() + 20 * self.superseded.len();
        let mut bytes = Vec::with_capacity(length);
        self.encode_to(&mut bytes);
        bytes
    }

    /// Appends the record's encoding to `bytes`.
    pub fn encode_to(&self, bytes: &mut Vec<u8>) {
        bytes.push(VERSION);
        self.context.put(bytes);
        put_varint(bytes, self.siblings.len() as u64);
        for sibling in &self.siblings {
            self.put_sibling(sibling, bytes);
        }
        put_varint(bytes, self.superseded.len() as u64);
        // The (timestamp, operation) of the previous entry.
        let mut previous = self.superseded_base();
        for entry in self.superseded.iter().rev() {
            let has_superseded_by = entry.superseded_by != previous.1;
            let flags = (u8::from(entry.is_retried) * IS_RETRIED)
                | (u8::from(has_superseded_by) * HAS_SUPERSEDED_BY);
            bytes.push(flags);
            self.put_dot(entry.dot, bytes);
            put_varint(bytes, previous.0.0.wrapping_sub(entry.time.0));
            bytes.extend_from_slice(&entry.operation.0.to_le_bytes());
            if has_superseded_by {
                bytes.extend_from_slice(&entry.superseded_by.0.to_le_bytes());
            }
            previous = (entry.time, entry.operation);
        }
        put_varint(bytes, self.evicted.entries.len() as u64);
        self.evicted.last_dots().for_each(|dot| self.put_dot(dot, bytes));
    }

    /// Decodes the output of [`Record::encode`]. The values share the memory of `bytes`.
    ///
    /// # Errors
    /// [`Error::Malformed`] if the encoding is invalid.
    pub fn decode(bytes: &Bytes) -> Result<Record> {
        let mut record = Record::default();
        record.decode_in_place(bytes)?;
        Ok(record)
    }

    /// Like [`Record::decode`], but decodes into this record, which must be empty. This avoids
    /// moving a struct of several hundred bytes.
    ///
    /// # Errors
    /// [`Error::Malformed`] if the encoding is invalid. The record must then be discarded.
    pub fn decode_in_place(&mut self, bytes: &Bytes) -> Result<()> {
        decode_exact(bytes, "record", |rest| self.take(bytes, rest))
    }

    /// Returns whether `bytes` starts with the record format version that this release writes.
    pub fn has_supported_version(bytes: &[u8]) -> bool {
        bytes.first() == Some(&VERSION)
    }

    /// Decodes the version vector and the siblings, which are all that a read returns.
    pub(super) fn take_versions(&mut self, buffer: &Bytes, rest: &mut &[u8]) -> Option<()> {
        if take_u8(rest)? != VERSION {
            return None;
        }
        self.context.take_entries(rest)?;
        // Accept any count, because merged records can exceed the sibling limit for writes.
        let count = take_varint(rest)?;
        for _ in 0..count {
            let sibling = take_sibling(&self.context, buffer, rest)?;
            if self.siblings.last().is_some_and(|previous| previous.dot >= sibling.dot) {
                return None;
            }
            self.siblings.push(sibling);
        }
        Some(())
    }

    fn take(&mut self, buffer: &Bytes, rest: &mut &[u8]) -> Option<()> {
        self.take_versions(buffer, rest)?;
        let count = take_varint(rest)?;
        let capacity = count.min(SUPERSEDED_COUNT_MAX as u64) as usize;
        // One entry is stored inline. If the list needs the heap anyway, reserve space for the
        // entry that the next write adds.
        self.superseded.reserve_exact(capacity + usize::from(capacity > 1));
        // The (timestamp, operation) of the previous entry.
        let mut previous = self.superseded_base();
        for _ in 0..count {
            let flags =
                take_u8(rest).filter(|flags| flags & !(IS_RETRIED | HAS_SUPERSEDED_BY) == 0)?;
            let dot = take_dot(&self.context, rest)?;
            let time = Timestamp(previous.0.0.wrapping_sub(take_varint(rest)?));
            let operation = OperationId(take_u64(rest)?);
            let superseded_by = match flags & HAS_SUPERSEDED_BY {
                0 => previous.1,
                _ => OperationId(take_u64(rest)?),
            };
            let is_retried = flags & IS_RETRIED != 0;
            self.superseded.push(Superseded { time, operation, superseded_by, dot, is_retried });
            previous = (time, operation);
        }
        self.superseded.reverse();
        for _ in 0..take_varint(rest)? {
            let dot = take_dot(&self.context, rest)?;
            if self.evicted.entries.last().is_some_and(|previous| previous.0 >= dot.incarnation) {
                return None;
            }
            self.evicted.entries.push((dot.incarnation, dot.counter));
        }
        Some(())
    }

    /// Returns the timestamp and operation relative to which the newest superseded entry is
    /// encoded.
    fn superseded_base(&self) -> (Timestamp, OperationId) {
        let first = self.siblings.first();
        first.map_or((Timestamp(0), OperationId::NONE), |first| (first.time, first.operation))
    }

    /// Appends `dot`, relative to the entry of the version vector that covers it.
    #[inline]
    fn put_dot(&self, dot: Dot, bytes: &mut Vec<u8>) {
        let entries = &self.context.entries;
        let entry = entries.iter().position(|entry| entry.0 == dot.incarnation);
        let entry = entry.expect("a record's version vector covers all of its dots");
        put_varint(bytes, entry as u64);
        put_varint(bytes, entries[entry].1 - dot.counter);
    }

    fn put_sibling(&self, sibling: &Sibling, bytes: &mut Vec<u8>) {
        let has_operation = sibling.operation != OperationId::NONE;
        let flags = (u8::from(sibling.value.is_some()) * HAS_VALUE)
            | (u8::from(sibling.expires.is_some()) * EXPIRES)
            | (u8::from(has_operation) * HAS_OPERATION)
            | (u8::from(sibling.is_again) * IS_RETRIED);
        bytes.push(flags);
        self.put_dot(sibling.dot, bytes);
        bytes.extend_from_slice(&sibling.time.0.to_le_bytes());
        if has_operation {
            bytes.extend_from_slice(&sibling.operation.0.to_le_bytes());
        }
        if let Some(expires) = sibling.expires {
            put_varint(bytes, expires);
        }
        if let Some(value) = &sibling.value {
            put_bytes(bytes, value);
        }
    }
}

impl<'a> RecordView<'a> {
    /// Parses the output of [`Record::encode`]. The value is omitted if it has expired at
    /// `now_millis` (since the Unix epoch).
    ///
    /// Returns `None` unless the bytes are a well-formed record with exactly one sibling.
    #[inline(always)]
    pub fn parse(record: &'a [u8], now_millis: u64) -> Option<RecordView<'a>> {
        let start = record.strip_prefix(&[VERSION])?;
        let mut rest = start;
        // A read returns the version vector in encoded form and needs no dots, so skip them.
        for _ in 0..take_varint(&mut rest)? {
            skip_varints::<3>(&mut rest)?;
        }
        let context = &start[..start.len() - rest.len()];
        take_varint(&mut rest).filter(|count| *count == 1)?;
        let flags = take_u8(&mut rest)?;
        take_varint(&mut rest).and(take_varint(&mut rest))?;
        let SiblingFields { time, operation, expires, value } =
            SiblingFields::take(flags, &mut rest)?;
        // Only writes need the remaining fields. Skip them anyway: if they end exactly at the end
        // of the record, the value is complete.
        skip_history(&mut rest)?;
        let value = value.filter(|_| expires.is_none_or(|expires| now_millis < expires));
        rest.is_empty().then_some(RecordView { value, time, expires, context, operation })
    }
}

/// Skips the superseded operations and the evicted dots.
#[inline(always)]
pub(super) fn skip_history(rest: &mut &[u8]) -> Option<()> {
    for _ in 0..take_varint(rest)? {
        let has_superseded_by = take_u8(rest)? & HAS_SUPERSEDED_BY != 0;
        skip_varints::<3>(rest)?;
        *rest = rest.get(size_of::<OperationId>() << u8::from(has_superseded_by)..)?;
    }
    (0..take_varint(rest)?).try_for_each(|_| skip_varints::<2>(rest))
}

fn take_sibling(context: &VersionVector, buffer: &Bytes, rest: &mut &[u8]) -> Option<Sibling> {
    let flags = take_u8(rest)?;
    let dot = take_dot(context, rest)?;
    let SiblingFields { time, operation, expires, value } = SiblingFields::take(flags, rest)?;
    let (value, is_retried) = (value.map(|value| buffer.slice_ref(value)), flags & IS_RETRIED != 0);
    Some(Sibling { dot, time, operation, is_again: is_retried, expires, value })
}

/// The fields of an encoded sibling that follow its dot.
pub(super) struct SiblingFields<'a> {
    pub(super) time: Timestamp,
    pub(super) operation: OperationId,
    pub(super) expires: Option<u64>,
    pub(super) value: Option<&'a [u8]>,
}

impl<'a> SiblingFields<'a> {
    #[inline(always)]
    pub(super) fn take(flags: u8, rest: &mut &'a [u8]) -> Option<SiblingFields<'a>> {
        if flags > HAS_VALUE | EXPIRES | HAS_OPERATION | IS_RETRIED {
            return None;
        }
        let time = Timestamp(take_u64(rest)?);
        let operation = match flags & HAS_OPERATION {
            0 => OperationId::NONE,
            _ => Some(OperationId(take_u64(rest)?)).filter(|it| *it != OperationId::NONE)?,
        };
        let expires = match flags & EXPIRES {
            0 => None,
            _ => Some(take_varint(rest)?),
        };
        let value = match flags & HAS_VALUE {
            0 => None,
            _ => Some(take_bytes(rest)?),
        };
        Some(SiblingFields { time, operation, expires, value })
    }
}

#[inline(always)]
pub(super) fn take_dot(context: &VersionVector, rest: &mut &[u8]) -> Option<Dot> {
    let (incarnation, last_counter) =
        *context.entries.get(usize::try_from(take_varint(rest)?).ok()?)?;
    let counter = last_counter.checked_sub(take_varint(rest)?).filter(|counter| *counter > 0)?;
    Some(Dot { incarnation, counter })
}

/// Runs `take` on `bytes` and requires it to consume all of them. `what` names the structure in the
/// error.
fn decode_exact<T>(
    bytes: &[u8],
    what: &'static str,
    take: impl FnOnce(&mut &[u8]) -> Option<T>,
) -> Result<T> {
    let mut rest = bytes;
    match take(&mut rest) {
        Some(decoded) if rest.is_empty() => Ok(decoded),
        _ => {
            let offset = bytes.len() - rest.len();
            Err(Error::malformed(
                what,
                format!("invalid encoding near byte {offset} of {}", bytes.len()),
            ))
        }
    }
}
