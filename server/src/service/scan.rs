//! The `Scan` call: reads and streams one page at a time, no faster than the client receives them.

use super::framing;
use super::kv::{KvService, draining_error};
use super::outbox::Outbox;
use super::request;
use super::response::{self, denial_error, reject_overloaded, to_status};
use crate::admission::{Cost, Reservation, ResponseMemory, page_bytes};
use crate::base::wire::v1::{
    Error, ErrorReason, ReadOptions, ScanRequest, ScanResponse, scan_response,
};
use crate::driver::Completion;
use crate::meta::keyspace_name;
use crate::net::tokens::Right;
use crate::node::metrics::Method;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};
use treering_replication::base::ids::KeyspaceId;
use treering_replication::engine::{Page, ReadEntry};
use treering_replication::store::Span;

/// A scan reads its next page only while at most this many bytes are unsent: about one page.
pub(super) const UNSENT_BYTES_MAX: usize = 3 << 19;
/// Memory of a scanned entry beyond its key and values.
const ENTRY_BYTES: usize = 64;
/// How many times a page is retried after an overload rejection. Restarting the whole scan would be
/// expensive.
const RETRY_COUNT_MAX: u32 = 50;

/// A scan in progress.
pub(super) struct Scanner {
    service: KvService,
    keyspace: KeyspaceId,
    options: Option<ReadOptions>,
    /// The unread part of the current span (key range), and the spans after it.
    current_span: Option<Span>,
    spans: Box<dyn Iterator<Item = Span> + Send + Sync>,
    remaining_count: u64,
    response_memory: Arc<ResponseMemory>,
}

/// The conditions that end a scan early: a revoked permission or an expired deadline.
pub(super) struct AbortConditions {
    service: KvService,
    headers: MetadataMap,
    keyspace: String,
    deadline: Option<Duration>,
}

impl AbortConditions {
    /// Runs `future` until it completes, the caller loses read permission, or the deadline passes.
    async fn run(&self, future: impl Future<Output = Result<(), Error>>) -> Result<(), Status> {
        let revoked = async {
            let Some(tokens) = &self.service.tokens else { return std::future::pending().await };
            tokens.revoked(&self.headers, Right::Read, Some(keyspace_name(&self.keyspace))).await
        };
        tokio::select! {
            biased;
            denial = revoked => Err(to_status(denial_error(&denial))),
            expired = self.service.await_deadline(self.deadline) => Err(expired),
            result = future => result.map_err(to_status),
        }
    }
}

impl KvService {
    /// Checks a request and prepares its scan.
    pub(super) async fn open_scan(
        &self,
        request: Request<ScanRequest>,
    ) -> Result<(Scanner, AbortConditions), Status> {
        let headers = request.metadata().clone();
        let (request, call) = self.authorize(request, Right::Read, |it| &it.keyspace)?;
        let (keyspace, tablets) =
            self.resolve_keyspace(&request.keyspace).await.map_err(to_status)?;
        let scanner = Scanner {
            service: self.clone(),
            keyspace,
            options: request.options,
            current_span: None,
            spans: request::scan_spans(&request, tablets).map_err(to_status)?,
            remaining_count: if request.limit == 0 { u64::MAX } else { request.limit },
            response_memory: Arc::clone(&call.response_memory),
        };
        let deadline = call
            .timeout
            .map(|it| self.clock.elapsed().saturating_add(it.saturating_sub(call.waited)));
        Ok((
            scanner,
            AbortConditions {
                service: self.clone(),
                headers,
                keyspace: request.keyspace,
                deadline,
            },
        ))
    }
}

impl Scanner {
    /// Sends all pages to a client.
    pub(super) async fn send_to_outbox(
        mut self,
        abort_conditions: AbortConditions,
        outbox: Outbox,
    ) {
        let sending = async {
            while let Some((page, reservation)) = self.next_page().await? {
                let mut encoded = Vec::new();
                framing::put_message(&mut encoded, &page);
                drop(page);
                outbox.send_encoded(encoded, reservation);
                outbox.await_capacity().await;
            }
            Ok(())
        };
        tokio::select! {
            result = abort_conditions.run(sending) => outbox.finish(result),
            () = outbox.closed() => {}
        }
    }

