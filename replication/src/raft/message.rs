//! The messages between the engines of a keyspace. Each names a tablet, which selects its shard.
//!
//! ```text
//! tablet varint | 0 | a Raft message
//! tablet varint | 1 | postcard(Message)
//! tablet varint | 2 | round varint | claim...     claims to check; the tablet is that of the first
//! tablet varint | 3 | round varint | claim...     the claims that hold
//!   claim: tablet varint | term varint | epoch of the member's id varint
//! ```

use super::commit::CommitMessage;
use super::config::Config;
use super::confirmation::Claims;
use super::consensus::{Position, RaftMessage};
use super::layout::Applied;
use crate::base::coding::{put_postcard, put_varint, take_u8, take_varint};
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::protocol::MessageSubject;
use crate::request::codec::{RaftRequestFormat, RaftResponseFormat};
use crate::request::{Request, Response, Version};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};
use std::sync::Arc;

const RAFT: u8 = 0;
const OTHER: u8 = 1;
pub(super) const CLAIMS: u8 = 2;
pub(super) const HELD_CLAIMS: u8 = 3;

/// A replica's response to a client request.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) enum Reply {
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
pub(super) struct SnapshotCursor {
    pub(super) is_in_records: bool,
    pub(super) start: Bytes,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct PageRequest {
    pub(super) id: u64,
    pub(super) cursor: SnapshotCursor,
    /// The source must have applied this entry, which is committed.
    pub(super) min_position: Position,
    pub(super) bytes_max: u32,
    /// The sender still has most of its data, and will delete it when the page arrives.
    pub(super) is_repair: bool,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct SnapshotPage {
    pub(super) id: u64,
    /// The state of the source when it read the page.
    pub(super) applied: Applied,
    pub(super) config: Config,
    /// The page has no write after this index. The source may be replaying a snapshot itself.
    pub(super) end_index: u64,
    pub(super) entries: Vec<(Bytes, Bytes)>,
    /// The page ends the part of the data that its cursor selects.
    pub(super) is_last: bool,
}

/// Committed entries from before a replica's snapshot.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct LogPage {
    /// The last entry.
    pub(super) end: Position,
    pub(super) entries: Vec<(Bytes, Bytes)>,
    /// The entry before the first, or `None` if the sender has no more entries.
    pub(super) base: Option<Position>,
    /// The tablet's version at `base`, if the sender knows it.
    pub(super) version: Option<Version>,
}

/// How much of a tablet a survivor has: whether its data is complete, whether it is intact, and the
/// end of its log.
pub(super) type Recency = (bool, bool, Position);

#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Message {
    Forward {
        id: u64,
        timeout_ms: u32,
        #[serde(
            serialize_with = "RaftRequestFormat::serialize",
            deserialize_with = "take_request"
        )]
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
    // The following require `Cluster::has_extended_raft`.
    Commit(Box<CommitMessage>),
    LogRequest {
        end: Position,
    },
    LogPage(LogPage),
}

#[derive(Debug)]
pub(super) enum Incoming {
    Raft(RaftMessage),
    Other(Message),
    /// Encoded [`Claims`] about this node.
    Claims(Bytes),
    /// Encoded [`Claims`] that hold on the sender.
    HeldClaims(Bytes),
}

pub(super) fn encode_claims(bytes: &mut Vec<u8>, kind: u8, claims: &Claims) {
    put_varint(bytes, claims.claims.first().map_or(0, |claim| claim.tablet.0.into()));
    bytes.push(kind);
    claims.encode(bytes);
}

pub(super) fn encode_raft(bytes: &mut Vec<u8>, tablet: TabletId, message: &RaftMessage) {
    put_varint(bytes, tablet.0.into());
    bytes.push(RAFT);
    message.encode(bytes);
}

pub(super) fn encode(bytes: &mut Vec<u8>, tablet: TabletId, message: &Message) {
    put_varint(bytes, tablet.0.into());
    bytes.push(OTHER);
    put_postcard(bytes, message);
}

fn take_request<'a, D: Deserializer<'a>>(from: D) -> Result<Arc<Request>, D::Error> {
    RaftRequestFormat::deserialize(from).map(Arc::new)
}

#[inline(always)]
fn take_tablet(bytes: &mut &[u8]) -> Option<TabletId> {
    Some(TabletId(take_varint(bytes)?.try_into().ok()?))
}

/// Returns `None` if the message is malformed.
#[inline(always)]
pub(super) fn decode(bytes: &Bytes) -> Option<(TabletId, Incoming)> {
    let mut rest = &bytes[..];
    let tablet = take_tablet(&mut rest)?;
    match take_u8(&mut rest)? {
        RAFT => Some((tablet, Incoming::Raft(RaftMessage::decode(bytes, rest)?))),
        CLAIMS => Some((tablet, Incoming::Claims(bytes.slice_ref(rest)))),
        HELD_CLAIMS => Some((tablet, Incoming::HeldClaims(bytes.slice_ref(rest)))),
        OTHER => Some((tablet, Incoming::Other(postcard::from_bytes(rest).ok()?))),
        _ => None,
    }
}

pub(super) fn subject(bytes: &Bytes) -> MessageSubject {
    take_tablet(&mut &bytes[..]).map_or(MessageSubject::Any, MessageSubject::Tablet)
}

#[cfg(feature = "sim")]
impl crate::base::coding::Reencode {
    /// Re-encodes a message of the Raft engine.
    pub fn raft_message(bytes: &Bytes) -> Option<Vec<u8>> {
        let mut encoded = Vec::new();
        match decode(bytes)? {
            (tablet, Incoming::Raft(message)) => encode_raft(&mut encoded, tablet, &message),
            (tablet, Incoming::Other(message)) => encode(&mut encoded, tablet, &message),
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
