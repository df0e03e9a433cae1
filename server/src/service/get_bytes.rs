//! Reads on a stream and their answers, as the bytes of their messages.
//!
//! Making a `PipeRequest` of bytes, and bytes of a `PipeResponse`, costs more than the read between them. So the usual read is understood where it lies, and its answer written from where the engine has it. The numbers of
//! the fields are those of `kv.proto`; the tests hold both directions against prost.
//!
//! Promise: what is understood here means the same to prost. Whatever else protobuf allows (fields in another order, twice, or unknown) is left to it.

use super::{framing, question};
use crate::base::wire::v1::ReadOptions;
use crate::driver::Get;
use prost::encoding::encoded_len_varint;
use treering_replication::base::coding::{take_bytes, take_varint, varint_front};
use treering_replication::version::{Glance, OperationId};

/// Wire types of protobuf, the low bits of a field's first byte.
const VARINT: u8 = 0;
const FIXED_64: u8 = 1;
const DELIMITED: u8 = 2;

/// A `PipeRequest` that reads.
#[derive(Clone, Copy, Debug)]
pub(super) struct PipeGet<'a> {
    pub(super) id: u64,
    /// Nobody has looked whether it is text.
    pub(super) keyspace: &'a [u8],
    pub(super) get: Get<'a>,
}

impl<'a> PipeGet<'a> {
    /// `None` for any other message.
    #[inline(always)]
    pub(super) fn take(message: &'a [u8]) -> Option<PipeGet<'a>> {
        let mut request = Fields(message);
        let id = request.number(1)?;
        let mut get = Fields(request.bytes(2).filter(|get| !get.is_empty())?);
        let (keyspace, key, sort) = (get.bytes(1)?, get.bytes(2)?, get.bytes(3)?);
        let mut options = Fields(get.bytes(4)?);
        let level = question::read_level(Some(ReadOptions {
            level: options.number(1)?.try_into().ok()?,
            replicas: options.number(2)?.try_into().ok()?,
            timeout_ms: options.number(3)?.try_into().ok()?,
        }))?;
        let is_all = request.0.is_empty() && get.0.is_empty() && options.0.is_empty();
        is_all.then_some(PipeGet { id, keyspace, get: Get { key, sort, level } })
    }

    /// True if both name the same keyspace. Two words cover most names, which are too short for a call of memcmp.
    #[inline(always)]
    pub(super) fn has_keyspace_of(&self, other: &PipeGet<'_>) -> bool {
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

/// What is left of a message. A field that does not come next has its default.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    #[inline(always)]
    fn enter(&mut self, tag: u8) -> bool {
        self.0.strip_prefix(&[tag]).inspect(|rest| self.0 = rest).is_some()
    }

    #[inline(always)]
    fn number(&mut self, field: u8) -> Option<u64> {
        if self.enter(field << 3 | VARINT) { take_varint(&mut self.0) } else { Some(0) }
    }

    #[inline(always)]
    fn bytes(&mut self, field: u8) -> Option<&'a [u8]> {
        if self.enter(field << 3 | DELIMITED) { take_bytes(&mut self.0) } else { Some(&[]) }
    }
}

/// Appends the `PipeResponse` of a read that this replica has answered alone, with its prefix.
#[inline(always)]
pub(super) fn put_found(bytes: &mut Vec<u8>, id: u64, glance: &Glance<'_>) {
    let Glance { value, time, expires, context, operation } = *glance;
    let (written_ms, expires_ms) = (time.millis(), expires.unwrap_or(0));
    let times_bytes = number_bytes(written_ms) + number_bytes(expires_ms);
    let value = value.map(|value| (value, delimited_bytes(value.len()) + times_bytes));
    let operation = Some(operation).filter(|it| *it != OperationId::NONE);
    let operation_bytes = operation.map_or(0, |it| varint_bytes(it.0));
    let seen_bytes = varint_bytes(context.len() as u64) + context.len() + 1 + operation_bytes;
    let found_bytes = value.map_or(0, |(_, length)| delimited_bytes(length))
        + delimited_bytes(seen_bytes)
        + number_bytes(1)
        + (1 + size_of::<u64>());
    let (start, length) = (bytes.len(), number_bytes(id) + delimited_bytes(found_bytes));
    bytes.resize(start + framing::PREFIX_BYTES + length, 0);
    let mut room = Room(&mut bytes[start..]);
    room.put(&framing::prefix(length));
    room.number(1, id);
    room.begin(2, found_bytes);
    if let Some((value, length)) = value {
        room.begin(1, length);
        room.begin(1, value.len());
        room.put(value);
        room.number(2, written_ms);
        room.number(3, expires_ms);
    }
    // As `Glance::put_seen` has it.
    room.begin(2, seen_bytes);
    room.varint(context.len() as u64);
    room.put(context);
    room.put(&[operation.is_some().into()]);
    operation.into_iter().for_each(|operation| room.varint(operation.0));
    // One replica was heard; then the time.
    room.put(&[3 << 3 | VARINT, 1, 5 << 3 | FIXED_64]);
    room.put(&time.0.to_le_bytes());
    debug_assert!(room.0.is_empty());
}

/// What is left of the room that was made for a message. It stays in registers, which the length of a vector does not.
struct Room<'a>(&'a mut [u8]);

