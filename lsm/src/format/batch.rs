//! The encoding of a write batch, as stored in a WAL record and applied to the memtables.
//!
//! ```text
//! operation:  kind u8 │ keyspace varint │ key_len varint │ value_len varint (not for Delete) │
//!             key │ value
//! batch:      operation │ operation │ ...          (the count is stored in the WAL record header)
//! ```
//!
//! For a DeleteRange, the key is the inclusive start and the value is the exclusive end. An empty
//! end means that the range is unbounded.
//!
//! An operation's lengths all precede its data. A single put is therefore three slices (a header on
//! the stack, the key and the value), which reach the WAL without an intermediate copy.
//!
//! Guarantees:
//! 1. A [`BatchReader`] returns the operations added to a [`BatchBuilder`], in order.
//! 2. A builder never exceeds the limits in [`base::limits`](crate::base::limits). A rejected push
//!    leaves it unchanged.
//! 3. A reader reports malformed input as a [`BatchDecodeError`]. It never panics or allocates.

use crate::base::coding::{VARINT32_BYTES_MAX, take_bytes, take_varint, take_varint32};
use crate::base::coding::{VARINT64_BYTES_MAX, write_varint};
use crate::base::error::{Error, Result};
use crate::base::key::{KeyspaceId, Kind};
use crate::base::limits::{BATCH_BYTES_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX};

/// Maximum size of an operation header: kind, keyspace and two lengths, including the 10 bytes of
/// room that `write_varint` needs.
pub const OPERATION_HEADER_BYTES_MAX: usize = 1 + 2 * VARINT32_BYTES_MAX + VARINT64_BYTES_MAX;

/// Maximum length of a range delete bound: the longest key, plus the zero byte that forms its
/// successor.
pub const BOUND_BYTES_MAX: usize = KEY_BYTES_MAX + 1;

/// One operation of a batch.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Operation<'a> {
    /// The type of operation.
    pub kind: Kind,
    /// The keyspace that the operation modifies.
    pub keyspace: KeyspaceId,
    /// The user key.
    pub key: &'a [u8],
    /// The value or merge operand. Empty for a delete. For a range delete, the end key.
    pub value: &'a [u8],
}

/// The encoded header of one operation, without its key and value. Does not allocate.
#[derive(Clone, Copy, Debug)]
pub struct OperationHeader {
    bytes: [u8; OPERATION_HEADER_BYTES_MAX],
    length: u8,
}

impl OperationHeader {
    /// Encodes the header of a put. A batch of one put is `header.bytes()`, key, value.
    ///
    /// # Errors
    /// [`Error::KeyTooLarge`], [`Error::ValueTooLarge`].
    #[inline]
    pub fn put(keyspace: KeyspaceId, key: &[u8], value: &[u8]) -> Result<OperationHeader> {
        OperationHeader::with_value(Kind::Put, keyspace, key, value)
    }

    #[inline(always)]
    fn with_value(
        kind: Kind,
        keyspace: KeyspaceId,
        key: &[u8],
        value: &[u8],
    ) -> Result<OperationHeader> {
        check_key(key)?;
        if value.len() > VALUE_BYTES_MAX {
            return Err(Error::ValueTooLarge { length: value.len(), max: VALUE_BYTES_MAX });
        }
        let mut header = OperationHeader::start(kind, keyspace, key);
        header.put_varint(value.len() as u64);
        Ok(header)
    }

    /// Encodes the header of a merge. A batch of one merge is `header.bytes()`, key, operand.
    ///
    /// # Errors
    /// Same as [`OperationHeader::put`].
    #[inline]
    pub fn merge(keyspace: KeyspaceId, key: &[u8], operand: &[u8]) -> Result<OperationHeader> {
        OperationHeader::with_value(Kind::Merge, keyspace, key, operand)
    }

    /// Encodes the header of a delete. A batch of one delete is `header.bytes()`, key.
    ///
    /// # Errors
    /// [`Error::KeyTooLarge`].
    #[inline]
    pub fn delete(keyspace: KeyspaceId, key: &[u8]) -> Result<OperationHeader> {
        check_key(key)?;
        Ok(OperationHeader::start(Kind::Delete, keyspace, key))
    }

