//! The encoding of Raft messages. It replaces the protobuf encoding of raft-rs, and admits only the
//! kinds that peers may send. In particular, a peer cannot request a read index: a duplicate of
//! such a request could make a deposed leader serve a stale read.
//!
//! ```text
//! kind u8 | flags u8 | from, to, term, log term, index, commit, commit term, reject hint: varints
//!         | context | entries, each with its length
//! ```

use super::log::{Entry, Position};
use crate::base::coding::{put_bytes, put_varint, take_bytes, take_u8, take_varint};
use crate::raft::config::Member;
use bytes::Bytes;
use raft_rs::eraftpb::{self, MessageType};

/// The kinds of messages, by their number on the wire.
const KINDS: [MessageType; 9] = [
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgTimeoutNow,
];

const IS_REJECTION: u8 = 1;
const STARTS_LOG: u8 = 2;
const DECLINES_LEADERSHIP: u8 = 4;
const IS_DISK_FULL: u8 = 8;
const IS_OPTIONAL: u8 = 16;

/// The classes of messages that the engine treats differently.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Class {
    Append,
    Heartbeat,
    /// The response to an append or a heartbeat.
    Progress,
    PreVote,
    Vote,
    VoteResponse,
    /// The order to start an election, which transfers the leadership.
    Transfer,
}

/// A message of the Raft protocol.
#[derive(Debug)]
pub(crate) struct RaftMessage {
    pub(super) inner: eraftpb::Message,
    /// The message is an empty append at the start of the sender's log. A follower that cannot
    /// match it needs a snapshot.
    pub(super) starts_log: bool,
    /// The sender should not become the leader now.
    pub(crate) declines_leadership: bool,
    /// The sender writes to the reserve of its disk. Earlier versions ignore this.
    pub(crate) is_disk_full: bool,
    /// The group can commit this append without the recipient, whose disk is full.
    pub(crate) is_optional: bool,
}

impl RaftMessage {
    pub(super) fn from_raft(mut inner: eraftpb::Message) -> RaftMessage {
        let starts_log = inner.msg_type == MessageType::MsgSnapshot;
        if starts_log {
            let start = inner.take_snapshot().take_metadata();
            inner.msg_type = MessageType::MsgAppend;
            (inner.index, inner.log_term, inner.commit) = (start.index, start.term, start.index);
        }
        RaftMessage {
            inner,
            starts_log,
            declines_leadership: false,
            is_disk_full: false,
            is_optional: false,
        }
    }

    pub(crate) fn sender(&self) -> Member {
        Member(self.inner.from)
    }

    pub(crate) fn recipient(&self) -> Member {
        Member(self.inner.to)
    }

    pub(crate) fn term(&self) -> u64 {
        self.inner.term
    }

    /// Returns the position at which the sender's log starts, if the recipient seems to lack it.
    pub(crate) fn log_start(&self) -> Option<Position> {
        self.starts_log.then_some(Position { term: self.inner.log_term, index: self.inner.index })
    }

    /// Returns whether this only reports a newer term to a deposed leader. It
    /// acknowledges nothing.
    pub(crate) fn is_term_notice(&self) -> bool {
        let it = &self.inner;
        it.msg_type == MessageType::MsgAppendResponse && it.index == 0 && !it.reject
    }

    pub(crate) fn class(&self) -> Class {
        match self.inner.msg_type {
            MessageType::MsgAppend => Class::Append,
            MessageType::MsgHeartbeat => Class::Heartbeat,
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse => Class::Progress,
            MessageType::MsgRequestPreVote => Class::PreVote,
            MessageType::MsgRequestVote => Class::Vote,
            MessageType::MsgTimeoutNow => Class::Transfer,
            _ => Class::VoteResponse,
        }
    }

    pub(crate) fn encode(&self, bytes: &mut Vec<u8>) {
        let it = &self.inner;
        let kind = KINDS.iter().position(|kind| *kind == it.msg_type);
        bytes.reserve(64 + it.entries.iter().map(|entry| entry.data.len() + 16).sum::<usize>());
        bytes.push(kind.expect("only the leader proposes and requests a read index") as u8);
        bytes.push(
            (u8::from(it.reject) * IS_REJECTION)
                | (u8::from(self.starts_log) * STARTS_LOG)
                | (u8::from(self.declines_leadership) * DECLINES_LEADERSHIP)
                | (u8::from(self.is_disk_full) * IS_DISK_FULL)
                | (u8::from(self.is_optional) * IS_OPTIONAL),
        );
        let (commit, hint) = (it.commit, it.reject_hint);
        for number in [it.from, it.to, it.term, it.log_term, it.index, commit, it.commit_term, hint]
        {
            put_varint(bytes, number);
        }
        put_bytes(bytes, &it.context);
        for entry in &it.entries {
            put_varint(bytes, entry.term);
            bytes.push(u8::from(entry.entry_type != eraftpb::EntryType::EntryNormal));
            put_bytes(bytes, &entry.data);
        }
    }

    /// Decodes a message without copying its entries. Returns `None` if it is malformed.
    pub(crate) fn decode(bytes: &Bytes) -> Option<RaftMessage> {
        let rest = &mut &bytes[..];
        let (msg_type, flags) = (*KINDS.get(usize::from(take_u8(rest)?))?, take_u8(rest)?);
        let reject = flags & IS_REJECTION != 0;
        let mut it = eraftpb::Message { msg_type, reject, ..eraftpb::Message::default() };
        for number in [
            &mut it.from,
            &mut it.to,
            &mut it.term,
            &mut it.log_term,
            &mut it.index,
            &mut it.commit,
            &mut it.commit_term,
            &mut it.reject_hint,
        ] {
            // raft-rs adds to these numbers without checking.
            *number = take_varint(rest).filter(|number| *number < 1 << 63)?;
        }
        it.context = bytes.slice_ref(take_bytes(rest)?);
        let mut position = Position { term: it.log_term, index: it.index };
        while !rest.is_empty() {
            let terms = position.term.max(1)..=it.term;
            let term = take_varint(rest).filter(|term| terms.contains(term))?;
            position = Position { term, index: position.index + 1 };
            let (is_config, data) = (take_u8(rest)? != 0, bytes.slice_ref(take_bytes(rest)?));
            it.entries.push(Entry { position, is_config, data }.to_raft());
        }
        // raft-rs treats term 0 as a local message, and as the term of every missing entry.
        let is_append = msg_type == MessageType::MsgAppend;
        let is_valid = it.term > 0 && !(is_append && it.log_term == 0 && it.index > 0);
        is_valid.then_some(RaftMessage {
            inner: it,
            starts_log: is_append && flags & STARTS_LOG != 0,
            declines_leadership: flags & DECLINES_LEADERSHIP != 0,
            is_disk_full: flags & IS_DISK_FULL != 0,
            is_optional: flags & IS_OPTIONAL != 0,
        })
    }
}