impl Room<'_> {
    #[inline(always)]
    fn put(&mut self, bytes: &[u8]) {
        let (front, rest) = std::mem::take(&mut self.0).split_at_mut(bytes.len());
        front.copy_from_slice(bytes);
        self.0 = rest;
    }

    /// May write up to 5 bytes beyond its end: a message ends with a field that is longer.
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
            0..0x80 => self.put(&[number as u8]),
            _ => self.put(&[number as u8 | 0x80, (number >> 7) as u8]),
        }
    }

    /// Begins a field of so many bytes.
    #[inline(always)]
    fn begin(&mut self, field: u8, length: usize) {
        let tag = field << 3 | DELIMITED;
        match length {
            0..0x80 => self.put(&[tag, length as u8]),
            0x80..0x4000 => self.put(&[tag, length as u8 | 0x80, (length >> 7) as u8]),
            _ => {
                self.put(&[tag]);
                self.varint(length as u64);
            }
        }
    }

    #[inline(always)]
    fn number(&mut self, field: u8, number: u64) {
        if number != 0 {
            self.put(&[field << 3 | VARINT]);
            self.varint(number);
        }
    }
}

/// Lengths are small, and each is made of the one before: a branch that is foreseen holds up nothing.
#[inline(always)]
fn varint_bytes(number: u64) -> usize {
    match number {
        0..0x80 => 1,
        0x80..0x4000 => 2,
        _ => encoded_len_varint(number),
    }
}

fn number_bytes(number: u64) -> usize {
    if number == 0 { 0 } else { 1 + varint_bytes(number) }
}

fn delimited_bytes(length: usize) -> usize {
    1 + varint_bytes(length as u64) + length
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::wire::v1::pipe_request::Operation;
    use crate::base::wire::v1::pipe_response::Outcome;
    use crate::base::wire::v1::{GetRequest, PipeRequest, PipeResponse};
    use crate::service::answer;
    use prost::Message;
    use treering_replication::base::time::Timestamp;

    /// True if it is understood; then it is as prost reads it.
    fn is_understood(message: &[u8]) -> bool {
        let taken = PipeGet::take(message).filter(|it| str::from_utf8(it.keyspace).is_ok());
        let Some(PipeGet { id, keyspace, get }) = taken else { return false };
        let request = PipeRequest::decode(message).unwrap();
        let Some(Operation::Get(wanted)) = request.operation else { panic!("{message:?}") };
        assert_eq!((id, keyspace), (request.id, wanted.keyspace.as_bytes()));
        assert_eq!((get.key, get.sort), (&wanted.key[..], &wanted.sort[..]));
        assert_eq!(Some(get.level), question::read_level(wanted.options));
        true
    }

    #[test]
    fn no_request_means_something_else_here_than_to_prost() {
        let options = Some(ReadOptions { level: 2, replicas: 3, timeout_ms: 5000 });
        let least = GetRequest { key: "oak".into(), ..GetRequest::default() };
        let (keyspace, sort) = ("trees".to_owned(), vec![8; 130].into());
        let most = GetRequest { keyspace, sort, options, ..least.clone() };
        for (id, get) in [(0, least), (u64::MAX, most)] {
            let message = PipeRequest { id, operation: Some(Operation::Get(get)) }.encode_to_vec();
            assert!(is_understood(&message));
            assert!(!is_understood(&message.repeat(2)));
            for at in 0..message.len() {
                assert!(!is_understood(&message[..at]));
                let mut changed = message.clone();
                for byte in 0..=u8::MAX {
                    changed[at] = byte;
                    is_understood(&changed);
                }
            }
        }
    }

    #[test]
    fn keyspaces_differ_by_any_byte_of_their_names() {
        let get = PipeGet::take(&[2 << 3 | DELIMITED, 3, 2 << 3 | DELIMITED, 1, b'k']).unwrap();
        let name = |length, odd| (0..length).map(|at| b'a' + u8::from(at == odd)).collect();
        let names: Vec<Vec<u8>> =
            (0..12).flat_map(|length| (0..=length).map(move |odd| name(length, odd))).collect();
        for (one, other) in names.iter().flat_map(|one| names.iter().map(move |it| (one, it))) {
            let [first, second] = [one, other].map(|keyspace| PipeGet { keyspace, ..get });
            assert_eq!(first.has_keyspace_of(&second), one == other);
        }
    }

    #[test]
    fn an_answer_is_what_a_call_would_have_got_whatever_its_length() {
        let values = (0..300)
            .chain([0x3fff, 0x4000])
            .map(|length| Some(&[7; 0x4000][..length]))
            .chain([None]);
        let numbers =
            (0..64).step_by(7).flat_map(|bits| [(1 << bits) - 1, 1 << bits]).chain([u64::MAX]);
        for (value, number) in values.flat_map(|it| numbers.clone().map(move |n| (it, n))) {
            let mut glance = Glance::plain(value);
            (glance.time, glance.expires) = (Timestamp(number), (number > 0).then_some(number));
            (glance.context, glance.operation) = (value.unwrap_or(&[0]), OperationId(number));
            let mut bytes = Vec::new();
            put_found(&mut bytes, number, &glance);
            let message = framing::messages(&bytes).next().unwrap();
            let outcome = Some(Outcome::Found(answer::glanced(&glance)));
            assert_eq!(PipeResponse::decode(message), Ok(PipeResponse { id: number, outcome }));
        }
    }
}
