//! Admission control for the calls outside the `Kv` service: administration, health and reflection.

use axum::body::Body;
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use http_body::Frame;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::Status;
use treering_dataplane::admission::Admission;
use treering_dataplane::base::semaphore::Permit;

/// The maximum request size of these services. Their requests hold little more than names.
pub(super) const REQUEST_BYTES_MAX: usize = 32 << 10;

/// Runs a call, or rejects it if too many are open. The call holds its permit until its response
/// body ends.
pub(super) async fn admit(admission: Arc<Admission>, request: Request, next: Next) -> Response {
    let bytes = REQUEST_BYTES_MAX + Admission::header_bytes(request.headers());
    let Some(slot) = admission.control_calls.try_acquire(bytes) else {
        admission.count_rejection("open calls");
        return Status::resource_exhausted("too many calls are open; retry later").into_http();
    };
    next.run(request).await.map(|body| Body::new(AdmittedBody { body, _slot: slot }))
}

struct AdmittedBody {
    body: Body,
    _slot: Permit,
}

impl http_body::Body for AdmittedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
