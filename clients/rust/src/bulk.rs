//! Writes to many entries: batches and range deletes.

use super::failover::{CallError, Failover};
use super::pages::{PagedRequest, Pages, Remainder};
use super::{Error, Keyspace, Mutation, Receipt, SortRange};
use crate::proto::kv_client::KvClient;
use crate::proto::{DeleteRangeRequest, DeleteRangeResponse};
use crate::route::token_of;
use bytes::Bytes;
use std::sync::atomic::Ordering;
use tokio::task::JoinSet;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

/// The number of writes of a batch that are in flight at once.
const IN_FLIGHT_COUNT_MAX: usize = 1024;

impl PagedRequest for DeleteRangeRequest {
    type Page = DeleteRangeResponse;

    async fn send(
        mut client: KvClient<Channel>,
        request: Request<Self>,
    ) -> Result<Response<Streaming<DeleteRangeResponse>>, Status> {
        client.delete_range(request).await
    }

    fn advance(&mut self, page: &DeleteRangeResponse) -> Remainder {
        self.cursor = page.cursor.clone();
        if page.is_last { Remainder::Nothing } else { Remainder::Resumable }
    }
}

impl Keyspace {
    /// Applies writes to any partitions, and returns the outcome of each in the same order.
    ///
    /// Each write is a partition key with its mutations, as for [`Keyspace::write`]. It is atomic,
    /// goes to a replica of its own, and is retried with its own operation ID and timeout. The
    /// writes may be applied in any order, so two of them should not change the same entry.
    pub async fn write_batch<K: Into<Bytes>>(
        &self,
        writes: impl IntoIterator<Item = (K, Vec<Mutation>)>,
    ) -> Vec<Result<Receipt, Error>> {
        let writes: Vec<(Bytes, _)> = writes.into_iter().map(|it| (it.0.into(), it.1)).collect();
        let shutdown = Error::Unreachable("the runtime is shutting down".to_owned());
        let mut outcomes = vec![Err(shutdown); writes.len()];
        let (mut writes, mut tasks) = (writes.into_iter().enumerate(), JoinSet::new());
        loop {
            for (index, (key, mutations)) in writes.by_ref().take(IN_FLIGHT_COUNT_MAX - tasks.len())
            {
                let keyspace = self.clone();
                tasks.spawn(async move { (index, keyspace.write(key, mutations).await) });
            }
            match tasks.join_next().await {
                Some(Ok((index, outcome))) => outcomes[index] = outcome,
                Some(Err(error)) if error.is_panic() => {
                    std::panic::resume_unwind(error.into_panic())
                }
                Some(Err(_)) | None => return outcomes,
            }
        }
    }

    /// Deletes the entries of the partition `key` whose sort keys are in `range`, and returns how
    /// many it has deleted. [`SortRange::all`] deletes the whole partition.
    ///
    /// This is not atomic. It reads the range a page at a time, and deletes the values that it has
    /// read, so a concurrent write may survive. If a node fails, the call continues on another, and
    /// the count may then lack one page of up to 1,024 entries. In a `local` keyspace, it stays on
    /// its node.
    ///
    /// # Errors
    /// Fails on an error that is not retryable, or if no node deletes a page within the timeout.
    /// Part of the range may be deleted then. Calling the method again is safe.
    pub async fn delete_range(
        &self,
        key: impl Into<Bytes>,
        range: SortRange,
    ) -> Result<u64, Error> {
        let inner = &self.client.0;
        let routes = inner.routes(&self.name).await?;
        let latest = &routes.latest_timestamp;
        let mut request = DeleteRangeRequest {
            keyspace: self.name.to_string(),
            key: key.into(),
            sort_from: range.from,
            sort_to: range.to,
            sort_prefix: range.prefix,
            options: self.write_options(),
            cursor: Bytes::new(),
        };
        request.options.get_or_insert_default().after = latest.load(Ordering::Relaxed);
        let key = request.key.clone();
        let failover = Failover::replicas(&self.client, &self.name, key.clone(), true);
        let (mut pages, mut deleted_count) = (Pages::new(failover, request), 0);
        while let Some(page) = pages.next().await.map_err(CallError::into_error)? {
            deleted_count += page.deleted;
            latest.fetch_max(page.time, Ordering::Relaxed);
            if let Some(session) = &self.session {
                session.observe(token_of(&key), routes.tablet_count(), page.version);
            }
        }
        Ok(deleted_count)
    }
}
