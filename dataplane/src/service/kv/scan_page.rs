//! Converts between the protobuf messages of a scan and [`Scan`].

use super::state::KvService;
use crate::base::wire::v1::{Error, ScanRequest, ScanResponse, scan_response};
use crate::keyspace_names::ResolvedKeyspace;
use crate::service::convert::request::invalid_argument;
use crate::service::convert::response::{from_request_error, to_scan_entry};
use bytes::Bytes;
use treering_replication::base::ids::KeyspaceId;
use treering_replication::base::token::Tablets;
use treering_replication::bulk::{Scan, ScanOptions, ScanPage, Segment, Selection};
use treering_replication::request::{Page, ReadEntry, Version};
use treering_replication::storage::hash_of;

/// The usual size of an encoded causal context.
const CONTEXT_BYTES: usize = 32;

impl KvService {
    /// Checks a request, and returns its scan.
    pub(super) fn new_scan(
        &self,
        keyspace: ResolvedKeyspace,
        request: ScanRequest,
    ) -> Result<Scan, Error> {
        if request.key.is_empty() && request.options.is_some_and(|it| it.min_version != 0) {
            return Err(invalid_argument("min_version requires a partition key"));
        }
        let mut selection = Selection::default();
        (selection.partition, selection.sort_prefix) = (request.key, request.sort_prefix);
        (selection.sort_from, selection.sort_to) = (request.sort_from, request.sort_to);
        selection.tablet = request.tablet;
        selection.segment = request.segment.map(|it| Segment { index: it.index, count: it.count });
        let mut options = ScanOptions::default();
        (options.is_reverse, options.is_keys_only) = (request.reverse, request.keys_only);
        options.limit = (request.limit > 0).then_some(request.limit);
        options.cursor = request.cursor;
        let tablets = match selection.tablet {
            Some(index) => self.numbered_tablets(keyspace, index)?,
            None => keyspace.tablets,
        };
        let scan = Scan::new(self.cursor_scope(keyspace.id), tablets, &selection, options);
        let mut scan = scan.map_err(|error| from_request_error(&error))?;
        if selection.partition.is_empty() {
            scan.set_tablets(self.current_tablets(keyspace));
        }
        Ok(scan)
    }

    /// Returns the tablets to which the `index` of a request refers. They never change, because a
    /// client with an old routing table would otherwise scan only a part of the keyspace.
    fn numbered_tablets(&self, keyspace: ResolvedKeyspace, index: u32) -> Result<Tablets, Error> {
        let cluster = self.driver.cluster();
        let Ok(keyspace) = cluster.keyspace(keyspace.id) else { return Ok(keyspace.tablets) };
        let first = keyspace.first_tablets();
        if index >= first.count() && first != keyspace.settings().tablets {
            return Err(invalid_argument(format!(
                "tablet {index} is not among the {} tablets with which the keyspace was created; \
                 to scan a tablet after a split, pass it as a segment",
                first.count()
            )));
        }
        Ok(first)
    }

    /// Identifies the data that a cursor refers to. With the `local` engine, each node has its own.
    pub(super) fn cursor_scope(&self, keyspace: KeyspaceId) -> u64 {
        let state = self.names.state();
        let is_local =
            state.cluster().keyspace(keyspace).is_ok_and(|it| it.settings().engine == "local");
        let words = [self.cluster, keyspace.0.into(), if is_local { self.node.0 } else { 0 }];
        hash_of(words.map(u64::to_le_bytes).as_flattened())
    }
}

/// Passes the next page to `scan`, and converts the result. A session token belongs to one tablet,
/// so only the scan of one partition returns it.
pub(super) fn next_response(scan: &mut Scan, page: Page, is_one_partition: bool) -> ScanResponse {
    let version = page.version.map(|version| if is_one_partition { version } else { Version(0) });
    let substitutes = page.substitute_count.into();
    ScanResponse { substitutes, ..to_scan_response(scan.consume(page), version) }
}

/// Converts a page. Its keys and values are not copied, and its contexts share one buffer.
pub(super) fn to_scan_response(page: ScanPage, version: Option<Version>) -> ScanResponse {
    let mut contexts = Vec::with_capacity(CONTEXT_BYTES * page.entries.len());
    let mut ends = Vec::with_capacity(page.entries.len());
    for entry in &page.entries {
        contexts =
            postcard::to_extend(&entry.seen, contexts).expect("a causal context is serializable");
        ends.push(contexts.len());
    }
    let (contexts, mut start) = (Bytes::from(contexts), 0);
    let convert = |(entry, end): (ReadEntry, usize)| scan_response::Entry {
        context: contexts.slice(std::mem::replace(&mut start, end)..end),
        ..to_scan_entry(&entry.key, entry.values, version.is_some())
    };
    ScanResponse {
        entries: page.entries.into_iter().zip(ends).map(convert).collect(),
        time: page.time.0,
        substitutes: 0,
        cursor: page.cursor,
        is_last: page.is_last,
        tablet_version: version.unwrap_or_default().0,
    }
}
