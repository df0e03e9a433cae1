//! Messages between the nodes of a quorum keyspace, and their wire format.
//!
//! A request carries an id chosen by its sender, and the response repeats it. Any message may be
//! lost, delayed or duplicated. That is safe because merging a record is idempotent and responses
//! to finished requests are dropped. The first byte selects the encoding:
//!
//! ```text
//! 1 | postcard; variants and fields may only be appended
//! 2 | id varint | flags u8 | watermark if flag 2 | records                      Replicate
//! 3 | id varint | status u8 | records if flag 8                                 Replicated
//! 4 | id varint | flags u8 | records | one transition per record                ReplicateIf
//!
//! watermark:  length varint | bytes
//! records:    count varint | for each: length varint | key | length varint | record
//! transition: old hash u64 | digest delta u64 | tombstone flags u8 | checksum u64
//! ```
//!
//! The messages on the write path have a custom encoding so that decoded keys and records are
//! slices of the message instead of copies.
//!
//! A tablet is a token range with its own replica set, and a dot is the unique version of a write.
//! A tablet's [`Watermark`] covers the writes that all its replicas have received.

use crate::base::coding::{put_bytes, put_varint, take_bytes, take_u8, take_u64, take_varint};
use crate::base::error::{Error, Result};
use crate::base::ids::{NodeId, TabletId};
use crate::base::time::Timestamp;
use crate::request::codec::{QuorumResponseFormat, TargetFormat, WriteFormat};
use crate::request::{ReadTarget, Response, Write};
use crate::storage::{Span, StoreError};
use crate::version::{Dot, Watermark};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(super) const POSTCARD: u8 = 1;
pub(super) const REPLICATE: u8 = 2;
pub(super) const REPLICATED: u8 = 3;
pub(super) const REPLICATE_IF: u8 = 4;

/// The position of `Fetched` in [`Message`], which postcard writes first.
const FETCHED_VARIANT: u8 = 5;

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

/// Pairs of stored key and encoded record.
pub(crate) type Records = Vec<(Bytes, Bytes)>;

/// Records in key order, and the key at which the next page starts if there is one. After a
/// reverse page, the next one ends before that key.
pub(crate) type RecordPage = (Records, Option<Bytes>);

/// Describes how a coordinator derived a record from its predecessor. A replica that stores exactly
/// the predecessor's bytes can apply the change without decoding either record.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Transition {
    /// Hash of the encoded old record.
    pub(crate) old_hash: u64,
    /// The amount to add to the digest of the key's Merkle leaf.
    pub(crate) digest_delta: u64,
    /// Whether the old and the new record belong in the tombstone index.
    pub(crate) tombstone_flags: (bool, bool),
    /// Checksum of the other fields, the key and the new record. The fast path relies on it instead
    /// of decoding the record.
    pub(crate) checksum: u64,
}

impl Transition {
    /// Creates the transition to `new_record`, a key and its encoded record, and computes the
    /// checksum.
    pub(crate) fn new(
        old_hash: u64,
        digest_delta: u64,
        tombstone_flags: (bool, bool),
        new_record: &(Bytes, Bytes),
    ) -> Transition {
        let transition = Transition { old_hash, digest_delta, tombstone_flags, checksum: 0 };
        Transition { checksum: transition.compute_checksum(new_record), ..transition }
    }

    /// Returns true if the checksum matches this key and record.
    pub(crate) fn matches(&self, new_record: &(Bytes, Bytes)) -> bool {
        self.checksum == self.compute_checksum(new_record)
    }

    fn compute_checksum(&self, (key, record): &(Bytes, Bytes)) -> u64 {
        let tombstone_flags =
            u64::from(self.tombstone_flags.0) * 2 + u64::from(self.tombstone_flags.1);
        let seed = self.old_hash ^ self.digest_delta.rotate_left(17) ^ tombstone_flags;
        xxh3_64_with_seed(record, xxh3_64_with_seed(key, seed))
    }
}

/// One transition per record.
pub(crate) type Transitions = SmallVec<[Transition; 1]>;

/// The result of storing records on a replica.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum StoreStatus {
    /// The replica stored the records.
    Stored {
        /// The records are synced to disk.
        is_synced: bool,
        /// A later write has won under last-writer-wins.
        is_superseded: bool,
    },
    /// The replica's disk is full.
    NoSpace,
    /// The replica's store failed.
    Failed,
}

