//! Scans: their description, and their pages.

use super::failover::{CallError, Failover};
use super::pages::{PagedRequest, Pages, Remainder};
use super::{Error, ErrorReason, Keyspace, ScannedEntry, unexpected_response};
use crate::proto::kv_client::KvClient;
use crate::proto::{ScanRequest, ScanResponse, Segment};
use crate::route::token_of;
use crate::wire::{Operation, Outcome};
use bytes::Bytes;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

/// A partition scan with at most this limit gets its first page through a `Pipe`, which costs far
/// less than a call of its own.
const PIPED_LIMIT_MAX: u64 = 1024;
/// How often [`Keyspace::scan`] starts over if it cannot resume.
const RESTART_COUNT_MAX: u32 = 2;

/// A range of the sort keys of a partition.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct SortRange {
    pub(super) from: Bytes,
    pub(super) to: Bytes,
    pub(super) prefix: Bytes,
}

impl SortRange {
    /// Returns the range of all sort keys.
    pub fn all() -> SortRange {
        SortRange::default()
    }

    /// Returns the range of the sort keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> SortRange {
        SortRange { prefix: prefix.into(), ..SortRange::default() }
    }

    /// Restricts the range to the sort keys from `first` on, inclusive.
    #[must_use]
    pub fn starting_at(self, first: impl Into<Bytes>) -> SortRange {
        SortRange { from: first.into(), ..self }
    }

    /// Restricts the range to the sort keys below `end`. An empty `end` means no upper bound.
    #[must_use]
    pub fn ending_before(self, end: impl Into<Bytes>) -> SortRange {
        SortRange { to: end.into(), ..self }
    }
}

/// The description of a scan, for [`Keyspace::scan_pages`].
#[derive(Clone, Debug)]
#[must_use]
pub struct Scan(ScanRequest);

impl Scan {
    /// Describes a scan of `range` in the partition `key`, in sort key order. As in the gRPC API,
    /// an empty `key` means the whole keyspace.
    pub fn partition(key: impl Into<Bytes>, range: SortRange) -> Scan {
        let SortRange { from: sort_from, to: sort_to, prefix: sort_prefix } = range;
        Scan(ScanRequest { key: key.into(), sort_from, sort_to, sort_prefix, ..Default::default() })
    }

    /// Describes a scan of all partitions, in token (key hash) order.
    pub fn keyspace() -> Scan {
        Scan(ScanRequest::default())
    }

    /// Describes a scan of the segment `index`, from 0, of `count` disjoint segments that together
    /// hold all partitions. The segments can be scanned in parallel.
    pub fn segment(index: u32, count: u32) -> Scan {
        Scan(ScanRequest { segment: Some(Segment { index, count }), ..Default::default() })
    }

    /// Returns the entries in descending order.
    pub fn reverse(self) -> Scan {
        Scan(ScanRequest { reverse: true, ..self.0 })
    }

    /// Returns the entries without their values.
    pub fn keys_only(self) -> Scan {
        Scan(ScanRequest { keys_only: true, ..self.0 })
    }

    /// Returns at most `limit` entries. 0 means no limit.
    pub fn limit(self, limit: u64) -> Scan {
        Scan(ScanRequest { limit, ..self.0 })
    }

    /// Continues after the page with this `cursor`, which the same scan has returned to any client.
    /// Only the limit and [`Scan::keys_only`] may differ.
    pub fn after(self, cursor: impl Into<Bytes>) -> Scan {
        Scan(ScanRequest { cursor: cursor.into(), ..self.0 })
    }
}

/// A page of a scan: its `entries`, and the `cursor` for [`Scan::after`]. It may be empty although
/// more pages follow. The cursor is empty only if the node runs Treering 0.1.0.
pub type ScanPage = ScanResponse;

impl PagedRequest for ScanRequest {
    type Page = ScanResponse;

    const MAY_BE_EMPTY: bool = true;

    async fn send(
        mut client: KvClient<Channel>,
        request: Request<Self>,
    ) -> Result<Response<Streaming<ScanResponse>>, Status> {
        client.scan(request).await
    }

    fn is_understood(&self, first: &ScanResponse) -> bool {
        let has_new_option = self.reverse
            || self.keys_only
            || self.segment.is_some()
            || self.tablet.is_some()
            || !self.sort_prefix.is_empty()
            || !self.cursor.is_empty();
        !has_new_option || !first.cursor.is_empty()
    }

    fn advance(&mut self, page: &ScanResponse) -> Remainder {
        raise_min_version(self, page.tablet_version);
        self.cursor = page.cursor.clone();
        let has_limit = self.limit > 0;
        self.limit = self.limit.saturating_sub(page.entries.len() as u64);
        match page.is_last || (has_limit && self.limit == 0) {
            true => Remainder::Nothing,
            false if page.cursor.is_empty() => Remainder::Streamed,
            false => Remainder::Resumable,
        }
    }
}

