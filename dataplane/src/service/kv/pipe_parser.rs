//! Parses the gets and puts on the `Pipe` stream in place.
//!
//! Decoding a `PipeRequest` with prost costs more than a cached read. The field numbers are those
//! of `kv.proto`, and the tests check the results against prost.
//!
//! Guarantees: every message that this parser accepts has the same meaning to prost. All other
//! valid encodings (reordered, repeated or unknown fields) fall back to prost.

use crate::base::wire::v1::{ReadOptions, WriteOptions};
use crate::driver::Get;
use crate::service::convert::request;
use treering_replication::base::coding::{take_bytes, take_u64, take_varint};

/// Protobuf wire types, which are the low 3 bits of a field's tag.
pub(super) const VARINT: u8 = 0;
pub(super) const FIXED_64: u8 = 1;
pub(super) const DELIMITED: u8 = 2;

/// A `PipeRequest` that holds a get, borrowed from the encoded message.
#[derive(Clone, Copy, Debug)]
pub(super) struct PipeGet<'a> {
    pub(super) id: u64,
    /// The keyspace name. It has not been validated as UTF-8.
    pub(super) keyspace: &'a [u8],
    pub(super) get: Get<'a>,
    pub(super) timeout_ms: u32,
}

/// Like [`PipeGet`], for a put.
#[derive(Clone, Copy, Debug)]
pub(super) struct PipePut<'a> {
    pub(super) id: u64,
    pub(super) keyspace: &'a [u8],
    pub(super) key: &'a [u8],
    pub(super) sort: &'a [u8],
    pub(super) value: &'a [u8],
    pub(super) context: Option<&'a [u8]>,
    pub(super) ttl_ms: u64,
    pub(super) options: WriteOptions,
}

impl<'a> PipePut<'a> {
    /// Parses an encoded `PipeRequest`. Returns `None` unless it is a put in the canonical
    /// encoding.
    #[inline(always)]
    pub(super) fn parse(message: &'a [u8]) -> Option<PipePut<'a>> {
        let mut request = Fields(message);
        let id = request.number(1)?;
        let mut put = Fields(request.bytes(3).filter(|put| !put.is_empty())?);
        let (keyspace, key, sort, value) =
            (put.bytes(1)?, put.bytes(2)?, put.bytes(3)?, put.bytes(4)?);
        let context = match put.consume_tag(5 << 3 | DELIMITED) {
            true => Some(take_bytes(&mut put.0)?),
            false => None,
        };
        let (ttl_ms, mut fields) = (put.number(6)?, Fields(put.bytes(7)?));
        let options = WriteOptions {
            level: fields.number(1)?.try_into().ok()?,
            replicas: fields.number(2)?.try_into().ok()?,
            timeout_ms: fields.number(3)?.try_into().ok()?,
            unsynced: fields.number(4)? != 0,
            operation: fields.fixed(5)?,
            age_ms: fields.number(6)?.try_into().ok()?,
            after: fields.fixed(7)?,
            sloppy: fields.number(8)? != 0,
            strict: fields.number(9)? != 0,
        };
        let is_fully_parsed = request.0.is_empty() && put.0.is_empty() && fields.0.is_empty();
        is_fully_parsed.then_some(PipePut {
            id,
            keyspace,
            key,
            sort,
            value,
            context,
            ttl_ms,
            options,
        })
    }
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
            ..ReadOptions::default()
        }))?;
        let timeout_ms = options.number(3)?.try_into().ok()?;
        let is_fully_parsed = request.0.is_empty() && get.0.is_empty() && options.0.is_empty();
        is_fully_parsed.then_some(PipeGet {
            id,
            keyspace,
            get: Get { key, sort, level },
            timeout_ms,
        })
    }
}

/// Returns true if both keyspace names are equal. Most are too short to justify a call to `memcmp`,
/// so names of 4 to 8 bytes are compared as 2 overlapping words.
#[inline(always)]
pub(super) fn is_same_name(one: &[u8], other: &[u8]) -> bool {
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
    fn fixed(&mut self, field: u8) -> Option<u64> {
        if self.consume_tag(field << 3 | FIXED_64) { take_u64(&mut self.0) } else { Some(0) }
    }

    #[inline(always)]
    fn bytes(&mut self, field: u8) -> Option<&'a [u8]> {
        if self.consume_tag(field << 3 | DELIMITED) { take_bytes(&mut self.0) } else { Some(&[]) }
    }
}

