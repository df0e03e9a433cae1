//! Encodes the responses to gets and puts on the `Pipe` stream, without their protobuf messages.
//!
//! Building and encoding a `PipeResponse` with prost costs more than a cached read. The field
//! numbers are those of `kv.proto`, and the tests check the results against prost.

use super::pipe_parser::{DELIMITED, FIXED_64, VARINT};
use crate::base::wire::FRAME_BYTES_MAX;
use crate::driver::DIRECT_BYTES_MAX;
use crate::service::stream::framing;
use treering_replication::base::slice_writer::SliceWriter;
use treering_replication::base::time::Timestamp;
use treering_replication::request::{Page, Version, WriteReceipt};
use treering_replication::version::{CausalContext, OperationId, RecordView};

/// Encodes responses as framed gRPC messages.
///
/// Each response is written in one pass. Field lengths are filled in afterwards, into 2 reserved
/// bytes. This is valid because a varint need not have its shortest encoding (Perfetto's protozero
/// does the same).
#[derive(Debug)]
pub(super) struct ResponseEncoder {
    /// The output up to `end`. The bytes after it are zeros, or scratch bytes from writing a
    /// varint.
    bytes: Vec<u8>,
    end: usize,
    /// The maximum number of responses, for preallocation.
    count_max: usize,
}

/// The fields of `PipeResponse::outcome`.
const FOUND: u8 = 2;
const WRITTEN: u8 = 3;
/// Larger results of the state machine are not copied while its lock is held.
const COPIED_BYTES_MAX: usize = 2 << 10;
/// An encoder is full at this size, so that its output fits in one frame and one system call.
const FULL_BYTES: usize = FRAME_BYTES_MAX as usize - DIRECT_BYTES_MAX - OVERHEAD_BYTES_MAX;
/// Lower bound on the estimated size of a response, for preallocation.
const ESTIMATED_RESPONSE_BYTES: usize = 256;
/// The buffer is zeroed in chunks of this size, which are still in the L1 cache when they are
/// overwritten.
const ZEROED_BYTES: usize = 4 << 10;
/// Upper bound on the size of a response, excluding its value and causal context.
const OVERHEAD_BYTES_MAX: usize = 112;
// Every field length must fit in a 2-byte varint.
const _: () = assert!(DIRECT_BYTES_MAX + OVERHEAD_BYTES_MAX < 1 << 14);

impl ResponseEncoder {
    /// Creates an encoder for up to `count_max` responses. Allocates nothing until the first one.
    pub(super) fn new(count_max: usize) -> ResponseEncoder {
        ResponseEncoder { bytes: Vec::new(), end: 0, count_max }
    }

    /// Appends the response to a direct read, of a record of at most [`DIRECT_BYTES_MAX`].
    #[inline(always)]
    pub(super) fn put_view(&mut self, id: u64, view: &RecordView<'_>) {
        let RecordView { value, time, expires, context, operation } = *view;
        self.put(id, FOUND, value.map_or(0, <[u8]>::len) + context.len(), |writer| {
            // `replicas` = 1, followed by the tag of `time`.
            *writer.take() = [3 << 3 | VARINT, 1, 5 << 3 | FIXED_64];
            *writer.take() = time.0.to_le_bytes();
            if let Some(value) = value {
                put_value(writer, value, (time, expires), 0);
            }
            // The causal context, in the same encoding as `response::encode_context`.
            let context_field = begin_field(writer, 2);
            writer.varint(context.len() as u64);
            writer.put(context);
            *writer.take() = [(operation != OperationId::NONE).into()];
            if operation != OperationId::NONE {
                writer.varint(operation.0);
            }
            end_field(writer, context_field);
        });
    }

