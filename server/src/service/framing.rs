//! The messages of a gRPC stream, many at a time.
//!
//! ```text
//! | compressed u8 = 0 | length u32, big-endian | message |  ...
//! ```
//!
//! tonic hands over each message by itself, in a buffer of its own: with it that was a tenth of the samples in a profile of reads on `Pipe`.

use crate::base::wire::MESSAGE_BYTES_MAX;
use bytes::{Bytes, BytesMut};
use prost::Message;
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::Status;

/// What stands before a message.
pub(super) const PREFIX_BYTES: usize = 5;
/// Messages that are taken off a stream at once.
pub(super) const BURST_COUNT_MAX: usize = 256;
/// With so many bytes there, no more are fetched, unless the first message needs them.
const BURST_BYTES: usize = 64 << 10;

/// The prefix of a message of so many bytes.
pub(super) fn prefix(length: usize) -> [u8; PREFIX_BYTES] {
    let [a, b, c, d] = (length as u32).to_be_bytes();
    [0, a, b, c, d]
}

/// Appends a message.
pub(super) fn put(bytes: &mut Vec<u8>, message: &impl Message) {
    let length = message.encoded_len();
    bytes.reserve(PREFIX_BYTES + length);
    bytes.extend_from_slice(&prefix(length));
    message.encode(bytes).expect("a vector grows");
}

/// Takes a message off the front, if all of it is there.
#[inline]
fn take<'a>(bytes: &mut &'a [u8]) -> Result<Option<&'a [u8]>, Status> {
    let Some(([compressed, length @ ..], rest)) = bytes.split_first_chunk::<PREFIX_BYTES>() else {
        return Ok(None);
    };
    let length = u32::from_be_bytes(*length) as usize;
    if *compressed != 0 || length > MESSAGE_BYTES_MAX {
        return Err(refuse(*compressed, length));
    }
    Ok(rest.split_at_checked(length).map(|(message, rest)| {
        *bytes = rest;
        message
    }))
}

#[cold]
fn refuse(compressed: u8, length: usize) -> Status {
    match compressed {
        0 => Status::out_of_range(format!(
            "a message of {length} bytes; at most {MESSAGE_BYTES_MAX} are possible"
        )),
        1 => Status::unimplemented("a compressed message: send them as they are"),
        _ => Status::internal("these bytes are no message of gRPC"),
    }
}

/// The whole messages at the front of these bytes.
pub(super) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || take(&mut bytes).ok()?)
}

/// What a client sends.
pub(super) struct Bursts<B> {
    /// `None` once it has ended.
    body: Option<B>,
    bytes: BytesMut,
    /// Why it has ended, if it broke off.
    failure: Option<Status>,
}

impl<B: http_body::Body<Data = Bytes, Error: ToString> + Unpin> Bursts<B> {
    pub(super) fn new(body: B) -> Bursts<B> {
        Bursts { body: Some(body), bytes: BytesMut::new(), failure: None }
    }

    /// Waits for a message, and gives it with those that are there behind it, for [`messages`]. `None` at the end. An error comes after all that stands before it.
    pub(super) fn poll_next(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, Status>> {
        while let Some(body) = &mut self.body
            && (take(&mut &self.bytes[..])?.is_none() || self.bytes.len() < BURST_BYTES)
        {
            match Pin::new(body).poll_frame(context) {
                Poll::Ready(Some(Ok(frame))) => {
                    self.bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
                }
                Poll::Ready(Some(Err(error))) => {
                    (self.body, self.failure) = (None, Some(Status::cancelled(error.to_string())));
                }
                Poll::Ready(None) => self.body = None,
                Poll::Pending => break,
            }
        }
        if let Some(first) = take(&mut &self.bytes[..])? {
            let is_large = first.len() > BURST_BYTES;
            let burst = messages(&self.bytes).take(if is_large { 1 } else { BURST_COUNT_MAX });
            let length = burst.map(|message| PREFIX_BYTES + message.len()).sum();
            let burst = self.bytes.split_to(length).freeze();
            if is_large {
                // Its memory goes with it: a small message that waits for long, or an idle stream, would keep all of that.
                self.bytes = BytesMut::from(&self.bytes[..]);
            }
            return Poll::Ready(Ok(Some(burst)));
        }
        if self.body.is_some() {
            return Poll::Pending;
        }
        Poll::Ready(match self.failure.take() {
            Some(failure) => Err(failure),
            None if self.bytes.is_empty() => Ok(None),
            None => Err(Status::internal("the stream ends in the middle of a message")),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body::Frame;
    use std::task::Waker;
    use tonic::Code;

    /// Gives its bytes in pieces of a size, and is not ready between them.
    struct Pieces(Bytes, usize, bool);

    impl http_body::Body for Pieces {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            let Pieces(bytes, size, is_ready) = self.get_mut();
            *is_ready = !*is_ready;
            if !*is_ready {
                return Poll::Pending;
            }
            let piece = bytes.split_to(bytes.len().min(*size));
            Poll::Ready((!piece.is_empty()).then(|| Ok(Frame::data(piece))))
        }
    }

    #[test]
    fn every_message_comes_however_it_is_cut_and_whatever_is_wrong_behind_it() {
        let lengths = (0..600).map(|number| number % 7).chain([2 * BURST_BYTES, 0, 3]);
        let sent: Vec<Vec<u8>> = lengths.map(|length| vec![length as u8; length]).collect();
        let whole: Vec<u8> =
            sent.iter().flat_map(|it| [&prefix(it.len())[..], it].concat()).collect();
        let ends: [(&[u8], Code); 6] = [
            (&[], Code::Ok),
            (&[0, 0], Code::Internal),
            (&prefix(1), Code::Internal),
            (&prefix(MESSAGE_BYTES_MAX + 1), Code::OutOfRange),
            (&[1, 0, 0, 0, 0], Code::Unimplemented),
            (b"GET /", Code::Internal),
        ];
        for ((end, wanted), size) in
            ends.into_iter().flat_map(|it| [3, 1000, usize::MAX].map(|size| (it, size)))
        {
            let mut bursts = Bursts::new(Pieces([&whole, end].concat().into(), size, false));
            let mut received = Vec::new();
            let code = loop {
                match bursts.poll_next(&mut Context::from_waker(Waker::noop())) {
                    Poll::Ready(Ok(Some(burst))) => {
                        assert!((1..=BURST_COUNT_MAX).contains(&messages(&burst).count()));
                        received.extend(messages(&burst).map(<[u8]>::to_vec));
                    }
                    Poll::Ready(Ok(None)) => break Code::Ok,
                    Poll::Ready(Err(status)) => break status.code(),
                    Poll::Pending => {}
                }
            };
            assert!(code == wanted && received == sent, "{code} for {end:?} in pieces of {size}");
        }
    }
}
