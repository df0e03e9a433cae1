//! A specialized protobuf codec for gets on the `Pipe` stream.
//!
//! Decoding a `PipeRequest` and encoding a `PipeResponse` with prost costs more than the cached
//! read between them. This module parses a typical get in place, and encodes its response directly
//! from the storage engine's buffer. The field numbers are those of `kv.proto`, and the tests check
//! both directions against prost.
//!
//! Guarantees: every message that this parser accepts has the same meaning to prost. All other
//! valid encodings (reordered, repeated or unknown fields) fall back to prost.

use crate::base::wire::v1::ReadOptions;
use crate::driver::{DIRECT_BYTES_MAX, Get};
use crate::service::convert::request;
use crate::service::stream::framing;
use treering_replication::base::coding::{take_bytes, take_varint, varint_front};
use treering_replication::version::{OperationId, RecordView};

/// Protobuf wire types, which are the low 3 bits of a field's tag.
const VARINT: u8 = 0;
const FIXED_64: u8 = 1;
const DELIMITED: u8 = 2;

/// A `PipeRequest` that holds a get, borrowed from the encoded message.
#[derive(Clone, Copy, Debug)]
pub(super) struct PipeGet<'a> {
    pub(super) id: u64,
    /// The keyspace name. It has not been validated as UTF-8.
    pub(super) keyspace: &'a [u8],
    pub(super) get: Get<'a>,
}

impl<'a> PipeGet<'a> {
    /// Parses an encoded `PipeRequest`. Returns `None` unless it is a get in the canonical
    /// encoding.
    #[inline(always)]
    pub(super) fn parse(message: &'a [u8]) -> Option<PipeGet<'a>> {
        let mut request = Fields(message);
        let id = request.number(1)?;
        let mut get = Fields(request.bytes(2).filter(|get| !get.is_empty())?);
        let (keyspace, key, sort) = (get.bytes(1)?, get.bytes(2)?, get.bytes(3)?);
        let mut options = Fields(get.bytes(4)?);
        let level = request::read_level(Some(ReadOptions {
            level: options.number(1)?.try_into().ok()?,
            replicas: options.number(2)?.try_into().ok()?,
            timeout_ms: options.number(3)?.try_into().ok()?,
            ..ReadOptions::default()
        }))?;
        let is_fully_parsed = request.0.is_empty() && get.0.is_empty() && options.0.is_empty();
        is_fully_parsed.then_some(PipeGet { id, keyspace, get: Get { key, sort, level } })
    }

    /// Returns true if both gets name the same keyspace. Most names are too short to justify a call
    /// to `memcmp`, so names of 4 to 8 bytes are compared as 2 overlapping words.
    #[inline(always)]
    pub(super) fn has_same_keyspace(&self, other: &PipeGet<'_>) -> bool {
        let (one, other) = (self.keyspace, other.keyspace);
        match one.len() {
            length if length != other.len() => false,
            0 => true,
            4..=8 => {
                one.first_chunk::<4>() == other.first_chunk()
                    && one.last_chunk::<4>() == other.last_chunk()
            }
            _ => one == other,
        }
    }
}

/// The unparsed remainder of a message. A requested field that is not the next one yields its
/// default value.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    #[inline(always)]
    fn consume_tag(&mut self, tag: u8) -> bool {
        self.0.strip_prefix(&[tag]).inspect(|rest| self.0 = rest).is_some()
    }

    #[inline(always)]
    fn number(&mut self, field: u8) -> Option<u64> {
        if self.consume_tag(field << 3 | VARINT) { take_varint(&mut self.0) } else { Some(0) }
    }

    #[inline(always)]
    fn bytes(&mut self, field: u8) -> Option<&'a [u8]> {
        if self.consume_tag(field << 3 | DELIMITED) { take_bytes(&mut self.0) } else { Some(&[]) }
    }
}

/// Encodes the responses to direct reads, which the local replica serves from memory, as framed
/// gRPC messages.
///
/// Each response is written in one pass. Field lengths are filled in afterwards, into 2 reserved
/// bytes. This is valid because a varint need not have its shortest encoding (Perfetto's protozero
/// does the same).
#[derive(Debug)]
pub(super) struct GetEncoder {
    /// The output up to `end`. The bytes after it are zeros, or scratch bytes from writing a
    /// varint.
    bytes: Vec<u8>,
    end: usize,
    /// The maximum number of responses, for preallocation.
    count_max: usize,
}

