//! The keys and records that the engine stores. This is a stored format.
//!
//! The records column family maps each key to `version u64 | expiry varint, or 0 | value`. The
//! column family of the engine's state holds these keys, whose numbers are big-endian:
//!
//! ```text
//! range u32 | 0                                  -> format u8 = 1 | postcard(StoredGroup)
//! range u32 | 1                                  -> format u8 = 1 | postcard(Applied)
//! range u32 | 2 | index u64                      -> a log entry
//! range u32 | 3 | generation u64 | operation u64 -> postcard(TransactionResult), a *receipt*
//! range u32 | 4 | expiry u64 | key               -> empty, the expiry index
//! range u32 | 5 | slot u64                       -> an item of the resident data
//! range u32 | 6 | version u64                    -> the batch with that version, or a link to it
//! ```
//!
//! The records and the kinds from 3 on are the group's *data*, which a snapshot copies.
//! The stored applied position may be behind the data; see [`opening`](super::opening).

use crate::base::coding::{put_postcard, put_varint, take_u64, take_varint};
use crate::base::ids::{Epoch, RangeId};
use crate::base::planted::{Bug, planted};
use crate::base::token::TABLET_COUNT_MAX;
use crate::raft::consensus::config::Config;
use crate::raft::consensus::{Entry, Position, StoredLog};
use crate::request::{Version, VersionedValue};
use crate::storage::Span;
use crate::version::OperationId;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::ops::Range;

const FORMAT: u8 = 1;
/// No group has this id or a larger one.
pub(crate) const RANGE_END: RangeId = RangeId(2 * TABLET_COUNT_MAX);

const GROUP: u8 = 0;
const APPLIED: u8 = 1;
const LOG: u8 = 2;
const RECEIPT: u8 = 3;
const EXPIRY: u8 = 4;
const RESIDENT: u8 = 5;
const CHANGES: u8 = 6;
/// The length of a key's range and kind.
const PREFIX_BYTES: usize = 5;

/// Identifies an item of the [`resident`](super::resident) data. The high 32 bits are its kind.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Slot(pub(crate) u64);

impl Slot {
    pub(crate) const HISTORY: Slot = Slot(0);
    pub(crate) const STREAM: Slot = Slot(1);
    /// A version after which no batch has changed an intent or a decision. Absent if none has.
    pub(crate) const TRANSACTED_UNTIL: Slot = Slot(2);
    /// The first slot of an [`Intent`](super::commit::Intent).
    pub(crate) const INTENTS: Slot = Slot(1 << 32);
    /// The first slot of a [`Decision`](super::commit::Decision).
    pub(crate) const DECISIONS: Slot = Slot(2 << 32);
}

/// What a node stores about its part in a group.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) enum StoredGroup {
    Replica(ReplicaState, StoredLog),
    /// The node deleted its replica because of the tablet state of this epoch. The marker keeps it
    /// from recreating that replica, without its votes, from an older cluster state.
    Retired(Epoch),
    // The following exist only after a split.
    /// A replica that uses the state of its ancestors.
    Child(ReplicaState, StoredLog, Inherited),
    /// The group has split, and its children exist on this node. The marker is never deleted.
    Ended(Ended),
    /// The parent has split, and the node has never had a replica.
    Vacant,
    /// The parent has split while its votes or its log were corrupt.
    Unloadable,
}

/// How much of a tablet a survivor has: whether its data is complete, whether it is intact, and the
/// end of its log.
pub(crate) type Recency = (bool, bool, Position);

/// The parts of an ended group's state that are still in use; see
/// [`layers`](crate::raft::split::layers).
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Layer {
    pub(crate) range: RangeId,
    /// The indexes of the entries, the generations of the receipts and the versions of the changes.
    pub(crate) log: Range<u64>,
    pub(crate) generations: Range<u64>,
    pub(crate) changes: Range<u64>,
    /// The key from which the expiry index has yet to be copied.
    pub(crate) expiries_from: Option<Bytes>,
}

