//! What the replicas of a quorum keyspace say to each other.
//!
//! Each question has an id of the asker; the answer repeats it. Any message may be lost, late or
//! doubled: joining a record twice is joining it once, and an answer to a question that is closed
//! is dropped. Their first byte says how they are written:
//!
//! ```text
//! 1 | what postcard writes; variants and fields are only ever added at the end
//! 2 | id varint | flags u8 | floor: length varint, bytes if flag 2 | records: count varint, each: key, record, both behind their length     Replicate
//! 3 | id varint | outcome u8 | records if flag 8                                                                                            Replicated
//! 4 | id varint | flags u8 | records | for each: before u64, difference u64, graves u8, check u64                                                    Follow
//! ```
//!
//! Those that each write sends are written by hand, so that keys and records are parts of the
//! message and not copies.

use crate::base::coding::{put_bytes, put_varint, take_bytes, take_u8, take_u64, take_varint};
use crate::base::error::{Error, Result};
use crate::base::ids::TabletId;
use crate::engine::{ReadTarget, Response, Write};
use crate::store::Span;
use crate::version::{Dot, Watermark};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const POSTCARD: u8 = 1;
const REPLICATE: u8 = 2;
const REPLICATED: u8 = 3;
const FOLLOW: u8 = 4;

const IS_SYNCED: u8 = 1;
const HAS_FLOOR: u8 = 2;
const IS_BLIND: u8 = 4;
const IS_SUPERSEDED: u8 = 2;
const NO_SPACE: u8 = 4;
const FAILED: u8 = 5;
const HAS_BESIDE: u8 = 8;
const CANNOT_SAY: u8 = 16;
const WAS_GRAVE: u8 = 1;
const IS_GRAVE: u8 = 2;

/// Records by stored key, encoded.
pub(super) type Records = Vec<(Bytes, Bytes)>;

/// How a record has come from the one before it. A replica that holds that one, to the byte, comes
/// to the new one without looking into either.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Step {
    /// A hash of the bytes of the old one.
    pub(super) before: u64,
    /// What the leaf's sum changes by.
    pub(super) difference: u64,
    /// Whether the old one was a grave, and whether the new one is.
    pub(super) graves: (bool, bool),
    /// A checksum of all this, the key and the new record: nobody else looks whether it is one.
    pub(super) check: u64,
}

impl Step {
    /// With its checksum.
    pub(super) fn new(
        before: u64,
        difference: u64,
        graves: (bool, bool),
        to: &(Bytes, Bytes),
    ) -> Step {
        let step = Step { before, difference, graves, check: 0 };
        Step { check: step.sum(to), ..step }
    }

    /// True if it is the step to this key and record.
    pub(super) fn is_to(&self, to: &(Bytes, Bytes)) -> bool {
        self.check == self.sum(to)
    }

    fn sum(&self, (key, record): &(Bytes, Bytes)) -> u64 {
        let graves = u64::from(self.graves.0) * 2 + u64::from(self.graves.1);
        let numbers = self.before ^ self.difference.rotate_left(17) ^ graves;
        xxh3_64_with_seed(record, xxh3_64_with_seed(key, numbers))
    }
}

/// By record.
pub(super) type Steps = SmallVec<[Step; 1]>;

/// What became of records that a replica was sent.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum Joined {
    /// It has them.
    Yes {
        /// On the device.
        is_synced: bool,
        /// But a later writer has won.
        is_superseded: bool,
    },
    /// Its disk is full.
    NoSpace,
    /// Its store has failed.
    Failed,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(super) enum Message {
    /// A client's write for a replica to coordinate, from this process of the sender to this one of
    /// the receiver (0 if it was not heard of yet), sent at this time of the sender's steady clock.
    Forward { id: u64, birth: u64, sent_us: u64, write: Write, to: u64 },
    /// How it ended.
    Forwarded { id: u64, answer: Response },
    /// Records to join. With the sender's floor an empty record says that the key was deleted and
    /// forgotten. Of a blind write, which is to replace whatever is there, the sender wants to hear
    /// what is.
    Replicate {
        id: u64,
        records: Records,
        is_synced: bool,
        floor: Option<Watermark>,
        is_blind: bool,
    },
    /// To `Replicate`, `Follow` and `Leave`. `beside` are the records that hold more than the value
    /// of a blind write, without their values; `None` from a replica that has lost some of its own
    /// and cannot say.
    Replicated { id: u64, joined: Joined, beside: Option<Records> },
    /// What do you hold?
    Fetch { id: u64, what: ReadTarget },
    /// To `Fetch`: the records up to (and without) `until`; no `until` means to the end. `None` if
    /// it cannot be read, or must not be.
    Fetched { id: u64, page: Option<(Records, Option<Bytes>)> },
    /// Sums of the tablet's leaves, each over `width` leaves from one of `firsts` on (counted
    /// within the tablet).
    Digest { id: u64, tablet: TabletId, firsts: Vec<u16>, width: u16 },
    /// To `Digest`, with the floor under which the sums were made.
    Digested { id: u64, sums: Vec<u64>, floor: Watermark },
    /// These are the versions that I hold in a span, all there are.
    Compare { id: u64, span: Span, versions: Vec<(Bytes, u64)> },
    /// To `Compare`: what differs or is missing on your side, and the keys that differ or are
    /// missing on mine; up to (and without) `until`. Of the wanted ones those whose writes are
    /// under the floor are not missing but deleted.
    Compared {
        id: u64,
        records: Records,
        wanted: Vec<Bytes>,
        until: Option<Bytes>,
        floor: Watermark,
    },
    /// A round of anti-entropy begins. First forget what is under this floor, then say how far your
    /// writes have come.
    Begin { id: u64, tablet: TabletId, floor: Watermark, expired_before_ms: u64 },
    /// To `Begin`. Graves are keys that could be forgotten under a higher floor.
    Begun { id: u64, last: Vec<Dot>, wall_ms: u64, has_graves: bool },
    /// The round has been through all replicas, and if it says so no other node has anything of the
    /// tablet.
    Raise { tablet: TabletId, floor: Watermark, expired_before_ms: u64, has_all: bool },
    /// You are no member of this tablet any more: have you handed over everything that you had of
    /// it?
    Leave { id: u64, tablet: TabletId },
    /// As `Replicate`, each record with its step.
    Follow { id: u64, records: Records, steps: Steps, is_synced: bool, is_blind: bool },
}

