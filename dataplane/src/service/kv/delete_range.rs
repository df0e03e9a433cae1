//! The `DeleteRange` call: reads and deletes one page at a time, and reports each to the client.

use super::state::KvService;
use super::streaming::{AbortConditions, Retries};
use crate::admission::Cost;
use crate::base::wire::v1::{
    DeleteRangeRequest, DeleteRangeResponse, Error, ReadOptions, WriteOptions, WriteResponse,
};
use crate::keyspace_names::ResolvedKeyspace;
use crate::metrics::Method;
use crate::net::tokens::Right;
use crate::service::convert::request::{self};
use crate::service::convert::response::{self, from_request_error, to_status};
use crate::service::stream::framing;
use crate::service::stream::outbox::Outbox;
use tonic::Status;
use treering_replication::bulk::{RangeDelete, ScanOptions, ScanPage, Selection};
use treering_replication::request::{Level, ReadTarget, Request, Response, Write};

/// Memory of one deletion in a write, beyond its key.
const ENTRY_BYTES: usize = 512;

/// A range delete in progress.
pub(super) struct Deleter {
    service: KvService,
    keyspace: ResolvedKeyspace,
    options: WriteOptions,
    /// The write of every page, without its entries.
    empty_write: Write,
    delete: RangeDelete,
}

impl KvService {
    /// Checks a request and prepares its range delete.
    pub(super) async fn open_delete_range(
        &self,
        request: tonic::Request<DeleteRangeRequest>,
    ) -> Result<(Deleter, AbortConditions), Status> {
        let headers = request.metadata().clone();
        let (request, call) = self.authorize(request, Right::Write, |it| &it.keyspace)?;
        let keyspace = self.resolve_keyspace(&request.keyspace).await.map_err(to_status)?;
        // A page is never sent twice. After a failure, it is read again.
        let options =
            WriteOptions { operation: 0, age_ms: 0, ..request.options.unwrap_or_default() };
        let timeout_ms = request::timeout_ms(options.timeout_ms, None);
        let empty_write =
            request::build_write(Vec::new(), Some(&options), timeout_ms).map_err(to_status)?;
        if empty_write.level == Level::Any {
            let message = "a range delete reads the entries first, so its level cannot be ANY";
            return Err(to_status(request::invalid_argument(message)));
        }
        let mut selection = Selection::default();
        (selection.partition, selection.sort_prefix) = (request.key, request.sort_prefix);
        (selection.sort_from, selection.sort_to) = (request.sort_from, request.sort_to);
        let mut scan_options = ScanOptions::default();
        scan_options.cursor = request.cursor;
        let delete = RangeDelete::new(
            self.cursor_scope(keyspace.id),
            keyspace.tablets,
            &selection,
            scan_options,
        )
        .map_err(|error| to_status(from_request_error(&error)))?;
        let deleter = Deleter { service: self.clone(), keyspace, options, empty_write, delete };
        Ok((deleter, AbortConditions::new(self, headers, (Right::Write, request.keyspace), &call)))
    }
}

impl Deleter {
    /// Deletes all pages, unless the client goes away.
    pub(super) async fn run(mut self, abort_conditions: AbortConditions, outbox: Outbox) {
        let deleting = async {
            loop {
                let response = match self.delete.next_target() {
                    Some(target) => self.delete_page(target).await?,
                    None => to_response(self.delete.empty_page(), 0),
                };
                let mut encoded = Vec::new();
                framing::put_message(&mut encoded, &response);
                let reservation = outbox.response_memory.reserve(encoded.len());
                outbox.send_encoded(encoded, reservation);
                if response.is_last {
                    return Ok(());
                }
                outbox.await_capacity().await;
            }
        };
        tokio::select! {
            result = abort_conditions.run(deleting) => outbox.finish(result),
            () = outbox.closed() => {}
        }
    }

    async fn delete_page(&mut self, target: ReadTarget) -> Result<DeleteRangeResponse, Error> {
        let WriteOptions { level, replicas, timeout_ms, sloppy, strict, .. } = self.options;
        let options =
            Some(ReadOptions { level, replicas, timeout_ms, sloppy, strict, min_version: 0 });
        let read = request::build_read(target, options, self.empty_write.timeout_ms)?;
        let page = self.execute(Method::Scan, read, Cost::Scan, response::into_page).await?;
        let (substitute_count, version) =
            (page.substitute_count, page.version.unwrap_or_default().0);
        let mut write = self.empty_write.clone();
        let page = self.delete.consume(page, &mut write);
        if page.entries.is_empty() {
            return Ok(DeleteRangeResponse { version, ..to_response(page, substitute_count) });
        }
        let bytes = write.entries.iter().map(|entry| ENTRY_BYTES + entry.key.stored().len());
        let (cost, convert) = (Cost::Write(bytes.sum()), response::into_write_response);
        let WriteResponse { time, version, .. } =
            self.execute(Method::Write, write.into(), cost, convert).await?;
        Ok(DeleteRangeResponse { time, version, ..to_response(page, substitute_count) })
    }

    /// Executes a request, and repeats it after an overload rejection.
    async fn execute<T: Send + 'static>(
        &self,
        method: Method,
        request: Request,
        cost: Cost,
        convert: fn(Response, ResolvedKeyspace) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let (service, mut retries) = (&self.service, Retries::default());
        loop {
            let started_at = service.metrics.begin();
            let submitted =
                service.submit_when_admitted(self.keyspace, request.clone(), cost, convert);
            let result = submitted.await?.result().await;
            service.metrics.end_with(method, started_at, result.as_ref().err());
            match result {
                Ok(result) => return Ok(result),
                Err(error) => retries.pause(error).await?,
            }
        }
    }
}

fn to_response(page: ScanPage, substitute_count: u8) -> DeleteRangeResponse {
    DeleteRangeResponse {
        deleted: page.entries.len() as u64,
        cursor: page.cursor,
        is_last: page.is_last,
        substitutes: substitute_count.into(),
        ..DeleteRangeResponse::default()
    }
}