impl Layer {
    fn span_of(&self, kind: u8, numbers: &Range<u64>) -> Option<Span> {
        let at = |number| key(self.range, kind, &[number], &[]);
        (!numbers.is_empty()).then(|| span(at(numbers.start), at(numbers.end)))
    }

    pub(crate) fn log_span(&self) -> Option<Span> {
        self.span_of(LOG, &self.log)
    }

    pub(crate) fn receipt_span(&self) -> Option<Span> {
        self.span_of(RECEIPT, &self.generations)
    }

    pub(crate) fn expiry_span(&self) -> Option<Span> {
        Some(Span { start: self.expiries_from.clone()?, ..expiry_span(self.range) })
    }

    pub(crate) fn changes_span(&self) -> Option<Span> {
        self.span_of(CHANGES, &self.changes)
    }

    /// Returns the spans of all parts, in ascending order.
    pub(crate) fn spans(&self) -> impl Iterator<Item = Span> + use<> {
        let spans = [self.log_span(), self.receipt_span(), self.expiry_span(), self.changes_span()];
        spans.into_iter().flatten()
    }
}

/// The state that a replica has from its ancestors on this node.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Inherited {
    /// The oldest comes first.
    pub(crate) layers: Vec<Layer>,
    /// Set if the records are those of an ancestor that did not reach its end.
    pub(crate) stale: Option<Recency>,
    /// The version at the split.
    pub(crate) version: Version,
}

impl Inherited {
    pub(crate) fn is_empty(&self) -> bool {
        self.layers.is_empty() && self.stale.is_none()
    }
}

/// The state of a group that has split.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Ended {
    /// Its last entry, if this node knows that one was committed.
    pub(crate) end: Option<Position>,
    pub(crate) term: u64,
    /// The layers that its descendants use, which may include its own.
    pub(crate) layers: Vec<Layer>,
}

/// The state of a replica that changes rarely.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct ReplicaState {
    /// The epoch in its [`Member`](crate::raft::consensus::config::Member) id.
    pub(crate) created: Epoch,
    pub(crate) config: Config,
    /// The data is incomplete, and only a snapshot can replace it.
    pub(crate) lacks_data: bool,
    /// The data of a snapshot is consistent once the log is applied up to this index.
    pub(crate) consistent_index: u64,
    /// The version at which the retained log starts.
    pub(crate) truncated_version: Version,
}

/// How far a replica has applied its log.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Applied {
    pub(crate) position: Position,
    pub(crate) version: Version,
    /// The generation that receives new receipts. The one before it is also retained.
    pub(crate) generation: u64,
    /// There are no receipts once `generation` has reached this number.
    pub(crate) empty_generation: u64,
}

impl Applied {
    /// Records that the current generation has a receipt.
    pub(crate) fn note_receipt(&mut self) {
        self.empty_generation = self.generation.saturating_add(2);
    }
}

pub(crate) fn put_state(bytes: &mut Vec<u8>, state: &impl Serialize) {
    bytes.push(FORMAT);
    put_postcard(bytes, state);
}

pub(crate) fn encode_state(state: &impl Serialize) -> Bytes {
    let mut bytes = Vec::new();
    put_state(&mut bytes, state);
    bytes.into()
}

pub(crate) fn decode_state<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes.strip_prefix(&[FORMAT])?).ok()
}

pub(crate) fn put_record_head(bytes: &mut Vec<u8>, value: &VersionedValue) {
    bytes.extend_from_slice(&value.version.0.to_le_bytes());
    put_varint(bytes, value.expires.map_or(0, |expires| expires.max(1)));
}

/// Returns the expiry time of a record, if it has one.
pub(crate) fn expiry_of(record: &[u8]) -> Option<u64> {
    take_varint(&mut record.get(size_of::<Version>()..)?).filter(|expires| *expires > 0)
}

/// Decodes a value from the records of a Raft keyspace. Returns `None` if it is malformed. The
/// value may have expired.
pub fn decode_record(record: Bytes) -> Option<VersionedValue> {
    let mut rest = &record[..];
    let (version, expires) = (Version(take_u64(&mut rest)?), take_varint(&mut rest)?);
    let value = record.slice(record.len() - rest.len()..);
    Some(VersionedValue { value, version, expires: (expires > 0).then_some(expires) })
}

