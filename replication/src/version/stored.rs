//! The form in which a replica stores a record.
//!
//! The [wire encoding](super::wire) puts version data after the values. A large record is therefore
//! stored in an *envelope* that puts all of it first, in a *head*. A store that keeps large values
//! in blob files can return the head alone, which is all that an overwrite needs.
//!
//! ```text
//! stored record:  record in the wire encoding, which starts with 3
//!                 or: 4 | length varint | head | (length varint | value)...
//!   head:         the record in the wire encoding, with every value empty
//! ```
//!
//! The values follow in the order of their siblings. Envelopes never leave the node.

use super::record::Record;
use super::record_view::RecordView;
use super::wire::skip_history;
use crate::base::coding::{put_bytes, take_bytes, varint_front};
use crate::base::error::{Error, Result};
use bytes::Bytes;
use std::ops::Range;

const ENVELOPE: u8 = 4;

/// Splits an envelope, which may be cut short, into its head and the remaining bytes.
#[inline]
fn split(stored: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut rest = stored.strip_prefix(&[ENVELOPE])?;
    Some((take_bytes(&mut rest)?, rest))
}

#[inline]
fn is_envelope(stored: &[u8]) -> bool {
    stored.first() == Some(&ENVELOPE)
}

/// Returns the head of an envelope, which may be cut short after it. Returns any other bytes whole.
#[inline]
pub(crate) fn head_of(stored: &[u8]) -> &[u8] {
    split(stored).map_or(stored, |(head, _)| head)
}

/// Returns whether the bytes are an envelope that ends before the end of its first value.
#[inline]
pub(crate) fn lacks_values(stored: &[u8]) -> bool {
    split(stored).is_some_and(|(_, mut values)| take_bytes(&mut values).is_none())
}

/// Converts a record in the wire encoding to an envelope. `value` is the position of its only
/// value, including the length, or is empty.
pub(crate) fn envelope_of(record: &[u8], value: Range<usize>) -> Bytes {
    let empty_value = if value.is_empty() { &[][..] } else { &[0] };
    let head = [&record[..value.start], empty_value, &record[value.end..]];
    let (length, length_bytes) = varint_front(head.iter().map(|part| part.len() as u64).sum());
    // With spare capacity, the conversion to `Bytes` would allocate again.
    let mut bytes = Vec::with_capacity(1 + length_bytes + empty_value.len() + record.len());
    bytes.push(ENVELOPE);
    bytes.extend_from_slice(&length[..length_bytes]);
    head.into_iter().chain([&record[value]]).for_each(|part| bytes.extend_from_slice(part));
    bytes.into()
}

/// Converts a stored record to the wire encoding. Malformed bytes are returned unchanged, and their
/// receiver rejects them.
#[inline]
pub(crate) fn to_wire(stored: Bytes) -> Bytes {
    if !is_envelope(&stored) {
        return stored;
    }
    Record::decode_stored(&stored).map_or(stored, |record| record.encode().into())
}

/// Converts the start of a stored record to a record in the wire encoding whose values may be
/// empty. Returns `None` if version data is missing.
#[inline]
pub(crate) fn to_head(start: &Bytes) -> Option<Bytes> {
    match split(start) {
        Some((head, _)) => Some(start.slice_ref(head)),
        None => {
            let is_whole = RecordView::parse(start, 0).is_some() || Record::decode(start).is_ok();
            is_whole.then(|| start.clone())
        }
    }
}

impl Record {
    /// Decodes a value of [`ColumnFamily::Records`](crate::storage::ColumnFamily::Records). Unlike
    /// [`Record::decode`], this also accepts the form that
    /// [`Quorum::with_record_heads`](crate::quorum::Quorum::with_record_heads) stores.
    ///
    /// # Errors
    /// [`Error::Malformed`] if the encoding is invalid or cut short.
    pub fn decode_stored(stored: &Bytes) -> Result<Record> {
        let mut record = Record::default();
        record.decode_stored_in_place(stored)?;
        Ok(record)
    }

