//! Applies a blind write to an encoded record, without decoding it.
//!
//! Most writes replace the only value of a key, or create the key. The superseded operations are
//! then most of the record, and only the distances of their dots from the version vector change.
//! The result is exactly that of [`Record::put`](super::Record::put), which handles the rest.

use super::dot::{Dot, OperationId};
use super::record::{SUPERSEDED_COUNT_MAX, hash_version};
use super::version_vector::VersionVector;
use super::wire::{
    EXPIRES, HAS_OPERATION, HAS_SUPERSEDED_BY, HAS_VALUE, IS_RETRIED, SiblingFields, VERSION,
    take_dot,
};
use crate::base::coding::{put_varint, skip_short_varint, take_u8, take_varint};
use crate::base::slice_writer::{SPARE_BYTES, SliceWriter};
use crate::base::time::Timestamp;
use std::ops::Range;

/// Records that more incarnations have written are left to the general path.
const INCARNATION_COUNT_MAX: usize = 16;
/// Upper bounds on the encoded size of an entry of the version vector, of the other fields before
/// the value, of a superseded operation, and of an evicted dot.
const VERSION_BYTES_MAX: usize = 30;
const SIBLING_BYTES_MAX: usize = 48;
const SUPERSEDED_BYTES_MAX: usize = 38;
const EVICTED_BYTES_MAX: usize = 11;

/// The first attempt of a write that has no causal context.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlindWrite<'a> {
    pub(crate) dot: Dot,
    /// The write gets this timestamp, or the next one after that of the old value.
    pub(crate) min_time: Timestamp,
    pub(crate) operation: OperationId,
    pub(crate) expires: Option<u64>,
    pub(crate) value: Option<&'a [u8]>,
}

/// The outcome of [`overwrite`].
#[derive(Debug)]
pub(crate) struct Overwritten {
    /// The version vector of the new record.
    pub(crate) context: VersionVector,
    pub(crate) time: Timestamp,
    /// The new version hash minus the old one.
    pub(crate) hash_delta: u64,
    /// The old value was deleted, or had an expiry time.
    pub(crate) was_tombstone: bool,
    /// The position of the value in the new record, including its length.
    pub(crate) value: Range<usize>,
}

/// The only sibling of the old record.
struct OldSibling {
    dot: Dot,
    time: Timestamp,
    operation: OperationId,
}

/// A dot as it is encoded: an index into the version vector, and a distance from that counter.
type RelativeDot = (usize, u64);

/// Converts dots that are relative to the old version vector, for the new one.
#[derive(Clone, Copy)]
struct Rebase<'a> {
    old: &'a [(super::Incarnation, u64)],
    /// The entry of the write's incarnation in the new vector.
    index: usize,
    /// How much its counter has grown, or `None` if the entry is new.
    growth: Option<u64>,
}

impl Rebase<'_> {
    #[inline(always)]
    fn take(self, rest: &mut &[u8]) -> Option<RelativeDot> {
        let (index, distance) = (usize::from(take_u8(rest)?), take_varint(rest)?);
        (distance < self.old.get(index)?.1).then_some(())?;
        Some(match self.growth {
            Some(growth) if index == self.index => (index, distance + growth),
            None if index >= self.index => (index + 1, distance),
            _ => (index, distance),
        })
    }
}