impl Message {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.put(&mut bytes);
        bytes
    }

    /// True if it asks for work, false if it answers.
    pub(super) fn is_question(&self) -> bool {
        !matches!(
            self,
            Message::Forwarded { .. }
                | Message::Replicated { .. }
                | Message::Fetched { .. }
                | Message::Digested { .. }
                | Message::Compared { .. }
                | Message::Begun { .. }
        )
    }

    /// Appends it.
    pub(super) fn put(&self, bytes: &mut Vec<u8>) {
        match self {
            Message::Replicate { id, records, is_synced, floor, is_blind } => {
                bytes.push(REPLICATE);
                put_varint(bytes, *id);
                let flags = [(*is_synced, IS_SYNCED), (floor.is_some(), HAS_FLOOR)];
                let flags = flags.into_iter().chain([(*is_blind, IS_BLIND)]);
                bytes.push(flags.map(|(is_set, flag)| u8::from(is_set) * flag).sum());
                if let Some(floor) = floor {
                    put_bytes(bytes, &floor.encode());
                }
                put_records(bytes, records);
            }
            Message::Follow { id, records, steps, is_synced, is_blind } => {
                bytes.push(FOLLOW);
                put_varint(bytes, *id);
                bytes.push((u8::from(*is_synced) * IS_SYNCED) | (u8::from(*is_blind) * IS_BLIND));
                put_records(bytes, records);
                for Step { before, difference, graves, check } in steps {
                    let words = [*before, *difference].map(u64::to_le_bytes);
                    bytes.extend_from_slice(words.as_flattened());
                    bytes.push((u8::from(graves.0) * WAS_GRAVE) | (u8::from(graves.1) * IS_GRAVE));
                    bytes.extend_from_slice(&check.to_le_bytes());
                }
            }
            Message::Replicated { id, joined, beside } => {
                bytes.push(REPLICATED);
                put_varint(bytes, *id);
                match beside {
                    Some(beside) if beside.is_empty() => bytes.push(joined.to_byte()),
                    Some(beside) => {
                        bytes.push(joined.to_byte() | HAS_BESIDE);
                        put_records(bytes, beside);
                    }
                    None => bytes.push(joined.to_byte() | CANNOT_SAY),
                }
            }
            rare => {
                bytes.push(POSTCARD);
                let written = postcard::to_extend(rare, std::mem::take(bytes));
                *bytes = written.expect("a message has nothing that cannot be encoded");
            }
        }
    }

    pub(super) fn decode(bytes: &Bytes) -> Result<Message> {
        let malformed = |detail| Error::malformed("message", detail);
        let (message, what) = match bytes.split_first() {
            Some((&POSTCARD, rest)) => {
                return postcard::from_bytes(rest).map_err(|error| malformed(error.to_string()));
            }
            Some((&REPLICATE, rest)) => (take_replicate(bytes, rest), "records"),
            Some((&REPLICATED, rest)) => (take_replicated(bytes, rest), "an answer to records"),
            Some((&FOLLOW, rest)) => (take_follow(bytes, rest), "records with their steps"),
            first => {
                let found = first.map(|first| first.0);
                return Err(malformed(format!("kind {found:?}, which this node does not know")));
            }
        };
        message.ok_or_else(|| malformed(format!("{} bytes that should be {what}", bytes.len())))
    }
}

fn put_records(bytes: &mut Vec<u8>, records: &Records) {
    put_varint(bytes, records.len() as u64);
    for (key, record) in records {
        put_bytes(bytes, key);
        put_bytes(bytes, record);
    }
}

