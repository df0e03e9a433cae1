//! Applies a blind write to an encoded record, without decoding it.
//!
//! Most writes replace the only value of a key, or create the key. The superseded operations are
//! then most of the record, and only the distances of their dots from the version vector change.
//! The result is exactly that of [`Record::put`](super::Record::put), which handles the rest.

use super::dot::{Dot, Incarnation, OperationId};
use super::record::{SUPERSEDED_COUNT_MAX, hash_version};
use super::version_vector::VersionVector;
use super::wire::{
    EXPIRES, HAS_OPERATION, HAS_SUPERSEDED_BY, HAS_VALUE, IS_RETRIED, SiblingFields, VERSION,
    skip_history, take_dot,
};
use crate::base::coding::{
    CONTINUATION_BITS, encode_groups, put_varint, short_varint, take_u8, take_varint, to_groups,
};
use crate::base::slice_writer::{SPARE_BYTES, SliceWriter};
use crate::base::time::Timestamp;
use std::ops::Range;

/// Records that more incarnations have written are left to the general path.
const INCARNATION_COUNT_MAX: usize = 16;
/// So are counters whose varint has more than 8 bytes.
const COUNTER_LIMIT: u64 = 1 << 56;
/// Upper bounds on the encoded size of an entry of the version vector, of the other fields before
/// the value, of a superseded operation, and of an evicted dot.
const VERSION_BYTES_MAX: usize = 30;
const SIBLING_BYTES_MAX: usize = 48;
const SUPERSEDED_BYTES_MAX: usize = 34;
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
#[derive(Debug, Eq, PartialEq)]
pub(crate) struct Overwritten {
    pub(crate) time: Timestamp,
    /// The new version hash minus the old one.
    pub(crate) hash_delta: u64,
    /// Whether the old value, and the new one, is a deletion or has an expiry time.
    pub(crate) tombstone_flags: (bool, bool),
    /// The position of the value in the new record, including its length.
    pub(crate) value: Range<usize>,
}

impl BlindWrite<'_> {
    fn is_tombstone(&self) -> bool {
        self.value.is_none() || self.expires.is_some()
    }
}

/// Decodes the version vector of a record into the empty `context`. Returns the write of its
/// sibling and the remaining bytes, unless it has several siblings or a retried one.
#[inline(always)]
fn split_record<'a>(
    record: &'a [u8],
    context: &mut VersionVector,
) -> Option<(BlindWrite<'a>, &'a [u8])> {
    let mut rest = record.strip_prefix(&[VERSION])?;
    context.take_entries(&mut rest)?;
    rest = rest.strip_prefix(&[1])?;
    let flags = take_u8(&mut rest).filter(|flags| flags & IS_RETRIED == 0)?;
    let dot = take_dot(context, &mut rest)?;
    let SiblingFields { time, operation, expires, value } = SiblingFields::take(flags, &mut rest)?;
    Some((BlindWrite { dot, min_time: time, operation, expires, value }, rest))
}

#[inline(never)]
fn hash_with(key: &[u8], context: &VersionVector, sibling: &Dot) -> u64 {
    hash_version(key, context, std::slice::from_ref(sibling))
}

/// Returns the version hash of a whole record that has one sibling, unless that was retried.
pub(crate) fn hash_only_version(key: &[u8], record: &[u8]) -> Option<u64> {
    let mut context = VersionVector::EMPTY;
    let (sibling, mut rest) = split_record(record, &mut context)?;
    skip_history(&mut rest)?;
    rest.is_empty().then(|| hash_with(key, &context, &sibling.dot))
}

/// A dot as it is encoded: an index into the version vector, and a distance from that counter. The
/// distance is in the form of [`to_groups`], in which it can be added to without decoding it.
type RelativeDot = (u8, u64);

/// Converts dots that are relative to the old version vector, for the new one.
struct Rebase<'a> {
    new: &'a [(Incarnation, u64)],
    /// The entry of the write's incarnation, and whether it is new.
    index: u8,
    is_inserted: bool,
    /// Its old counter, and how much that has grown, in the form of [`to_groups`].
    old_counter: u64,
    growth: u64,
    /// The counters of `new` in that form, and 0 for the write's own entry.
    other_counters: [u64; INCARNATION_COUNT_MAX],
}

impl Rebase<'_> {
    #[inline(always)]
    fn convert(&self, (index, distance): RelativeDot) -> Option<RelativeDot> {
        if index == self.index && distance < self.old_counter {
            // The continuation bits pass each carry on to the next group.
            let sum = (distance | CONTINUATION_BITS).wrapping_add(self.growth);
            return Some((index, sum & !CONTINUATION_BITS));
        }
        self.convert_other(index, distance).map(|index| (index, distance))
    }

    #[inline(always)]
    fn convert_other(&self, index: u8, distance: u64) -> Option<u8> {
        let index = index.checked_add((self.is_inserted && index >= self.index).into())?;
        (distance < *self.other_counters.get(usize::from(index))?).then_some(index)
    }
}

