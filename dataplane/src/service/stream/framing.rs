//! gRPC message framing. Reads the messages of a stream in *bursts*: runs of small messages that
//! share one buffer.
//!
//! ```text
//! | compressed u8 = 0 | length u32, big-endian | message |  ...
//! ```
//!
//! tonic's decoder returns each message separately, in its own buffer, which took 10% of the CPU
//! time of reads on `Pipe`.

use crate::admission::{PROGRESS_BYTES, PROGRESS_TIMEOUT};
use crate::base::wire::{MESSAGE_BYTES_MAX, parse_prefix};
use axum::body::Body;
use axum::http::{self, HeaderValue, header};
use bytes::{Buf, Bytes, BytesMut};
use prost::Message;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tonic::Status;
use tonic::metadata::GRPC_CONTENT_TYPE;

pub(crate) use crate::base::wire::{PREFIX_BYTES, prefix};

/// Maximum number of messages in one burst.
pub(crate) const BURST_COUNT_MAX: usize = 256;
/// Reading stops once this many bytes are buffered, unless the first message is still incomplete.
const BURST_BYTES: usize = 64 << 10;
/// Smaller frames are always copied, so that several form one burst.
const SHARED_BYTES_MIN: usize = 2 << 10;
/// [`MessageReader::skip_large`] returns this much of a message: enough for a tag and a varint.
pub(crate) const HEAD_BYTES: usize = 11;

/// Returns a gRPC response with this body.
pub fn response(body: Body) -> http::Response<Body> {
    let mut response = http::Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response.headers_mut().insert("grpc-accept-encoding", HeaderValue::from_static("identity"));
    response
}

/// Appends `message` and its prefix to `bytes`.
pub(crate) fn put_message(bytes: &mut Vec<u8>, message: &impl Message) {
    let length = message.encoded_len();
    bytes.reserve(PREFIX_BYTES + length);
    bytes.extend_from_slice(&prefix(length));
    message.encode(bytes).expect("encoding into a Vec cannot fail");
}

/// Returns the complete, uncompressed messages at the front of `bytes`.
pub(crate) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (0, length) = parse_prefix(bytes)? else { return None };
        let message;
        (message, bytes) = bytes[PREFIX_BYTES..].split_at_checked(length)?;
        Some(message)
    })
}

/// The next part of a stream.
pub(crate) enum ReadItem {
    /// One or more small messages. Iterate over them with [`messages`].
    Burst(Bytes),
    /// A message of this length, for which no memory has been allocated. The caller must continue
    /// with [`MessageReader::read_large`] or [`MessageReader::skip_large`].
    Large(usize),
    End,
}

/// Reads the messages of a request body.
pub(crate) struct MessageReader<B> {
    /// `None` once the body has ended or failed.
    body: Option<B>,
    buffer: BytesMut,
    /// The start of a large message, which has bypassed the empty `buffer`.
    large_start: Bytes,
    /// The error that ended the body, if any.
    error: Option<Status>,
    small_bytes_max: usize,
    message_bytes_max: usize,
    shares_frames: bool,
}

impl<B: http_body::Body<Data = Bytes, Error: ToString> + Unpin> MessageReader<B> {
    /// Creates a reader that reports messages of more than `small_bytes_max` as
    /// [`ReadItem::Large`].
    pub(crate) fn new(body: B, small_bytes_max: usize) -> MessageReader<B> {
        let (buffer, message_bytes_max) = (BytesMut::new(), MESSAGE_BYTES_MAX);
        MessageReader {
            body: Some(body),
            buffer,
            large_start: Bytes::new(),
            error: None,
            small_bytes_max,
            message_bytes_max,
            shares_frames: false,
        }
    }

    /// Replaces the limit on the length of a message.
    pub(crate) fn with_limit(self, message_bytes_max: usize) -> MessageReader<B> {
        MessageReader { message_bytes_max, ..self }
    }

    /// Lets a burst be a slice of a received frame. It then keeps the connection's whole read
    /// buffer in memory, so the caller must drop it before it reads on.
    pub(crate) fn sharing_frames(self) -> MessageReader<B> {
        MessageReader { shares_frames: true, ..self }
    }