fn take_records(whole: &Bytes, rest: &mut &[u8]) -> Option<Records> {
    let count = take_varint(rest)?;
    let mut records = Records::with_capacity(count.min(1) as usize);
    for _ in 0..count {
        let (key, record) = (take_bytes(rest)?, take_bytes(rest)?);
        records.push((whole.slice_ref(key), whole.slice_ref(record)));
    }
    Some(records)
}

fn take_replicate(whole: &Bytes, mut rest: &[u8]) -> Option<Message> {
    let rest = &mut rest;
    let (id, flags) = (take_varint(rest)?, take_u8(rest)?);
    let floor = match flags & HAS_FLOOR {
        0 => None,
        _ => Some(Watermark::decode(take_bytes(rest)?).ok()?),
    };
    let records = take_records(whole, rest)?;
    let is_whole = rest.is_empty() && flags <= IS_SYNCED | HAS_FLOOR | IS_BLIND;
    let (is_synced, is_blind) = (flags & IS_SYNCED != 0, flags & IS_BLIND != 0);
    is_whole.then_some(Message::Replicate { id, records, is_synced, floor, is_blind })
}

fn take_follow(whole: &Bytes, mut rest: &[u8]) -> Option<Message> {
    let rest = &mut rest;
    let (id, flags) = (take_varint(rest)?, take_u8(rest)?);
    let records = take_records(whole, rest)?;
    let mut steps = Steps::with_capacity(records.len());
    for _ in &records {
        let (before, difference) = (take_u64(rest)?, take_u64(rest)?);
        let graves = take_u8(rest).filter(|graves| *graves <= WAS_GRAVE | IS_GRAVE)?;
        let graves = (graves & WAS_GRAVE != 0, graves & IS_GRAVE != 0);
        steps.push(Step { before, difference, graves, check: take_u64(rest)? });
    }
    let is_whole = rest.is_empty() && flags & !(IS_SYNCED | IS_BLIND) == 0;
    let (is_synced, is_blind) = (flags & IS_SYNCED != 0, flags & IS_BLIND != 0);
    is_whole.then_some(Message::Follow { id, records, steps, is_synced, is_blind })
}

fn take_replicated(whole: &Bytes, mut rest: &[u8]) -> Option<Message> {
    let (id, outcome) = (take_varint(&mut rest)?, take_u8(&mut rest)?);
    let joined = Joined::from_byte(outcome & !(HAS_BESIDE | CANNOT_SAY))?;
    let beside = match outcome & (HAS_BESIDE | CANNOT_SAY) {
        0 => Some(Records::new()),
        HAS_BESIDE => Some(take_records(whole, &mut rest).filter(|beside| !beside.is_empty())?),
        CANNOT_SAY => None,
        _ => return None,
    };
    rest.is_empty().then_some(Message::Replicated { id, joined, beside })
}

impl Joined {
    fn to_byte(self) -> u8 {
        match self {
            Joined::Yes { is_synced, is_superseded } => {
                (u8::from(is_synced) * IS_SYNCED) | (u8::from(is_superseded) * IS_SUPERSEDED)
            }
            Joined::NoSpace => NO_SPACE,
            Joined::Failed => FAILED,
        }
    }

    fn from_byte(byte: u8) -> Option<Joined> {
        match byte {
            NO_SPACE => Some(Joined::NoSpace),
            FAILED => Some(Joined::Failed),
            _ if byte > IS_SYNCED | IS_SUPERSEDED => None,
            _ => Some(Joined::Yes {
                is_synced: byte & IS_SYNCED != 0,
                is_superseded: byte & IS_SUPERSEDED != 0,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::NodeId;
    use crate::version::Incarnation;

    #[test]
    fn what_is_written_by_hand_comes_back_and_nothing_less_does() {
        let mut floor = Watermark::NONE;
        let incarnation = Incarnation { node: NodeId(3), birth: 300 };
        floor.raise(Dot { incarnation, counter: 70_000 });
        let record = |key: &'static [u8], record: &'static [u8]| {
            (Bytes::from_static(key), Bytes::from_static(record))
        };
        let mut messages = Vec::new();
        for (floor, is_synced) in [(None, true), (Some(floor), false)] {
            let records = vec![record(b"one", b"first"), record(b"two", b"")];
            let is_blind = !is_synced;
            messages.push(Message::Replicate { id: 300, records, is_synced, floor, is_blind });
        }
        for graves in [(false, true), (true, false)] {
            let records = vec![record(b"one", b"first"), record(b"two", b"")];
            let step = |before| Step::new(before, u64::MAX - before, graves, &records[0]);
            let steps = [7, 8].map(step).into_iter().collect();
            let (is_synced, is_blind) = graves;
            messages.push(Message::Follow { id: 300, records, steps, is_synced, is_blind });
        }
        for joined in [Joined::NoSpace, Joined::Failed] {
            messages.push(Message::Replicated { id: 1, joined, beside: None });
        }
        for flags in 0..4 {
            let (is_synced, is_superseded) = (flags & 1 != 0, flags & 2 != 0);
            let joined = Joined::Yes { is_synced, is_superseded };
            let beside = (0..flags).map(|_| record(b"key", b"record")).collect();
            messages.push(Message::Replicated { id: u64::MAX, joined, beside: Some(beside) });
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