/// Writes the record that `write` makes of `old` into `bytes`, and its version vector into
/// `context`. Both must be empty. The value of `old` is not needed, and may be empty.
///
/// Returns `None` if `old` is malformed, has siblings or retried operations, or knows the write.
/// The caller must then discard both outputs.
pub(crate) fn overwrite(
    key: &[u8],
    old: Option<&[u8]>,
    write: BlindWrite<'_>,
    context: &mut VersionVector,
    bytes: &mut Vec<u8>,
) -> Option<Overwritten> {
    let BlindWrite { dot, operation, .. } = write;
    let (mut sibling, mut rest, mut old_hash) = (None, &[][..], 0);
    if let Some(old) = old {
        let only;
        (only, rest) = split_record(old, context)?;
        (sibling, old_hash) = (Some(only), hash_with(key, context, &only.dot));
    }
    let entries = &mut context.entries;
    let index = entries.iter().take_while(|entry| entry.0 < dot.incarnation).count();
    let old_counter = match entries.get_mut(index).filter(|entry| entry.0 == dot.incarnation) {
        Some(entry) => std::mem::replace(&mut entry.1, dot.counter),
        None => {
            entries.insert(index, (dot.incarnation, dot.counter));
            0
        }
    };
    if operation == OperationId::NONE
        || dot.counter <= old_counter
        || entries.len() > INCARNATION_COUNT_MAX
        || entries.iter().any(|entry| entry.1 >= COUNTER_LIMIT)
    {
        return None;
    }
    let time = sibling.map_or(write.min_time, |it| write.min_time.max(it.min_time.next()));

    let front_bytes = SIBLING_BYTES_MAX + context.entries.len() * VERSION_BYTES_MAX;
    append(bytes, front_bytes, |writer| put_front(writer, context, index, write, time));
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
            let history_bytes = (SUPERSEDED_COUNT_MAX + 1) * SUPERSEDED_BYTES_MAX
                + context.entries.len() * EVICTED_BYTES_MAX;
            let mut rebase = Rebase {
                new: &context.entries,
                index: index as u8,
                is_inserted: old_counter == 0,
                old_counter: to_groups(old_counter),
                growth: to_groups(dot.counter - old_counter),
                other_counters: [0; INCARNATION_COUNT_MAX],
            };
            for (other, entry) in rebase.new.iter().enumerate().filter(|it| it.0 != index) {
                rebase.other_counters[other] = to_groups(entry.1);
            }
            append(bytes, history_bytes, |writer| {
                put_history(writer, rest, &rebase, (time, operation), sibling)
            })?;
        }
    }
    let hash_delta = hash_with(key, context, &dot).wrapping_sub(old_hash);
    let tombstone_flags = (sibling.is_some_and(|it| it.is_tombstone()), write.is_tombstone());
    Some(Overwritten { time, hash_delta, tombstone_flags, value })
}

/// Returns the dot and the outcome of the write for which [`overwrite`] makes `new` of `old`, if
/// there is one. It writes the record without its value into `head`, which must be empty.
pub(crate) fn repeat_overwrite(
    key: &[u8],
    old: Option<&[u8]>,
    new: &[u8],
    head: &mut Vec<u8>,
) -> Option<(Dot, Overwritten)> {
    let (write, history) = split_record(new, &mut VersionVector::default())?;
    let write = BlindWrite { value: write.value.map(|_| &[][..]), ..write };
    let result = overwrite(key, old, write, &mut VersionVector::default(), head)?;
    let is_equal =
        new.starts_with(&head[..result.value.start]) && head[result.value.end..] == *history;
    let value = result.value.start..new.len() - history.len();
    is_equal.then_some((write.dot, Overwritten { value, ..result }))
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
    rebase: &Rebase<'_>,
    (time, operation): (Timestamp, OperationId),
    replaced: BlindWrite<'_>,
) -> Option<()> {
    let rest = &mut rest;
    let count = usize::from(take_u8(rest)?);
    let is_new = replaced.operation != OperationId::NONE && replaced.operation != operation;
    // The replaced value must become the newest entry.
    let is_newest = || {
        let mut entry = rest.get(2..)?;
        take_varint(&mut entry).and(take_varint(&mut entry)).filter(|age| *age > 0)
    };
    let is_newest = count == 0 || is_newest().is_some_and(|age| age <= replaced.min_time.0);
    (is_new && is_newest && count <= SUPERSEDED_COUNT_MAX).then_some(())?;
    let index = rebase.new.iter().position(|entry| entry.0 == replaced.dot.incarnation)?;
    *writer.take() = [SUPERSEDED_COUNT_MAX.min(count + 1) as u8, 0, index as u8];
    writer.varint(rebase.new[index].1 - replaced.dot.counter);
    writer.varint(time.0.wrapping_sub(replaced.min_time.0));
    *writer.take() = replaced.operation.0.to_le_bytes();

    let (operations, output) = ([operation, replaced.operation], writer.unwritten());
    let moved = move_superseded(rest, count, rebase, operations, output)?;
    let is_full = count == SUPERSEDED_COUNT_MAX;
    writer.advance(if is_full { moved.last_start } else { moved.written_bytes });
    let mut oldest = is_full.then_some(moved.last_dot);
    *rest = moved.rest;

    let [evicted_count] = writer.take();
    *evicted_count = 0;
    let mut previous_index = None;
    for _ in 0..take_u8(rest).filter(|count| usize::from(*count) <= rebase.new.len())? {
        let (index, distance) =
            (take_u8(rest)?, take_varint(rest).filter(|it| *it < COUNTER_LIMIT)?);
        let (index, mut distance) = rebase.convert((index, to_groups(distance)))?;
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
    *writer.take() = [index];
    let (distance, length) = encode_groups(distance);
    writer.unwritten()[..8].copy_from_slice(&distance);
    writer.advance(length);
}

/// The outcome of [`move_superseded`].
struct Moved<'a> {
    rest: &'a [u8],
    written_bytes: usize,
    /// Where the last entry starts in the output, and its dot.
    last_start: usize,
    last_dot: RelativeDot,
}

