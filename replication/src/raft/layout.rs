//! The keys and records that the engine stores. This is a stored format.
//!
//! The records column family maps each key to `version u64 | expiry varint, or 0 | value`. The
//! column family of the engine's state holds these keys, whose numbers are big-endian:
//!
//! ```text
//! tablet u32 | 0                                  -> format u8 = 1 | postcard(StoredGroup)
//! tablet u32 | 1                                  -> format u8 = 1 | postcard(Applied)
//! tablet u32 | 2 | index u64                      -> a log entry
//! tablet u32 | 3 | generation u64 | operation u64 -> postcard(TransactionResult), a *receipt*
//! tablet u32 | 4 | expiry u64 | key               -> empty, the expiry index
//! tablet u32 | 5 | slot u64                       -> an item of the resident data
//! tablet u32 | 6 | version u64                    -> the batch with that version, or a link to it
//! ```
//!
//! The records and the kinds from 3 on are the group's *data*, which a snapshot copies.
//! The stored applied position may be behind the data; see [`opening`](super::opening).

use super::config::Config;
use super::consensus::{Entry, Position, StoredLog};
use crate::base::coding::{put_postcard, put_varint, take_u64, take_varint};
use crate::base::ids::{Epoch, TabletId};
use crate::base::planted::{Bug, planted};
use crate::base::token::Tablets;
use crate::request::{Version, VersionedValue};
use crate::storage::Span;
use crate::version::OperationId;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const FORMAT: u8 = 1;

const GROUP: u8 = 0;
const APPLIED: u8 = 1;
const LOG: u8 = 2;
const RECEIPT: u8 = 3;
const EXPIRY: u8 = 4;
const RESIDENT: u8 = 5;
const CHANGES: u8 = 6;
/// The length of a key's tablet and kind.
const PREFIX_BYTES: usize = 5;

/// Identifies an item of the [`resident`](super::resident) data. The high 32 bits are its kind.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Slot(pub(super) u64);

impl Slot {
    pub(super) const HISTORY: Slot = Slot(0);
    pub(super) const STREAM: Slot = Slot(1);
    /// A version after which no batch has changed an intent or a decision. Absent if none has.
    pub(super) const TRANSACTED_UNTIL: Slot = Slot(2);
    /// The first slot of an [`Intent`](super::commit::Intent).
    pub(super) const INTENTS: Slot = Slot(1 << 32);
    /// The first slot of a [`Decision`](super::commit::Decision).
    pub(super) const DECISIONS: Slot = Slot(2 << 32);
}

/// What a node stores about its part in a group.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) enum StoredGroup {
    Replica(ReplicaState, StoredLog),
    /// The node deleted its replica because of the tablet state of this epoch. The marker keeps it
    /// from recreating that replica, without its votes, from an older cluster state.
    Retired(Epoch),
}

/// The state of a replica that changes rarely.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct ReplicaState {
    /// The epoch in its [`Member`](super::config::Member) id.
    pub(super) created: Epoch,
    pub(super) config: Config,
    /// The data is incomplete, and only a snapshot can replace it.
    pub(super) lacks_data: bool,
    /// The data of a snapshot is consistent once the log is applied up to this index.
    pub(super) consistent_index: u64,
    /// The version at which the retained log starts.
    pub(super) truncated_version: Version,
}

/// How far a replica has applied its log.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Applied {
    pub(super) position: Position,
    pub(super) version: Version,
    /// The generation that receives new receipts. The one before it is also retained.
    pub(super) generation: u64,
    /// There are no receipts once `generation` has reached this number.
    pub(super) empty_generation: u64,
}

impl Applied {
    /// Records that the current generation has a receipt.
    pub(super) fn note_receipt(&mut self) {
        self.empty_generation = self.generation.saturating_add(2);
    }
}

pub(super) fn put_state(bytes: &mut Vec<u8>, state: &impl Serialize) {
    bytes.push(FORMAT);
    put_postcard(bytes, state);
}

pub(super) fn encode_state(state: &impl Serialize) -> Bytes {
    let mut bytes = Vec::new();
    put_state(&mut bytes, state);
    bytes.into()
}

pub(super) fn decode_state<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes.strip_prefix(&[FORMAT])?).ok()
}

pub(super) fn put_record_head(bytes: &mut Vec<u8>, value: &VersionedValue) {
    bytes.extend_from_slice(&value.version.0.to_le_bytes());
    put_varint(bytes, value.expires.map_or(0, |expires| expires.max(1)));
}