    /// Encodes the header of a range delete. A batch of one range delete is `header.bytes()`,
    /// start, end. `end` must be greater than `start`, or empty for an unbounded range.
    ///
    /// # Errors
    /// [`Error::KeyTooLarge`] if a bound exceeds [`BOUND_BYTES_MAX`] or `start` is empty.
    pub fn delete_range(keyspace: KeyspaceId, start: &[u8], end: &[u8]) -> Result<OperationHeader> {
        debug_assert!(end.is_empty() || start < end);
        check_length(start, BOUND_BYTES_MAX)?;
        if !end.is_empty() {
            check_length(end, BOUND_BYTES_MAX)?;
        }
        let mut header = OperationHeader::start(Kind::DeleteRange, keyspace, start);
        header.put_varint(end.len() as u64);
        Ok(header)
    }

    /// Returns the encoded header.
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.length)]
    }

    #[inline]
    fn start(kind: Kind, keyspace: KeyspaceId, key: &[u8]) -> OperationHeader {
        let mut header = OperationHeader { bytes: [0; OPERATION_HEADER_BYTES_MAX], length: 1 };
        header.bytes[0] = kind as u8;
        header.put_varint(u64::from(keyspace.0));
        header.put_varint(key.len() as u64);
        header
    }

    #[inline]
    fn put_varint(&mut self, value: u64) {
        let start = usize::from(self.length);
        self.length += write_varint(&mut self.bytes[start..], value) as u8;
    }
}

#[inline]
fn check_key(key: &[u8]) -> Result<()> {
    check_length(key, KEY_BYTES_MAX)
}

#[inline]
fn check_length(key: &[u8], max: usize) -> Result<()> {
    if key.is_empty() || key.len() > max {
        return Err(Error::KeyTooLarge { length: key.len(), max: KEY_BYTES_MAX });
    }
    Ok(())
}

/// Spare capacity is reserved after a value of at least this size. Otherwise the next small
/// operation would double the buffer and copy the value.
const LARGE_VALUE_BYTES: usize = 1 << 20;
const LARGE_VALUE_SLACK_BYTES: usize = 128 << 10;

/// The properties of a batch that are needed before it is inserted into the memtables.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BatchSummary {
    /// The number of operations other than range deletes.
    pub(crate) entry_count: usize,
    /// The size of their keys and values, rounded up to 8 bytes for each.
    pub(crate) padded_bytes: usize,
    keyspace_max: u32,
    pub(crate) has_merges: bool,
    pub(crate) has_puts: bool,
}

impl BatchSummary {
    /// Summarizes an encoded batch, as far as it is valid.
    pub(crate) fn read(bytes: &[u8], count: u32) -> BatchSummary {
        let mut summary = BatchSummary::default();
        BatchReader::new(bytes, count).flatten().for_each(|operation| summary.add(operation));
        summary
    }

    /// Returns the largest keyspace id.
    pub(crate) fn keyspace_max(&self) -> KeyspaceId {
        KeyspaceId(self.keyspace_max)
    }

    #[inline(always)]
    fn add(&mut self, Operation { kind, keyspace, key, value }: Operation<'_>) {
        if kind != Kind::DeleteRange {
            self.entry_count += 1;
            self.padded_bytes += (key.len() + value.len() + 7) & !7;
        }
        self.keyspace_max = self.keyspace_max.max(keyspace.0);
        self.has_merges |= kind == Kind::Merge;
        self.has_puts |= kind == Kind::Put;
    }
}

/// Encodes operations into a batch.
#[derive(Clone, Debug, Default)]
pub struct BatchBuilder {
    bytes: Vec<u8>,
    count: u32,
    summary: BatchSummary,
}

impl BatchBuilder {
    /// Creates an empty batch, without allocating.
    pub fn new() -> BatchBuilder {
        BatchBuilder::default()
    }

    pub(crate) fn with_capacity(bytes: usize) -> BatchBuilder {
        BatchBuilder { bytes: Vec::with_capacity(bytes), ..BatchBuilder::default() }
    }

    /// Adds a put.
    ///
    /// # Errors
    /// [`Error::KeyTooLarge`], [`Error::ValueTooLarge`] or [`Error::BatchTooLarge`]. The batch is
    /// unchanged on error.
    #[inline(always)]
    pub fn push_put(&mut self, keyspace: KeyspaceId, key: &[u8], value: &[u8]) -> Result<()> {
        self.push_with_value(Kind::Put, keyspace, key, value)
    }