/// Copies `count` superseded operations to `output`, with their dots converted. Their times and ids
/// are relative to the previous entry, and stay as they are. None may be among `operations`.
#[inline(never)]
fn move_superseded<'a>(
    mut rest: &'a [u8],
    count: usize,
    rebase: &Rebase<'_>,
    operations: [OperationId; 2],
    output: &mut [u8],
) -> Option<Moved<'a>> {
    let (mut end, mut last_start, mut last_dot) = (0, 0, (0, 0));
    for _ in 0..count {
        let &[flags, index, ref distance @ ..] = rest.first_chunk::<10>()?;
        let (distance, length) = short_varint(*distance)?;
        last_dot = rebase.convert((index, distance & !CONTINUATION_BITS))?;
        rest = &rest[2 + length..];
        let time = *rest.first_chunk()?;
        let (_, time_length) = short_varint(time)?;
        let id;
        (id, rest) = rest[time_length..].split_first_chunk()?;
        let operation = OperationId(u64::from_le_bytes(*id));
        (operation != operations[0] && operation != operations[1]).then_some(())?;

        let entry = output.get_mut(end..)?.first_chunk_mut::<SUPERSEDED_BYTES_MAX>()?;
        let (distance, length) = encode_groups(last_dot.1);
        entry[..2].copy_from_slice(&[flags, last_dot.0]);
        entry[2..10].copy_from_slice(&distance);
        entry[2 + length..][..8].copy_from_slice(&time);
        entry[2 + length + time_length..][..8].copy_from_slice(id);
        (last_start, end) = (end, end + 10 + length + time_length);
        if flags != 0 {
            let successor;
            (successor, rest) =
                rest.split_first_chunk::<8>().filter(|_| flags == HAS_SUPERSEDED_BY)?;
            entry[end - last_start..][..8].copy_from_slice(successor);
            end += 8;
        }
    }
    Some(Moved { rest, written_bytes: end, last_start, last_dot })
}

#[cfg(test)]
impl Overwritten {
    /// Like [`overwrite`], and panics unless the result equals that of the general path.
    fn checked(old: Option<&bytes::Bytes>, write: BlindWrite<'_>) -> Option<Vec<u8>> {
        use super::{Conflict, Put, Record, Sibling, Watermark};
        let (mut context, mut bytes) = (VersionVector::EMPTY, Vec::new());
        let result = overwrite(b"key", old.map(|old| &old[..]), write, &mut context, &mut bytes)?;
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
        assert_eq!((&context, result.time), (record.context(), time));
        assert_eq!(result.hash_delta, record.version_hash(b"key").wrapping_sub(old_hash));
        assert_eq!(bytes, record.encode());
        let repeated = repeat_overwrite(b"key", old.map(|old| &old[..]), &bytes, &mut vec![]);
        assert_eq!(repeated, Some((dot, result)));
        assert_eq!(repeat_overwrite(b"key", Some(&bytes), &bytes, &mut vec![]), None);
        assert_eq!(repeat_overwrite(b"key", None, &bytes, &mut vec![]).is_some(), old.is_none());
        for conflict in [Conflict::Siblings, Conflict::LastWriterWins] {
            let mut merged = old.map_or(Record::default(), |it| Record::decode(it).unwrap());
            merged.merge(&record, conflict, &Watermark::NONE, &Watermark::NONE);
            assert_eq!(merged, record);
        }
        assert_eq!(hash_only_version(b"key", &bytes), Some(record.version_hash(b"key")));
        Some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::NodeId;
    use crate::version::{Conflict, Put, Record, Sibling};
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
    #[ignore = "ci"]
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
        let (stored, write) = (stored.unwrap(), random_write(&mut random, 1 << 13, 3));
        let write = BlindWrite { operation: OperationId(9), ..write };
        let is_accepted = |old: &[u8]| {
            overwrite(b"key", Some(old), write, &mut VersionVector::default(), &mut vec![])
                .is_some()
        };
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
