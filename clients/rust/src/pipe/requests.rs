//! The send queue of a stream: encoded requests, in chunks that are each written at once.

use crate::wire::{Operation, PREFIX_BYTES, REQUEST_ID_TAG, prefix};
use prost::encoding::encode_varint;
use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};

/// A chunk takes no further request at this size, so that it is sent from the CPU cache.
const CHUNK_BYTES: usize = 48 << 10;

/// Framed `PipeRequest` messages, and their total weight.
#[derive(Debug)]
pub(super) struct Chunk {
    pub(super) bytes: Vec<u8>,
    pub(super) weight: usize,
}

#[derive(Debug, Default)]
pub(super) struct RequestQueue {
    chunks: VecDeque<Chunk>,
    /// The size of the latest chunk, which the next one is likely to have too.
    expected_bytes: usize,
    /// The sender, if it waits for a chunk.
    waker: Option<Waker>,
    is_closed: bool,
}

impl RequestQueue {
    pub(super) fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Appends a request. The caller must wake the result.
    pub(super) fn push(&mut self, id: u64, operation: &Operation, weight: usize) -> Option<Waker> {
        if self.chunks.back().is_none_or(|chunk| chunk.bytes.len() >= CHUNK_BYTES) {
            let bytes = Vec::with_capacity(self.expected_bytes.min(2 * CHUNK_BYTES));
            self.chunks.push_back(Chunk { bytes, weight: 0 });
        }
        let Chunk { bytes, weight: total } = self.chunks.back_mut().expect("a chunk was added");
        let start = bytes.len();
        bytes.extend_from_slice(&[0, 0, 0, 0, 0, REQUEST_ID_TAG]);
        // Unlike prost, this also writes an ID of 0.
        encode_varint(id, bytes);
        operation.encode(bytes);
        let length = bytes.len() - start - PREFIX_BYTES;
        bytes[start..][..PREFIX_BYTES].copy_from_slice(&prefix(length));
        // The IDs and the keys of the next chunk may be longer.
        (*total, self.expected_bytes) = (*total + weight, bytes.len() + bytes.len() / 8);
        self.waker.take()
    }

    /// Takes the oldest chunk, or returns `None` once the queue is closed and empty.
    pub(super) fn poll_pop(&mut self, context: &Context<'_>) -> Poll<Option<Chunk>> {
        if self.chunks.is_empty() && !self.is_closed {
            self.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(self.chunks.pop_front())
    }

    /// Marks the end of the requests. The caller must wake the result.
    pub(super) fn close(&mut self) -> Option<Waker> {
        self.is_closed = true;
        self.waker.take()
    }

    /// Discards the requests that have not been sent.
    pub(super) fn clear(&mut self) {
        self.chunks.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::PutRequest;
    use crate::wire::PipeRequest;
    use prost::Message;

    #[test]
    fn chunks_have_the_encoding_of_prost() {
        let (mut queue, mut expected) = (RequestQueue::default(), Vec::new());
        for id in 1..400 {
            let value = vec![7; id as usize * 3].into();
            let operation = Operation::Put(PutRequest { value, ..PutRequest::default() });
            queue.push(id, &operation, 2);
            let message = PipeRequest { id, operation: Some(operation) }.encode_to_vec();
            expected.extend(prefix(message.len()).into_iter().chain(message));
        }
        let (context, mut chunks) = (Context::from_waker(Waker::noop()), Vec::new());
        while let Poll::Ready(chunk) = queue.poll_pop(&context) {
            chunks.push(chunk.unwrap());
        }
        assert_eq!(chunks.len(), expected.len().div_ceil(CHUNK_BYTES + 1000));
        assert_eq!(chunks.iter().map(|chunk| chunk.weight).sum::<usize>(), 2 * 399);
        assert_eq!(Vec::from_iter(chunks.into_iter().flat_map(|chunk| chunk.bytes)), expected);
        assert!(queue.close().is_some());
        assert!(matches!(queue.poll_pop(&context), Poll::Ready(None)));
    }
}