    /// Adds a merge.
    ///
    /// # Errors
    /// Same as [`BatchBuilder::push_put`].
    #[inline(always)]
    pub fn push_merge(&mut self, keyspace: KeyspaceId, key: &[u8], operand: &[u8]) -> Result<()> {
        self.push_with_value(Kind::Merge, keyspace, key, operand)
    }

    /// Adds a delete.
    ///
    /// # Errors
    /// [`Error::KeyTooLarge`] or [`Error::BatchTooLarge`]. The batch is unchanged on error.
    pub fn push_delete(&mut self, keyspace: KeyspaceId, key: &[u8]) -> Result<()> {
        let header = OperationHeader::delete(keyspace, key)?;
        self.push(&header, Operation { kind: Kind::Delete, keyspace, key, value: &[] })
    }

    /// Adds a range delete of `start..end`. An empty `end` means that the range is unbounded.
    ///
    /// # Errors
    /// [`Error::KeyTooLarge`] or [`Error::BatchTooLarge`]. The batch is unchanged on error.
    pub fn push_delete_range(
        &mut self,
        keyspace: KeyspaceId,
        start: &[u8],
        end: &[u8],
    ) -> Result<()> {
        let header = OperationHeader::delete_range(keyspace, start, end)?;
        self.push(&header, Operation { kind: Kind::DeleteRange, keyspace, key: start, value: end })
    }

    /// Removes all operations, but keeps the allocation.
    pub fn clear(&mut self) {
        self.bytes.clear();
        (self.count, self.summary) = Default::default();
    }

    pub(crate) fn summary(&self) -> &BatchSummary {
        &self.summary
    }

    /// Returns the number of operations.
    pub fn len(&self) -> u32 {
        self.count
    }

    /// Returns true if the batch has no operations.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the encoded operations.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns an iterator over the operations.
    pub fn reader(&self) -> BatchReader<'_> {
        BatchReader::new(&self.bytes, self.count)
    }

    #[inline(always)]
    fn push_with_value(
        &mut self,
        kind: Kind,
        keyspace: KeyspaceId,
        key: &[u8],
        value: &[u8],
    ) -> Result<()> {
        let is_short = keyspace.0 < 0x80 && (1..0x80).contains(&key.len()) && value.len() < 1 << 14;
        if !is_short || self.bytes.len() > BATCH_BYTES_MAX / 2 {
            let header = OperationHeader::with_value(kind, keyspace, key, value)?;
            return self.push(&header, Operation { kind, keyspace, key, value });
        }
        self.summary.add(Operation { kind, keyspace, key, value });
        let (kind, keyspace, key_bytes) = (kind as u8, keyspace.0 as u8, key.len() as u8);
        match (value.len() as u8, (value.len() >> 7) as u8) {
            (low, 0) => self.bytes.extend_from_slice(&[kind, keyspace, key_bytes, low]),
            (low, high) => {
                self.bytes.extend_from_slice(&[kind, keyspace, key_bytes, low | 0x80, high])
            }
        }
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        self.count += 1;
        Ok(())
    }

    // The count cannot overflow: an operation takes at least 4 bytes, and a batch less than 2^31.
    fn push(&mut self, header: &OperationHeader, operation: Operation<'_>) -> Result<()> {
        let Operation { key, value, .. } = operation;
        let length = self.bytes.len() + header.bytes().len() + key.len() + value.len();
        if length > BATCH_BYTES_MAX {
            return Err(Error::BatchTooLarge { length, max: BATCH_BYTES_MAX });
        }
        if value.len() >= LARGE_VALUE_BYTES {
            self.bytes.reserve(length - self.bytes.len() + LARGE_VALUE_SLACK_BYTES);
        }
        self.summary.add(operation);
        self.bytes.extend_from_slice(header.bytes());
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        self.count += 1;
        Ok(())
    }
}

/// Describes a malformed batch.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct BatchDecodeError {
    /// Offset of the malformed operation within the batch.
    pub offset: usize,
    /// Description of the problem.
    pub detail: &'static str,
}

/// An iterator over the operations of an encoded batch. Ends after the first error.
#[derive(Clone, Debug)]
pub struct BatchReader<'a> {
    rest: &'a [u8],
    length: usize,
    remaining: u32,
}