/// Writes the record that `write` makes of `old` into the empty `bytes`. The value of `old` is not
/// needed, and may be empty.
///
/// Returns `None` if `old` is malformed, has siblings or retried operations, or knows the write.
/// The caller must then discard `bytes`.
pub(crate) fn overwrite(
    key: &[u8],
    old: Option<&[u8]>,
    write: BlindWrite<'_>,
    bytes: &mut Vec<u8>,
) -> Option<Overwritten> {
    let BlindWrite { dot, operation, .. } = write;
    let (mut old_context, mut rest) = (VersionVector::EMPTY, &[][..]);
    let (mut sibling, mut was_tombstone, mut old_hash) = (None, false, 0);
    if let Some(old) = old {
        rest = old.strip_prefix(&[VERSION])?;
        old_context.take_entries(&mut rest)?;
        rest = rest.strip_prefix(&[1])?;
        let flags = take_u8(&mut rest).filter(|flags| flags & IS_RETRIED == 0)?;
        let dot = take_dot(&old_context, &mut rest)?;
        let SiblingFields { time, operation, expires, value } =
            SiblingFields::take(flags, &mut rest)?;
        sibling = Some(OldSibling { dot, time, operation });
        was_tombstone = value.is_none() || expires.is_some();
        old_hash = hash_version(key, &old_context, &[dot]);
    }
    let old = &old_context.entries[..];
    let index = old.iter().take_while(|entry| entry.0 < dot.incarnation).count();
    let growth = match old.get(index).filter(|entry| entry.0 == dot.incarnation) {
        Some(entry) => Some(dot.counter.checked_sub(entry.1).filter(|growth| *growth > 0)?),
        None => None,
    };
    if operation == OperationId::NONE || old.len() >= INCARNATION_COUNT_MAX {
        return None;
    }
    let mut context = VersionVector { entries: smallvec::SmallVec::from_slice(old) };
    match growth {
        Some(_) => context.entries[index].1 = dot.counter,
        None => context.entries.insert(index, (dot.incarnation, dot.counter)),
    }
    let time = sibling.as_ref().map_or(write.min_time, |it| write.min_time.max(it.time.next()));

    let front_bytes = SIBLING_BYTES_MAX + context.entries.len() * VERSION_BYTES_MAX;
    append(bytes, front_bytes, |writer| put_front(writer, &context, index, write, time));
    let value_start = bytes.len();
    if let Some(value) = write.value {
        // A large value must not be copied again when the buffer grows.
        bytes.reserve(value.len() + 2 * rest.len() + SIBLING_BYTES_MAX * 16);
        put_varint(bytes, value.len() as u64);
        bytes.extend_from_slice(value);
    }
    let value = value_start..bytes.len();
    match sibling {
        None => bytes.extend_from_slice(&[0, 0]),
        Some(sibling) => {
            let history_bytes = SUPERSEDED_COUNT_MAX * SUPERSEDED_BYTES_MAX
                + context.entries.len() * EVICTED_BYTES_MAX
                + 2;
            let rebase = Rebase { old, index, growth };
            append(bytes, history_bytes, |writer| {
                put_history(writer, rest, rebase, (&context, time, operation), sibling)
            })?;
        }
    }
    let hash_delta = hash_version(key, &context, &[dot]).wrapping_sub(old_hash);
    Some(Overwritten { context, time, hash_delta, was_tombstone, value })
}

