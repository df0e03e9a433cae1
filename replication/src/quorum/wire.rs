//! The wire format of a [`Message`]. The first byte selects the encoding:
//!
//! ```text
//! 1 | postcard; variants and fields may only be appended
//! 2 | id varint | flags u8 | watermark if flag 2 | records                      Replicate
//! 3 | id varint | status u8 | records if flag 8                                 Replicated
//! 4 | id varint | flags u8 | records | one transition per record                ReplicateIf
//! 5 | count varint | id u64...                                                  Synced
//!
//! watermark:  length varint | bytes
//! records:    count varint | for each: length varint | key | length varint | record
//! transition: old hash u64 | digest delta u64 | tombstone flags u8 | checksum u64
//! ```
//!
//! The messages on the write path have a custom encoding so that decoded keys and records are
//! slices of the message instead of copies.

use super::message::{Message, Records, StoreStatus, Transition, Transitions};
use crate::base::coding::{
    put_bytes, put_postcard, put_varint, skip_varints, take_bytes, take_u8, take_u64, take_varint,
};
use crate::request::ReadTarget;
use crate::storage::Key;
use crate::version::Watermark;
use bytes::Bytes;

pub(super) const POSTCARD: u8 = 1;
pub(super) const REPLICATE: u8 = 2;
pub(super) const REPLICATED: u8 = 3;
pub(super) const REPLICATE_IF: u8 = 4;
pub(super) const SYNCED: u8 = 5;

/// The positions of variants in [`Message`], which postcard writes first.
pub(super) const FORWARD: u8 = 0;
pub(super) const FORWARDED: u8 = 1;
pub(super) const FETCH: u8 = 4;
pub(super) const FETCHED: u8 = 5;
pub(super) const FETCH_DIGEST: u8 = 22;
pub(super) const FETCHED_DIGEST: u8 = 23;
/// The start of a [`ReadTarget::Keys`] of length 1.
const ONE_KEY: [u8; 2] = [0, 1];

const IS_SYNCED: u8 = 1;
const HAS_WATERMARK: u8 = 2;
const IS_BLIND: u8 = 4;
const IS_SUPERSEDED: u8 = 2;
const NO_SPACE: u8 = 4;
const FAILED: u8 = 5;
const HAS_SIBLINGS: u8 = 8;
const SIBLINGS_UNKNOWN: u8 = 16;
const WAS_TOMBSTONE: u8 = 1;
const IS_TOMBSTONE: u8 = 2;

impl Message {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode_to(&mut bytes);
        bytes
    }

    /// Appends the encoded message to `bytes`.
    pub(crate) fn encode_to(&self, bytes: &mut Vec<u8>) {
        match self {
            Message::Replicate { id, records, is_synced, watermark, is_blind } => {
                let flags = WriteFlags { is_synced: *is_synced, is_blind: *is_blind };
                put_replicate(bytes, *id, flags, watermark.as_ref(), records);
            }
            Message::ReplicateIf { id, records, transitions, is_synced, is_blind } => {
                let flags = WriteFlags { is_synced: *is_synced, is_blind: *is_blind };
                put_replicate_if(bytes, *id, flags, records, transitions);
            }
            Message::Replicated { id, status, siblings } => {
                put_replicated(bytes, *id, *status, siblings.as_ref());
            }
            Message::Synced { ids } => put_synced(bytes, ids.iter().copied()),
            Message::FetchedDigest { id, digest } => {
                bytes.extend_from_slice(&[POSTCARD, FETCHED_DIGEST]);
                put_varint(bytes, *id);
                bytes.push(digest.is_some().into());
                digest.iter().for_each(|digest| put_varint(bytes, *digest));
            }
            message => {
                bytes.push(POSTCARD);
                put_postcard(bytes, message);
            }
        }
    }

    /// Returns `None` if the message is malformed, or of an unknown kind.
    #[inline(always)]
    pub(crate) fn decode(bytes: &Bytes) -> Option<Message> {
        match bytes.split_first()? {
            (&POSTCARD, [FETCHED, rest @ ..]) => take_fetched(bytes, rest),
            (&POSTCARD, [FETCHED_DIGEST, rest @ ..]) => take_fetched_digest(rest),
            (&POSTCARD, [FETCH_DIGEST, rest @ ..]) if is_for_one_key(rest) => {
                take_fetch_digest(bytes, rest)
            }
            // Postcard would bypass the checks of the messages that have their own encodings.
            (&POSTCARD, rest) => postcard::from_bytes(rest).ok().filter(|message| {
                !matches!(
                    message,
                    Message::Replicate { .. }
                        | Message::Replicated { .. }
                        | Message::ReplicateIf { .. }
                        | Message::Synced { .. }
                )
            }),
            (&REPLICATE, rest) => take_replicate(bytes, rest),
            (&REPLICATED, rest) => take_replicated(bytes, rest),
            (&REPLICATE_IF, rest) => take_replicate_if(bytes, rest),
            (&SYNCED, rest) => take_synced(rest),
            _ => None,
        }
    }
}