    /// Like [`Record::decode_stored`], into an empty record that must be discarded on error.
    #[inline]
    pub(crate) fn decode_stored_in_place(&mut self, stored: &Bytes) -> Result<()> {
        if !is_envelope(stored) {
            return self.decode_in_place(stored);
        }
        let malformed = || {
            let detail = format!("the envelope of {} bytes does not match its head", stored.len());
            Error::malformed("record", detail)
        };
        let (head, mut rest) = split(stored).ok_or_else(malformed)?;
        self.decode_in_place(&stored.slice_ref(head))?;
        for value in self.siblings.iter_mut().filter_map(|sibling| sibling.value.as_mut()) {
            *value = stored.slice_ref(take_bytes(&mut rest).ok_or_else(malformed)?);
        }
        if rest.is_empty() { Ok(()) } else { Err(malformed()) }
    }

    /// Like [`Record::decode_stored_in_place`], for a record that is only read. It may lack its
    /// superseded operations, so it must never be stored or merged.
    pub(crate) fn decode_for_reading(&mut self, stored: &Bytes) -> Option<()> {
        if is_envelope(stored) {
            return self.decode_stored_in_place(stored).ok();
        }
        let rest = &mut &stored[..];
        self.take_versions(stored, rest)?;
        skip_history(rest).filter(|()| rest.is_empty())
    }

    /// Decodes the start of a stored record, and returns the record with every value empty. Returns
    /// `None` unless the bytes include the whole head of an envelope.
    pub(crate) fn decode_head(start: &Bytes) -> Option<Record> {
        Record::decode(&start.slice_ref(split(start)?.0)).ok()
    }

    /// Returns how many bytes at the start of a stored value a read of its head needs. Use it as
    /// the storage engine's [`blob_inline_length`](treering_lsm::Options::blob_inline_length). Only
    /// an envelope with a single value needs less than all.
    pub fn stored_head_length(stored: &[u8]) -> usize {
        let parts = split(stored).filter(|_| RecordView::parse_stored(stored, 0).is_some());
        stored.len() - parts.map_or(0, |(_, values)| values.len())
    }

    /// Encodes the record as an envelope.
    pub(crate) fn encode_envelope(&self) -> Bytes {
        let mut head = self.clone();
        let values = head.siblings.iter_mut().filter_map(|sibling| sibling.value.as_mut());
        values.for_each(Bytes::clear);
        let head = head.encode();
        let values = || self.siblings.iter().filter_map(|sibling| sibling.value.as_deref());
        let parts = || std::iter::once(&head[..]).chain(values());
        let mut bytes = Vec::with_capacity(1 + parts().map(|part| part.len() + 5).sum::<usize>());
        bytes.push(ENVELOPE);
        parts().for_each(|part| put_bytes(&mut bytes, part));
        bytes.into()
    }

    /// Returns whether this record still has one of the values that `head` lacks.
    pub(crate) fn keeps_value_of(&self, head: &Record) -> bool {
        let mut with_values = self.siblings.iter().filter(|sibling| sibling.value.is_some());
        with_values.any(|sibling| head.siblings.iter().any(|old| old.dot == sibling.dot))
    }
}