    /// Sends all pages to a channel, for callers that use the `Kv` trait instead of the HTTP route.
    pub(super) async fn send_to_channel(
        mut self,
        abort_conditions: AbortConditions,
        pages: mpsc::Sender<Result<ScanResponse, Status>>,
    ) {
        let sending = async {
            while let Some((page, _reservation)) = self.next_page().await?
                && pages.send(Ok(page)).await.is_ok()
            {}
            Ok(())
        };
        if let Err(error) = abort_conditions.run(sending).await {
            // Fails only if the caller has gone.
            let _ = pages.send(Err(error)).await;
        }
    }

    /// Returns the next page, or `None` at the end.
    async fn next_page(&mut self) -> Result<Option<(ScanResponse, Reservation)>, Error> {
        let span = self.current_span.take().or_else(|| self.spans.next());
        let Some(span) = span.filter(|_| self.remaining_count > 0) else { return Ok(None) };
        let started_at = self.service.metrics.begin();
        let mut retry_count = 0;
        let result = loop {
            match self.read_page(span.clone()).await {
                Err(error)
                    if error.reason() == ErrorReason::Overloaded
                        && retry_count < RETRY_COUNT_MAX =>
                {
                    retry_count += 1;
                    tokio::time::sleep(Duration::from_millis(error.retry_after_ms.into())).await;
                }
                result => break result,
            }
        };
        self.service.metrics.end(Method::Scan, started_at, result.is_ok());
        let (page, substitutes, reservation) = result?;
        self.current_span = page.next.map(|start| Span { start, end: span.end });
        let count = page.entries.len().min(self.remaining_count.try_into().unwrap_or(usize::MAX));
        self.remaining_count -= count as u64;
        let time = page.entries.iter().map(|entry| entry.time.0).max().unwrap_or(0);
        let entries = page.entries.into_iter().take(count).map(to_proto_entry).collect();
        Ok(Some((ScanResponse { entries, time, substitutes }, reservation)))
    }

    /// Returns a page, the number of substitutes that responded, and the page's memory.
    async fn read_page(&self, span: Span) -> Result<(Page, u32, Reservation), Error> {
        let service = &self.service;
        if service.driver.is_draining() {
            return Err(draining_error());
        }
        let request =
            (request::for_scan_page(span, self.options)?, request::read_mode(self.options)?);
        let (permit, _) = service.admit(Cost::Scan, Duration::MAX).await?;
        let (sender, result) = oneshot::channel();
        let (response_memory, admission) =
            (Arc::clone(&self.response_memory), Arc::clone(service.admission()));
        let callback = move |Completion { response, substitute_count }| {
            let reserved = response::into_page(response).and_then(|page| {
                let bytes = page_bytes(&page) + (page.entries.len() + 1) * ENTRY_BYTES;
                let reservation = response_memory.try_reserve_for_stream(bytes);
                Ok((
                    page,
                    substitute_count.into(),
                    reservation.ok_or_else(|| reject_overloaded(&admission, "unsent responses"))?,
                ))
            });
            // Fails only if the client has gone.
            drop(sender.send(reserved));
        };
        if service.submit(self.keyspace, request, (Cost::Scan, permit), callback) {
            service.driver.process_inbox();
        }
        result.await.unwrap_or_else(|_| Err(draining_error()))
    }
}

fn to_proto_entry(entry: ReadEntry) -> scan_response::Entry {
    let encoded_key = entry.key.stored();
    let (key, sort) = entry.key.parts().unwrap_or_default();
    scan_response::Entry {
        key: encoded_key.slice_ref(key),
        sort: encoded_key.slice_ref(sort),
        context: response::encode_context(&entry.seen),
        values: entry.values.into_iter().map(response::to_proto_value).collect(),
    }
}