/// Appends the up to `bytes_max` bytes that `write` writes.
#[inline(always)]
fn append<T>(
    bytes: &mut Vec<u8>,
    bytes_max: usize,
    write: impl FnOnce(&mut SliceWriter<'_>) -> T,
) -> T {
    let start = bytes.len();
    bytes.resize(start + bytes_max + SPARE_BYTES, 0);
    let mut writer = SliceWriter::new(&mut bytes[start..]);
    let result = write(&mut writer);
    let unused_bytes = writer.remaining();
    bytes.truncate(bytes.len() - unused_bytes);
    result
}

/// Writes the fields that precede the value. `index` is that of the write's incarnation.
#[inline(always)]
fn put_front(
    writer: &mut SliceWriter<'_>,
    context: &VersionVector,
    index: usize,
    write: BlindWrite<'_>,
    time: Timestamp,
) {
    *writer.take() = [VERSION];
    context.write(writer);
    let flags = HAS_OPERATION
        | (u8::from(write.value.is_some()) * HAS_VALUE)
        | (u8::from(write.expires.is_some()) * EXPIRES);
    *writer.take() = [1, flags, index as u8, 0];
    *writer.take() = time.0.to_le_bytes();
    *writer.take() = write.operation.0.to_le_bytes();
    if let Some(expires) = write.expires {
        writer.varint(expires);
    }
}

/// Writes the superseded operations and the evicted dots. `rest` holds those of the old record.
#[inline(always)]
fn put_history(
    writer: &mut SliceWriter<'_>,
    mut rest: &[u8],
    rebase: Rebase<'_>,
    (context, time, operation): (&VersionVector, Timestamp, OperationId),
    replaced: OldSibling,
) -> Option<()> {
    let rest = &mut rest;
    let count = usize::from(take_u8(rest)?);
    let is_new = replaced.operation != OperationId::NONE && replaced.operation != operation;
    // The replaced value must become the newest entry.
    let is_newest = || {
        let mut entry = rest.get(2..)?;
        take_varint(&mut entry).and(take_varint(&mut entry)).filter(|age| *age > 0)
    };
    let is_newest = count == 0 || is_newest().is_some_and(|age| age <= replaced.time.0);
    (is_new && is_newest && count <= SUPERSEDED_COUNT_MAX).then_some(())?;
    let index = context.entries.iter().position(|entry| entry.0 == replaced.dot.incarnation)?;
    *writer.take() = [SUPERSEDED_COUNT_MAX.min(count + 1) as u8, 0, index as u8];
    writer.varint(context.entries[index].1 - replaced.dot.counter);
    writer.varint(time.0.wrapping_sub(replaced.time.0));
    *writer.take() = replaced.operation.0.to_le_bytes();

    let mut oldest = None;
    for position in 1..=count {
        let flags = take_u8(rest).filter(|flags| flags & !HAS_SUPERSEDED_BY == 0)?;
        let (index, distance) = rebase.take(rest)?;
        // The time and the operations are relative to the previous entry, and stay as they are.
        let fields = *rest;
        skip_short_varint(rest)?;
        let (id, later) = rest.split_first_chunk()?;
        let id = OperationId(u64::from_le_bytes(*id));
        (id != operation && id != replaced.operation).then_some(())?;
        *rest = if flags == 0 { later } else { later.get(size_of::<OperationId>()..)? };
        if position == SUPERSEDED_COUNT_MAX {
            oldest = Some((index, distance));
        } else {
            *writer.take() = [flags, index as u8];
            writer.varint(distance);
            writer.put_prefix::<16>(fields, fields.len() - rest.len());
        }
    }

    let [evicted_count] = writer.take();
    *evicted_count = 0;
    let mut previous_index = None;
    for _ in 0..take_u8(rest).filter(|count| usize::from(*count) <= rebase.old.len())? {
        let (index, mut distance) = rebase.take(rest)?;
        (previous_index.replace(index) < Some(index)).then_some(())?;
        match oldest.take_if(|oldest| oldest.0 <= index) {
            Some(oldest) if oldest.0 == index => distance = distance.min(oldest.1),
            Some(oldest) => put_evicted(writer, evicted_count, oldest),
            None => {}
        }
        put_evicted(writer, evicted_count, (index, distance));
    }
    if let Some(oldest) = oldest {
        put_evicted(writer, evicted_count, oldest);
    }
    rest.is_empty().then_some(())
}

/// Appends an evicted dot. As a closure, it would keep the writer out of the registers.
#[inline(always)]
fn put_evicted(writer: &mut SliceWriter<'_>, count: &mut u8, (index, distance): RelativeDot) {
    *count += 1;
    *writer.take() = [index as u8];
    writer.varint(distance);
}

#[cfg(test)]
impl Overwritten {
    /// Like [`overwrite`], and panics unless the result equals that of the general path.
    fn checked(old: Option<&bytes::Bytes>, write: BlindWrite<'_>) -> Option<Vec<u8>> {
        use super::{Conflict, Put, Record, Sibling};
        let mut bytes = Vec::new();
        let result = overwrite(b"key", old.map(|old| &old[..]), write, &mut bytes)?;
        let mut record = old.map_or(Ok(Record::default()), Record::decode).expect("it is valid");
        let old_hash = old.map_or(0, |_| record.version_hash(b"key"));
        let BlindWrite { dot, min_time, operation, expires, .. } = write;
        assert!(record.find_operation(operation).is_none() && !record.has_unresolved_retries());
        let time = record.latest().map_or(min_time, |old| min_time.max(old.time.next()));
        let value = write.value.map(bytes::Bytes::copy_from_slice);
        let sibling = Sibling { dot, time, operation, is_again: false, expires, value };
        let mut latest = record.clone();
        latest.put(Put { sibling: sibling.clone(), seen: None }, Conflict::LastWriterWins);
        record.put(Put { sibling, seen: None }, Conflict::Siblings);
        assert_eq!(latest, record);
        assert_eq!((&result.context, result.time), (record.context(), time));
        assert_eq!(result.hash_delta, record.version_hash(b"key").wrapping_sub(old_hash));
        assert_eq!(bytes, record.encode());
        Some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::NodeId;
    use crate::version::{Conflict, Incarnation, Put, Record, Sibling};
    use bytes::Bytes;
    use treering_random::Random;

    fn random_write(random: &mut Random, number: u64, node_count: u64) -> BlindWrite<'static> {
        let incarnation = Incarnation { node: NodeId(random.below(node_count)), birth: 1 << 31 };
        BlindWrite {
            dot: Dot { incarnation, counter: number.pow(4) },
            min_time: Timestamp(number * random.below(1 << 30)),
            operation: OperationId(if random.one_in(30) { random.below(3) } else { !number }),
            expires: random.one_in(4).then(|| random.next_u64()),
            value: (!random.one_in(4)).then(|| &[7; 200][..random.below(200) as usize]),
        }
    }

    #[test]
    fn result_equals_that_of_a_decoded_record_in_random_histories() {
        let mut overwritten_count = 0;
        for seed in 0..500 {
            let (mut random, mut stored) = (Random::new(seed), None::<Bytes>);
            for number in 1..100 {
                let write = random_write(&mut random, number, 1 + seed % 20);
                let (has_context, is_again) = (random.one_in(15), random.one_in(300));
                let bytes = Overwritten::checked(stored.as_ref(), write);
                if let Some(bytes) = bytes.filter(|_| !has_context && !is_again) {
                    (stored, overwritten_count) = (Some(bytes.into()), overwritten_count + 1);
                    continue;
                }
                let mut record = stored.map_or(Ok(Record::default()), |it| Record::decode(&it));
                let record = record.as_mut().unwrap();
                let time = record.latest().map_or(write.min_time, |it| it.time.next());
                let BlindWrite { dot, operation, expires, .. } = write;
                let value = write.value.map(Bytes::from_static);
                let sibling = Sibling { dot, time, operation, is_again, expires, value };
                let seen = has_context.then(|| record.causal_context());
                record.put(Put { sibling, seen }, Conflict::Siblings);
                stored = Some(record.encode().into());
            }
        }
        assert!(overwritten_count > 25_000, "{overwritten_count}");
    }

    #[test]
    fn malformed_record_is_left_to_the_decoder() {
        let (mut random, mut stored) = (Random::new(1), None::<Bytes>);
        for number in 1..30 {
            let write = random_write(&mut random, number, 3);
            stored = Overwritten::checked(stored.as_ref(), write).map(Bytes::from).or(stored);
        }
        let (stored, write) = (stored.unwrap(), random_write(&mut random, 1 << 15, 3));
        let write = BlindWrite { operation: OperationId(9), ..write };
        let is_accepted = |old: &[u8]| overwrite(b"key", Some(old), write, &mut vec![]).is_some();
        assert!(is_accepted(&stored));
        for offset in 0..stored.len() {
            assert!(!is_accepted(&stored[..offset]));
            for byte in [0, 1, 2, 8, 16, 0x7f, 0x80, 0xff] {
                let mut changed = stored.to_vec();
                changed[offset] = byte;
                assert!(!is_accepted(&changed) || Record::decode(&changed.into()).is_ok());
            }
        }
    }
}
