//! The `BulkLoad` call: many puts to one tablet, which are replicated as one [`Request::Group`].

use super::state::{CallState, KvService, draining_error};
use crate::admission::Cost;
use crate::base::wire::ROW_OVERHEAD_BYTES;
use crate::base::wire::v1::bulk_load_request::Row;
use crate::base::wire::v1::{BulkLoadRequest, BulkLoadResponse, Error};
use crate::metrics::Method;
use crate::net::tokens::Right;
use crate::service::convert::request;
use crate::service::convert::response::{into_write_response, shutdown_error, to_status};
use futures_util::future::try_join_all;
use tokio::sync::oneshot;
use tonic::Status;
use treering_replication::base::ids::NodeId;
use treering_replication::bulk::batch_operation;
use treering_replication::cluster::Keyspace;
use treering_replication::request::{Entry, Request, RequestError, Response, Write};
use treering_replication::version::OperationId;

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
        let bytes = self.check_size(load.rows.iter().map(bytes).sum())?;
        let keyspace = self.resolve_keyspace(&load.keyspace).await?;
        let timeout_ms = load.options.unwrap_or_default().timeout_ms;
        let (mut permit, waited) =
            self.admit(Cost::Write(bytes), call.max_wait(timeout_ms)).await?;
        let permit_bytes = permit.bytes();
        if self.driver.is_draining() {
            return Err(draining_error());
        }
        let timing = call.timing(timeout_ms, waited);
        let mut group = request::from_bulk_load(load, &self.driver, timing.timeout_ms)?;
        timing.adjust(&mut group);
        let (operation, row_count) = (group.operation, group.entries.len().max(1));
        let parts = match self.driver.cluster().keyspace(keyspace.id) {
            Ok(current) => divide(group, current, self.node),
            Err(_) => vec![group],
        };
        let (mut has_queued, mut receivers) = (false, Vec::new());
        for part in parts {
            let share = |total: usize| (total * part.entries.len()).div_ceil(row_count);
            let admitted = (Cost::Write(share(bytes)), permit.split(share(permit_bytes)));
            let (sender, receiver) = oneshot::channel();
            // Sending fails only if the client has gone.
            let callback = move |response| drop(sender.send(response));
            has_queued |= self.submit(keyspace, Request::Group(part), admitted, callback);
            receivers.push(receiver);
        }
        if has_queued {
            self.driver.process_inbox();
        }
        let responses = try_join_all(receivers).await.map_err(|_| shutdown_error())?;
        let response = responses.into_iter().reduce(|a, b| combine(a, b, operation));
        let mut response = response.expect("a load has at least one part");
        if let Response::Written(receipt) = &mut response {
            receipt.seen.clear();
        }
        Ok(BulkLoadResponse { time: into_write_response(response, keyspace)?.time })
    }
}

/// Divides a load whose tablet has split into one group per tablet. Its rows must be in token
/// order, because the operation ids of a group are consecutive. Any other load stays whole, and so
/// does one that `node` could write only in part.
fn divide(mut load: Write, keyspace: &Keyspace, node: NodeId) -> Vec<Write> {
    let (first, current) = (keyspace.first_tablets(), keyspace.settings().tablets);
    let tablet_of = |entry: &Entry| current.of(entry.key.token());
    let is_here = |entry: &Entry| keyspace.tablet(tablet_of(entry)).members().read.contains(&node);
    let can_divide = matches!(&load.entries[..], [low, .., high]
        if tablet_of(low) != tablet_of(high)
            && first.of(low.key.token()) == first.of(high.key.token()));
    if !can_divide || !load.entries.is_sorted_by_key(tablet_of) || !load.entries.iter().all(is_here)
    {
        return vec![load];
    }
    let (entries, mut index) = (std::mem::take(&mut load.entries), 0);
    let to_group = |run: &[Entry]| {
        let mut group = load.clone().with_operation(batch_operation(load.operation, index));
        group.entries = run.to_vec();
        index += run.len();
        group
    };
    entries.chunk_by(|a, b| tablet_of(a) == tablet_of(b)).map(to_group).collect()
}

/// Combines the responses to two parts of the load `operation`.
fn combine(one: Response, other: Response, operation: OperationId) -> Response {
    let has_no_effect =
        |it: &Response| matches!(it, Response::Error(it) if !it.is_unknown_outcome());
    match (one, other) {
        (Response::Written(a), Response::Written(b)) => {
            Response::Written(std::cmp::max_by_key(a, b, |it| it.time))
        }
        (one, other) if has_no_effect(&one) && has_no_effect(&other) => one,
        _ => Response::Error(RequestError::Unknown { operation, acknowledged: 0 }),
    }
}