/// An encoder is full at this size. A larger buffer would be copied as it grows, and would leave
/// the CPU cache before it is sent.
const FULL_BYTES: usize = 64 << 10;
/// Lower bound on the estimated size of a response, for preallocation.
const ESTIMATED_RESPONSE_BYTES: usize = 256;
/// The buffer is zeroed in chunks of this size, which are still in the L1 cache when they are
/// overwritten.
const ZEROED_BYTES: usize = 4 << 10;
/// Upper bound on the size of a response, excluding its value and causal context.
const OVERHEAD_BYTES_MAX: usize = 96;
// Every field length must fit in a 2-byte varint.
const _: () = assert!(DIRECT_BYTES_MAX + OVERHEAD_BYTES_MAX < 1 << 14);

impl GetEncoder {
    /// Creates an encoder for up to `count_max` responses. Allocates nothing until the first one.
    pub(super) fn new(count_max: usize) -> GetEncoder {
        GetEncoder { bytes: Vec::new(), end: 0, count_max }
    }

    /// Appends a `PipeResponse` with its prefix, for a record of at most [`DIRECT_BYTES_MAX`].
    #[inline(always)]
    pub(super) fn put(&mut self, id: u64, view: &RecordView<'_>) {
        let RecordView { value, time, expires, context, operation } = *view;
        let bytes_max = OVERHEAD_BYTES_MAX + value.map_or(0, <[u8]>::len) + context.len();
        if self.bytes.len() - self.end < bytes_max {
            self.grow(bytes_max);
        }
        let mut writer = SliceWriter(&mut self.bytes[self.end..]);
        let remaining = writer.0.len();
        let prefix = writer.take();
        let get_response_field = writer.begin_field(2);
        // `replicas` = 1, followed by the tag of `time`.
        *writer.take() = [3 << 3 | VARINT, 1, 5 << 3 | FIXED_64];
        *writer.take() = time.0.to_le_bytes();
        if let Some(value) = value {
            let (sibling_field, value_field) = (writer.begin_field(1), writer.begin_field(1));
            writer.put(value);
            writer.end_field(value_field);
            writer.number(2, time.millis());
            writer.number(3, expires.unwrap_or(0));
            writer.end_field(sibling_field);
        }
        // The causal context, in the same encoding as `response::encode_context`.
        let context_field = writer.begin_field(2);
        writer.varint(context.len() as u64);
        writer.put(context);
        *writer.take() = [(operation != OperationId::NONE).into()];
        if operation != OperationId::NONE {
            writer.varint(operation.0);
        }
        writer.end_field(context_field);
        writer.end_field(get_response_field);
        writer.number(1, id);
        let length = remaining - writer.0.len();
        *prefix = framing::prefix(length - framing::PREFIX_BYTES);
        self.end += length;
    }

    #[cold]
    fn grow(&mut self, bytes: usize) {
        if self.end == 0 {
            let later_bytes =
                self.count_max.saturating_sub(1) * bytes.max(ESTIMATED_RESPONSE_BYTES);
            self.bytes.reserve_exact(bytes + later_bytes.min(FULL_BYTES));
        }
        let length = (self.end + ZEROED_BYTES).min(self.bytes.capacity());
        self.bytes.resize(length.max(self.end + bytes), 0);
    }

    /// Returns true if further responses should go to a new encoder.
    #[inline]
    pub(super) fn is_full(&self) -> bool {
        self.end >= FULL_BYTES
    }

    pub(super) fn finish(mut self) -> Vec<u8> {
        self.bytes.truncate(self.end);
        self.bytes
    }
}

/// The unwritten part of a response's buffer. Unlike the length of a `Vec`, this slice stays in
/// registers.
struct SliceWriter<'a>(&'a mut [u8]);

/// A length-delimited field whose length has not been filled in yet.
struct OpenField<'a> {
    length: &'a mut [u8; 2],
    /// The writer's remaining capacity at the start of the field's contents.
    remaining: usize,
}

impl<'a> SliceWriter<'a> {
    #[inline(always)]
    fn take<const BYTES: usize>(&mut self) -> &'a mut [u8; BYTES] {
        let (front, rest) = std::mem::take(&mut self.0)
            .split_first_chunk_mut()
            .expect("the buffer was sized for the response");
        self.0 = rest;
        front
    }

    #[inline(always)]
    fn put(&mut self, value_field: &[u8]) {
        let (front, rest) = std::mem::take(&mut self.0).split_at_mut(value_field.len());
        front.copy_from_slice(value_field);
        self.0 = rest;
    }

    /// Writes a varint. May overwrite up to 5 bytes beyond its end.
    #[inline(always)]
    fn varint(&mut self, mut number: u64) {
        if number >= 1 << 14 {
            let (front, length) = varint_front(number);
            self.0[..front.len()].copy_from_slice(&front);
            self.0 = &mut std::mem::take(&mut self.0)[length..];
            number >>= 56;
            if number == 0 {
                return;
            }
        }
        match number {
            0..0x80 => *self.take() = [number as u8],
            _ => *self.take() = two_byte_varint(number as usize),
        }
    }

    #[inline(always)]
    fn begin_field(&mut self, field: u8) -> OpenField<'a> {
        let [tag, length @ ..] = self.take::<3>();
        *tag = field << 3 | DELIMITED;
        OpenField { length, remaining: self.0.len() }
    }

    #[inline(always)]
    fn end_field(&self, field: OpenField<'_>) {
        *field.length = two_byte_varint(field.remaining - self.0.len());
    }

    #[inline(always)]
    fn number(&mut self, field: u8, number: u64) {
        if number != 0 {
            *self.take() = [field << 3 | VARINT];
            self.varint(number);
        }
    }
}