/// The flags that `Replicate` and `ReplicateIf` share.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriteFlags {
    pub(super) is_synced: bool,
    pub(super) is_blind: bool,
}

impl WriteFlags {
    fn bits(self) -> u8 {
        (u8::from(self.is_synced) * IS_SYNCED) | (u8::from(self.is_blind) * IS_BLIND)
    }
}

/// Appends a `Replicate` whose fields the caller keeps.
pub(super) fn put_replicate(
    bytes: &mut Vec<u8>,
    id: u64,
    flags: WriteFlags,
    watermark: Option<&Watermark>,
    records: &Records,
) {
    bytes.push(REPLICATE);
    put_varint(bytes, id);
    bytes.push(flags.bits() | (u8::from(watermark.is_some()) * HAS_WATERMARK));
    if let Some(watermark) = watermark {
        put_bytes(bytes, &watermark.encode());
    }
    put_records(bytes, records);
}

/// Appends a `ReplicateIf` whose fields the caller keeps.
pub(super) fn put_replicate_if(
    bytes: &mut Vec<u8>,
    id: u64,
    flags: WriteFlags,
    records: &Records,
    transitions: &Transitions,
) {
    bytes.push(REPLICATE_IF);
    put_varint(bytes, id);
    bytes.push(flags.bits());
    put_records(bytes, records);
    for Transition { old_hash, digest_delta, tombstone_flags, checksum } in transitions {
        let words = [*old_hash, *digest_delta].map(u64::to_le_bytes);
        bytes.extend_from_slice(words.as_flattened());
        bytes.push(
            (u8::from(tombstone_flags.0) * WAS_TOMBSTONE)
                | (u8::from(tombstone_flags.1) * IS_TOMBSTONE),
        );
        bytes.extend_from_slice(&checksum.to_le_bytes());
    }
}

/// Appends a `Replicated`.
#[inline]
pub(super) fn put_replicated(
    bytes: &mut Vec<u8>,
    id: u64,
    status: StoreStatus,
    siblings: Option<&Records>,
) {
    bytes.push(REPLICATED);
    put_varint(bytes, id);
    match siblings {
        Some(siblings) if siblings.is_empty() => bytes.push(status.to_byte()),
        Some(siblings) => {
            bytes.push(status.to_byte() | HAS_SIBLINGS);
            put_records(bytes, siblings);
        }
        None => bytes.push(status.to_byte() | SIBLINGS_UNKNOWN),
    }
}

/// Appends a `Synced`.
pub(super) fn put_synced(bytes: &mut Vec<u8>, ids: impl ExactSizeIterator<Item = u64>) {
    bytes.push(SYNCED);
    put_varint(bytes, ids.len() as u64);
    ids.for_each(|id| bytes.extend_from_slice(&id.to_le_bytes()));
}

/// The usual size of the lengths of a key and a record, with some room for later fields.
const LENGTHS_BYTES: usize = 8;

