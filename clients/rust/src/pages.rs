//! Reads the responses of a streaming call, and continues on another node when the stream breaks.

use super::call::{Inner, reason};
use super::nodes::Node;
use super::{Error, ErrorReason};
use crate::proto::kv_client::KvClient;
use crate::wire::{OLDEST_VERSION_KEY, WATCH_GAP_REASON};
use std::sync::Arc;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::StatusExt;

/// The pause after every node has failed once.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A request whose responses each have a cursor.
pub(super) trait PagedRequest: Clone + Send + Sync {
    type Page: Send;

    /// How long a healthy node may pause between responses, in addition to the client's timeout.
    const PAUSE: Duration = Duration::ZERO;
    /// Whether the request changes entries.
    const IS_WRITE: bool = false;

    fn send(
        client: KvClient<Channel>,
        request: Request<Self>,
    ) -> impl Future<Output = Result<Response<Streaming<Self::Page>>, Status>> + Send;

    /// Returns the keyspace and the partition key.
    fn target(&self) -> (&str, &[u8]);

    /// Returns false if the first response shows that the node has ignored part of the request.
    fn is_understood(&self, first: &Self::Page) -> bool;
}

/// The failure of one attempt. Later variants explain more.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum FailureKind {
    /// The node is too old for the request.
    Unsupported,
    /// The node did not respond, or is not in this cluster.
    Unreachable,
    /// The node returned an error with a retry delay.
    Temporary,
    Permanent,
}

type Failure = (FailureKind, Error);

/// The state of a call, which can span several streams.
#[derive(Debug)]
pub(super) struct Pages<P> {
    stream: Option<(Arc<Node>, Streaming<P>)>,
    /// In a `local` keyspace, the node that has returned a cursor or may have applied the write.
    /// The call cannot continue on another.
    pinned_node: Option<Arc<Node>>,
}

impl<P: Send> Pages<P> {
    pub(super) fn new() -> Pages<P> {
        Pages { stream: None, pinned_node: None }
    }