    /// Waits for the next message. An error is returned after all messages that precede it.
    pub(crate) fn poll_next(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<ReadItem, Status>> {
        loop {
            let length = self.length_of(&self.buffer)?;
            if let Some(length) = length.filter(|it| *it > self.small_bytes_max) {
                self.buffer.advance(PREFIX_BYTES);
                return Poll::Ready(Ok(ReadItem::Large(length)));
            }
            let is_complete = length.is_some_and(|it| PREFIX_BYTES + it <= self.buffer.len());
            if is_complete && self.buffer.len() >= BURST_BYTES {
                break;
            }
            match self.poll_data(context) {
                Poll::Ready(Some(mut data)) => {
                    if self.buffer.is_empty()
                        && let Some(length) = self.length_of(&data)?
                        && length > self.small_bytes_max
                    {
                        data.advance(PREFIX_BYTES);
                        self.large_start = data;
                        return Poll::Ready(Ok(ReadItem::Large(length)));
                    }
                    if self.shares_frames
                        && self.buffer.is_empty()
                        && let length @ SHARED_BYTES_MIN.. = self.burst_length(&data)
                    {
                        self.buffer.extend_from_slice(&data[length..]);
                        data.truncate(length);
                        return Poll::Ready(Ok(ReadItem::Burst(data)));
                    }
                    self.buffer.extend_from_slice(&data);
                }
                _ if is_complete => break,
                Poll::Pending => {
                    if self.buffer.is_empty() {
                        // An idle stream keeps no buffer.
                        self.buffer = BytesMut::new();
                    }
                    return Poll::Pending;
                }
                Poll::Ready(None) if self.buffer.is_empty() && self.error.is_none() => {
                    return Poll::Ready(Ok(ReadItem::End));
                }
                Poll::Ready(None) => return Poll::Ready(Err(self.truncation_error())),
            }
        }
        let length = self.burst_length(&self.buffer);
        Poll::Ready(Ok(ReadItem::Burst(self.buffer.split_to(length).freeze())))
    }

    fn burst_length(&self, bytes: &[u8]) -> usize {
        let burst = messages(bytes).take_while(|it| it.len() <= self.small_bytes_max);
        burst.take(BURST_COUNT_MAX).map(|it| PREFIX_BYTES + it.len()).sum()
    }

    /// Like [`MessageReader::poll_next`], but fails after [`PROGRESS_TIMEOUT`].
    pub(crate) async fn next_with_timeout(&mut self) -> Result<ReadItem, Status> {
        let next =
            tokio::time::timeout(PROGRESS_TIMEOUT, poll_fn(|context| self.poll_next(context)));
        next.await.unwrap_or_else(|_| Err(too_slow_error()))
    }

    /// Reads the message reported by [`ReadItem::Large`] into a separate buffer. A slice of a
    /// frame would keep the connection's whole read buffer in memory.
    pub(crate) async fn read_large(&mut self, length: usize) -> Result<Bytes, Status> {
        match self.large_start.len() == length {
            true => Ok(Bytes::copy_from_slice(&std::mem::take(&mut self.large_start))),
            false => self.consume(length, length).await.map(Bytes::from),
        }
    }

    /// Discards the message reported by [`ReadItem::Large`], and returns its first bytes.
    pub(crate) async fn skip_large(&mut self, length: usize) -> Result<Vec<u8>, Status> {
        self.consume(length, HEAD_BYTES.min(length)).await
    }

    /// Consumes `length` bytes and returns the first `output_length` of them.
    async fn consume(&mut self, length: usize, output_length: usize) -> Result<Vec<u8>, Status> {
        let mut output = Vec::with_capacity(output_length);
        let mut remaining = length;
        let mut data = match self.buffer.is_empty() {
            true => std::mem::take(&mut self.large_start),
            false => std::mem::take(&mut self.buffer).freeze(),
        };
        while remaining > 0 {
            let remaining_target = remaining.saturating_sub(PROGRESS_BYTES);
            let step = poll_fn(|context| {
                while remaining > remaining_target {
                    if data.is_empty() {
                        data = ready!(self.poll_data(context))
                            .ok_or_else(|| self.truncation_error())?;
                    }
                    let part = data.split_to(data.len().min(remaining));
                    output.extend_from_slice(&part[..part.len().min(output_length - output.len())]);
                    remaining -= part.len();
                }
                Poll::Ready(Ok(()))
            });
            tokio::time::timeout(PROGRESS_TIMEOUT, step)
                .await
                .unwrap_or_else(|_| Err(too_slow_error()))?;
        }
        self.buffer.extend_from_slice(&data);
        Ok(output)
    }

    /// Checks the prefix of the first message in `bytes` and returns its length.
    #[inline]
    fn length_of(&self, bytes: &[u8]) -> Result<Option<usize>, Status> {
        let Some((compressed, length)) = parse_prefix(bytes) else { return Ok(None) };
        match (compressed, length, self.message_bytes_max) {
            (0, length, limit) if length <= limit => Ok(Some(length)),
            (0, length, limit) => Err(Status::out_of_range(format!(
                "the message has {length} bytes; the limit is {limit}"
            ))),
            (1, ..) => Err(Status::unimplemented("compressed messages are not supported")),
            _ => Err(Status::internal("the request body is not a gRPC message")),
        }
    }

    /// Returns the next bytes of the body, or `None` if it has ended or failed.
    fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        match ready!(Pin::new(body).poll_frame(context)) {
            Some(Ok(frame)) => return Poll::Ready(Some(frame.into_data().unwrap_or_default())),
            Some(Err(error)) => self.error = Some(Status::cancelled(error.to_string())),
            None => {}
        }
        self.body = None;
        Poll::Ready(None)
    }