impl<'a> BatchReader<'a> {
    /// Creates a reader of `bytes`, which must hold exactly `count` operations.
    pub fn new(bytes: &'a [u8], count: u32) -> BatchReader<'a> {
        BatchReader { rest: bytes, length: bytes.len(), remaining: count }
    }

    #[inline(always)]
    fn decode(&mut self) -> std::result::Result<Operation<'a>, &'static str> {
        let input = &mut self.rest;
        let kind = take_bytes(input, 1).ok_or("batch has fewer operations than its count")?[0];
        let kind = Kind::from_u8(kind).ok_or("unknown operation kind")?;
        let keyspace = take_varint32(input).ok_or("keyspace id is truncated or exceeds 32 bits")?;
        let key_bytes = take_varint(input).ok_or("key length is truncated")?;
        let value_bytes = match kind {
            Kind::Put | Kind::Merge | Kind::DeleteRange => {
                take_varint(input).ok_or("value length is truncated")?
            }
            Kind::Delete => 0,
        };
        let (key_max, value_max) = match kind {
            Kind::DeleteRange => (BOUND_BYTES_MAX, BOUND_BYTES_MAX),
            _ => (KEY_BYTES_MAX, VALUE_BYTES_MAX),
        };
        if key_bytes == 0 || key_bytes > key_max as u64 {
            return Err("key length out of range");
        }
        if value_bytes > value_max as u64 {
            return Err("value length out of range");
        }
        let key =
            take_bytes(input, key_bytes as usize).ok_or("key extends past the end of the batch")?;
        let value = take_bytes(input, value_bytes as usize)
            .ok_or("value extends past the end of the batch")?;
        if kind == Kind::DeleteRange && !value.is_empty() && key >= value {
            return Err("range delete end is not greater than its start");
        }
        Ok(Operation { kind, keyspace: KeyspaceId(keyspace), key, value })
    }
}

impl<'a> Iterator for BatchReader<'a> {
    type Item = std::result::Result<Operation<'a>, BatchDecodeError>;

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        if let Some(operation) = self.take_short() {
            return Some(Ok(operation));
        }
        self.next_general()
    }
}

