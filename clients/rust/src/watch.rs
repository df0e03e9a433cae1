//! Watches: the ordered changes of a partition of a raft keyspace.

mod shared;
mod source;

pub(crate) use self::shared::SharedWatches;

use self::source::Source;
use super::failover::CallError;
use super::pages::{PagedRequest, Remainder};
use super::{Change, Error, Keyspace};
use crate::proto::kv_client::KvClient;
use crate::proto::{WatchRequest, WatchResponse};
use bytes::Bytes;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

/// The description of a watch, for [`Keyspace::watch`].
#[derive(Clone, Debug)]
#[must_use]
pub struct Watch(WatchRequest);

impl Watch {
    /// Describes a watch of the entry of `key` that has an empty sort key.
    pub fn key(key: impl Into<Bytes>) -> Watch {
        Watch::entry(key, Bytes::new())
    }

    /// Describes a watch of one entry.
    pub fn entry(key: impl Into<Bytes>, sort: impl Into<Bytes>) -> Watch {
        Watch(WatchRequest { key: key.into(), sort: Some(sort.into()), ..Default::default() })
    }

    /// Describes a watch of all entries of the partition `key`.
    pub fn partition(key: impl Into<Bytes>) -> Watch {
        Watch::prefix(key, Bytes::new())
    }

    /// Describes a watch of the entries of a partition whose sort keys start with `prefix`.
    pub fn prefix(key: impl Into<Bytes>, prefix: impl Into<Bytes>) -> Watch {
        Watch(WatchRequest { key: key.into(), sort_prefix: prefix.into(), ..Default::default() })
    }

    /// Starts with the changes after `version`, such as [`Changes::version`] of an earlier watch or
    /// [`Entry::tablet_version`](crate::Entry::tablet_version) of a read.
    pub fn after(self, version: u64) -> Watch {
        Watch(WatchRequest { after_version: Some(version), ..self.0 })
    }
}

impl PagedRequest for WatchRequest {
    type Page = WatchResponse;

    /// A node reports progress about once per second.
    const PAUSE: Duration = Duration::from_secs(1);

    async fn send(
        mut client: KvClient<Channel>,
        request: Request<Self>,
    ) -> Result<Response<Streaming<WatchResponse>>, Status> {
        client.watch(request).await
    }

    fn advance(&mut self, response: &WatchResponse) -> Remainder {
        self.after_version = Some(response.version);
        Remainder::Resumable
    }
}

/// A watch in progress, returned by [`Keyspace::watch`]. Dropping it ends the watch.
///
/// A client's watches share one stream per node. One that is not consumed buffers about 2 MiB, and
/// then pauses without delaying the others.
#[derive(Debug)]
pub struct Changes {
    keyspace: Keyspace,
    source: Source,
    /// The version up to which the caller has received all changes.
    version: u64,
    /// A response with changes that the caller has not received yet.
    pending: Option<WatchResponse>,
}

impl Changes {
    /// Waits for the next changes, and returns at least one, oldest first. The changes of one
    /// transaction are never divided. If a node fails, the watch continues on another, without
    /// repeating or omitting a change. Cancel safe.
    ///
    /// # Errors
    /// [`Error::WatchGap`] if the next changes are no longer retained. Also fails on an error that
    /// is not retryable, or if no node responds within the timeout. Calling the method again then
    /// continues from the same version.
    pub async fn next_changes(&mut self) -> Result<Vec<Change>, Error> {
        loop {
            if let Some(version) = self.pending.as_ref().map(|it| it.version) {
                self.keyspace.observe(&self.source.request.key, version).await?;
            }
            if let Some(response) = self.pending.take() {
                self.version = response.version;
                return Ok(response.changes);
            }
            self.receive().await?;
        }
    }

    /// Returns the version up to which all changes have been returned, for [`Watch::after`].
    pub fn version(&self) -> u64 {
        self.version
    }

    async fn receive(&mut self) -> Result<(), Error> {
        match self.source.next().await.map_err(CallError::into_error)? {
            response if response.changes.is_empty() => self.version = response.version,
            response => self.pending = Some(response),
        }
        Ok(())
    }
}

impl Keyspace {
    /// Starts a watch in a raft keyspace. It delivers every change that is written after this
    /// method returns, or after the version of [`Watch::after`]. An expiry appears as a deletion.
    ///
    /// ```no_run
    /// # async fn run(jobs: treering_client::Keyspace) -> Result<(), treering_client::Error> {
    /// use treering_client::Watch;
    ///
    /// let read = jobs.get("leader").await?;
    /// let mut watch = jobs.watch(Watch::key("leader").after(read.tablet_version())).await?;
    /// for change in watch.next_changes().await? {
    ///     println!("{:?} at version {}", change.value, change.version);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`Changes::next_changes`].
    pub async fn watch(&self, watch: Watch) -> Result<Changes, Error> {
        let request = WatchRequest { keyspace: self.name.to_string(), ..watch.0 };
        let version = request.after_version.unwrap_or(0);
        let source = Source::new(&self.client, request);
        let mut changes = Changes { keyspace: self.clone(), source, version, pending: None };
        changes.receive().await?;
        Ok(changes)
    }
}
