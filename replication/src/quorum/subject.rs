//! Finds the tablet or the request that a message refers to, so that it reaches the right shard.
//!
//! The messages of reads and writes are classified by their first bytes, without copying their
//! records. All others are decoded.

use super::message::{Message, Records};
use super::wire::{
    FETCH, FETCH_DIGEST, FETCHED, FETCHED_DIGEST, FORWARD, FORWARDED, POSTCARD, REPLICATE,
    REPLICATE_IF, REPLICATED, SYNCED, take_header,
};
use crate::base::coding::{take_bytes, take_u8, take_u64, take_varint};
use crate::base::ids::TabletId;
use crate::protocol::{EngineContext, MessageSubject};
use crate::request::ReadTarget;
use crate::storage::{Key, token_of};
use bytes::Bytes;

/// Returns the subject of an encoded message. Any shard can drop a malformed one.
pub(super) fn classify(message: &Bytes) -> MessageSubject {
    let decoded = || Message::decode(message).map(|message| subject_of(&message));
    peek(message).or_else(decoded).unwrap_or(MessageSubject::Any)
}

/// Returns the tablet of an input that outdated routes have sent to the wrong shard.
pub(super) fn foreign_tablet(cx: &EngineContext<'_>, subject: MessageSubject) -> Option<TabletId> {
    let tablet = match subject {
        MessageSubject::Token(token) => cx.keyspace().tablet_of(token),
        MessageSubject::Tablet(tablet) => tablet,
        _ => return None,
    };
    (!cx.owns(tablet)).then_some(tablet)
}

fn peek(mut rest: &[u8]) -> Option<MessageSubject> {
    let rest = &mut rest;
    match take_u8(rest)? {
        REPLICATE | REPLICATE_IF => take_header(rest).and_then(|_| take_first_key(rest)),
        REPLICATED => take_varint(rest).map(MessageSubject::Response),
        SYNCED => take_varint(rest).and(take_u64(rest)).map(MessageSubject::Response),
        POSTCARD => match (take_u8(rest)?, take_varint(rest)?) {
            // The sender's incarnation and clock precede the entries.
            (FORWARD, _) => take_varint(rest).and(take_varint(rest)).and(take_first_key(rest)),
            (FETCH | FETCH_DIGEST, _) => {
                take_varint(rest).filter(|target| *target == 0).and(take_first_key(rest))
            }
            (FORWARDED | FETCHED | FETCHED_DIGEST, id) => Some(MessageSubject::Response(id)),
            _ => None,
        },
        _ => None,
    }
}

/// Reads the start of a list whose items begin with a key.
fn take_first_key(rest: &mut &[u8]) -> Option<MessageSubject> {
    take_varint(rest).filter(|count| *count > 0)?;
    Some(MessageSubject::Token(token_of(take_bytes(rest)?)))
}

pub(super) fn subject_of(message: &Message) -> MessageSubject {
    let of_key = |key: Option<&Key>| {
        key.map_or(MessageSubject::Any, |key| MessageSubject::Token(key.token()))
    };
    let of_records = |records: &Records| {
        records.first().map_or(MessageSubject::Any, |(key, _)| MessageSubject::Token(token_of(key)))
    };
    match message {
        Message::Forward { write, .. } | Message::ForwardSloppy { write, .. } => {
            of_key(write.entries.first().map(|entry| &entry.key))
        }
        Message::Replicate { records, .. }
        | Message::ReplicateIf { records, .. }
        | Message::Hold { records, .. } => of_records(records),
        Message::Fetch { target, .. }
        | Message::FetchDigest { target, .. }
        | Message::FetchHeld { target, .. } => match target {
            ReadTarget::Keys(keys) => of_key(keys.first()),
            ReadTarget::Span { span, .. } => MessageSubject::Token(span.first_token()),
        },
        Message::Compare { span, .. } => MessageSubject::Token(span.first_token()),
        Message::ProposeRun(proposal) => MessageSubject::Token(token_of(&proposal.run.start)),
        Message::FindRuns { query, .. } => MessageSubject::Token(token_of(&query.range.start)),
        Message::Digest { tablet, .. }
        | Message::BeginRound { tablet, .. }
        | Message::RaiseWatermark { tablet, .. }
        | Message::CheckHandoff { tablet, .. }
        | Message::HandBack { tablet, .. }
        | Message::CheckHeld { tablet, .. } => MessageSubject::Tablet(*tablet),
        Message::Forwarded { id, .. }
        | Message::ForwardedSloppy { id, .. }
        | Message::Replicated { id, .. }
        | Message::Fetched { id, .. }
        | Message::FetchedDigest { id, .. }
        | Message::Digests { id, .. }
        | Message::Compared { id, .. }
        | Message::RoundBegun { id, .. }
        | Message::FoundRuns { id, .. }
        | Message::Held { id, .. } => MessageSubject::Response(*id),
        Message::Synced { ids } => {
            ids.first().copied().map_or(MessageSubject::Any, MessageSubject::Response)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::message::Transition;
    use super::*;
    use crate::request::{Entry, Level, RequestError, Response, Write};
    use crate::version::Watermark;

    #[test]
    fn first_bytes_give_the_same_subject_as_decoding() {
        let (id, key) = (u64::MAX - 5, Key::new(b"oak", b"age").unwrap());
        let record = (key.stored().clone(), Bytes::from_static(b"record"));
        let write = Write::new(vec![Entry::put(&key, "600")], Level::Quorum);
        let (is_synced, is_blind, records) = (true, true, Records::from([record.clone()]));
        let transitions = [Transition::new(1, 2, (false, true), &record)].into();
        let watermark = Some(Watermark::NONE);
        let messages = [
            Message::Forward {
                id,
                incarnation: 300,
                sent_us: 1 << 40,
                write,
                receiver_incarnation: 9,
            },
            Message::Forwarded { id, response: Response::Error(RequestError::NoSpace) },
            Message::FetchDigest { id, target: ReadTarget::key(key.clone()) },
            Message::FetchedDigest { id, digest: Some(7) },
            Message::Fetch { id, target: ReadTarget::key(key) },
            Message::Fetched { id, page: Some((records.clone(), None)) },
            Message::replicate_synced(id, records.clone()),
            Message::Replicate { id, records: records.clone(), is_synced, watermark, is_blind },
            Message::ReplicateIf { id, records, transitions, is_synced, is_blind },
            Message::confirmation(id, true),
            Message::Synced { ids: vec![id, id + 1] },
        ];
        for message in messages {
            assert_eq!(peek(&message.encode()), Some(subject_of(&message)), "{message:?}");
        }
    }
}