impl<'a> BatchReader<'a> {
    /// Takes a put or a merge whose header has the shortest form, as most have.
    #[inline(always)]
    fn take_short(&mut self) -> Option<Operation<'a>> {
        let remaining = self.remaining.checked_sub(1)?;
        let ([kind, keyspace @ 0..0x80, key_bytes @ 1..0x80, low], rest) =
            self.rest.split_first_chunk()?
        else {
            return None;
        };
        let kind = Kind::from_u8(*kind).filter(|kind| matches!(kind, Kind::Put | Kind::Merge))?;
        let (value_bytes, rest) = match (*low, rest) {
            (0..0x80, _) => (usize::from(*low), rest),
            (_, [high @ 1..0x80, rest @ ..]) => {
                (usize::from(low & 0x7f) | usize::from(*high) << 7, rest)
            }
            _ => return None,
        };
        let (key, rest) = rest.split_at_checked(usize::from(*key_bytes))?;
        let (value, rest) = rest.split_at_checked(value_bytes)?;
        (self.rest, self.remaining) = (rest, remaining);
        Some(Operation { kind, keyspace: KeyspaceId(u32::from(*keyspace)), key, value })
    }

    #[inline(never)]
    fn next_general(&mut self) -> Option<<Self as Iterator>::Item> {
        let offset = self.length - self.rest.len();
        let result = if self.remaining > 0 {
            self.decode()
        } else if self.rest.is_empty() {
            return None;
        } else {
            Err("trailing bytes after the last operation")
        };
        match result {
            Ok(operation) => {
                self.remaining -= 1;
                Some(Ok(operation))
            }
            Err(detail) => {
                (self.rest, self.length, self.remaining) = (&[], 0, 0);
                Some(Err(BatchDecodeError { offset, detail }))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_random::Random;

    type OwnedOperation = (Kind, u32, Vec<u8>, Vec<u8>);

    fn random_batch(random: &mut Random, count: u32) -> (BatchBuilder, Vec<OwnedOperation>) {
        let mut builder = BatchBuilder::new();
        let mut expected = Vec::new();
        for _ in 0..count {
            let keyspace = random.next_u64() as u32 >> random.below(32);
            let key = vec![random.next_u64() as u8; 1 + random.below(300) as usize];
            let value = vec![random.next_u64() as u8; random.below(300) as usize];
            if random.one_in(4) {
                let end = if random.one_in(2) { vec![] } else { [&key[..], &value].concat() };
                let end = if end == key { vec![] } else { end };
                builder.push_delete_range(KeyspaceId(keyspace), &key, &end).unwrap();
                expected.push((Kind::DeleteRange, keyspace, key, end));
            } else if random.one_in(4) {
                builder.push_merge(KeyspaceId(keyspace), &key, &value).unwrap();
                expected.push((Kind::Merge, keyspace, key, value));
            } else if random.one_in(3) {
                builder.push_delete(KeyspaceId(keyspace), &key).unwrap();
                expected.push((Kind::Delete, keyspace, key, Vec::new()));
            } else {
                builder.push_put(KeyspaceId(keyspace), &key, &value).unwrap();
                expected.push((Kind::Put, keyspace, key, value));
            }
        }
        (builder, expected)
    }

    #[test]
    fn batch_round_trips_in_order() {
        let mut random = Random::new(1);
        for count in 0..50 {
            let (builder, expected) = random_batch(&mut random, count);
            assert_eq!(builder.len(), count);
            let decoded: Vec<OwnedOperation> = builder
                .reader()
                .map(|operation| operation.unwrap())
                .map(|o| (o.kind, o.keyspace.0, o.key.to_vec(), o.value.to_vec()))
                .collect();
            assert_eq!(decoded, expected);
        }
    }

    #[test]
    fn header_key_and_value_equal_a_batch_of_one_put() {
        let (key, value) = (b"key".as_slice(), vec![7; 200]);
        let header = OperationHeader::put(KeyspaceId(u32::MAX), key, &value).unwrap();
        let mut builder = BatchBuilder::new();
        builder.push_put(KeyspaceId(u32::MAX), key, &value).unwrap();
        assert_eq!([header.bytes(), key, &value].concat(), builder.bytes());
    }

    #[test]
    fn malformed_batch_is_rejected_without_panic() {
        let mut random = Random::new(2);
        let (builder, _) = random_batch(&mut random, 20);
        let bytes = builder.bytes();
        let is_malformed = |bytes: &[u8], count| {
            BatchReader::new(bytes, count).any(|operation| operation.is_err())
        };
        assert!(!is_malformed(bytes, 20));
        for length in 0..bytes.len() {
            assert!(is_malformed(&bytes[..length], 20), "truncated at {length}");
        }
        assert!(is_malformed(bytes, 19) && is_malformed(bytes, 21) && is_malformed(bytes, 0));
        assert!(is_malformed(&[bytes, &[0]].concat(), 20));
        let mut detected = 0;
        for _ in 0..20_000 {
            let mut copy = bytes.to_vec();
            let offset = random.below(copy.len() as u64) as usize;
            copy[offset] ^= 1 << random.below(8);
            // A bit flip in a key or value still decodes. Only the WAL checksum detects it.
            assert!(BatchReader::new(&copy, 20).count() <= 21);
            detected += u32::from(is_malformed(&copy, 20));
        }
        assert!(detected > 100, "only {detected} bit flips were detected");
    }

    #[test]
    fn rejected_push_leaves_batch_unchanged() {
        let mut builder = BatchBuilder::new();
        let id = KeyspaceId(0);
        builder.push_put(id, b"k", b"v").unwrap();
        let bytes_before = builder.bytes().to_vec();
        let oversized = vec![0; KEY_BYTES_MAX + 1];
        assert!(matches!(builder.push_put(id, b"", b""), Err(Error::KeyTooLarge { .. })));
        assert!(matches!(builder.push_delete(id, &oversized), Err(Error::KeyTooLarge { .. })));
        let oversized = vec![0; VALUE_BYTES_MAX + 1];
        assert!(matches!(builder.push_put(id, b"k", &oversized), Err(Error::ValueTooLarge { .. })));
        assert_eq!((builder.len(), builder.bytes()), (1, &bytes_before[..]));
        builder.push_put(id, &[1; KEY_BYTES_MAX], &oversized[1..]).unwrap();
    }
}