fn put_records(bytes: &mut Vec<u8>, records: &Records) {
    // Growing step by step would copy a large message again.
    bytes.reserve(records.iter().map(|it| it.0.len() + it.1.len() + LENGTHS_BYTES).sum());
    put_varint(bytes, records.len() as u64);
    for (key, record) in records {
        put_bytes(bytes, key);
        put_bytes(bytes, record);
    }
}

#[inline(always)]
fn take_records(message: &Bytes, rest: &mut &[u8]) -> Option<Records> {
    let count = take_varint(rest)?;
    let mut records = Records::new();
    for _ in 0..count {
        let (key, record) = (take_bytes(rest)?, take_bytes(rest)?);
        records.push((message.slice_ref(key), message.slice_ref(record)));
    }
    Some(records)
}

/// Reads the id, the flags and the encoded watermark of a `Replicate` or `ReplicateIf`.
#[inline(always)]
pub(super) fn take_header<'a>(rest: &mut &'a [u8]) -> Option<(u64, u8, Option<&'a [u8]>)> {
    let (id, flags) = (take_varint(rest)?, take_u8(rest)?);
    let watermark = if flags & HAS_WATERMARK == 0 { None } else { Some(take_bytes(rest)?) };
    Some((id, flags, watermark))
}

fn take_replicate(message: &Bytes, mut rest: &[u8]) -> Option<Message> {
    let rest = &mut rest;
    let (id, flags, watermark) = take_header(rest)?;
    let watermark = watermark.map(Watermark::decode).transpose().ok()?;
    let records = take_records(message, rest)?;
    let is_valid = rest.is_empty() && flags <= IS_SYNCED | HAS_WATERMARK | IS_BLIND;
    let (is_synced, is_blind) = (flags & IS_SYNCED != 0, flags & IS_BLIND != 0);
    if is_valid {
        Some(Message::Replicate { id, records, is_synced, watermark, is_blind })
    } else {
        None
    }
}

fn take_replicate_if(message: &Bytes, mut rest: &[u8]) -> Option<Message> {
    let rest = &mut rest;
    let (id, flags) = (take_varint(rest)?, take_u8(rest)?);
    let records = take_records(message, rest)?;
    let mut transitions = Transitions::with_capacity(records.len());
    for _ in &records {
        let (old_hash, digest_delta) = (take_u64(rest)?, take_u64(rest)?);
        let tombstone_flags = take_u8(rest)
            .filter(|tombstone_flags| *tombstone_flags <= WAS_TOMBSTONE | IS_TOMBSTONE)?;
        let tombstone_flags =
            (tombstone_flags & WAS_TOMBSTONE != 0, tombstone_flags & IS_TOMBSTONE != 0);
        transitions.push(Transition {
            old_hash,
            digest_delta,
            tombstone_flags,
            checksum: take_u64(rest)?,
        });
    }
    let is_valid = rest.is_empty() && flags & !(IS_SYNCED | IS_BLIND) == 0;
    let (is_synced, is_blind) = (flags & IS_SYNCED != 0, flags & IS_BLIND != 0);
    if is_valid {
        Some(Message::ReplicateIf { id, records, transitions, is_synced, is_blind })
    } else {
        None
    }
}

/// Decodes the postcard encoding of `Fetched` without copying its records.
fn take_fetched(message: &Bytes, mut rest: &[u8]) -> Option<Message> {
    let rest = &mut rest;
    let take_is_some = |rest: &mut &[u8]| take_u8(rest).filter(|tag| *tag <= 1).map(|tag| tag == 1);
    let (id, mut page) = (take_varint(rest)?, None);
    if take_is_some(rest)? {
        let records = take_records(message, rest)?;
        // The key may outlive the page, so it must not share the message's memory.
        let until = if take_is_some(rest)? { Some(take_bytes(rest)?) } else { None };
        page = Some((records, until.map(Bytes::copy_from_slice)));
    }
    if rest.is_empty() { Some(Message::Fetched { id, page }) } else { None }
}

