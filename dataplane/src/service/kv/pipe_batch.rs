//! The gets and puts of a burst on the `Pipe` stream, which are submitted and answered together.
//!
//! They become the same requests as decoded operations do. But they share their buffers, their
//! permit of the in-flight window and their callback. Responses that complete together also share
//! a clock reading, a buffer and a memory reservation.

use super::operation::write_bytes;
use super::pipe_encoder::ResponseEncoder;
use super::pipe_operation::{PendingOperation, Stream, response_id};
use super::pipe_parser::{PipeGet, PipePut, is_same_name};
use super::state::Timing;
use crate::admission::Cost;
use crate::base::semaphore::Permit;
use crate::driver::{ResponseSink, SinkResponse};
use crate::keyspace_names::ResolvedKeyspace;
use crate::metrics::Method;
use crate::service::convert::request::{self, KEY_OVERHEAD_BYTES};
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use treering_replication::request::{Entry, Read, ReadTarget, Request, Response};
use treering_replication::storage::Key;

/// Keys and small values share buffers of up to this size. One slow request keeps its buffer in
/// memory, so this is a small multiple of the fixed cost of an operation in the window.
const BUFFER_BYTES_MAX: usize = 4 << 10;
/// A new buffer has this much room to spare for each earlier operation, because the batch may end
/// at any point.
const SPARE_BYTES_PER_OPERATION: usize = 512;
const SHARED_VALUE_BYTES_MAX: usize = 1 << 10;

/// An operation that was parsed in place.
pub(super) enum Parsed<'a> {
    Get(PipeGet<'a>),
    Put(PipePut<'a>),
}

impl<'a> Parsed<'a> {
    #[inline(always)]
    pub(super) fn of(message: &'a [u8]) -> Option<Parsed<'a>> {
        PipePut::parse(message)
            .map(Parsed::Put)
            .or_else(|| PipeGet::parse(message).map(Parsed::Get))
    }

    pub(super) fn keyspace(&self) -> &'a [u8] {
        let (Parsed::Get(PipeGet { keyspace, .. }) | Parsed::Put(PipePut { keyspace, .. })) = self;
        keyspace
    }

    pub(super) fn is_get(&self) -> bool {
        matches!(self, Parsed::Get(_))
    }

    /// A message of a burst is far below the size limit of a request.
    pub(super) fn cost(&self) -> Cost {
        match self {
            Parsed::Get(PipeGet { get, .. }) => Cost::Get(get.key.len() + get.sort.len()),
            Parsed::Put(put) => {
                Cost::Write(write_bytes([put.key, put.sort, put.value], put.context))
            }
        }
    }
}

/// What the response to an operation needs.
#[derive(Clone, Copy)]
struct Admitted {
    id: u64,
    cost: Cost,
    /// Its part of the batch's permit.
    permit_bytes: usize,
}

impl Admitted {
    fn is_get(&self) -> bool {
        matches!(self.cost, Cost::Get(_))
    }

    fn method(&self) -> Method {
        if self.is_get() { Method::Get } else { Method::Write }
    }
}

/// Collects operations on one keyspace, as far as its credit in the in-flight window reaches.
pub(super) struct BatchBuilder<'a> {
    stream: Arc<Stream>,
    pub(super) name: &'a str,
    keyspace: ResolvedKeyspace,
    started_at: Duration,
    /// Its timeout is the longest that the stream allows.
    timing: Timing,
    credit: Permit,
    used_bytes: usize,
    /// The number of operations that may follow.
    remaining_count: usize,
    buffer: BytesMut,
    operations: Vec<Admitted>,
    requests: Vec<Request>,
}

impl<'a> BatchBuilder<'a> {
    /// Starts a batch of up to `count` operations that arrived at `started_at`.
    pub(super) fn new(
        stream: &Arc<Stream>,
        (name, keyspace): (&'a str, ResolvedKeyspace),
        credit: Permit,
        started_at: Duration,
        count: usize,
    ) -> BatchBuilder<'a> {
        let now = stream.service.clock.elapsed();
        let (waited, timeout_ms) = (now.saturating_sub(started_at), stream.timeout_ms_max(now));
        BatchBuilder {
            stream: Arc::clone(stream),
            name,
            keyspace,
            started_at,
            timing: Timing { waited, timeout_ms },
            credit,
            used_bytes: 0,
            remaining_count: count,
            buffer: BytesMut::new(),
            operations: Vec::with_capacity(count),
            requests: Vec::with_capacity(count),
        }
    }

    /// Returns whether an operation on `keyspace`, with `bytes` in the window, can be added.
    pub(super) fn accepts(&self, keyspace: &[u8], bytes: usize) -> bool {
        is_same_name(self.name.as_bytes(), keyspace)
            && self.used_bytes + bytes <= self.credit.bytes()
    }

    /// Adds an operation that takes `permit_bytes` of the credit. Returns false if it is invalid.
    #[inline]
    pub(super) fn add(&mut self, parsed: Parsed<'_>, (cost, permit_bytes): (Cost, usize)) -> bool {
        let (id, is_added) = match parsed {
            Parsed::Get(get) => (get.id, self.add_get(get)),
            Parsed::Put(put) => (put.id, self.add_put(put)),
        };
        if is_added.is_some() {
            self.operations.push(Admitted { id, cost, permit_bytes });
            self.used_bytes += permit_bytes;
            self.remaining_count -= 1;
        }
        is_added.is_some()
    }