/// What a substitute needs to know to hand the records of a write back.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct HoldTerms {
    /// The replica that the substitute stands in for.
    pub(crate) replica: NodeId,
    /// The keys that were written without a causal context, in key order.
    pub(crate) blind_keys: Vec<Bytes>,
    /// Those writes replace the values from before this time.
    pub(crate) replaces_before: Timestamp,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) enum Message {
    /// Asks a replica to coordinate a client's write. `incarnation` and `receiver_incarnation`
    /// identify the processes of the sender and the receiver; the latter is 0 if unknown. `sent_us`
    /// is on the sender's monotonic clock.
    Forward {
        id: u64,
        incarnation: u64,
        sent_us: u64,
        #[serde(with = "WriteFormat")]
        write: Write,
        receiver_incarnation: u64,
    },
    /// The response to `Forward`.
    Forwarded {
        id: u64,
        #[serde(with = "QuorumResponseFormat")]
        response: Response,
    },
    /// Records to merge. Together with the sender's watermark, an empty record means that the key
    /// was deleted and purged. For a blind write (one without a causal context), the response lists
    /// the siblings (concurrent values).
    Replicate {
        id: u64,
        records: Records,
        is_synced: bool,
        watermark: Option<Watermark>,
        is_blind: bool,
    },
    /// The response to `Replicate`, `ReplicateIf` and `CheckHandoff`. `siblings` holds the records
    /// that have other values besides that of a blind write, with the values removed. It is `None`
    /// if the replica is rebuilding the tablet and cannot know.
    Replicated { id: u64, status: StoreStatus, siblings: Option<Records> },
    /// Reads records from a replica.
    Fetch {
        id: u64,
        #[serde(with = "TargetFormat")]
        target: ReadTarget,
    },
    /// The response to `Fetch`, or `None` if the records could not be read.
    Fetched { id: u64, page: Option<RecordPage> },
    /// Requests Merkle digests. Each covers `width` leaves, starting at one of `first_leaves`.
    /// Leaves are numbered within the tablet.
    Digest { id: u64, tablet: TabletId, first_leaves: Vec<u16>, width: u16 },
    /// The response to `Digest`, with the watermark from before the digests were read.
    Digests { id: u64, digests: Vec<u64>, watermark: Watermark },
    /// Lists all keys and version hashes that the sender stores in a span.
    Compare { id: u64, span: Span, versions: Vec<(Bytes, u64)> },
    /// The response to `Compare`, covering keys below `until`. `records` differ or are missing at
    /// the requester. `missing_keys` are absent at the responder; those whose writes are below the
    /// watermark were purged there.
    Compared {
        id: u64,
        records: Records,
        missing_keys: Vec<Bytes>,
        until: Option<Bytes>,
        watermark: Watermark,
    },
    /// Starts a repair round. The replica purges tombstones below the watermark, then reports how
    /// far its own writes are stored.
    BeginRound { id: u64, tablet: TabletId, watermark: Watermark, expired_before_ms: u64 },
    /// The response to `BeginRound`. `has_tombstones` is true if a higher watermark could purge
    /// more keys.
    RoundBegun { id: u64, last_dots: Vec<Dot>, wall_ms: u64, has_tombstones: bool },
    /// Announces the watermark that a round established on all replicas. `is_handoff_complete` is
    /// true if no other node has data of the tablet.
    RaiseWatermark {
        tablet: TabletId,
        watermark: Watermark,
        expired_before_ms: u64,
        is_handoff_complete: bool,
    },
    /// Asks a node outside the replica set whether it has handed off all its data of the tablet.
    CheckHandoff { id: u64, tablet: TabletId },
    /// Like `Replicate`, with a transition for each record to allow a conditional write.
    ReplicateIf {
        id: u64,
        records: Records,
        transitions: Transitions,
        is_synced: bool,
        is_blind: bool,
    },
    /// Like `Forward`, for a sloppy write. If `as_substitute` is set, the sender found no replica
    /// to coordinate it, and the receiver is a substitute.
    ForwardSloppy {
        id: u64,
        incarnation: u64,
        sent_us: u64,
        #[serde(with = "WriteFormat")]
        write: Write,
        receiver_incarnation: u64,
        as_substitute: bool,
    },
    /// Like `Forwarded`, for a write that counted substitutes.
    ForwardedSloppy {
        id: u64,
        #[serde(with = "QuorumResponseFormat")]
        response: Response,
        substitute_count: u8,
    },
    /// Like `Replicate`, to a substitute.
    Hold { id: u64, records: Records, terms: HoldTerms, is_synced: bool, is_blind: bool },
    /// The response to `Hold`. It differs from `Replicated`, so that it is never mistaken for the
    /// acknowledgement of a node that has become a replica since.
    Held { id: u64, status: StoreStatus, siblings: Records },
    /// Like `Fetch`, to a substitute.
    FetchHeld {
        id: u64,
        #[serde(with = "TargetFormat")]
        target: ReadTarget,
    },
    /// Returns held entries to a replica, which responds with `Replicated` once they are synced.
    HandBack { id: u64, tablet: TabletId, entries: Records },
    /// Asks any node to confirm, with `Replicated`, that the replicas have all its sloppy writes of
    /// the tablet up to `watermark`.
    CheckHeld { id: u64, tablet: TabletId, watermark: Watermark },
    /// Requests the sum of the version hashes of the records that a `Fetch` would return.
    FetchDigest {
        id: u64,
        #[serde(with = "TargetFormat")]
        target: ReadTarget,
    },
    /// The response to `FetchDigest`. It is `None` if the records could not be read, or exceed the
    /// limits of the page.
    FetchedDigest { id: u64, digest: Option<u64> },
}

