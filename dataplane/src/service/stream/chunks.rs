//! A request body for tests and fuzz targets.

use bytes::Bytes;
use futures_util::stream::poll_fn;
use http_body::{Body, Frame};
use http_body_util::StreamBody;
use std::task::Poll;
use tonic::Status;

/// Returns a body that yields `chunks`, and is pending at each empty one.
pub(in crate::service) fn body(
    chunks: Vec<Bytes>,
) -> impl Body<Data = Bytes, Error = Status> + Unpin {
    let mut chunks = chunks.into_iter();
    StreamBody::new(poll_fn(move |context| match chunks.next() {
        Some(chunk) if chunk.is_empty() => {
            context.waker().wake_by_ref();
            Poll::Pending
        }
        chunk => Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk)))),
    }))
}
