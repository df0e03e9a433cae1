//! Gives the fuzz targets access to the framing and the hand-written parsers of `Pipe`.

use super::pipe::parse_request_id;
use super::pipe_parser::parses_like_prost;
use crate::base::wire::PipeRequest;
use crate::service::stream::chunks;
use crate::service::stream::framing::{self, BURST_COUNT_MAX, MessageReader, ReadItem};
use bytes::Bytes;
use prost::Message;
use tonic::Status;

/// Reads a stream that arrives in `chunks`, where an empty chunk is a pause. Returns its messages,
/// and whether it ended without an error.
///
/// A message of more than `small_bytes_max` is read separately. One that also exceeds
/// `admitted_bytes_max` is skipped, as if admission control had rejected it, and only its first
/// bytes are returned.
pub fn read_stream(
    chunks: Vec<Bytes>,
    small_bytes_max: usize,
    admitted_bytes_max: usize,
) -> (Vec<Vec<u8>>, bool) {
    let mut reader = MessageReader::new(chunks::body(chunks), small_bytes_max).sharing_frames();
    let mut messages = Vec::new();
    let read = async {
        loop {
            match reader.next_with_timeout().await? {
                ReadItem::Burst(burst) => {
                    assert!((1..=BURST_COUNT_MAX).contains(&framing::messages(&burst).count()));
                    messages.extend(framing::messages(&burst).map(<[u8]>::to_vec));
                }
                ReadItem::Large(bytes) if bytes <= admitted_bytes_max => {
                    messages.push(reader.read_large(bytes).await?.into());
                }
                ReadItem::Large(bytes) => {
                    let head = reader.skip_large(bytes).await?;
                    parse_request_id(&head, bytes);
                    messages.push(head);
                }
                ReadItem::End => return Ok::<_, Status>(()),
            }
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let is_complete = runtime.expect("a runtime without I/O cannot fail").block_on(read).is_ok();
    (messages, is_complete)
}

/// Decodes a `PipeRequest` and encodes the result with its prefix. Returns `None` if it is
/// malformed.
///
/// # Panics
/// If a hand-written parser disagrees with prost.
pub fn reencode_request(message: &[u8]) -> Option<Vec<u8>> {
    let decoded = PipeRequest::decode(message).ok();
    parses_like_prost(message);
    let (decoded, mut encoded) = (decoded?, Vec::new());
    framing::put_message(&mut encoded, &decoded);
    let body = &encoded[framing::PREFIX_BYTES..];
    if decoded.operation.is_some() {
        let head = &body[..body.len().min(framing::HEAD_BYTES)];
        assert_eq!(parse_request_id(head, body.len()), Some(decoded.id));
    }
    Some(encoded)
}
