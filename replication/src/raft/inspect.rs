//! Lets the simulator aim its faults at the commit protocol, and find what that leaves behind.

use super::commit::{Body, Vote};
use super::layout::{Slot, resident_span, slot_key};
use super::message::{self, Incoming, Message};
use crate::base::coding::take_varint;
use crate::base::ids::TabletId;
use crate::storage::Span;
use crate::version::OperationId;
use bytes::Bytes;

/// The kinds of messages of the [`commit`](super::commit) protocol that faults distinguish.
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
pub(crate) fn transactions_span(tablet: TabletId) -> Span {
    let start = Bytes::copy_from_slice(&slot_key(tablet, Slot::INTENTS));
    Span { start, ..resident_span(tablet) }
}