impl Message {
    /// Returns a `Replicate` that is acknowledged once `records` and all earlier writes are synced.
    pub(crate) fn replicate_synced(id: u64, records: Records) -> Message {
        Message::Replicate { id, records, is_synced: true, watermark: None, is_blind: false }
    }

    /// Returns a `Replicate` that is acknowledged only if the disk has room for ordinary writes. It
    /// is a blind write without records, which earlier versions treat as a sync.
    pub(crate) fn probe_disk(id: u64) -> Message {
        let records = Records::new();
        Message::Replicate { id, records, is_synced: true, watermark: None, is_blind: true }
    }

    /// Returns the `Replicated` response to a request that succeeds or fails without a write.
    pub(crate) fn confirmation(id: u64, is_confirmed: bool) -> Message {
        let status = StoreStatus::of((!is_confirmed).then_some(StoreError::Failed), false, false);
        Message::Replicated { id, status, siblings: None }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode_to(&mut bytes);
        bytes
    }

    /// Returns true for requests and false for responses.
    pub(crate) fn is_request(&self) -> bool {
        !matches!(
            self,
            Message::Forwarded { .. }
                | Message::Replicated { .. }
                | Message::Fetched { .. }
                | Message::FetchedDigest { .. }
                | Message::Digests { .. }
                | Message::Compared { .. }
                | Message::RoundBegun { .. }
                | Message::ForwardedSloppy { .. }
                | Message::Held { .. }
        )
    }

    /// Appends the encoded message to `bytes`.
    pub(crate) fn encode_to(&self, bytes: &mut Vec<u8>) {
        match self {
            Message::Replicate { id, records, is_synced, watermark, is_blind } => {
                bytes.push(REPLICATE);
                put_varint(bytes, *id);
                let flags = [(*is_synced, IS_SYNCED), (watermark.is_some(), HAS_WATERMARK)];
                let flags = flags.into_iter().chain([(*is_blind, IS_BLIND)]);
                bytes.push(flags.map(|(is_set, flag)| u8::from(is_set) * flag).sum());
                if let Some(watermark) = watermark {
                    put_bytes(bytes, &watermark.encode());
                }
                put_records(bytes, records);
            }
            Message::ReplicateIf { id, records, transitions, is_synced, is_blind } => {
                bytes.push(REPLICATE_IF);
                put_varint(bytes, *id);
                bytes.push((u8::from(*is_synced) * IS_SYNCED) | (u8::from(*is_blind) * IS_BLIND));
                put_records(bytes, records);
                for Transition { old_hash, digest_delta, tombstone_flags, checksum } in transitions
                {
                    let words = [*old_hash, *digest_delta].map(u64::to_le_bytes);
                    bytes.extend_from_slice(words.as_flattened());
                    bytes.push(
                        (u8::from(tombstone_flags.0) * WAS_TOMBSTONE)
                            | (u8::from(tombstone_flags.1) * IS_TOMBSTONE),
                    );
                    bytes.extend_from_slice(&checksum.to_le_bytes());
                }
            }
            Message::Replicated { id, status, siblings } => {
                bytes.push(REPLICATED);
                put_varint(bytes, *id);
                match siblings {
                    Some(siblings) if siblings.is_empty() => bytes.push(status.to_byte()),
                    Some(siblings) => {
                        bytes.push(status.to_byte() | HAS_SIBLINGS);
                        put_records(bytes, siblings);
                    }
                    None => bytes.push(status.to_byte() | SIBLINGS_UNKNOWN),
                }
            }
            message => {
                bytes.push(POSTCARD);
                let written = postcard::to_extend(message, std::mem::take(bytes));
                *bytes = written.expect("every message can be encoded");
            }
        }
    }

