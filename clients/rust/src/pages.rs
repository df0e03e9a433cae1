//! Reads the responses of a streaming call, and continues on another node when the stream breaks.

use crate::Error;
use crate::failover::{CallError, Failover, within};
use crate::proto::kv_client::KvClient;
use crate::wire::kv_client;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

/// What remains of a call after a response.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Remainder {
    /// Any node can send the rest.
    Resumable,
    /// Only the open stream has the rest, because version 0.1.0 sends no cursors.
    Streamed,
    /// The call is complete.
    Nothing,
}

/// A request whose responses each have a cursor.
pub trait PagedRequest: Clone + Send + Sync {
    /// One response.
    type Page: Send;

    /// How long a healthy node may pause between responses, in addition to the response timeout.
    const PAUSE: Duration = Duration::ZERO;
    /// Whether version 0.1.0 serves the call, and may end it without any response.
    const MAY_BE_EMPTY: bool = false;

    /// Starts the call.
    fn send(
        client: KvClient<Channel>,
        request: Request<Self>,
    ) -> impl Future<Output = Result<Response<Streaming<Self::Page>>, Status>> + Send;

    /// Returns false if the first response shows that the node has ignored part of the request.
    fn is_understood(&self, _first: &Self::Page) -> bool {
        true
    }

    /// Changes the request so that it continues after `page`.
    fn advance(&mut self, page: &Self::Page) -> Remainder;
}

/// The state of a call, which can span several streams.
#[derive(Debug)]
pub struct Pages<R: PagedRequest> {
    failover: Failover,
    /// The request for the responses that have not been returned.
    pub(crate) request: R,
    stream: Option<Streaming<R::Page>>,
    remainder: Remainder,
}

impl<R: PagedRequest> Pages<R> {
    /// Prepares a call, without sending it.
    pub fn new(failover: Failover, request: R) -> Pages<R> {
        Pages { failover, request, stream: None, remainder: Remainder::Resumable }
    }

    /// Returns the request for the responses that have not been returned.
    pub fn request(&self) -> &R {
        &self.request
    }

    /// Returns the next response, or `None` at the end. No response is repeated or omitted, also
    /// if the method is cancelled, or is called again after an error.
    pub async fn next(&mut self) -> Result<Option<R::Page>, CallError> {
        self.failover.restart();
        if self.remainder == Remainder::Nothing {
            if let Some(mut stream) = self.stream.take() {
                // Dropping the stream before its status would reset it. An error no longer matters.
                let _ = self.failover.receive(stream.message()).await;
            }
            return Ok(None);
        }
        loop {
            let is_streamed = self.remainder == Remainder::Streamed;
            let (result, may_end) = match &mut self.stream {
                Some(stream) => {
                    let timeout = self.failover.response_timeout().saturating_add(R::PAUSE);
                    (within(timeout, stream.message()).await, is_streamed)
                }
                None if is_streamed => {
                    let message =
                        "the scan broke off on a node that runs an older version; start it again";
                    return Err(Error::Unreachable(message.to_owned()).into());
                }
                None => (self.open().await?, R::MAY_BE_EMPTY && !self.failover.is_transfer()),
            };
            let status = match result {
                Ok(Some(page)) => {
                    self.advance(&page);
                    return Ok(Some(page));
                }
                Ok(None) if may_end => {
                    (self.stream, self.remainder) = (None, Remainder::Nothing);
                    return Ok(None);
                }
                Ok(None) => Status::unavailable("the node ended the stream before its last page"),
                Err(status) => status,
            };
            self.stream = None;
            self.failover.fail(status)?;
            if is_streamed {
                return Err(self.failover.give_up());
            }
        }
    }

    /// Continues after `page`.
    pub(crate) fn advance(&mut self, page: &R::Page) {
        self.remainder = self.request.advance(page);
    }

    /// Sends the request to the next node, and returns the result of its first response.
    async fn open(&mut self) -> Result<Result<Option<R::Page>, Status>, CallError> {
        let client = kv_client(self.failover.next().await?);
        let request = self.failover.request(self.request.clone())?;
        let opening = async {
            let mut stream = R::send(client, request).await?.into_inner();
            Ok((stream.message().await?, stream))
        };
        Ok(match self.failover.receive(opening).await {
            Ok((Some(first), _)) if !self.request.is_understood(&first) => {
                Err(Status::unimplemented("the node runs an older version"))
            }
            Ok((Some(first), stream)) => {
                self.failover.succeed();
                self.stream = Some(stream);
                Ok(Some(first))
            }
            result => result.map(|_| None),
        })
    }
}