/// Returns the expiry time of a record, if it has one.
pub(super) fn expiry_of(record: &[u8]) -> Option<u64> {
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

fn key(tablet: TabletId, kind: u8, numbers: &[u64], suffix: &[u8]) -> Bytes {
    let start: [u8; PREFIX_BYTES + 16] = short_key(tablet, kind, numbers);
    [&start[..PREFIX_BYTES + size_of_val(numbers)], suffix].concat().into()
}

fn span(start: Bytes, end: Bytes) -> Span {
    Span { start, end: Some(end) }
}

pub(super) fn group_key(tablet: TabletId) -> Bytes {
    key(tablet, GROUP, &[], &[])
}

/// Returns a key without a suffix, in an array, because every write needs some.
#[inline]
fn short_key<const BYTES: usize>(tablet: TabletId, kind: u8, numbers: &[u64]) -> [u8; BYTES] {
    let mut key = [kind; BYTES];
    key[..4].copy_from_slice(&tablet.0.to_be_bytes());
    for (target, number) in key[PREFIX_BYTES..].chunks_exact_mut(8).zip(numbers) {
        target.copy_from_slice(&number.to_be_bytes());
    }
    key
}

pub(super) fn applied_key(tablet: TabletId) -> [u8; PREFIX_BYTES] {
    short_key(tablet, APPLIED, &[])
}

pub(super) fn log_key(tablet: TabletId, index: u64) -> [u8; PREFIX_BYTES + 8] {
    short_key(tablet, LOG, &[index])
}

pub(super) fn receipt_key(
    tablet: TabletId,
    generation: u64,
    operation: OperationId,
) -> [u8; PREFIX_BYTES + 16] {
    short_key(tablet, RECEIPT, &[generation, operation.0])
}

pub(super) fn expiry_key(tablet: TabletId, expires_ms: u64, record_key: &[u8]) -> Bytes {
    key(tablet, EXPIRY, &[expires_ms], record_key)
}

/// Splits a key of the log or the expiry index into its number and the bytes that follow.
pub(super) fn split_key(key: &Bytes) -> Option<(u64, Bytes)> {
    let number = u64::from_be_bytes(*key.get(PREFIX_BYTES..)?.first_chunk()?);
    Some((number, key.slice(PREFIX_BYTES + 8..)))
}

/// Decodes the result of a scan of the log. Returns `None` if an entry is malformed or missing.
pub(super) fn decode_entries(stored: &[(Bytes, Bytes)]) -> Option<Vec<Entry>> {
    let entries = stored.iter().map(|(key, entry)| Entry::decode(split_key(key)?.0, entry));
    let entries: Vec<Entry> = entries.collect::<Option<_>>()?;
    let follows = |pair: &[Entry]| pair[0].position.index + 1 == pair[1].position.index;
    entries.windows(2).all(follows).then_some(entries)
}

/// Returns the span of all state keys of a tablet. That of the last tablet has no end, because the
/// bounds of a corrupt block can lie beyond its keys.
pub(super) fn tablet_span(tablets: Tablets, tablet: TabletId) -> Span {
    let Span { start, end } = Span::prefix(&tablet.0.to_be_bytes());
    Span { start, end: end.filter(|_| tablet.0 + 1 < tablets.count()) }
}

/// Returns the part of [`tablet_span`] before the data: votes, applied position and log.
pub(super) fn consensus_span(tablet: TabletId) -> Span {
    span(Bytes::copy_from_slice(&tablet.0.to_be_bytes()), data_span(tablet).start)
}

/// Returns the span of the log entries from `first` up to but excluding `end`.
pub(super) fn log_span(tablet: TabletId, first: u64, end: u64) -> Span {
    span(key(tablet, LOG, &[first], &[]), key(tablet, LOG, &[end], &[]))
}

/// Returns the span of the receipts of all generations before `end`.
pub(super) fn receipts_before(tablet: TabletId, end: u64) -> Span {
    span(key(tablet, RECEIPT, &[], &[]), key(tablet, RECEIPT, &[end], &[]))
}

pub(super) fn expiry_span(tablet: TabletId) -> Span {
    Span::prefix(&key(tablet, EXPIRY, &[], &[]))
}

pub(super) fn slot_key(tablet: TabletId, slot: Slot) -> [u8; PREFIX_BYTES + 8] {
    short_key(tablet, RESIDENT, &[slot.0])
}

/// Returns the slot of a key, if it belongs to the resident data.
pub(super) fn split_slot_key(key: &[u8]) -> Option<Slot> {
    number_of(key, RESIDENT).map(Slot)
}

fn number_of(key: &[u8], kind: u8) -> Option<u64> {
    let number = key.get(PREFIX_BYTES - 1..)?.strip_prefix(&[kind])?;
    Some(u64::from_be_bytes(number.try_into().ok()?))
}

pub(super) fn resident_span(tablet: TabletId) -> Span {
    Span::prefix(&key(tablet, RESIDENT, &[], &[]))
}

pub(super) fn changes_key(tablet: TabletId, version: Version) -> [u8; PREFIX_BYTES + 8] {
    short_key(tablet, CHANGES, &[version.0])
}

/// Stands for the changes of a batch that is in the replica's log. It is stored as the index, in 8
/// little-endian bytes, which is shorter than any batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Link {
    pub(super) version: Version,
    pub(super) index: u64,
}

impl Link {
    /// Returns the stored value of a link to the entry at `index`.
    pub(super) fn encode(index: u64) -> [u8; 8] {
        index.to_le_bytes()
    }

    /// Decodes an entry of the engine's state, if it is a link.
    pub(super) fn decode((key, value): &(Bytes, Bytes)) -> Option<Link> {
        let index = u64::from_le_bytes(value[..].try_into().ok()?);
        Some(Link { version: Version(number_of(key, CHANGES)?), index })
    }
}

/// Returns the span of the changes of the batches after `after`, up to and including `last`.
pub(super) fn changes_span(tablet: TabletId, after: Version, last: Version) -> Span {
    span(key(tablet, CHANGES, &[after.0], &[0]), key(tablet, CHANGES, &[last.0], &[1]))
}

/// Returns the span of the group's data, apart from its records.
pub(super) fn data_span(tablet: TabletId) -> Span {
    let end = if planted(Bug::StreamNotInSnapshot) { CHANGES } else { CHANGES + 1 };
    span(key(tablet, RECEIPT, &[], &[]), key(tablet, end, &[], &[]))
}