/// Returns true if a parser accepts `message`.
///
/// # Panics
/// If its result differs from that of prost.
#[cfg(any(test, feature = "fuzz"))]
pub(super) fn parses_like_prost(message: &[u8]) -> bool {
    use crate::base::wire::v1::PutRequest;
    use crate::base::wire::{Operation, PipeRequest};
    use bytes::Bytes;
    use prost::Message;

    let decoded = || PipeRequest::decode(message).expect("prost accepts the message");
    let is_text = |keyspace| str::from_utf8(keyspace).is_ok();
    if let Some(parsed) = PipeGet::parse(message).filter(|get| is_text(get.keyspace)) {
        let PipeRequest { id, operation: Some(Operation::Get(get)) } = decoded() else {
            panic!("prost does not decode {parsed:?} as a get");
        };
        assert_eq!((parsed.id, parsed.keyspace), (id, get.keyspace.as_bytes()));
        assert_eq!((parsed.get.key, parsed.get.sort), (&get.key[..], &get.sort[..]));
        assert_eq!(Some(parsed.get.level), request::read_level(get.options));
        let ReadOptions { timeout_ms, sloppy, strict, .. } = get.options.unwrap_or_default();
        assert_eq!((parsed.timeout_ms, false, false), (timeout_ms, sloppy, strict));
        return true;
    }
    let parsed = PipePut::parse(message).filter(|put| is_text(put.keyspace));
    let Some(PipePut { id, keyspace, key, sort, value, context, ttl_ms, options }) = parsed else {
        return false;
    };
    let mut decoded = decoded();
    if let Some(Operation::Put(put)) = &mut decoded.operation {
        put.options.get_or_insert_default();
    }
    let [key, sort, value] = [key, sort, value].map(Bytes::copy_from_slice);
    let (keyspace, options) = (String::from_utf8_lossy(keyspace).into(), Some(options));
    let context = context.map(Bytes::copy_from_slice);
    let put = PutRequest { keyspace, key, sort, value, context, ttl_ms, options };
    assert_eq!(decoded, PipeRequest { id, operation: Some(Operation::Put(put)) });
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::wire::v1::{GetRequest, PutRequest};
    use crate::base::wire::{Operation, PipeRequest};
    use prost::Message;

    #[test]
    fn parser_agrees_with_prost() {
        let options =
            Some(ReadOptions { level: 2, replicas: 3, timeout_ms: 5000, ..Default::default() });
        let minimal = GetRequest { key: "oak".into(), ..GetRequest::default() };
        let (keyspace, sort) = ("trees".to_owned(), vec![8; 130].into());
        let maximal = GetRequest { keyspace, sort, options, ..minimal.clone() };
        let minimal_put = PutRequest { key: "oak".into(), ..PutRequest::default() };
        let options = WriteOptions {
            level: 2,
            replicas: 3,
            timeout_ms: 5000,
            unsynced: true,
            operation: 7,
            age_ms: 300,
            after: u64::MAX,
            sloppy: true,
            strict: true,
        };
        let maximal_put = PutRequest {
            keyspace: "trees".to_owned(),
            sort: "age".into(),
            value: vec![8; 130].into(),
            context: Some("".into()),
            ttl_ms: 1 << 40,
            options: Some(options),
            ..minimal_put.clone()
        };
        for (id, operation) in [
            (0, Operation::Get(minimal)),
            (u64::MAX, Operation::Get(maximal)),
            (0, Operation::Put(minimal_put)),
            (u64::MAX, Operation::Put(maximal_put)),
        ] {
            let message = PipeRequest { id, operation: Some(operation) }.encode_to_vec();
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
        let name = |length, differing_index| {
            (0..length).map(|index| b'a' + u8::from(index == differing_index)).collect()
        };
        let names: Vec<Vec<u8>> = (0..12)
            .flat_map(|length| {
                (0..=length).map(move |differing_index| name(length, differing_index))
            })
            .collect();
        for (one, other) in names.iter().flat_map(|one| names.iter().map(move |it| (one, it))) {
            assert_eq!(is_same_name(one, other), one == other);
        }
    }
}