fn key(range: RangeId, kind: u8, numbers: &[u64], suffix: &[u8]) -> Bytes {
    let start: [u8; PREFIX_BYTES + 16] = short_key(range, kind, numbers);
    [&start[..PREFIX_BYTES + size_of_val(numbers)], suffix].concat().into()
}

fn span(start: Bytes, end: Bytes) -> Span {
    Span { start, end: Some(end) }
}

pub(crate) fn group_key(range: RangeId) -> Bytes {
    key(range, GROUP, &[], &[])
}

/// Returns a key without a suffix, in an array, because every write needs some.
#[inline]
fn short_key<const BYTES: usize>(range: RangeId, kind: u8, numbers: &[u64]) -> [u8; BYTES] {
    let mut key = [kind; BYTES];
    key[..4].copy_from_slice(&range.0.to_be_bytes());
    for (target, number) in key[PREFIX_BYTES..].chunks_exact_mut(8).zip(numbers) {
        target.copy_from_slice(&number.to_be_bytes());
    }
    key
}

pub(crate) fn applied_key(range: RangeId) -> [u8; PREFIX_BYTES] {
    short_key(range, APPLIED, &[])
}

pub(crate) fn log_key(range: RangeId, index: u64) -> [u8; PREFIX_BYTES + 8] {
    short_key(range, LOG, &[index])
}

pub(crate) fn receipt_key(
    range: RangeId,
    generation: u64,
    operation: OperationId,
) -> [u8; PREFIX_BYTES + 16] {
    short_key(range, RECEIPT, &[generation, operation.0])
}

pub(crate) fn expiry_key(range: RangeId, expires_ms: u64, record_key: &[u8]) -> Bytes {
    key(range, EXPIRY, &[expires_ms], record_key)
}

/// Splits a key of the log or the expiry index into its number and the bytes that follow.
pub(crate) fn split_key(key: &Bytes) -> Option<(u64, Bytes)> {
    let number = u64::from_be_bytes(*key.get(PREFIX_BYTES..)?.first_chunk()?);
    Some((number, key.slice(PREFIX_BYTES + 8..)))
}

/// Decodes the result of a scan of the log. Returns `None` if an entry is malformed or missing.
pub(crate) fn decode_entries(stored: &[(Bytes, Bytes)]) -> Option<Vec<Entry>> {
    let entries = stored.iter().map(|(key, entry)| Entry::decode(split_key(key)?.0, entry));
    let entries: Vec<Entry> = entries.collect::<Option<_>>()?;
    let follows = |pair: &[Entry]| pair[0].position.index + 1 == pair[1].position.index;
    entries.windows(2).all(follows).then_some(entries)
}

/// Returns the span of all state keys of the groups from `first` to `last`.
pub(crate) fn groups_span(first: RangeId, last: RangeId) -> Span {
    let prefix = |id: u32| Bytes::copy_from_slice(&id.to_be_bytes());
    span(prefix(first.0), prefix(last.0 + 1))
}

pub(crate) fn group_span(range: RangeId) -> Span {
    groups_span(range, range)
}

/// Returns the key of the group `range` that corresponds to a key of another group.
pub(crate) fn rekey(range: RangeId, key: &[u8]) -> Bytes {
    [&range.0.to_be_bytes()[..], &key[size_of::<RangeId>()..]].concat().into()
}

pub(crate) fn is_changes_key(key: &[u8]) -> bool {
    number_of(key, CHANGES).is_some()
}

/// Returns the part of [`group_span`] before the data: votes, applied position and log.
pub(crate) fn consensus_span(range: RangeId) -> Span {
    span(Bytes::copy_from_slice(&range.0.to_be_bytes()), data_span(range).start)
}

