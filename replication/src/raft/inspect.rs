//! Lets the simulator aim its faults at commits and splits, and find what those leave behind.

use super::consensus::Entry;
use super::io::message::{self, Incoming, Message};
use super::state::batch::Batch;
use super::state::commit::{Body, Vote};
use super::state::layout::{self, Slot, StoredGroup, resident_span, slot_key};
use crate::base::coding::take_varint;
use crate::base::ids::RangeId;
use crate::storage::Span;
use crate::version::OperationId;
use bytes::Bytes;

/// The kinds of messages of the [`commit`](super::state::commit) protocol that faults distinguish.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum CommitStep {
    Prepare,
    Vote,
    Commit,
    Inquiry,
    Wound,
    Other,
}

/// Decodes a message between nodes that have only Raft keyspaces, if it belongs to the protocol.
pub(crate) fn commit_step(message: &Bytes) -> Option<(OperationId, CommitStep)> {
    let mut body = &message[..];
    // The envelope has an epoch and a keyspace, which is 0 for a control message.
    take_varint(&mut body).and(take_varint(&mut body)).filter(|keyspace| *keyspace > 0)?;
    let Incoming::Other(Message::Commit(it)) = message::decode(&message.slice_ref(body))?.1 else {
        return None;
    };
    let step = match it.body {
        Body::Prepare { .. } => CommitStep::Prepare,
        Body::Vote(Vote::Prepared(_)) => CommitStep::Vote,
        Body::Resolve(Some(_)) => CommitStep::Commit,
        Body::Inquire { wounds: false } => CommitStep::Inquiry,
        Body::Inquire { wounds: true } => CommitStep::Wound,
        _ => CommitStep::Other,
    };
    Some((it.attempt.operation, step))
}

/// Returns the span of a tablet's intents and decisions in the engine's state.
pub(crate) fn transactions_span(range: RangeId) -> Span {
    let start = Bytes::copy_from_slice(&slot_key(range, Slot::INTENTS));
    Span { start, ..resident_span(range) }
}

/// Returns the key of a group's votes in the engine's state, or of the marker that replaces them.
pub(crate) fn group_key(range: RangeId) -> Bytes {
    layout::group_key(range)
}

/// Returns whether the value of a [`group_key`] marks the group as split.
pub(crate) fn has_ended(stored: &[u8]) -> bool {
    matches!(layout::decode_state(stored), Some(StoredGroup::Ended(_)))
}

/// The writes by which a replica splits.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum SplitStep {
    EndLogged,
    Ended,
}

/// Decodes a put into the engine's state, if it may be a step of a split.
pub(crate) fn split_step(key: &Bytes, value: &Bytes) -> Option<(RangeId, SplitStep)> {
    let range = RangeId(u32::from_be_bytes(*key.first_chunk()?));
    let Some((index, _)) = layout::split_key(key) else {
        return (*key == group_key(range) && has_ended(value)).then_some((range, SplitStep::Ended));
    };
    (key[..] == layout::log_key(range, index)).then_some(())?;
    let entry = Entry::decode(index, value).filter(|entry| !entry.is_config)?;
    Batch::decode(&entry.data)?.end().map(|_| (range, SplitStep::EndLogged))
}
