//! Change streams: the retained changes of a whole raft keyspace.

use super::failover::{CallError, Failover};
use super::pages::{PagedRequest, Pages, Remainder};
use super::{Error, Keyspace};
use crate::proto::changes_request::Start;
use crate::proto::kv_client::KvClient;
use crate::proto::{ChangesRequest, ChangesResponse, Segment, changes_response};
use bytes::Bytes;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

/// The description of a change stream, for [`Keyspace::changes`].
#[derive(Clone, Debug)]
#[must_use]
pub struct ChangeStream(ChangesRequest);

impl ChangeStream {
    fn new(start: Start) -> ChangeStream {
        ChangeStream(ChangesRequest { start: start.into(), ..Default::default() })
    }

    /// Describes a stream that starts at the oldest retained change.
    pub fn from_oldest() -> ChangeStream {
        ChangeStream::new(Start::Oldest)
    }

    /// Describes a stream that starts after the latest change.
    pub fn from_now() -> ChangeStream {
        ChangeStream::new(Start::Now)
    }

    /// Describes a stream that starts with the current entries, followed by all later changes.
    pub fn from_scan() -> ChangeStream {
        ChangeStream::new(Start::Scan)
    }

    /// Continues after the page with this `cursor` instead, unless it is empty. The prefix and the
    /// segment must be those of the stream that returned it.
    pub fn after(self, cursor: impl Into<Bytes>) -> ChangeStream {
        ChangeStream(ChangesRequest { cursor: cursor.into(), ..self.0 })
    }

    /// Restricts the stream to the partition keys that start with `prefix`.
    pub fn prefix(self, prefix: impl Into<Bytes>) -> ChangeStream {
        ChangeStream(ChangesRequest { key_prefix: prefix.into(), ..self.0 })
    }

    /// Restricts the stream to the segment `index`, from 0, of `count` disjoint segments that
    /// together hold all partitions.
    pub fn segment(self, index: u32, count: u32) -> ChangeStream {
        ChangeStream(ChangesRequest { segment: Some(Segment { index, count }), ..self.0 })
    }

    /// Waits for further changes after the consistent point, instead of ending there.
    pub fn follow(self) -> ChangeStream {
        ChangeStream(ChangesRequest { follow: true, ..self.0 })
    }

    /// Puts the consistent point at `version`, such as the largest [`ChangePages::latest_version`]
    /// of several streams. The stream must not start after it, or with a scan.
    pub fn until(self, version: u64) -> ChangeStream {
        ChangeStream(ChangesRequest { until_version: Some(version), ..self.0 })
    }
}

/// A page of a change stream: its `changes`, and the `cursor` for [`ChangeStream::after`]. If it
/// `is_consistent`, the changes so far consist of whole transactions.
pub type ChangePage = ChangesResponse;

/// A put, deletion or expiry in a [`ChangePage`], or an entry of the initial scan.
pub type StreamChange = changes_response::Change;

impl PagedRequest for ChangesRequest {
    type Page = ChangesResponse;

    /// A node reports progress about once per second.
    const PAUSE: Duration = Duration::from_secs(1);

    async fn send(
        mut client: KvClient<Channel>,
        request: Request<Self>,
    ) -> Result<Response<Streaming<ChangesResponse>>, Status> {
        client.changes(request).await
    }

    fn advance(&mut self, page: &ChangesResponse) -> Remainder {
        self.cursor = page.cursor.clone();
        self.until_version.take_if(|_| page.is_consistent);
        if page.is_consistent && !self.follow { Remainder::Nothing } else { Remainder::Resumable }
    }
}

/// A change stream in progress, returned by [`Keyspace::changes`]. Dropping it ends the stream.
#[derive(Debug)]
pub struct ChangePages {
    pages: Pages<ChangesRequest>,
    latest_version: u64,
}

impl ChangePages {
    /// Returns the next page, or `None` after the consistent one unless the stream follows. An idle
    /// stream returns an empty page about every second. If a node fails, the stream continues on
    /// another, without repeating or omitting a change. Cancel safe.
    ///
    /// # Errors
    /// [`Error::ChangesGap`] if the next changes are no longer retained. Also fails on an error
    /// that is not retryable, or if no node responds within the timeout. Calling the method again
    /// then continues from the same cursor.
    pub async fn next_page(&mut self) -> Result<Option<ChangePage>, Error> {
        self.pages.next().await.map_err(CallError::into_error)
    }

    /// Returns the position after the pages that have been returned, for [`ChangeStream::after`].
    pub fn cursor(&self) -> Bytes {
        self.pages.request().cursor.clone()
    }

    /// Returns the largest version of the stream's tablets when it started.
    pub fn latest_version(&self) -> u64 {
        self.latest_version
    }
}

impl Keyspace {
    /// Starts a change stream in a raft keyspace that keeps its changes. The start is fixed when
    /// this method returns. The changes of each entry arrive once and in order.
    ///
    /// ```no_run
    /// # async fn run(shop: treering_client::Keyspace) -> Result<(), treering_client::Error> {
    /// use treering_client::ChangeStream;
    ///
    /// let mut pages = shop.changes(ChangeStream::from_scan().follow()).await?;
    /// while let Some(page) = pages.next_page().await? {
    ///     page.changes.iter().for_each(|it| println!("{:?} is {:?}", it.key, it.value));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`ChangePages::next_page`].
    pub async fn changes(&self, stream: ChangeStream) -> Result<ChangePages, Error> {
        let request = ChangesRequest { keyspace: self.name.to_string(), ..stream.0 };
        let failover = Failover::replicas(&self.client, &self.name, Bytes::new(), false);
        let mut pages = Pages::new(failover, request);
        let first = pages.next().await.map_err(CallError::into_error)?;
        Ok(ChangePages { pages, latest_version: first.map_or(0, |it| it.latest_version) })
    }
}