    pub(crate) fn decode(bytes: &Bytes) -> Result<Message> {
        let malformed = |detail| Error::malformed("message", detail);
        let (message, kind) = match bytes.split_first() {
            Some((&POSTCARD, [FETCHED_VARIANT, rest @ ..])) => {
                (take_fetched(bytes, rest), "Fetched")
            }
            Some((&POSTCARD, rest)) => {
                let message = postcard::from_bytes::<Message>(rest);
                let message = message.map_err(|error| malformed(error.to_string()))?;
                // These have their own encodings, whose checks postcard would bypass.
                let has_own_tag = matches!(
                    message,
                    Message::Replicate { .. }
                        | Message::Replicated { .. }
                        | Message::ReplicateIf { .. }
                );
                ((!has_own_tag).then_some(message), "postcard message")
            }
            Some((&REPLICATE, rest)) => (take_replicate(bytes, rest), "Replicate"),
            Some((&REPLICATED, rest)) => (take_replicated(bytes, rest), "Replicated"),
            Some((&REPLICATE_IF, rest)) => (take_replicate_if(bytes, rest), "ReplicateIf"),
            first => {
                let tag = first.map(|first| first.0);
                return Err(malformed(format!("unknown message kind {tag:?}")));
            }
        };
        message.ok_or_else(|| malformed(format!("{} bytes are not a valid {kind}", bytes.len())))
    }
}

fn put_records(bytes: &mut Vec<u8>, records: &Records) {
    put_varint(bytes, records.len() as u64);
    for (key, record) in records {
        put_bytes(bytes, key);
        put_bytes(bytes, record);
    }
}

fn take_records(message: &Bytes, rest: &mut &[u8]) -> Option<Records> {
    let count = take_varint(rest)?;
    let mut records = Records::with_capacity(count.min(1) as usize);
    for _ in 0..count {
        let (key, record) = (take_bytes(rest)?, take_bytes(rest)?);
        records.push((message.slice_ref(key), message.slice_ref(record)));
    }
    Some(records)
}

/// Reads the id, the flags and the encoded watermark of a `Replicate` or `ReplicateIf`.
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
    is_valid.then_some(Message::Replicate { id, records, is_synced, watermark, is_blind })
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
    is_valid.then_some(Message::ReplicateIf { id, records, transitions, is_synced, is_blind })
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
    rest.is_empty().then_some(Message::Fetched { id, page })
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
    rest.is_empty().then_some(Message::Replicated { id, status, siblings })
}

impl StoreStatus {
    /// Returns the status of a write that failed with `error`, or succeeded for `None`.
    pub(crate) fn of(error: Option<StoreError>, is_synced: bool, is_superseded: bool) -> Self {
        match error {
            None => StoreStatus::Stored { is_synced, is_superseded },
            Some(StoreError::NoSpace) => StoreStatus::NoSpace,
            Some(StoreError::Corruption | StoreError::Failed) => StoreStatus::Failed,
        }
    }

    pub(crate) fn is_stored(self) -> bool {
        matches!(self, StoreStatus::Stored { .. })
    }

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
        Message::decode(bytes).ok().map(|message| message.encode())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::NodeId;
    use crate::version::Incarnation;

    #[test]
    fn message_with_its_own_encoding_is_rejected_as_postcard() {
        let (records, transitions) = (vec![(Bytes::new(), Bytes::new())], Transitions::new());
        let message =
            Message::ReplicateIf { id: 1, records, transitions, is_synced: true, is_blind: true };
        let bytes = postcard::to_extend(&message, vec![POSTCARD]).unwrap();
        assert!(Message::decode(&bytes.into()).is_err());
    }

    #[test]
    fn custom_encodings_round_trip_and_reject_wrong_lengths() {
        let mut watermark = Watermark::NONE;
        let incarnation = Incarnation { node: NodeId(3), birth: 300 };
        watermark.raise(Dot { incarnation, counter: 70_000 });
        let record = |key: &'static [u8], record: &'static [u8]| {
            (Bytes::from_static(key), Bytes::from_static(record))
        };
        let mut messages = Vec::new();
        for (watermark, is_synced) in [(None, true), (Some(watermark), false)] {
            let records = vec![record(b"one", b"first"), record(b"two", b"")];
            let is_blind = !is_synced;
            messages.push(Message::Replicate { id: 300, records, is_synced, watermark, is_blind });
        }
        for tombstone_flags in [(false, true), (true, false)] {
            let records = vec![record(b"one", b"first"), record(b"two", b"")];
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
        let records = vec![record(b"one", &[7; 300]), record(b"two", b"")];
        for page in [None, Some((Vec::new(), None)), Some((records, Some("until".into())))] {
            messages.push(Message::Fetched { id: u64::MAX, page });
        }
        for message in messages {
            let bytes = Bytes::from(message.encode());
            assert_eq!(Message::decode(&bytes).unwrap(), message);
            for length in 0..bytes.len() {
                assert!(Message::decode(&bytes.slice(..length)).is_err(), "{length} {message:?}");
            }
            assert!(Message::decode(&Bytes::from([&bytes[..], &[0]].concat())).is_err());
        }
    }
}