/// Keeps the later pages of a partition from being read at an older state than `version`.
fn raise_min_version(request: &mut ScanRequest, version: u64) {
    if !request.key.is_empty() {
        let options = request.options.get_or_insert_default();
        options.min_version = options.min_version.max(version);
    }
}

/// A scan in progress, returned by [`Keyspace::scan_pages`].
#[derive(Debug)]
pub struct ScanPages {
    keyspace: Keyspace,
    pages: Pages<ScanRequest>,
    has_started: bool,
}

impl ScanPages {
    /// Returns the next page, or `None` at the limit or the end. If a node fails, the scan
    /// continues on another, without repeating or omitting an entry. In a `local` keyspace, it
    /// stays on its node.
    ///
    /// # Errors
    /// Fails on an error that is not retryable, or if no node delivers the page within the timeout.
    /// Calling the method again then retries that page, unless the node runs Treering 0.1.0.
    pub async fn next_page(&mut self) -> Result<Option<ScanPage>, Error> {
        if let Some(page) = self.first_page_from_pipe().await? {
            self.pages.advance(&page);
            self.has_started = true;
            return Ok(Some(page));
        }
        let key = self.pages.request.key.clone();
        if !key.is_empty() {
            let token = self.keyspace.session_token(&key).await?;
            raise_min_version(&mut self.pages.request, token);
        }
        let page = self.pages.next().await.map_err(CallError::into_error)?;
        let Some(page) = page else { return Ok(None) };
        self.has_started = true;
        // A lookup here could be cancelled, and the page would be lost.
        if let Some(routes) = self.keyspace.client.0.cached_routes(&self.keyspace.name) {
            routes.observe_timestamp(page.time);
            if let (Some(session), false) = (&self.keyspace.session, key.is_empty()) {
                session.observe(token_of(&key), routes.tablet_count(), page.tablet_version);
            }
        }
        Ok(Some(page))
    }

    /// Returns the first page of a short scan, or `None` if the scan needs a stream.
    async fn first_page_from_pipe(&self) -> Result<Option<ScanPage>, Error> {
        let ScanRequest { key, limit, .. } = &self.pages.request;
        if self.has_started || key.is_empty() || !(1..=PIPED_LIMIT_MAX).contains(limit) {
            return Ok(None);
        }
        let mut operation = Operation::Scan(self.pages.request.clone());
        match self.keyspace.call(&mut operation).await {
            Ok(Outcome::Scanned(page)) => Ok(Some(page)),
            Ok(other) => Err(unexpected_response(&other)),
            // Version 0.1.0 has no scans on a `Pipe`. An invalid request fails again as a stream.
            Err(Error::Refused { reason: ErrorReason::Invalid, .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl Keyspace {
    /// Returns the entries of the partition `key` in sort key order, starting at `sort_from`
    /// (inclusive). Returns at most `limit` entries, or all of them if `limit` is 0.
    ///
    /// If `key` and `sort_from` are empty, this scans the whole keyspace in token (key hash) order.
    /// The entire result is buffered in memory; see [`Keyspace::scan_pages`].
    ///
    /// # Errors
    /// See [`ScanPages::next_page`].
    pub async fn scan(
        &self,
        key: impl Into<Bytes>,
        sort_from: impl Into<Bytes>,
        limit: u64,
    ) -> Result<Vec<ScannedEntry>, Error> {
        let scan = Scan::partition(key, SortRange::all().starting_at(sort_from)).limit(limit);
        let (mut pages, mut entries) = (self.scan_pages(scan.clone()), Vec::new());
        let mut restart_count = 0;
        loop {
            match pages.next_page().await {
                Ok(Some(page)) if entries.is_empty() => entries = page.entries,
                Ok(Some(page)) => entries.extend(page.entries),
                Ok(None) => return Ok(entries),
                // A scan cannot resume on version 0.1.0, or on another node of a `local` keyspace.
                Err(_) if pages.has_started && restart_count < RESTART_COUNT_MAX => {
                    restart_count += 1;
                    (pages, entries) = (self.scan_pages(scan.clone()), Vec::new());
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Starts a scan that returns one page at a time. It is not a snapshot.
    ///
    /// ```no_run
    /// # async fn run(trees: treering_client::Keyspace) -> Result<(), treering_client::Error> {
    /// use treering_client::{Scan, SortRange};
    ///
    /// let latest = Scan::partition("yew", SortRange::prefix("19")).reverse().limit(10);
    /// let mut pages = trees.scan_pages(latest);
    /// while let Some(page) = pages.next_page().await? {
    ///     page.entries.iter().for_each(|entry| println!("{:?}", entry.sort));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn scan_pages(&self, scan: Scan) -> ScanPages {
        let (keyspace, options) = (self.name.to_string(), self.read_options());
        let failover = Failover::replicas(&self.client, &keyspace, scan.0.key.clone(), false);
        let pages = Pages::new(failover, ScanRequest { keyspace, options, ..scan.0 });
        ScanPages { keyspace: self.clone(), pages, has_started: false }
    }
}