/// Returns the span of the log entries from `first` up to but excluding `end`.
pub(crate) fn log_span(range: RangeId, first: u64, end: u64) -> Span {
    span(key(range, LOG, &[first], &[]), key(range, LOG, &[end], &[]))
}

/// Returns the span of the receipts of all generations before `end`.
pub(crate) fn receipts_before(range: RangeId, end: u64) -> Span {
    span(key(range, RECEIPT, &[], &[]), key(range, RECEIPT, &[end], &[]))
}

pub(crate) fn expiry_span(range: RangeId) -> Span {
    Span::prefix(&key(range, EXPIRY, &[], &[]))
}

pub(crate) fn slot_key(range: RangeId, slot: Slot) -> [u8; PREFIX_BYTES + 8] {
    short_key(range, RESIDENT, &[slot.0])
}

/// Returns the slot of a key, if it belongs to the resident data.
pub(crate) fn split_slot_key(key: &[u8]) -> Option<Slot> {
    number_of(key, RESIDENT).map(Slot)
}

fn number_of(key: &[u8], kind: u8) -> Option<u64> {
    let number = key.get(PREFIX_BYTES - 1..)?.strip_prefix(&[kind])?;
    Some(u64::from_be_bytes(number.try_into().ok()?))
}

pub(crate) fn resident_span(range: RangeId) -> Span {
    Span::prefix(&key(range, RESIDENT, &[], &[]))
}

pub(crate) fn changes_key(range: RangeId, version: Version) -> [u8; PREFIX_BYTES + 8] {
    short_key(range, CHANGES, &[version.0])
}

/// Stands for the changes of a batch that is in the replica's log. It is stored as the index, in 8
/// little-endian bytes, which is shorter than any batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Link {
    pub(crate) version: Version,
    pub(crate) index: u64,
}

impl Link {
    /// Returns the stored value of a link to the entry at `index`.
    pub(crate) fn encode(index: u64) -> [u8; 8] {
        index.to_le_bytes()
    }

    /// Decodes an entry of the engine's state, if it is a link.
    pub(crate) fn decode((key, value): &(Bytes, Bytes)) -> Option<Link> {
        let index = u64::from_le_bytes(value[..].try_into().ok()?);
        Some(Link { version: Version(number_of(key, CHANGES)?), index })
    }
}

/// Returns the span of the changes of the batches after `after`, up to and including `last`.
pub(crate) fn changes_span(range: RangeId, after: Version, last: Version) -> Span {
    span(key(range, CHANGES, &[after.0], &[0]), key(range, CHANGES, &[last.0], &[1]))
}

/// Returns the span of the group's data, apart from its records.
pub(crate) fn data_span(range: RangeId) -> Span {
    let end = if planted(Bug::StreamNotInSnapshot) { CHANGES } else { CHANGES + 1 };
    span(key(range, RECEIPT, &[], &[]), key(range, end, &[], &[]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_encoding_of_split_groups_is_stable() {
        let (log, generations, changes, expiries_from) = (2..3, 4..5, 6..7, Some("k".into()));
        let layers = vec![Layer { range: RangeId(1), log, generations, changes, expiries_from }];
        let layer_bytes = b"\x01\x01\x02\x03\x04\x05\x06\x07\x01\x01k";
        let end = Position { term: 8, index: 9 };
        let ended = StoredGroup::Ended(Ended { end: Some(end), term: 10, layers: layers.clone() });
        assert_eq!(encode_state(&ended), [&b"\x01\x03\x01\x08\x09\x0a"[..], layer_bytes].concat());
        let inherited = Inherited { layers, stale: Some((true, false, end)), version: Version(11) };
        let child = StoredGroup::Child(ReplicaState::default(), StoredLog::default(), inherited);
        let expected = [&b"\x01\x02"[..], &[0; 14], layer_bytes, b"\x01\x01\0\x08\x09\x0b"];
        assert_eq!(encode_state(&child), expected.concat());
        assert_eq!(encode_state(&StoredGroup::Vacant), b"\x01\x04"[..]);
        assert_eq!(encode_state(&StoredGroup::Unloadable), b"\x01\x05"[..]);
    }
}
