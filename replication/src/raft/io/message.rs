//! The messages between the engines of a keyspace. Each names a group, which selects its shard.
//!
//! ```text
//! range varint | 0 | a Raft message
//! range varint | 1 | postcard(Message)
//! range varint | 2 | round varint | claim...     claims to check; the range is that of the first
//! range varint | 3 | round varint | claim...     the claims that hold
//!   claim: range varint | term varint | epoch of the member's id varint
//! ```

use super::confirmation::Claims;
use crate::base::coding::{put_postcard, put_varint, take_u8, take_varint};
use crate::base::ids::{Epoch, NodeId, RangeId};
use crate::protocol::MessageSubject;
use crate::raft::consensus::config::Config;
use crate::raft::consensus::{Position, RaftMessage};
use crate::raft::state::commit::CommitMessage;
use crate::raft::state::layout::{Applied, Recency};
use crate::request::codec::{RaftResponseFormat, raft_request};
use crate::request::{Request, Response, Version};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

const RAFT: u8 = 0;
const OTHER: u8 = 1;
pub(crate) const CLAIMS: u8 = 2;
pub(crate) const HELD_CLAIMS: u8 = 3;
/// The tag of [`Message::Reply`].
const REPLY: u8 = 1;

/// A replica's response to a client request.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) enum Reply {
    Done(#[serde(with = "RaftResponseFormat")] Response),
    /// The replica cannot serve the request now.
    Retry {
        /// The leader, if the replica knows of a live one.
        leader: Option<NodeId>,
        /// The replica has appended the request to its log, so it may still take effect.
        was_proposed: bool,
        is_disk_full: bool,
    },
}

/// Where a snapshot continues: in the records, or in the rest of the data.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct SnapshotCursor {
    pub(crate) is_in_records: bool,
    pub(crate) start: Bytes,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct PageRequest {
    pub(crate) id: u64,
    pub(crate) cursor: SnapshotCursor,
    /// The source must have applied this entry, which is committed.
    pub(crate) min_position: Position,
    pub(crate) bytes_max: u32,
    /// The sender still has most of its data, and will delete it when the page arrives.
    pub(crate) is_repair: bool,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct SnapshotPage {
    pub(crate) id: u64,
    /// The state of the source when it read the page.
    pub(crate) applied: Applied,
    pub(crate) config: Config,
    /// The page has no write after this index. The source may be replaying a snapshot itself.
    pub(crate) end_index: u64,
    pub(crate) entries: Vec<(Bytes, Bytes)>,
    /// The page ends the part of the data that its cursor selects.
    pub(crate) is_last: bool,
}

/// Committed entries from before a replica's snapshot.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct LogPage {
    /// The last entry.
    pub(crate) end: Position,
    pub(crate) entries: Vec<(Bytes, Bytes)>,
    /// The entry before the first, or `None` if the sender has no more entries.
    pub(crate) base: Option<Position>,
    /// The tablet's version at `base`, if the sender knows it.
    pub(crate) version: Option<Version>,
}

/// The response of a group that has split on the sender.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Tail {
    pub(crate) term: u64,
    /// The last entry, if the sender knows that one was committed.
    pub(crate) end: Option<Position>,
    /// Committed entries, or `None` if the sender lacks the requested ones.
    pub(crate) entries: Option<Vec<(Bytes, Bytes)>>,
}

/// The state in memory that a child takes over from a parent that has ended in this process.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct Birth {
    /// The parent's term and last entry, if it has ended as the leader.
    pub(crate) leader: Option<(u64, Position)>,
    /// When the parent's replica was opened or founded.
    pub(crate) started_us: Option<u64>,
}

#[derive(Debug, Deserialize, Serialize)]
pub(crate) enum Message {
    Forward {
        id: u64,
        timeout_ms: u32,
        #[serde(with = "raft_request")]
        request: Arc<Request>,
    },
    Reply {
        id: u64,
        reply: Reply,
    },
    /// Asks the leader for a heartbeat.
    Probe,
    PageRequest(PageRequest),
    Page(SnapshotPage),
    /// Sent between the survivors of a tablet that lost its majority in this state.
    Survivor {
        since: Epoch,
        recency: Recency,
    },
    // The following require cluster version 3.
    Commit(Box<CommitMessage>),
    LogRequest {
        end: Position,
    },
    LogPage(LogPage),
    /// Asks a follower whether it has complete data and has stored the split of its tablet.
    SplitQuery,
    SplitReady,
    /// Asks a group that has split for its entries from this index on.
    TailRequest {
        first: u64,
    },
    Tail(Tail),
    // The following pass only between the groups of one node.
    /// Asks the parent to repeat `Born`, if it has split.
    BirthQuery,
    /// Reports to a child that its state is in the store.
    Born(Option<Birth>),
}

#[derive(Debug)]
pub(crate) enum Incoming {
    Raft(RaftMessage),
    Other(Message),
    /// Encoded [`Claims`] about this node.
    Claims(Bytes),
    /// Encoded [`Claims`] that hold on the sender.
    HeldClaims(Bytes),
}