/// Encodes `number` as a varint of exactly 2 bytes, even if it would fit in 1.
#[inline(always)]
fn two_byte_varint(number: usize) -> [u8; 2] {
    debug_assert!(number < 1 << 14);
    [number as u8 | 0x80, (number >> 7) as u8]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::wire::v1::GetRequest;
    use crate::base::wire::{Operation, Outcome, PipeRequest, PipeResponse};
    use crate::service::convert::response;
    use prost::Message;
    use treering_replication::base::time::Timestamp;

    /// Returns true if the parser accepts `message`, and asserts that the result then matches
    /// prost's.
    fn parses_like_prost(message: &[u8]) -> bool {
        let parsed = PipeGet::parse(message).filter(|get| str::from_utf8(get.keyspace).is_ok());
        let Some(PipeGet { id, keyspace, get }) = parsed else { return false };
        let request = PipeRequest::decode(message).unwrap();
        let Some(Operation::Get(expected)) = request.operation else { panic!("{message:?}") };
        assert_eq!((id, keyspace), (request.id, expected.keyspace.as_bytes()));
        assert_eq!((get.key, get.sort), (&expected.key[..], &expected.sort[..]));
        assert_eq!(Some(get.level), request::read_level(expected.options));
        true
    }

    #[test]
    fn parser_agrees_with_prost() {
        let options =
            Some(ReadOptions { level: 2, replicas: 3, timeout_ms: 5000, ..Default::default() });
        let minimal = GetRequest { key: "oak".into(), ..GetRequest::default() };
        let (keyspace, sort) = ("trees".to_owned(), vec![8; 130].into());
        let maximal = GetRequest { keyspace, sort, options, ..minimal.clone() };
        for (id, get) in [(0, minimal), (u64::MAX, maximal)] {
            let message = PipeRequest { id, operation: Some(Operation::Get(get)) }.encode_to_vec();
            assert!(parses_like_prost(&message));
            assert!(!parses_like_prost(&message.repeat(2)));
            for offset in 0..message.len() {
                assert!(!parses_like_prost(&message[..offset]));
                let mut changed = message.clone();
                for byte in 0..=u8::MAX {
                    changed[offset] = byte;
                    parses_like_prost(&changed);
                }
            }
        }
    }

    #[test]
    fn keyspace_comparison_checks_every_byte() {
        let get = PipeGet::parse(&[2 << 3 | DELIMITED, 3, 2 << 3 | DELIMITED, 1, b'k']).unwrap();
        let name = |length, differing_index| {
            (0..length).map(|index| b'a' + u8::from(index == differing_index)).collect()
        };
        let names: Vec<Vec<u8>> = (0..12)
            .flat_map(|length| {
                (0..=length).map(move |differing_index| name(length, differing_index))
            })
            .collect();
        for (one, other) in names.iter().flat_map(|one| names.iter().map(move |it| (one, it))) {
            let [first, second] = [one, other].map(|keyspace| PipeGet { keyspace, ..get });
            assert_eq!(first.has_same_keyspace(&second), one == other);
        }
    }

    #[test]
    fn encoded_response_matches_unary_response_at_any_length() {
        let values = (0..300)
            .chain([DIRECT_BYTES_MAX / 2])
            .map(|length| Some(&[7; DIRECT_BYTES_MAX][..length]))
            .chain([None]);
        let numbers =
            (0..64).step_by(7).flat_map(|bits| [(1 << bits) - 1, 1 << bits]).chain([u64::MAX]);
        for (value, number) in values.flat_map(|it| numbers.clone().map(move |n| (it, n))) {
            let mut view = RecordView::unversioned(value);
            (view.time, view.expires) = (Timestamp(number), (number > 0).then_some(number));
            (view.context, view.operation) = (value.unwrap_or(&[0]), OperationId(number));
            let mut bytes = GetEncoder::new(0);
            (0..3).for_each(|_| bytes.put(number, &view));
            let bytes = bytes.finish();
            let responses: Vec<_> = framing::messages(&bytes).map(PipeResponse::decode).collect();
            let outcome = Some(Outcome::Found(response::direct_get_response(&view)));
            assert_eq!(responses, vec![Ok(PipeResponse { id: number, outcome }); 3]);
        }
    }
}
