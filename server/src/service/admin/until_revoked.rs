//! A response stream that ends when the caller loses its permission.

use std::pin::Pin;
use std::task::{Context, Poll};
use tokio_stream::Stream;
use tonic::Status;
use tonic::codegen::BoxStream;

type Revoked = Pin<Box<dyn Future<Output = Status> + Send>>;

/// Yields the items of a stream until the revocation future resolves, and then that future's error.
/// The field is `None` once the error has been returned.
pub(super) struct UntilRevoked<T>(Option<(BoxStream<T>, Revoked)>);

impl<T> UntilRevoked<T> {
    pub(super) fn new(
        items: impl Stream<Item = Result<T, Status>> + Send + 'static,
        revoked: impl Future<Output = Status> + Send + 'static,
    ) -> UntilRevoked<T> {
        UntilRevoked(Some((Box::pin(items), Box::pin(revoked))))
    }
}

impl<T> Stream for UntilRevoked<T> {
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some((items, revoked)) = &mut self.0 else { return Poll::Ready(None) };
        // Check the revocation first, so that even buffered items are not sent after it.
        let Poll::Ready(denial) = revoked.as_mut().poll(context) else {
            return items.as_mut().poll_next(context);
        };
        self.0 = None;
        Poll::Ready(Some(Err(denial)))
    }
}
