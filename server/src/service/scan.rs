//! The `Scan` call: reads and streams one page at a time, no faster than the client receives them.

use super::framing;
use super::kv::{KvService, draining};
use super::outbox::Outbox;
use super::request;
use super::response::{self, denied, overloaded, status};
use crate::admission::{Cost, Reservation, ResponseMemory, page_bytes};
use crate::base::wire::v1::{
    Error, ErrorReason, ReadOptions, ScanRequest, ScanResponse, scan_response,
};
use crate::meta::keyspace_name;
use crate::net::tokens::Right;
use crate::node::metrics::Method;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};
use treering_replication::base::ids::KeyspaceId;
use treering_replication::engine::{Found, Page, Response};
use treering_replication::store::Span;

/// A scan reads its next page only while at most this many bytes are unsent: about one page.
pub(super) const UNSENT_BYTES_MAX: usize = 3 << 19;
/// Memory of a scanned entry beyond its key and values.
const ENTRY_BYTES: usize = 64;
/// How many times a page is retried after an overload rejection. Restarting the whole scan would be
/// expensive.
const RETRY_COUNT: u32 = 50;

/// A scan in progress.
pub(super) struct Scanner {
    service: KvService,
    keyspace: KeyspaceId,
    options: Option<ReadOptions>,
    /// The unread part of the current span (key range), and the spans after it.
    current: Option<Span>,
    spans: Box<dyn Iterator<Item = Span> + Send + Sync>,
    remaining_count: u64,
    responses: Arc<ResponseMemory>,
}

/// The conditions that end a scan early: a revoked permission or an expired deadline.
pub(super) struct Expiry {
    service: KvService,
    headers: MetadataMap,
    keyspace: String,
    deadline: Option<Duration>,
}

impl Expiry {
    /// Runs `future` until it completes, the caller loses read permission, or the deadline passes.
    async fn limit(&self, work: impl Future<Output = Result<(), Error>>) -> Result<(), Status> {
        let revoked = async {
            let Some(tokens) = &self.service.tokens else { return std::future::pending().await };
            tokens.revoked(&self.headers, Right::Read, Some(keyspace_name(&self.keyspace))).await
        };
        tokio::select! {
            biased;
            denial = revoked => Err(status(denied(&denial))),
            expired = self.service.await_deadline(self.deadline) => Err(expired),
            done = work => done.map_err(status),
        }
    }
}

impl KvService {
    /// Checks a request and prepares its scan.
    pub(super) async fn open_scan(
        &self,
        request: Request<ScanRequest>,
    ) -> Result<(Scanner, Expiry), Status> {
        let headers = request.metadata().clone();
        let (request, call) = self.authorize(request, Right::Read, |it| &it.keyspace)?;
        let (keyspace, tablets) = self.keyspace(&request.keyspace).await.map_err(status)?;
        let scanner = Scanner {
            service: self.clone(),
            keyspace,
            options: request.options,
            current: None,
            spans: request::spans(&request, tablets).map_err(status)?,
            remaining_count: if request.limit == 0 { u64::MAX } else { request.limit },
            responses: Arc::clone(&call.responses),
        };
        let deadline = call
            .timeout
            .map(|it| self.clock.elapsed().saturating_add(it.saturating_sub(call.waited)));
        Ok((
            scanner,
            Expiry { service: self.clone(), headers, keyspace: request.keyspace, deadline },
        ))
    }
}

impl Scanner {
    /// Sends all pages to a client.
    pub(super) async fn send_to_outbox(mut self, expiry: Expiry, outbox: Outbox) {
        let sending = async {
            while let Some((page, reservation)) = self.next().await? {
                let mut encoded = Vec::new();
                framing::put(&mut encoded, &page);
                drop(page);
                outbox.send_encoded(encoded, reservation);
                outbox.await_capacity().await;
            }
            Ok(())
        };
        tokio::select! {
            result = expiry.limit(sending) => outbox.finish(result),
            () = outbox.closed() => {}
        }
    }

    /// Sends all pages to a channel, for callers that use the `Kv` trait instead of the HTTP route.
    pub(super) async fn send_to_channel(
        mut self,
        expiry: Expiry,
        pages: mpsc::Sender<Result<ScanResponse, Status>>,
    ) {
        let sending = async {
            while let Some((page, _reservation)) = self.next().await?
                && pages.send(Ok(page)).await.is_ok()
            {}
            Ok(())
        };
        if let Err(failure) = expiry.limit(sending).await {
            // Fails only if the caller has gone.
            let _ = pages.send(Err(failure)).await;
        }
    }

    /// Returns the next page, or `None` at the end.
    async fn next(&mut self) -> Result<Option<(ScanResponse, Reservation)>, Error> {
        let span = self.current.take().or_else(|| self.spans.next());
        let Some(span) = span.filter(|_| self.remaining_count > 0) else { return Ok(None) };
        let started_at = self.service.metrics.begin();
        let mut retry_count = 0;
        let read = loop {
            match self.read(span.clone()).await {
                Err(error)
                    if error.reason() == ErrorReason::Overloaded && retry_count < RETRY_COUNT =>
                {
                    retry_count += 1;
                    tokio::time::sleep(Duration::from_millis(error.retry_after_ms.into())).await;
                }
                read => break read,
            }
        };
        self.service.metrics.end(Method::Scan, started_at, read.is_ok());
        let (page, reservation) = read?;
        self.current = page.next.map(|start| Span { start, end: span.end });
        let count = page.entries.len().min(self.remaining_count.try_into().unwrap_or(usize::MAX));
        self.remaining_count -= count as u64;
        let time = page.entries.iter().map(|found| found.time.0).max().unwrap_or(0);
        let entries = page.entries.into_iter().take(count).map(entry).collect();
        Ok(Some((ScanResponse { entries, time }, reservation)))
    }

    async fn read(&self, span: Span) -> Result<(Page, Reservation), Error> {
        let service = &self.service;
        if service.driver.is_draining() {
            return Err(draining());
        }
        let request = request::scan(span, self.options)?;
        let (permit, _) = service.admit(Cost::Scan, Duration::MAX).await?;
        let (sender, result) = oneshot::channel();
        let (responses, admission) = (Arc::clone(&self.responses), Arc::clone(service.admission()));
        let callback = move |response: Response| {
            let reserved = response::page(response).and_then(|page| {
                let bytes = page_bytes(&page) + (page.entries.len() + 1) * ENTRY_BYTES;
                let reservation = responses.try_reserve_for_stream(bytes);
                Ok((page, reservation.ok_or_else(|| overloaded(&admission, "unsent responses"))?))
            });
            // Fails only if the client has gone.
            drop(sender.send(reserved));
        };
        if service.submit(self.keyspace, request, (Cost::Scan, permit), callback) {
            service.driver.process_inbox();
        }
        result.await.unwrap_or_else(|_| Err(draining()))
    }
}

fn entry(found: Found) -> scan_response::Entry {
    let stored = found.key.stored();
    let (key, sort) = found.key.parts().unwrap_or_default();
    scan_response::Entry {
        key: stored.slice_ref(key),
        sort: stored.slice_ref(sort),
        context: response::context(&found.seen),
        values: found.values.into_iter().map(response::value).collect(),
    }
}
