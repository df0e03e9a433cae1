//! The `Scan` call: streams pages, and reads at most a few ahead of what the client has received.

use super::scan_page::{next_response, to_scan_response};
use super::state::KvService;
use super::streaming::{AbortConditions, Retries, Submitted};
use crate::admission::{Cost, Reservation, ResponseMemory, page_bytes};
use crate::base::wire::v1::{Error, ReadOptions, ScanRequest, ScanResponse};
use crate::keyspace_names::ResolvedKeyspace;
use crate::metrics::Method;
use crate::net::tokens::Right;
use crate::service::convert::request;
use crate::service::convert::response::{self, reject_overloaded, to_status};
use crate::service::stream::framing;
use crate::service::stream::outbox::Outbox;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::mpsc;
use tonic::{Request, Status};
use treering_replication::bulk::{PageId, Scan};
use treering_replication::request::{Page, ReadTarget};

/// A scan sends its next page only while at most this many bytes are unsent: about one page.
pub(super) const UNSENT_BYTES_MAX: usize = 3 << 19;
/// Memory of a scanned entry beyond its key and values.
const ENTRY_BYTES: usize = 64;
/// The number of pages that a scan of many partitions reads at once, while memory is plentiful.
const READ_DEPTH: usize = 4;

/// A page and its memory.
type ReadPage = (Page, Reservation);

/// A scan in progress.
pub(super) struct Scanner {
    service: KvService,
    keyspace: ResolvedKeyspace,
    is_one_partition: bool,
    options: Option<ReadOptions>,
    scan: Scan,
    reads: BTreeMap<PageId, Submitted<ReadPage>>,
    has_responded: bool,
    response_memory: Arc<ResponseMemory>,
}

impl KvService {
    /// Checks a request and prepares its scan.
    pub(super) async fn open_scan(
        &self,
        request: Request<ScanRequest>,
    ) -> Result<(Scanner, AbortConditions), Status> {
        let headers = request.metadata().clone();
        let (mut request, call) = self.authorize(request, Right::Read, |it| &it.keyspace)?;
        let name = std::mem::take(&mut request.keyspace);
        let keyspace = self.resolve_keyspace(&name).await.map_err(to_status)?;
        let scanner = Scanner {
            service: self.clone(),
            keyspace,
            is_one_partition: !request.key.is_empty(),
            options: request.options,
            scan: self.new_scan(keyspace, request).map_err(to_status)?,
            reads: BTreeMap::new(),
            has_responded: false,
            response_memory: Arc::clone(&call.response_memory),
        };
        Ok((scanner, AbortConditions::new(self, headers, (Right::Read, name), &call)))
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
                if !self.scan.is_done() {
                    outbox.await_capacity().await;
                }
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
        let is_first = !std::mem::replace(&mut self.has_responded, true);
        if self.scan.is_done() {
            let reserve = || self.response_memory.reserve(ENTRY_BYTES);
            return Ok(
                is_first.then(|| (to_scan_response(self.scan.empty_page(), None), reserve()))
            );
        }
        let (started_at, mut retries) = (self.service.metrics.begin(), Retries::default());
        let result = loop {
            let error = match self.read_page().await {
                Ok(page) => break Ok(page),
                Err(error) => error,
            };
            // The pages that were read ahead may hold the memory that this one needs.
            self.reads.clear();
            // This also rewinds the scan to the page that has failed.
            self.scan.set_tablets(self.service.current_tablets(self.keyspace));
            if let Err(error) = retries.pause(error).await {
                break Err(error);
            }
        };
        self.service.metrics.end_with(Method::Scan, started_at, result.as_ref().err());
        let (page, reservation) = result?;
        let response = next_response(&mut self.scan, page, self.is_one_partition);
        // Another replica may serve the next page, which must not be older than this one.
        let options = self.options.get_or_insert_default();
        options.min_version = options.min_version.max(response.tablet_version);
        Ok(Some((response, reservation)))
    }

    /// Starts the reads that are due, and waits for that of the next page.
    async fn read_page(&mut self) -> Result<ReadPage, Error> {
        let depth = if self.response_memory.allows_read_ahead() { READ_DEPTH } else { 1 };
        while let Some((id, target)) = self.scan.next_target(depth) {
            let read = self.start_read(target).await?;
            self.reads.insert(id, read);
        }
        let read = self.scan.awaited().and_then(|id| self.reads.remove(&id));
        read.expect("a scan that is not done awaits a read").result().await
    }

    async fn start_read(&self, target: ReadTarget) -> Result<Submitted<ReadPage>, Error> {
        // The deadline is for the whole stream; each page has its own timeout.
        let timeout_ms = request::timeout_ms(self.options.map_or(0, |it| it.timeout_ms), None);
        let is_short = target.page_limits().is_some_and(|limits| limits.is_short());
        let cost = if is_short { Cost::ShortScan } else { Cost::Scan };
        let request = request::build_read(target, self.options, timeout_ms)?;
        let (response_memory, admission) =
            (Arc::clone(&self.response_memory), Arc::clone(self.service.admission()));
        let reserve = move |response, keyspace| {
            let page = response::into_page(response, keyspace)?;
            let bytes = page_bytes(&page) + (page.entries.len() + 1) * ENTRY_BYTES;
            match response_memory.try_reserve_for_stream(bytes) {
                Some(reservation) => Ok((page, reservation)),
                None => Err(reject_overloaded(&admission, "unsent responses")),
            }
        };
        self.service.submit_when_admitted(self.keyspace, request, cost, reserve).await
    }
}