/// Appends the postcard encoding of a `FetchDigest` for one key.
pub(super) fn put_fetch_digest(bytes: &mut Vec<u8>, id: u64, key: &Key) {
    bytes.extend_from_slice(&[POSTCARD, FETCH_DIGEST]);
    put_varint(bytes, id);
    bytes.extend_from_slice(&ONE_KEY);
    put_bytes(bytes, key.stored());
}

/// Returns whether a fetch has [`ONE_KEY`] after its id.
fn is_for_one_key(mut rest: &[u8]) -> bool {
    skip_varints::<1>(&mut rest).is_some() && rest.starts_with(&ONE_KEY)
}

/// Decodes the postcard encoding of a `FetchDigest` for one key, without copying the key.
fn take_fetch_digest(message: &Bytes, mut rest: &[u8]) -> Option<Message> {
    let id = take_varint(&mut rest)?;
    rest = rest.strip_prefix(&ONE_KEY)?;
    let key = Key::from_stored(message.slice_ref(take_bytes(&mut rest)?)).ok()?;
    rest.is_empty().then(|| Message::FetchDigest { id, target: ReadTarget::key(key) })
}

fn take_fetched_digest(mut rest: &[u8]) -> Option<Message> {
    let id = take_varint(&mut rest)?;
    let digest = match take_u8(&mut rest)? {
        0 => None,
        1 => Some(take_varint(&mut rest)?),
        _ => return None,
    };
    if rest.is_empty() { Some(Message::FetchedDigest { id, digest }) } else { None }
}

fn take_replicated(message: &Bytes, mut rest: &[u8]) -> Option<Message> {
    let (id, status_byte) = (take_varint(&mut rest)?, take_u8(&mut rest)?);
    let status = StoreStatus::from_byte(status_byte & !(HAS_SIBLINGS | SIBLINGS_UNKNOWN))?;
    let siblings = match status_byte & (HAS_SIBLINGS | SIBLINGS_UNKNOWN) {
        0 => Some(Records::new()),
        HAS_SIBLINGS => {
            Some(take_records(message, &mut rest).filter(|siblings| !siblings.is_empty())?)
        }
        SIBLINGS_UNKNOWN => None,
        _ => return None,
    };
    if rest.is_empty() { Some(Message::Replicated { id, status, siblings }) } else { None }
}

fn take_synced(mut rest: &[u8]) -> Option<Message> {
    let count = take_varint(&mut rest)?;
    let (ids, []) = rest.as_chunks() else { return None };
    let ids = ids.iter().map(|id| u64::from_le_bytes(*id));
    (count == ids.len() as u64).then(|| Message::Synced { ids: ids.collect() })
}

impl StoreStatus {
    fn to_byte(self) -> u8 {
        match self {
            StoreStatus::Stored { is_synced, is_superseded } => {
                (u8::from(is_synced) * IS_SYNCED) | (u8::from(is_superseded) * IS_SUPERSEDED)
            }
            StoreStatus::NoSpace => NO_SPACE,
            StoreStatus::Failed => FAILED,
        }
    }

    fn from_byte(byte: u8) -> Option<StoreStatus> {
        match byte {
            NO_SPACE => Some(StoreStatus::NoSpace),
            FAILED => Some(StoreStatus::Failed),
            _ if byte > IS_SYNCED | IS_SUPERSEDED => None,
            _ => Some(StoreStatus::Stored {
                is_synced: byte & IS_SYNCED != 0,
                is_superseded: byte & IS_SUPERSEDED != 0,
            }),
        }
    }
}