    /// Returns the next response. If no stream is open or it breaks, sends `request`, which must
    /// continue after the previous response. Without `can_resume`, a broken stream is an error.
    pub(super) async fn next<R: PagedRequest<Page = P>>(
        &mut self,
        inner: &Inner,
        request: &R,
        can_resume: bool,
    ) -> Result<Option<P>, Error> {
        if let Some((node, stream)) = &mut self.stream {
            let (kind, error) = match receive(inner, node, R::PAUSE, stream.message()).await {
                Ok(page) => return Ok(page),
                Err(failure) => failure,
            };
            node.begin(inner.clock, inner.clock.elapsed(), Duration::ZERO, false).fail();
            self.stream = None;
            if kind == FailureKind::Permanent || !can_resume {
                return Err(error);
            }
        }
        if !can_resume {
            let message = "the scan broke off on a node that runs an older version; start it again";
            return Err(Error::Unreachable(message.to_owned()));
        }
        let (keyspace, key) = request.target();
        let deadline = inner.clock.elapsed() + inner.options.timeout;
        loop {
            let routes = inner.routes(keyspace).await?;
            let mut failure: Option<Failure> = None;
            let pinned_node = self.pinned_node.clone();
            let nodes = match &pinned_node {
                Some(node) => vec![node],
                None => routes.nodes_for(key, false, inner.clock.elapsed()),
            };
            for node in nodes {
                match self.open(inner, node, request, routes.is_local).await {
                    Ok(page) => return Ok(page),
                    Err((
                        FailureKind::Permanent,
                        error @ (Error::Refused { reason: ErrorReason::Invalid, .. }
                        | Error::WatchGap { .. }),
                    )) => {
                        return Err(error);
                    }
                    Err(new) if routes.is_local => failure = Some(new),
                    Err(new) => failure = failure.into_iter().chain([new]).max_by_key(|it| it.0),
                }
                let has_responded = !matches!(failure, Some((FailureKind::Unreachable, _)));
                if routes.is_local && (has_responded || self.pinned_node.is_some()) {
                    break;
                }
            }
            match failure {
                None => {
                    return Err(Error::Unreachable("the routing table has no nodes".to_owned()));
                }
                Some((FailureKind::Unreachable | FailureKind::Temporary, _))
                    if inner.clock.elapsed() + RETRY_DELAY < deadline =>
                {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Some((_, error)) => return Err(error),
            }
        }
    }

    /// Waits for the status after the last response, so that the stream is not reset.
    pub(super) async fn close(&mut self, inner: &Inner) {
        if let Some((node, mut stream)) = self.stream.take() {
            // All responses have arrived, so an error no longer matters.
            let _ = receive(inner, &node, Duration::ZERO, stream.message()).await;
        }
    }

    /// Sends `request` to `node`, and returns the first response.
    async fn open<R: PagedRequest<Page = P>>(
        &mut self,
        inner: &Inner,
        node: &Arc<Node>,
        request: &R,
        is_local: bool,
    ) -> Result<Option<P>, Failure> {
        if is_local && R::IS_WRITE {
            // The status of the call itself does not show whether the request was sent.
            let connected = inner.ensure_connected(&node.address).await;
            connected.map_err(|it| (FailureKind::Unreachable, it))?;
            self.pinned_node = Some(Arc::clone(node));
        }
        let message = inner.request(request.clone()).map_err(|it| (FailureKind::Permanent, it))?;
        let client =
            inner.stream_client(&node.address).map_err(|it| (FailureKind::Unreachable, it))?;
        let in_flight =
            node.begin(inner.clock, inner.clock.elapsed(), inner.options.timeout, false);
        let opening = async {
            let mut stream = R::send(client, message).await?.into_inner();
            Ok((stream.message().await?, stream))
        };
        let result = receive(inner, node, Duration::ZERO, opening).await;
        match &result {
            Ok(_) => in_flight.succeed(),
            Err((FailureKind::Unreachable, _)) => in_flight.fail(),
            Err(_) => {}
        }
        let (first, stream) = result?;
        if first.as_ref().is_some_and(|first| !request.is_understood(first)) {
            return Err(unsupported(node));
        }
        self.pinned_node = is_local.then(|| Arc::clone(node));
        self.stream = Some((Arc::clone(node), stream));
        Ok(first)
    }
}

/// Waits for a response of `node`, for at most `pause` and the client's timeout.
async fn receive<T>(
    inner: &Inner,
    node: &Node,
    pause: Duration,
    response: impl Future<Output = Result<T, Status>>,
) -> Result<T, Failure> {
    let unreachable = |message| (FailureKind::Unreachable, Error::Unreachable(message));
    let status =
        match tokio::time::timeout(inner.options.timeout.saturating_add(pause), response).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(status)) => status,
            Err(_) => return Err(unreachable(format!("{}: the call timed out", node.address))),
        };
    if let Some(oldest_version) = watch_gap(&status) {
        return Err((FailureKind::Permanent, Error::WatchGap { oldest_version }));
    }
    let message = format!("{}: {}", node.address, status.message());
    let Some(reason) = reason(&status) else {
        let is_unsupported = status.code() == Code::Unimplemented;
        return Err(if is_unsupported { unsupported(node) } else { unreachable(message) });
    };
    let kind = match reason {
        ErrorReason::OtherCluster => FailureKind::Unreachable,
        _ if status.get_details_retry_info().is_some() => FailureKind::Temporary,
        _ => FailureKind::Permanent,
    };
    Err((kind, Error::Refused { reason, message }))
}

/// Returns the oldest available version if `status` reports a gap.
fn watch_gap(status: &Status) -> Option<u64> {
    let info = status.get_details_error_info().filter(|info| info.reason == WATCH_GAP_REASON)?;
    info.metadata.get(OLDEST_VERSION_KEY)?.parse().ok()
}

fn unsupported(node: &Node) -> Failure {
    let message = format!(
        "{} runs an older version, which has no watches, range deletes, cursors, reverse order, \
         prefixes, key-only scans or segments; upgrade the nodes",
        node.address
    );
    (FailureKind::Unsupported, Error::Refused { reason: ErrorReason::Invalid, message })
}
