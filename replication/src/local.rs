//! The `local` replication engine, which does not replicate.
//!
//! Each node has its own independent map, which is never migrated or repaired. It suits caches and
//! node-specific data. Values are stored without versions, so the last write to reach the node
//! wins, even if it is a retry. Each request makes one store request and waits for it without a
//! timeout.

use crate::base::ids::{Epoch, NodeId};
use crate::base::time::Timestamp;
use crate::protocol::{
    Capabilities, DirectReads, Engine, EngineContext, MessageClassifier, MessageSubject, RequestId,
};
use crate::request::{
    Entry, Level, Page, ReadEntry, ReadTarget, Request, RequestError, Response, Value, WriteReceipt,
};
use crate::storage::{
    Change, ColumnFamily, Key, PageLimits, StoreError, StoreRequest, StoreResponse, StoreResult,
    keys_of,
};
use crate::version::{CausalContext, OperationId, RecordView};
use bytes::Bytes;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The interval at which incoming tablets are reported as copied. There is no data to copy.
const ACCEPT_INTERVAL_US: u64 = 500_000;

/// The `local` engine for one keyspace on one node.
#[derive(Debug, Default)]
pub struct Local {
    last_token: u64,
    /// Requests in flight, by the token of their store request.
    in_flight: BTreeMap<u64, (RequestId, PendingRequest)>,
    /// Set when the engine starts.
    direct_reads: Option<Arc<LocalReads>>,
    /// The store reported a full disk. Writes are rejected until a probe succeeds.
    is_disk_full: bool,
    /// The token of the probe in flight.
    probe_token: Option<u64>,
    /// Whether clients understand [`RequestError::UnknownNoSpace`].
    reports_full_disk: bool,
}

/// The fast path for reads. Reads never need coordination, so it only checks that the keyspace
/// still exists.
#[derive(Debug)]
struct LocalReads {
    is_dropped: AtomicBool,
}

impl DirectReads for LocalReads {
    fn begin(&self, _: &[u8], level: Level) -> Option<u32> {
        matches!(level, Level::ONE | Level::Quorum | Level::All).then_some(0)
    }

    fn end<'a>(
        &self,
        _: u32,
        _: &[u8],
        _: Level,
        stored: Option<&'a [u8]>,
        _: u64,
    ) -> Option<RecordView<'a>> {
        // Check the flag after the store read. It is set before the keyspace's records are deleted.
        let exists = !self.is_dropped.load(Ordering::Acquire);
        exists.then_some(RecordView::unversioned(stored))
    }
}

fn read_entry(key: Key, value: Option<Bytes>) -> ReadEntry {
    let value = value.map(|value| Value { value, time: Timestamp(0), expires: None });
    let (values, causal_context) = (value.into_iter().collect(), CausalContext::EMPTY);
    ReadEntry { key, values, seen: causal_context, time: Timestamp(0) }
}

fn page(entries: impl Iterator<Item = (Key, Option<Bytes>)>) -> Page {
    let entries = entries.map(|(key, value)| read_entry(key, value)).collect();
    Page::new(entries)
}

#[derive(Debug)]
enum PendingRequest {
    Write { operation: OperationId, is_synced: bool },
    Read(SmallVec<[Key; 1]>),
    Scan(PageLimits),
}

impl Local {
    /// Creates the engine. All of its data is in the store.
    pub fn new() -> Local {
        Local::default()
    }

    /// Makes the engine return [`RequestError::UnknownNoSpace`] instead of
    /// [`RequestError::Unknown`] when a full disk is the cause.
    #[must_use]
    pub fn reporting_full_disks(self) -> Local {
        Local { reports_full_disk: true, ..self }
    }

    /// Returns the error for a write that hit a full disk and may have been applied.
    fn disk_full_error(&self, operation: OperationId) -> RequestError {
        match self.reports_full_disk {
            true => RequestError::UnknownNoSpace { operation, acknowledged: 0 },
            false => RequestError::Unknown { operation, acknowledged: 0 },
        }
    }

    /// Checks whether a full disk has space again.
    fn probe_disk(&mut self, cx: &mut EngineContext<'_>) {
        if self.is_disk_full && self.probe_token.is_none() {
            self.last_token += 1;
            self.probe_token = Some(self.last_token);
            cx.request_store(self.last_token, StoreRequest::probe_disk(0));
        }
    }
}

impl Engine for Local {
    fn capabilities(&self) -> Capabilities {
        Capabilities { scans: true, reverse_scans: true, ..Capabilities::default() }
    }

    fn message_classifier(&self) -> Option<MessageClassifier> {
        Some(|_| MessageSubject::Any)
    }

    fn start(&mut self, cx: &mut EngineContext<'_>) {
        self.direct_reads = Some(Arc::new(LocalReads { is_dropped: AtomicBool::new(false) }));
        cx.wake_after(0, 0);
    }