    fn timeout_ms(&self, requested_ms: u32) -> u32 {
        request::timeout_ms(requested_ms, None).min(self.timing.timeout_ms)
    }

    /// Builds a key, and leaves room for `value_bytes` after it.
    #[inline(always)]
    fn build_key(&mut self, key: &[u8], sort: &[u8], value_bytes: usize) -> Option<Key> {
        let bytes = KEY_OVERHEAD_BYTES + key.len() + sort.len() + value_bytes;
        if self.buffer.capacity() < bytes {
            let covered_bytes = bytes + self.operations.len() * SPARE_BYTES_PER_OPERATION;
            let wanted_bytes = (self.remaining_count * bytes).min(BUFFER_BYTES_MAX);
            self.buffer = BytesMut::with_capacity(wanted_bytes.clamp(bytes, covered_bytes));
        }
        Key::new_in(key, sort, &mut self.buffer).ok()
    }

    fn add_get(&mut self, PipeGet { get, timeout_ms, .. }: PipeGet<'_>) -> Option<()> {
        let mut read = Read::new(ReadTarget::key(self.build_key(get.key, get.sort, 0)?), get.level);
        read.timeout_ms = self.timeout_ms(timeout_ms);
        self.requests.push(Request::Read(read));
        Some(())
    }

    #[inline(always)]
    fn add_put(&mut self, put: PipePut<'_>) -> Option<()> {
        let is_shared = put.value.len() <= SHARED_VALUE_BYTES_MAX;
        let key = self.build_key(put.key, put.sort, if is_shared { put.value.len() } else { 0 })?;
        let value = if is_shared {
            self.buffer.extend_from_slice(put.value);
            self.buffer.split().freeze()
        } else {
            Bytes::copy_from_slice(put.value)
        };
        let mut entry = Entry { key, value: Some(value), seen: None, expires: None };
        if put.context.is_some() {
            entry.seen = request::decode_context(put.context).ok()?;
        }
        entry.expires = request::expiry_ms(put.ttl_ms, &self.stream.service.driver).ok()?;
        let timeout_ms = self.timeout_ms(put.options.timeout_ms);
        let mut write = request::build_write(vec![entry], Some(&put.options), timeout_ms).ok()?;
        self.timing.adjust(&mut write);
        self.requests.push(Request::Write(write));
        Some(())
    }

    /// Queues the requests, and returns the unused credit. The caller must then call
    /// `Driver::process_inbox`.
    pub(super) fn submit(self) -> Permit {
        let BatchBuilder { stream, keyspace, started_at, mut credit, mut operations, .. } = self;
        operations.shrink_to(2 * operations.len());
        let permit = Mutex::new(credit.split(self.used_bytes));
        let batch = Arc::new(Batch { stream, keyspace, started_at, operations, permit });
        batch.stream.service.driver.enqueue_all(keyspace.id, self.requests, batch.clone());
        credit
    }
}

/// The operations of a batch in flight.
struct Batch {
    stream: Arc<Stream>,
    keyspace: ResolvedKeyspace,
    started_at: Duration,
    operations: Vec<Admitted>,
    /// Covers the operations that have not completed.
    permit: Mutex<Permit>,
}

impl Batch {
    /// Sends a response as if its operation had been decoded and submitted on its own.
    fn respond_alone(&self, &SinkResponse { index, response }: &SinkResponse<'_>) {
        let operation = &self.operations[index];
        let pending = PendingOperation {
            stream: Arc::clone(&self.stream),
            id: operation.id,
            method: operation.method().into(),
            started_at: self.started_at,
            _memory: None,
        };
        pending.respond(response.clone(), self.keyspace, operation.is_get());
    }
}

impl ResponseSink for Batch {
    fn deliver(&self, responses: &[SinkResponse<'_>]) {
        let Stream { service, outbox, .. } = &*self.stream;
        let operation_of = |response: &SinkResponse<'_>| &self.operations[response.index];
        let (mut released_bytes, mut get_count) = (0, 0);
        for it in responses {
            service.admission().window.observe(operation_of(it).cost, it.response);
            released_bytes += operation_of(it).permit_bytes;
            get_count += usize::from(operation_of(it).is_get());
        }
        drop(self.permit.lock().split(released_bytes));

        let [mut writes, mut reads] =
            [responses.len() - get_count, get_count].map(ResponseEncoder::new);
        let (mut write_count, mut encoded_reads) = (0, Vec::with_capacity(get_count));
        for it in responses {
            let id = response_id(operation_of(it).id);
            match it.response {
                Response::Written(receipt) if writes.put_receipt(id, receipt) => write_count += 1,
                Response::Read(page) if !reads.is_full() && reads.put_page(id, page) => {
                    encoded_reads.push(it);
                }
                _ => self.respond_alone(it),
            }
        }
        if write_count > 0 {
            // Acknowledgements bypass the memory limit: a stored write must never be reported as
            // rejected.
            let bytes = writes.finish();
            let memory = outbox.response_memory.reserve(bytes.capacity());
            service.metrics.end_all(Method::Write, self.started_at, write_count);
            outbox.send_encoded(bytes, memory);
        }
        if !encoded_reads.is_empty() {
            let bytes = reads.finish();
            let Some(memory) = outbox.response_memory.try_reserve_for_stream(bytes.capacity())
            else {
                // Small responses may still fit in the connection's allowance.
                return encoded_reads.into_iter().for_each(|it| self.respond_alone(it));
            };
            service.metrics.end_all(Method::Get, self.started_at, encoded_reads.len());
            outbox.send_encoded(bytes, memory);
        }
    }
}