impl<'a> RecordView<'a> {
    /// Like [`RecordView::parse`], for a stored record.
    #[inline(always)]
    pub(crate) fn parse_stored(stored: &'a [u8], now_millis: u64) -> Option<RecordView<'a>> {
        let Some((head, mut rest)) = split(stored) else {
            return RecordView::parse(stored, now_millis);
        };
        let mut view = RecordView::parse(head, now_millis)?;
        if view.value.is_some() {
            view.value = Some(take_bytes(&mut rest).filter(|_| rest.is_empty())?);
        }
        Some(view)
    }
}

#[cfg(feature = "sim")]
impl crate::base::coding::Reencode {
    /// Re-encodes a stored record as an envelope.
    ///
    /// # Panics
    /// If a reader that skips part of the record disagrees with the full decoder.
    pub fn record_envelope(stored: &Bytes) -> Option<Vec<u8>> {
        let (view, head) = (RecordView::parse_stored(stored, 0), Record::decode_head(stored));
        let (wire, wire_head) = (to_wire(stored.clone()), to_head(stored));
        let record = Record::decode_stored(stored).ok()?;
        assert_eq!(Record::decode(&wire).ok().as_ref(), Some(&record));
        assert_eq!(view, RecordView::parse(&wire, 0));
        assert_eq!(head.is_some(), is_envelope(stored));
        let wire_head = wire_head.and_then(|head| Record::decode(&head).ok());
        for head in head.into_iter().map(Some).chain([wire_head]) {
            assert_eq!(head.map(|head| head.without_values()), Some(record.without_values()));
        }
        Some(record.encode_envelope().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::NodeId;
    use crate::base::time::Timestamp;
    use crate::storage::RECORD_HEAD_BYTES;
    use crate::version::{CausalContext, Conflict, Dot, Incarnation, OperationId, Put, Sibling};

    /// Applies write `number`, with fields of realistic sizes, as one of 9 incarnations.
    fn put(record: &mut Record, number: u64, value: Option<&[u8]>, seen: Option<CausalContext>) {
        let now_ms = 1_790_000_000_000 + number * 3_600_000;
        let incarnation =
            Incarnation { node: NodeId(number % 3 + 1), birth: 1_790_000_000_000 + number % 9 };
        let sibling = Sibling {
            dot: Dot { incarnation, counter: 1000 * (number + 1000) },
            time: Timestamp::from_millis(now_ms),
            operation: OperationId(u64::MAX - number),
            is_again: false,
            expires: Some(now_ms + 1000),
            value: value.map(Bytes::copy_from_slice),
        };
        record.put(Put { sibling, seen }, Conflict::Siblings);
    }

    #[test]
    fn every_prefix_of_an_envelope_yields_the_head_or_nothing() {
        let mut record = Record::default();
        put(&mut record, 0, Some(b"replaced"), None);
        put(&mut record, 1, Some(b"first"), None);
        for (number, value) in [(2, None), (3, Some(&b""[..])), (4, Some(b"last"))] {
            put(&mut record, number, value, Some(CausalContext::EMPTY));
        }
        let envelope = record.encode_envelope();
        assert_eq!(Record::decode_stored(&envelope).unwrap(), record);
        assert_eq!(to_wire(envelope.clone()), record.encode());
        assert!(Record::decode(&envelope).is_err());
        assert!(Record::decode_stored(&[&envelope[..], &[0]].concat().into()).is_err());
        let head_end = envelope.len() - b"\x05first\x00\x04last".len();
        for length in 0..envelope.len() {
            let start = envelope.slice(..length);
            assert!(Record::decode_stored(&start).is_err(), "{length}");
            let version = Record::decode_head(&start).map(|head| head.without_values());
            assert_eq!(version, (length >= head_end).then(|| record.without_values()), "{length}");
        }
    }

    #[test]
    fn envelope_layout_is_stable() {
        let plain = b"\x03\x01\x01\x02\x03\x01\x01\x00\x00TIMETIME\x03oak\x00\x00";
        let envelope = b"\x04\x14\x03\x01\x01\x02\x03\x01\x01\x00\x00TIMETIME\x00\x00\x00\x03oak";
        let record = Record::decode_stored(&Bytes::from_static(plain)).unwrap();
        assert_eq!(record.encode_envelope(), envelope[..]);
        assert_eq!(envelope_of(plain, 17..21), envelope[..]);
        let view = RecordView::parse_stored(envelope, 0).unwrap();
        assert_eq!((Some(view), view.value), (RecordView::parse(plain, 0), Some(&b"oak"[..])));
        assert_eq!(RecordView::parse_stored(&envelope[..envelope.len() - 1], 0), None);
        assert_eq!(Record::stored_head_length(envelope), envelope.len() - b"\x03oak".len());
        for other in [&plain[..], &envelope[..envelope.len() - 1], b"\x04\x01other format"] {
            assert_eq!(Record::stored_head_length(other), other.len());
        }
    }

    #[test]
    fn head_of_a_key_that_9_incarnations_have_overwritten_fits_inline() {
        let mut record = Record::default();
        for number in 0..40 {
            let seen = (number % 5 == 0).then(|| record.causal_context());
            put(&mut record, number, Some(&[7; 10_000]), seen);
            let head_bytes = record.encode_envelope().len() - 10_002;
            assert!(
                head_bytes <= usize::from(RECORD_HEAD_BYTES),
                "{head_bytes} after write {number}"
            );
        }
    }
}