    fn truncation_error(&mut self) -> Status {
        let error = self.error.take();
        error.unwrap_or_else(|| Status::internal("the stream ends in the middle of a message"))
    }
}

fn too_slow_error() -> Status {
    Status::deadline_exceeded(format!(
        "the request arrived too slowly: the minimum is {} KiB in {} s",
        PROGRESS_BYTES >> 10,
        PROGRESS_TIMEOUT.as_secs()
    ))
}

pub fn header_u64(headers: &tonic::metadata::MetadataMap, name: &str) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::stream::chunks;
    use tonic::Code;

    #[tokio::test]
    async fn all_messages_arrive_for_any_chunking_and_trailing_error() {
        let lengths = (0..600).map(|number| number % 17).chain([2 * BURST_BYTES, 0, 3]);
        let sent: Vec<Vec<u8>> = lengths.map(|length| vec![length as u8; length]).collect();
        let encoded: Vec<u8> =
            sent.iter().flat_map(|it| [&prefix(it.len())[..], it].concat()).collect();
        let endings: [(&[u8], Code); 7] = [
            (&prefix(2000), Code::Internal),
            (&[], Code::Ok),
            (&[0, 0], Code::Internal),
            (&prefix(1), Code::Internal),
            (&prefix(MESSAGE_BYTES_MAX + 1), Code::OutOfRange),
            (&[1, 0, 0, 0, 0], Code::Unimplemented),
            (b"GET /", Code::Internal),
        ];
        let chunkings =
            [3, PREFIX_BYTES, 1000, 2500, usize::MAX].map(|it| [(it, false), (it, true)]);
        for ((end, expected), &(size, shares_frames)) in
            endings.into_iter().flat_map(|it| chunkings.iter().flatten().map(move |how| (it, how)))
        {
            let bytes = [&encoded, end].concat();
            let paused = bytes.chunks(size).flat_map(|it| [it, &[]]).map(Bytes::copy_from_slice);
            let body = chunks::body(paused.collect());
            let mut reader = MessageReader { shares_frames, ..MessageReader::new(body, 1000) };
            let mut received = Vec::new();
            let code = loop {
                match reader.next_with_timeout().await {
                    Ok(ReadItem::Burst(burst)) => {
                        assert!((1..=BURST_COUNT_MAX).contains(&messages(&burst).count()));
                        received.extend(messages(&burst).map(<[u8]>::to_vec));
                    }
                    Ok(ReadItem::Large(length)) => match reader.read_large(length).await {
                        Ok(message) => received.push(message.into()),
                        Err(status) => break status.code(),
                    },
                    Ok(ReadItem::End) => break Code::Ok,
                    Err(status) => break status.code(),
                }
            };
            assert!(code == expected && received == sent, "{code} for {end:?} in chunks of {size}");
        }
    }
}