    /// Appends the response to a get. Returns false instead if it is large, or has siblings.
    #[inline]
    pub(super) fn put_page(&mut self, id: u64, page: &Page) -> bool {
        let [entry] = &page.entries[..] else { return false };
        let value_bytes = entry.values.first().map_or(0, |value| value.value.len());
        let bytes = entry.seen.written_bytes_max().map(|context_bytes| context_bytes + value_bytes);
        let Some(bytes) = bytes.filter(|it| *it <= COPIED_BYTES_MAX && entry.values.len() <= 1)
        else {
            return false;
        };
        self.put(id, FOUND, bytes, |writer| {
            if let Some(value) = entry.values.first() {
                let version = page.version.map_or(0, |_| Version::from_timestamp(value.time).0);
                put_value(writer, &value.value, (value.time, value.expires), version);
            }
            put_context(writer, 2, &entry.seen);
            put_number(writer, 3, page.replica_count.into());
            put_time(writer, 5, entry.time);
            put_number(writer, 6, page.substitute_count.into());
            put_number(writer, 7, page.version.unwrap_or_default().0);
        });
        true
    }

    /// Appends the response to a put. Returns false instead if it is large.
    #[inline]
    pub(super) fn put_receipt(&mut self, id: u64, receipt: &WriteReceipt) -> bool {
        let bytes = match &receipt.seen[..] {
            [] => Some(0),
            [context] => context.written_bytes_max(),
            _ => None,
        };
        let Some(bytes) = bytes.filter(|bytes| *bytes <= COPIED_BYTES_MAX) else { return false };
        self.put(id, WRITTEN, bytes, |writer| {
            if let Some(context) = receipt.seen.first() {
                put_context(writer, 1, context);
            }
            put_number(writer, 2, receipt.replica_count.into());
            put_number(writer, 3, receipt.rack_count.into());
            put_number(writer, 4, receipt.synced_count.into());
            put_number(writer, 5, receipt.is_deferred.into());
            put_number(writer, 6, receipt.is_superseded.into());
            put_time(writer, 7, receipt.time);
            put_number(writer, 8, receipt.substitute_count.into());
            put_number(writer, 9, receipt.version.unwrap_or_default().0);
        });
        true
    }

    /// Appends a `PipeResponse` with its prefix. `write` writes the contents of its `field`, whose
    /// value and causal context have at most `bytes`.
    #[inline(always)]
    fn put(&mut self, id: u64, field: u8, bytes: usize, write: impl FnOnce(&mut SliceWriter<'_>)) {
        if self.bytes.len() - self.end < OVERHEAD_BYTES_MAX + bytes {
            self.grow(OVERHEAD_BYTES_MAX + bytes);
        }
        let writer = &mut SliceWriter::new(&mut self.bytes[self.end..]);
        let remaining = writer.remaining();
        let prefix = writer.take();
        let outcome_field = begin_field(writer, field);
        write(writer);
        end_field(writer, outcome_field);
        put_number(writer, 1, id);
        let length = remaining - writer.remaining();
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

/// A length-delimited field whose length has not been filled in yet.
struct OpenField<'a> {
    length: &'a mut [u8; 2],
    /// The writer's remaining capacity at the start of the field's contents.
    remaining: usize,
}

#[inline(always)]
fn begin_field<'a>(writer: &mut SliceWriter<'a>, field: u8) -> OpenField<'a> {
    let [tag, length @ ..] = writer.take::<3>();
    *tag = field << 3 | DELIMITED;
    OpenField { length, remaining: writer.remaining() }
}

#[inline(always)]
fn end_field(writer: &SliceWriter<'_>, field: OpenField<'_>) {
    *field.length = two_byte_varint(field.remaining - writer.remaining());
}

#[inline(always)]
fn put_number(writer: &mut SliceWriter<'_>, field: u8, number: u64) {
    if number != 0 {
        *writer.take() = [field << 3 | VARINT];
        writer.varint(number);
    }
}

#[inline(always)]
fn put_time(writer: &mut SliceWriter<'_>, field: u8, time: Timestamp) {
    *writer.take() = [field << 3 | FIXED_64];
    *writer.take() = time.0.to_le_bytes();
}

#[inline(always)]
fn put_context(writer: &mut SliceWriter<'_>, field: u8, context: &CausalContext) {
    let field = begin_field(writer, field);
    context.write(writer);
    end_field(writer, field);
}