pub(crate) fn encode_claims(bytes: &mut Vec<u8>, kind: u8, claims: &Claims) {
    put_varint(bytes, claims.claims.first().map_or(0, |claim| claim.range.0.into()));
    bytes.push(kind);
    claims.encode(bytes);
}

pub(crate) fn encode_raft(bytes: &mut Vec<u8>, range: RangeId, message: &RaftMessage) {
    put_varint(bytes, range.0.into());
    bytes.push(RAFT);
    message.encode(bytes);
}

pub(crate) fn encode(bytes: &mut Vec<u8>, range: RangeId, message: &Message) {
    put_varint(bytes, range.0.into());
    bytes.push(OTHER);
    put_postcard(bytes, message);
}

#[inline(always)]
fn take_range(bytes: &mut &[u8]) -> Option<RangeId> {
    Some(RangeId(take_varint(bytes)?.try_into().ok()?))
}

/// Returns `None` if the message is malformed.
#[inline(always)]
pub(crate) fn decode(bytes: &Bytes) -> Option<(RangeId, Incoming)> {
    let mut rest = &bytes[..];
    let range = take_range(&mut rest)?;
    match take_u8(&mut rest)? {
        RAFT => Some((range, Incoming::Raft(RaftMessage::decode(bytes, rest)?))),
        CLAIMS => Some((range, Incoming::Claims(bytes.slice_ref(rest)))),
        HELD_CLAIMS => Some((range, Incoming::HeldClaims(bytes.slice_ref(rest)))),
        OTHER => Some((range, Incoming::Other(postcard::from_bytes(rest).ok()?))),
        _ => None,
    }
}

pub(crate) fn subject(bytes: &Bytes) -> MessageSubject {
    let mut rest = &bytes[..];
    let Some(range) = take_range(&mut rest) else { return MessageSubject::Any };
    // After a split, a request may wait on another shard than that of the group which serves it.
    match rest.strip_prefix(&[OTHER, REPLY]).and_then(|mut id| take_varint(&mut id)) {
        Some(id) => MessageSubject::Response(id),
        None => MessageSubject::Range(range.0),
    }
}

#[cfg(feature = "sim")]
impl crate::base::coding::Reencode {
    /// Re-encodes a message of the Raft engine.
    pub fn raft_message(bytes: &Bytes) -> Option<Vec<u8>> {
        let mut encoded = Vec::new();
        match decode(bytes)? {
            (range, Incoming::Raft(message)) => encode_raft(&mut encoded, range, &message),
            (range, Incoming::Other(message)) => encode(&mut encoded, range, &message),
            (_, Incoming::Claims(claims)) => {
                encode_claims(&mut encoded, CLAIMS, &Claims::decode(&claims, NodeId(1))?)
            }
            (_, Incoming::HeldClaims(claims)) => {
                encode_claims(&mut encoded, HELD_CLAIMS, &Claims::decode(&claims, NodeId(1))?)
            }
        }
        Some(encoded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(message: Message) -> Bytes {
        let mut bytes = Vec::new();
        encode(&mut bytes, RangeId(7), &message);
        bytes.into()
    }

    #[test]
    fn reply_goes_to_the_shard_of_its_request() {
        let reply = Reply::Retry { leader: None, was_proposed: false, is_disk_full: false };
        let reply = encoded(Message::Reply { id: u64::MAX, reply });
        assert_eq!(subject(&reply), MessageSubject::Response(u64::MAX));
        assert_eq!(subject(&encoded(Message::Probe)), MessageSubject::Range(7));
    }

    #[test]
    fn both_forms_of_a_watch_decode_as_a_feed_and_keep_their_bytes() {
        let changes = &b"\x07\x01\x00\x01\x02\x02\x01k\x00\x01\x03\x04\x05\x06\x07"[..];
        let feed = [&changes[..5], b"\x04", &changes[6..], b"\x00\x00\x00"].concat();
        for (bytes, is_legacy) in [(Bytes::from(changes), true), (feed.into(), false)] {
            let Some((_, Incoming::Other(message))) = decode(&bytes) else { panic!("malformed") };
            let Message::Forward { request, .. } = &message else { panic!("{message:?}") };
            assert_eq!(request.feed().map(|it| it.is_legacy), Some(is_legacy));
            assert_eq!(encoded(message), bytes);
        }
    }

    #[test]
    fn encoding_of_split_messages_is_stable() {
        assert_eq!(encoded(Message::SplitQuery), b"\x07\x01\x09"[..]);
        assert_eq!(encoded(Message::SplitReady), b"\x07\x01\x0a"[..]);
        assert_eq!(encoded(Message::TailRequest { first: 2 }), b"\x07\x01\x0b\x02"[..]);
        let (end, entry) = (Some(Position { term: 2, index: 4 }), ("k".into(), "v".into()));
        let tail = encoded(Message::Tail(Tail { term: 3, end, entries: Some(vec![entry]) }));
        assert_eq!(tail, b"\x07\x01\x0c\x03\x01\x02\x04\x01\x01\x01k\x01v"[..]);
    }
}
