//! Decodes the responses of a stream from its HTTP/2 frames. Keys and values are slices of the
//! frame, so only a message that spans several frames is copied.

use crate::wire::{MESSAGE_BYTES_MAX, PREFIX_BYTES, PipeResponse, parse_prefix};
use bytes::{Buf, Bytes};
use prost::Message;

/// The stream has a message that is compressed, too large or not a `PipeResponse`.
#[derive(Debug)]
pub(super) struct Malformed;

#[derive(Debug, Default)]
pub(super) struct ResponseDecoder {
    /// The start of a message that continues in the next frame, with its prefix.
    partial: Vec<u8>,
}

/// Returns the length of the first message in `bytes` with its prefix, or that of the prefix if
/// that is incomplete.
fn framed_length(bytes: &[u8]) -> Result<usize, Malformed> {
    match parse_prefix(bytes) {
        None => Ok(PREFIX_BYTES),
        Some((0, length @ ..=MESSAGE_BYTES_MAX)) => Ok(PREFIX_BYTES + length),
        _ => Err(Malformed),
    }
}

impl ResponseDecoder {
    /// Calls `deliver` with each response that ends in `frame`.
    pub(super) fn decode(
        &mut self,
        mut frame: Bytes,
        mut deliver: impl FnMut(PipeResponse),
    ) -> Result<(), Malformed> {
        let mut take_message = |bytes: &mut Bytes, length: usize| {
            bytes.advance(PREFIX_BYTES);
            let message = bytes.take(length - PREFIX_BYTES);
            PipeResponse::decode(message).map(&mut deliver).map_err(|_| Malformed)
        };
        while !frame.is_empty() {
            let length =
                framed_length(if self.partial.is_empty() { &frame } else { &self.partial })?;
            if self.partial.is_empty() && length <= frame.len() {
                take_message(&mut frame, length)?;
                continue;
            }
            let missing = length - self.partial.len();
            self.partial.reserve_exact(missing);
            self.partial.extend_from_slice(&frame.split_to(missing.min(frame.len())));
            if self.partial.len() == framed_length(&self.partial)? {
                take_message(&mut std::mem::take(&mut self.partial).into(), length)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::WriteResponse;
    use crate::wire::{Outcome, prefix};

    #[test]
    fn responses_arrive_for_any_framing_until_one_is_malformed() {
        let written = |id| WriteResponse { time: id, ..WriteResponse::default() };
        let outcome = |id| (id > 0).then(|| Outcome::Written(written(id)));
        let sent = [1, 0, 0, 300, 0].map(|id| PipeResponse { id, outcome: outcome(id) });
        let framed =
            |it: &PipeResponse| [&prefix(it.encoded_len()), &it.encode_to_vec()[..]].concat();
        let bytes = sent.iter().flat_map(framed).collect::<Vec<u8>>();
        let endings: [(&[u8], bool); 5] = [
            (&[], true),
            (&prefix(9), true),
            (&prefix(MESSAGE_BYTES_MAX + 1), false),
            (&[1, 0, 0, 0, 0], false),
            (&[0, 0, 0, 0, 1, 0xff], false),
        ];
        for (ending, is_valid) in endings {
            let bytes = [&bytes, ending].concat();
            for size in 1..=bytes.len() {
                let (mut decoder, mut received) = (ResponseDecoder::default(), Vec::new());
                let mut frames = bytes.chunks(size).map(Bytes::copy_from_slice);
                let result = frames.try_for_each(|it| decoder.decode(it, |it| received.push(it)));
                assert_eq!((result.is_ok(), &received[..]), (is_valid, &sent[..]), "{size}");
            }
        }
    }
}