/// Writes an element of `GetResponse::values`.
#[inline(always)]
fn put_value(
    writer: &mut SliceWriter<'_>,
    value: &[u8],
    (time, expires): (Timestamp, Option<u64>),
    version: u64,
) {
    let (sibling_field, value_field) = (begin_field(writer, 1), begin_field(writer, 1));
    writer.put(value);
    end_field(writer, value_field);
    put_number(writer, 2, time.millis());
    put_number(writer, 3, expires.unwrap_or(0));
    put_number(writer, 4, version);
    end_field(writer, sibling_field);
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
    use crate::base::wire::{Outcome, PipeResponse};
    use crate::keyspace_names::ResolvedKeyspace;
    use crate::service::convert::response;
    use prost::Message;
    use treering_replication::base::ids::NodeId;
    use treering_replication::request::{ReadEntry, Response, Value};
    use treering_replication::storage::Key;
    use treering_replication::version::{Dot, Incarnation};

    #[test]
    fn results_of_the_state_machine_match_their_unary_responses() {
        let numbers = (0..64).step_by(7).flat_map(|bits| [(1 << bits) - 1, 1 << bits]);
        let (keyspace, mut encoded_count) = (ResolvedKeyspace::example(), 0);
        for (number, count) in
            numbers.chain([u64::MAX]).flat_map(|it| (0..20).map(move |n| (it, n)))
        {
            let mut seen = CausalContext::EMPTY;
            for node in (0..count).map(|node| NodeId(number ^ node)) {
                let incarnation = Incarnation { node, birth: number };
                seen.context.add(Dot { incarnation, counter: number.max(1) });
                seen.operations.push(OperationId(number));
            }
            let (time, version) = (Timestamp(number), (count % 2 == 1).then_some(Version(number)));
            let mut receipt = WriteReceipt::default();
            receipt.seen.extend(vec![seen.clone(); count as usize % 3]);
            (receipt.replica_count, receipt.rack_count) = (number as u8, count as u8);
            (receipt.synced_count, receipt.substitute_count) = (!number as u8, 2 * count as u8);
            (receipt.is_deferred, receipt.is_superseded) = (count % 2 == 0, count % 4 == 1);
            (receipt.time, receipt.version) = (time, version);
            let value = vec![7; 110 * count as usize].into();
            let values =
                vec![Value { value, time, expires: Some(number) }; (count as usize + 1) % 3];
            let key = Key::new(b"oak", b"").unwrap();
            let mut page = Page::new(vec![ReadEntry { key, values, seen, time }]);
            (page.replica_count, page.substitute_count, page.version) =
                (number as u8, count as u8, version);

            let (mut encoder, mut expected) = (ResponseEncoder::new(0), Vec::new());
            if encoder.put_receipt(number, &receipt) {
                let written = response::into_write_response(Response::Written(receipt), keyspace);
                expected.push(Outcome::Written(written.unwrap()));
            }
            if encoder.put_page(number, &page) {
                let found = response::into_get_response(Response::Read(page), keyspace);
                expected.push(Outcome::Found(found.unwrap()));
            }
            encoded_count += expected.len();
            let bytes = encoder.finish();
            let decode = |message| PipeResponse::decode(message).unwrap();
            let expected =
                expected.into_iter().map(|it| PipeResponse { id: number, outcome: Some(it) });
            assert_eq!(
                framing::messages(&bytes).map(decode).collect::<Vec<_>>(),
                expected.collect::<Vec<_>>()
            );
        }
        assert!(encoded_count > 300, "{encoded_count}");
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
            let mut bytes = ResponseEncoder::new(0);
            (0..3).for_each(|_| bytes.put_view(number, &view));
            let bytes = bytes.finish();
            let responses: Vec<_> = framing::messages(&bytes).map(PipeResponse::decode).collect();
            let outcome = Some(Outcome::Found(response::direct_get_response(&view)));
            assert_eq!(responses, vec![Ok(PipeResponse { id: number, outcome }); 3]);
        }
    }
}