#[cfg(feature = "sim")]
impl crate::base::coding::Reencode {
    /// Re-encodes a message of the quorum engine.
    pub fn quorum_message(bytes: &Bytes) -> Option<Vec<u8>> {
        Message::decode(bytes).map(|message| message.encode())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::NodeId;
    use crate::version::{Dot, Incarnation};
    use smallvec::smallvec;

    #[test]
    fn message_with_its_own_encoding_is_rejected_as_postcard() {
        let (records, transitions) = (smallvec![(Bytes::new(), Bytes::new())], Transitions::new());
        let message =
            Message::ReplicateIf { id: 1, records, transitions, is_synced: true, is_blind: true };
        let bytes = postcard::to_extend(&message, vec![POSTCARD]).unwrap();
        assert!(Message::decode(&bytes.into()).is_none());
    }

    #[test]
    fn custom_encodings_round_trip_and_reject_wrong_lengths() {
        let mut watermark = Watermark::NONE;
        let incarnation = Incarnation { node: NodeId(3), birth: 300 };
        watermark.raise(Dot { incarnation, counter: 70_000 });
        let record = |key: &'static [u8], record: &'static [u8]| {
            (Bytes::from_static(key), Bytes::from_static(record))
        };
        let mut messages = vec![Message::Synced { ids: vec![u64::MAX, 0, 300] }];
        for (watermark, is_synced) in [(None, true), (Some(watermark), false)] {
            let records: Records = smallvec![record(b"one", b"first"), record(b"two", b"")];
            let is_blind = !is_synced;
            messages.push(Message::Replicate { id: 300, records, is_synced, watermark, is_blind });
        }
        for tombstone_flags in [(false, true), (true, false)] {
            let records: Records = smallvec![record(b"one", b"first"), record(b"two", b"")];
            let transition = |old_hash| {
                Transition::new(old_hash, u64::MAX - old_hash, tombstone_flags, &records[0])
            };
            let transitions = [7, 8].map(transition).into_iter().collect();
            let (is_synced, is_blind) = tombstone_flags;
            messages.push(Message::ReplicateIf {
                id: 300,
                records,
                transitions,
                is_synced,
                is_blind,
            });
        }
        for status in [StoreStatus::NoSpace, StoreStatus::Failed] {
            messages.push(Message::Replicated { id: 1, status, siblings: None });
        }
        for flags in 0..4 {
            let (is_synced, is_superseded) = (flags & 1 != 0, flags & 2 != 0);
            let status = StoreStatus::Stored { is_synced, is_superseded };
            let siblings = (0..flags).map(|_| record(b"key", b"record")).collect();
            messages.push(Message::Replicated { id: u64::MAX, status, siblings: Some(siblings) });
        }
        let records: Records = smallvec![record(b"one", &[7; 300]), record(b"two", b"")];
        for page in [None, Some((Records::new(), None)), Some((records, Some("until".into())))] {
            messages.push(Message::Fetched { id: u64::MAX, page });
        }
        for digest in [None, Some(0), Some(u64::MAX)] {
            let message = Message::FetchedDigest { id: 300, digest };
            assert_eq!(message.encode()[1..], postcard::to_allocvec(&message).unwrap());
            messages.push(message);
        }
        for count in 0..3 {
            let keys = (0..count).map(|sort| Key::new(b"oak", &[sort]).unwrap()).collect();
            let message = Message::FetchDigest { id: 300, target: ReadTarget::Keys(keys) };
            assert_eq!(Message::decode(&message.encode().into()).unwrap(), message);
            // Postcard decodes the other counts, and ignores appended fields.
            messages.extend((count == 1).then_some(message));
        }
        let (key, mut bytes) = (Key::new(b"oak", b"").unwrap(), Vec::new());
        put_fetch_digest(&mut bytes, 300, &key);
        assert_eq!(bytes, Message::FetchDigest { id: 300, target: ReadTarget::key(key) }.encode());
        for message in messages {
            let bytes = Bytes::from(message.encode());
            assert_eq!(Message::decode(&bytes).unwrap(), message);
            for length in 0..bytes.len() {
                assert!(Message::decode(&bytes.slice(..length)).is_none(), "{length} {message:?}");
            }
            assert!(Message::decode(&Bytes::from([&bytes[..], &[0]].concat())).is_none());
        }
    }
}