    fn request(&mut self, cx: &mut EngineContext<'_>, id: RequestId, request: Request) {
        let level = match &request {
            Request::Write(write) => write.level,
            Request::Read(read) => read.level,
            _ => unreachable!("the node rejects requests beyond the capabilities"),
        };
        if let Level::Count(count) = level
            && count != 1
        {
            let detail = format!(
                "the consistency level requires {count} replicas, but the replication engine \
                 \"local\" has only 1"
            );
            return cx.respond_error(id, RequestError::invalid(detail));
        }
        let column_family = ColumnFamily::Records(cx.id);
        let (pending, store_request) = match request {
            Request::Write(write) => {
                if write.entries.iter().any(|entry| entry.expires.is_some()) {
                    let detail = "the replication engine \"local\" does not support TTLs";
                    return cx.respond_error(id, RequestError::invalid(detail));
                }
                if self.is_disk_full && write.entries.iter().any(|entry| entry.value.is_some()) {
                    let error = match write.age_ms {
                        // An earlier attempt may have been applied.
                        Some(_) => self.disk_full_error(write.operation),
                        None => RequestError::NoSpace,
                    };
                    return cx.respond_error(id, error);
                }
                cx.count_write(&write);
                let change = |entry: Entry| match entry.value {
                    Some(value) => Change::Put(column_family, entry.key.stored().clone(), value),
                    None => Change::Delete(column_family, entry.key.stored().clone()),
                };
                let changes = write.entries.into_iter().map(change);
                let changes =
                    changes.chain(self.is_disk_full.then_some(Change::AllowReserve)).collect();
                let (operation, is_synced) = (write.operation, write.is_synced);
                (
                    PendingRequest::Write { operation, is_synced },
                    StoreRequest::write(changes, is_synced),
                )
            }
            Request::Read(read) => match (read.target.page_limits(), read.target) {
                (_, ReadTarget::Keys(keys)) => {
                    let stored_keys = keys_of(&keys, Key::stored);
                    (PendingRequest::Read(keys), StoreRequest::read(column_family, stored_keys))
                }
                (limits, ReadTarget::Span { span, .. }) => {
                    let mut limits = limits.expect("a span has page limits");
                    // The values are not records, so they have no heads and no tombstones.
                    (limits.reads_heads, limits.counts_values) = (false, false);
                    let scan = StoreRequest::Scan(column_family, span, limits);
                    (PendingRequest::Scan(limits), scan)
                }
            },
            _ => unreachable!("the request has a level"),
        };
        self.last_token += 1;
        self.in_flight.insert(self.last_token, (id, pending));
        cx.request_store(self.last_token, store_request);
    }

    fn receive(&mut self, _: &mut EngineContext<'_>, _: NodeId, _: Epoch, _: Bytes) {}

    fn stored(&mut self, cx: &mut EngineContext<'_>, token: u64, store_response: StoreResult) {
        if store_response == Err(StoreError::NoSpace) {
            self.is_disk_full = true;
        }
        if self.probe_token.take_if(|probe| *probe == token).is_some() {
            self.is_disk_full = store_response == Err(StoreError::NoSpace);
        }
        let Some((request, pending)) = self.in_flight.remove(&token) else { return };
        match &pending {
            PendingRequest::Read(keys) => {
                cx.count_read(keys.iter().map(Key::stored), &store_response);
            }
            PendingRequest::Scan(_) => cx.count_read([], &store_response),
            PendingRequest::Write { .. } => {}
        }
        let response = match (pending, store_response) {
            (PendingRequest::Write { is_synced, .. }, Ok(_)) => {
                let (replica_count, rack_count, synced_count) = (1, 1, u8::from(is_synced));
                let receipt = WriteReceipt {
                    replica_count,
                    rack_count,
                    synced_count,
                    ..WriteReceipt::default()
                };
                Response::Written(receipt)
            }
            (PendingRequest::Read(keys), Ok(StoreResponse::Values(values))) => {
                Response::Read(page(keys.into_iter().zip(values)))
            }
            (PendingRequest::Scan(limits), Ok(StoreResponse::Page { mut entries, is_last })) => {
                let next = limits.boundary(&entries, is_last);
                if limits.is_reverse {
                    entries.reverse();
                }
                let entry = |(key, value)| Some((Key::from_stored(key).ok()?, Some(value)));
                Response::Read(Page { next, ..page(entries.into_iter().filter_map(entry)) })
            }
            (PendingRequest::Read(_) | PendingRequest::Scan(_), Ok(_)) => {
                unreachable!("the store's reply does not match the read")
            }
            // Excludes synced writes, which may have been applied before the sync ran out of space.
            (
                PendingRequest::Read(_)
                | PendingRequest::Scan(_)
                | PendingRequest::Write { is_synced: false, .. },
                Err(StoreError::NoSpace),
            ) => Response::Error(RequestError::NoSpace),
            (PendingRequest::Write { operation, .. }, Err(StoreError::NoSpace)) => {
                Response::Error(self.disk_full_error(operation))
            }
            // The write may still appear when the store is reopened.
            (PendingRequest::Write { operation, .. }, Err(_)) => {
                Response::Error(RequestError::Unknown { operation, acknowledged: 0 })
            }
            (PendingRequest::Read(_) | PendingRequest::Scan(_), Err(error)) => {
                Response::Error(RequestError::StoreFailed { detail: error.to_string() })
            }
        };
        cx.send_response(request, response);
    }

    fn wake(&mut self, cx: &mut EngineContext<'_>, _: u64) {
        cx.accept_tablets();
        cx.wake_after(ACCEPT_INTERVAL_US, 0);
        self.probe_disk(cx);
    }

    fn cluster_changed(&mut self, cx: &mut EngineContext<'_>) {
        cx.accept_tablets();
    }

    fn direct_reads(&self) -> Option<Arc<dyn DirectReads>> {
        self.direct_reads.clone().map(|direct| direct as Arc<dyn DirectReads>)
    }

    fn dropped(&mut self, cx: &mut EngineContext<'_>) {
        if let Some(direct) = &self.direct_reads {
            direct.is_dropped.store(true, Ordering::Release);
        }
        for (request, _) in std::mem::take(&mut self.in_flight).into_values() {
            cx.respond_error(request, RequestError::dropped());
        }
    }
}
