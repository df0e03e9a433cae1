//! Obtains the responses of one watch, and resumes it after a failure or a pause.

use super::shared::{End, Subscription};
use crate::failover::{CallError, Failover, within};
use crate::pages::PagedRequest;
use crate::proto::{WatchRequest, WatchResponse};
use crate::wire::kv_client;
use crate::{Client, Error};
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

#[derive(Debug)]
enum Stream {
    Shared(Subscription),
    /// A `Watch` call, on a node of version 0.2.0.
    Own(Box<Streaming<WatchResponse>>),
}

impl Stream {
    async fn next(&mut self, silence_max: Duration) -> Result<WatchResponse, End> {
        match self {
            Stream::Shared(subscription) => subscription.next().await,
            Stream::Own(stream) => {
                let response = within(silence_max, stream.message()).await.map_err(End::Failed)?;
                response.ok_or_else(|| End::Failed(Status::unavailable("the watch has ended")))
            }
        }
    }
}

#[derive(Debug)]
pub(super) struct Source {
    client: Client,
    failover: Failover,
    /// The request for the responses that have not been returned.
    pub(super) request: WatchRequest,
    stream: Option<Stream>,
    silence_max: Duration,
}

impl Source {
    pub(super) fn new(client: &Client, request: WatchRequest) -> Source {
        let failover = Failover::replicas(client, &request.keyspace, request.key.clone(), false);
        let silence_max = failover.response_timeout().saturating_add(WatchRequest::PAUSE);
        Source { client: client.clone(), failover, request, stream: None, silence_max }
    }

    /// Returns the next response. None is repeated or omitted, also if the method is cancelled, or
    /// is called again after an error.
    pub(super) async fn next(&mut self) -> Result<WatchResponse, CallError> {
        self.failover.restart();
        loop {
            let result = match &mut self.stream {
                Some(stream) => stream.next(self.silence_max).await,
                None => {
                    let channel = self.failover.next().await?;
                    let (headers, timeout) =
                        (self.failover.request(())?, self.failover.response_timeout());
                    let opening = Box::pin(async { Ok(self.open(channel, headers).await) });
                    within(timeout, opening).await.unwrap_or_else(|it| Err(End::Failed(it)))
                }
            };
            self.stream.take_if(|_| result.is_err());
            match result {
                Ok(response) => {
                    self.request.advance(&response);
                    return Ok(response);
                }
                Err(End::Paused) => {}
                Err(End::Gap(oldest_version)) => {
                    return Err(Error::WatchGap { oldest_version }.into());
                }
                Err(End::Failed(status)) => self.failover.fail(status)?,
            }
        }
    }

    /// Starts the watch on the node of the current attempt, and returns its first response.
    async fn open(&mut self, channel: Channel, headers: Request<()>) -> Result<WatchResponse, End> {
        let node = self.client.0.nodes.get_or_insert(self.failover.address());
        let clock = self.client.0.clock;
        loop {
            let mut request = Request::new(self.request.clone());
            request.metadata_mut().clone_from(headers.metadata());
            let is_shared = node.watches.is_supported(clock.elapsed());
            let mut stream = if is_shared {
                Stream::Shared(node.watches.subscribe(channel.clone(), request, self.silence_max))
            } else {
                let response = kv_client(channel.clone()).watch(request).await;
                Stream::Own(Box::new(response.map_err(End::Failed)?.into_inner()))
            };
            match stream.next(self.silence_max).await {
                Ok(first) => {
                    self.failover.succeed();
                    self.stream = Some(stream);
                    return Ok(first);
                }
                Err(End::Failed(status)) if is_shared && status.code() == Code::Unimplemented => {
                    node.watches.mark_unsupported(clock.elapsed());
                }
                Err(end) => return Err(end),
            }
        }
    }
}
