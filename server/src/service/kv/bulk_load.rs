//! The `BulkLoad` call: many puts to one tablet, which are replicated as one [`Request::Group`].

use super::state::{CallState, KvService, draining_error};
use crate::admission::Cost;
use crate::base::wire::ROW_OVERHEAD_BYTES;
use crate::base::wire::v1::bulk_load_request::Row;
use crate::base::wire::v1::{BulkLoadRequest, BulkLoadResponse, Error};
use crate::net::tokens::Right;
use crate::node::monitoring::metrics::Method;
use crate::service::convert::request;
use crate::service::convert::response::{into_write_response, shutdown_error, to_status};
use tokio::sync::oneshot;
use tonic::Status;
use treering_replication::request::{Request, Response};

impl KvService {
    pub(super) async fn bulk_load(
        &self,
        request: tonic::Request<BulkLoadRequest>,
    ) -> Result<tonic::Response<BulkLoadResponse>, Status> {
        let (request, call) = self.authorize(request, Right::Write, |it| &it.keyspace)?;
        let (started_at, count) = (self.metrics.begin(), request.rows.len());
        let result = self.write_rows(request, &call).await;
        match &result {
            Ok(_) => self.metrics.end_all(Method::Write, started_at, count),
            Err(error) => self.metrics.end_with(Method::Write, started_at, Some(error)),
        }
        result.map(tonic::Response::new).map_err(to_status)
    }

    async fn write_rows(
        &self,
        load: BulkLoadRequest,
        call: &CallState,
    ) -> Result<BulkLoadResponse, Error> {
        let bytes = |it: &Row| ROW_OVERHEAD_BYTES + it.key.len() + it.sort.len() + it.value.len();
        let cost = Cost::Write(self.check_size(load.rows.iter().map(bytes).sum())?);
        let keyspace = self.resolve_keyspace(&load.keyspace).await?;
        let timeout_ms = load.options.unwrap_or_default().timeout_ms;
        let (permit, waited) = self.admit(cost, call.max_wait(timeout_ms)).await?;
        if self.driver.is_draining() {
            return Err(draining_error());
        }
        let timing = call.timing(timeout_ms, waited);
        let mut group = request::from_bulk_load(load, &self.driver, timing.timeout_ms)?;
        timing.adjust(&mut group);
        let (sender, receiver) = oneshot::channel();
        // Sending fails only if the client has gone.
        let callback = move |response| drop(sender.send(response));
        if self.submit(keyspace, Request::Group(group), (cost, permit), callback) {
            self.driver.process_inbox();
        }
        let mut response = receiver.await.map_err(|_| shutdown_error())?;
        if let Response::Written(receipt) = &mut response {
            receipt.seen.clear();
        }
        Ok(BulkLoadResponse { time: into_write_response(response, keyspace)?.time })
    }
}
