//! The encoding of Raft messages. It replaces the protobuf encoding of raft-rs, and admits only the
//! kinds that peers may send. In particular, a peer cannot request a read index: a duplicate of
//! such a request could make a deposed leader serve a stale read.
//!
//! ```text
//! kind u8 | flags u8 | from, to, term, log term, index, commit, commit term, reject hint: varints
//!         | context | entries, each with its length
//! ```

use super::config::Member;
use super::log::{Entry, Position};
use crate::base::coding::{put_bytes, put_varint, take_bytes, take_u8, take_varint};
use crate::base::slice_writer::SliceWriter;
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

/// The kind, the flags, 8 numbers and the length of the context.
const HEADER_BYTES_MAX: usize = 2 + 9 * 10;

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

/// A message of the Raft protocol. That of raft-rs is too large to pass around.
#[derive(Debug)]
pub(crate) struct RaftMessage {
    kind: MessageType,
    is_rejection: bool,
    from: u64,
    to: u64,
    term: u64,
    log_term: u64,
    index: u64,
    commit: u64,
    commit_term: u64,
    reject_hint: u64,
    /// `None` if it is empty.
    context: Option<Bytes>,
    entries: Vec<eraftpb::Entry>,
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
    /// Takes the contents of `message`.
    #[inline]
    pub(super) fn from_raft(message: &mut eraftpb::Message) -> RaftMessage {
        let starts_log = message.msg_type == MessageType::MsgSnapshot;
        if starts_log {
            let start = message.take_snapshot().take_metadata();
            message.msg_type = MessageType::MsgAppend;
            (message.index, message.log_term, message.commit) =
                (start.index, start.term, start.index);
        }
        let eraftpb::Message { from, to, term, log_term, index, commit, commit_term, .. } =
            *message;
        RaftMessage {
            kind: message.msg_type,
            is_rejection: message.reject,
            from,
            to,
            term,
            log_term,
            index,
            commit,
            commit_term,
            reject_hint: message.reject_hint,
            context: (!message.context.is_empty()).then(|| message.take_context()),
            entries: match message.entries.is_empty() {
                true => Vec::new(),
                false => message.take_entries().into_vec(),
            },
            starts_log,
            declines_leadership: false,
            is_disk_full: false,
            is_optional: false,
        }
    }

    #[inline]
    pub(super) fn into_raft(self) -> eraftpb::Message {
        let RaftMessage { from, to, term, log_term, index, commit, commit_term, .. } = self;
        let mut message = eraftpb::Message::default();
        (message.msg_type, message.reject) = (self.kind, self.is_rejection);
        (message.from, message.to, message.term) = (from, to, term);
        (message.log_term, message.index, message.reject_hint) =
            (log_term, index, self.reject_hint);
        (message.commit, message.commit_term) = (commit, commit_term);
        message.entries = self.entries.into();
        if let Some(context) = self.context {
            message.context = context;
        }
        message
    }

    pub(crate) fn sender(&self) -> Member {
        Member(self.from)
    }

    pub(crate) fn recipient(&self) -> Member {
        Member(self.to)
    }

    pub(crate) fn term(&self) -> u64 {
        self.term
    }

    /// Returns the position at which the sender's log starts, if the recipient seems to lack it.
    pub(crate) fn log_start(&self) -> Option<Position> {
        self.starts_log.then_some(Position { term: self.log_term, index: self.index })
    }

    /// Returns the last entry of the sender's log. It is meaningful only in a request for a vote.
    pub(crate) fn last(&self) -> Position {
        Position { term: self.log_term, index: self.index }
    }

    /// Returns whether this only reports a newer term to a deposed leader. It
    /// acknowledges nothing.
    pub(crate) fn is_term_notice(&self) -> bool {
        self.kind == MessageType::MsgAppendResponse && self.index == 0 && !self.is_rejection
    }

    pub(crate) fn class(&self) -> Class {
        match self.kind {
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
        let kind = KINDS.iter().position(|kind| *kind == self.kind);
        let kind = kind.expect("only the leader proposes and requests a read index") as u8;
        let flags = (u8::from(self.is_rejection) * IS_REJECTION)
            | (u8::from(self.starts_log) * STARTS_LOG)
            | (u8::from(self.declines_leadership) * DECLINES_LEADERSHIP)
            | (u8::from(self.is_disk_full) * IS_DISK_FULL)
            | (u8::from(self.is_optional) * IS_OPTIONAL);
        let mut header = [0; HEADER_BYTES_MAX];
        let mut writer = SliceWriter::new(&mut header);
        *writer.take() = [kind, flags];
        let RaftMessage { from, to, term, log_term, index, commit, commit_term, .. } = *self;
        for number in &[from, to, term, log_term, index, commit, commit_term, self.reject_hint] {
            writer.varint(*number);
        }
        writer.varint(self.context.as_ref().map_or(0, Bytes::len) as u64);
        let length = HEADER_BYTES_MAX - writer.remaining();
        bytes.extend_from_slice(&header[..length]);
        if let Some(context) = &self.context {
            bytes.extend_from_slice(context);
        }
        bytes.reserve(self.entries.iter().map(|entry| entry.data.len() + 16).sum());
        for entry in &self.entries {
            put_varint(bytes, entry.term);
            bytes.push(u8::from(entry.entry_type != eraftpb::EntryType::EntryNormal));
            put_bytes(bytes, &entry.data);
        }
    }

    /// Decodes `rest`, a part of `bytes`, without copying its entries. Returns `None` if it is
    /// malformed.
    #[inline]
    pub(crate) fn decode(bytes: &Bytes, mut rest: &[u8]) -> Option<RaftMessage> {
        let rest = &mut rest;
        let (kind, flags) = (*KINDS.get(usize::from(take_u8(rest)?))?, take_u8(rest)?);
        let mut numbers = [0; 8];
        for number in &mut numbers {
            // raft-rs adds to these numbers without checking.
            *number = take_varint(rest).filter(|number| *number < 1 << 63)?;
        }
        let [from, to, term, log_term, index, commit, commit_term, reject_hint] = numbers;
        // raft-rs treats term 0 as a local message, and as the term of every missing entry.
        let is_append = kind == MessageType::MsgAppend;
        (term > 0 && !(is_append && log_term == 0 && index > 0)).then_some(())?;
        let context = take_bytes(rest)?;
        let (mut entries, mut position) = (Vec::new(), Position { term: log_term, index });
        while !rest.is_empty() {
            let terms = position.term.max(1)..=term;
            let term = take_varint(rest).filter(|term| terms.contains(term))?;
            position = Position { term, index: position.index + 1 };
            let (is_config, data) = (take_u8(rest)? != 0, bytes.slice_ref(take_bytes(rest)?));
            entries.push(Entry { position, is_config, data }.into_raft());
        }
        Some(RaftMessage {
            kind,
            is_rejection: flags & IS_REJECTION != 0,
            from,
            to,
            term,
            log_term,
            index,
            commit,
            commit_term,
            reject_hint,
            context: (!context.is_empty()).then(|| bytes.slice_ref(context)),
            entries,
            starts_log: is_append && flags & STARTS_LOG != 0,
            declines_leadership: flags & DECLINES_LEADERSHIP != 0,
            is_disk_full: flags & IS_DISK_FULL != 0,
            is_optional: flags & IS_OPTIONAL != 0,
        })
    }
}
