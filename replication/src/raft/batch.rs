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
//! ```

use super::layout::put_record_head;
use crate::base::arena::BytesArena;
use crate::base::coding::{
    put_bytes, put_postcard, put_varint, take_bytes, take_u8, take_u64, take_varint,
};
use crate::request::{TransactionResult, Version, VersionedValue};
use crate::version::OperationId;
use bytes::Bytes;

const PUT: u8 = 0;
const DELETE: u8 = 1;
const RECEIPT: u8 = 2;
const UNINDEX: u8 = 3;

/// A builder does not reuse a larger buffer.
const KEPT_BYTES_MAX: usize = 2 << 10;

/// `B` is the type of the byte strings.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Effect<B = Bytes> {
    Put { key: B, record: B },
    Delete { key: B, version: Version },
    Receipt { operation: OperationId, result: B },
    Unindex { key: B, expires_ms: u64 },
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
            _ => return None,
        })
    }
}

/// An encoded batch that is known to be valid.
#[derive(Debug)]
pub(super) struct Batch<'a> {
    /// The tablet's version after this batch.
    pub(super) version: Version,
    /// The generation of its receipts.
    pub(super) generation: u64,
    data: &'a Bytes,
    effects: &'a [u8],
    last_effect: Option<Effect<&'a [u8]>>,
}

impl<'a> Batch<'a> {
    /// Checks a batch. Returns `None` if it is malformed.
    #[inline]
    pub(super) fn decode(data: &'a Bytes) -> Option<Batch<'a>> {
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
    pub(super) fn effects(&self) -> impl Iterator<Item = Effect> + use<'a> {
        let (data, mut rest) = (self.data, self.effects);
        std::iter::from_fn(move || Effect::take(&mut rest, |bytes| data.slice_ref(bytes)))
    }

    /// Returns the receipt that ends the batch, if that continues `generation`. Such a receipt
    /// proves that the batch was applied; see [`opening`](super::opening).
    pub(super) fn proof(&self, generation: u64) -> Option<(OperationId, &'a [u8])> {
        let Effect::Receipt { operation, result } = self.last_effect? else { return None };
        (self.generation == generation).then_some((operation, result))
    }
}

/// Encodes one batch after another, in the same buffers.
#[derive(Debug, Default)]
pub(super) struct BatchBuilder {
    bytes: Vec<u8>,
    scratch: Vec<u8>,
}

impl BatchBuilder {
    pub(super) fn new(generation: u64) -> BatchBuilder {
        let mut builder = BatchBuilder::default();
        builder.start(generation);
        builder
    }

    /// Discards the batch, and starts the next.
    pub(super) fn start(&mut self, generation: u64) {
        self.bytes.clear();
        self.bytes.extend_from_slice(&[0; 8]);
        put_varint(&mut self.bytes, generation);
    }

    pub(super) fn byte_count(&self) -> usize {
        self.bytes.len()
    }

    /// Adds a put of `value`, or for `None` a deletion at `version`.
    pub(super) fn write(&mut self, key: &[u8], value: Option<&VersionedValue>, version: Version) {
        self.bytes.push(if value.is_some() { PUT } else { DELETE });
        put_bytes(&mut self.bytes, key);
        let Some(value) = value else {
            return self.bytes.extend_from_slice(&version.0.to_le_bytes());
        };
        self.scratch.clear();
        put_record_head(&mut self.scratch, value);
        // Leave room for a receipt, so that it does not double the buffer of a large value.
        self.bytes.reserve(value.value.len() + 64);
        put_varint(&mut self.bytes, (self.scratch.len() + value.value.len()) as u64);
        self.bytes.extend_from_slice(&self.scratch);
        self.bytes.extend_from_slice(&value.value);
    }

    pub(super) fn receipt(&mut self, operation: OperationId, result: &TransactionResult) {
        self.scratch.clear();
        put_postcard(&mut self.scratch, result);
        self.bytes.push(RECEIPT);
        self.bytes.extend_from_slice(&operation.0.to_le_bytes());
        put_bytes(&mut self.bytes, &self.scratch);
        if self.scratch.capacity() > KEPT_BYTES_MAX {
            self.scratch = Vec::new();
        }
    }

    pub(super) fn unindex(&mut self, key: &[u8], expires_ms: u64) {
        self.bytes.push(UNINDEX);
        put_bytes(&mut self.bytes, key);
        self.bytes.extend_from_slice(&expires_ms.to_le_bytes());
    }

    pub(super) fn finish(&mut self, version: Version, arena: &mut BytesArena) -> Bytes {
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
        use super::layout::{decode_record, decode_state, encode_state};
        let mut entry = super::consensus::Entry::decode(1, bytes)?;
        if entry.is_config {
            entry.data = encode_state(&decode_state::<super::config::Config>(&entry.data)?);
        } else if !entry.data.is_empty() {
            let batch = Batch::decode(&entry.data)?;
            let mut builder = BatchBuilder::new(batch.generation);
            for effect in batch.effects() {
                match effect {
                    Effect::Put { key, record } => {
                        builder.write(&key, Some(&decode_record(record)?), batch.version);
                    }
                    Effect::Delete { key, version } => builder.write(&key, None, version),
                    Effect::Receipt { operation, result } => {
                        builder.receipt(operation, &postcard::from_bytes(&result).ok()?);
                    }
                    Effect::Unindex { key, expires_ms } => builder.unindex(&key, expires_ms),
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
        builder.unindex(b"c", 4);
        let bytes = builder.finish(Version(7), &mut BytesArena::default());
        let expected: [&[u8]; 5] = [
            b"\x07\0\0\0\0\0\0\0\x03",
            b"\0\x01a\x0a\x07\0\0\0\0\0\0\0\x09v",
            b"\x01\x01b\x07\0\0\0\0\0\0\0",
            b"\x02\x05\0\0\0\0\0\0\0\x09\0\x01\x01\x01v\x07\x01\x09\x07",
            b"\x03\x01c\x04\0\0\0\0\0\0\0",
        ];
        assert_eq!(bytes, expected.concat());
        assert_eq!(Batch::decode(&bytes).unwrap().effects().count(), 4);
        assert!(Batch::decode(&bytes.slice(..bytes.len() - 1)).is_none());
    }
}
