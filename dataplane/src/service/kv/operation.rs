//! Measures, admits and submits one operation to the replication layer.
//!
//! A small message can decode to much more memory, so sizes are checked before each expansion.
//! Repeated fields are counted before they are decoded, and an operation is measured and admitted
//! before its keys and causal contexts are built.

use super::state::{KvService, Timing};
use crate::admission::Cost;
use crate::base::semaphore::Permit;
use crate::base::wire::Operation;
use crate::base::wire::v1::{Error, ErrorReason, TransactRequest, WriteOptions, condition, step};
use crate::keyspace_names::ResolvedKeyspace;
use crate::service::convert::request::{self};
use crate::service::convert::response::{new_error, reject_overloaded};
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use tonic::Code;
use treering_replication::request::{ENTRY_COUNT_MAX, GROUP_ENTRY_COUNT_MAX, Request, Response};
use treering_replication::storage::PageLimits;

/// A decoded context takes up to this many times its encoded size.
const CONTEXT_EXPANSION: usize = 8;
/// Memory of one decoded entry, without its key, value and context.
const ENTRY_BYTES: usize = 256;
/// The cost of each further partition of a transaction, for its locks and its messages.
const PARTITION_BYTES: usize = 1 << 10;

/// The outline of a `WriteRequest`: decoding it counts the mutations without allocating them.
#[derive(Message)]
struct WriteOutline {
    #[prost(message, repeated, tag = "3")]
    mutations: Vec<()>,
}

/// The outline of a `TransactRequest`.
#[derive(Message)]
struct TransactOutline {
    #[prost(message, repeated, tag = "3")]
    conditions: Vec<()>,
    #[prost(message, repeated, tag = "4")]
    steps: Vec<()>,
}

impl TransactOutline {
    fn check(&self) -> Result<(), Error> {
        check_count(self.conditions.len(), "conditions")?;
        check_count(self.steps.len(), "steps")
    }
}

/// The outline of a `PipeRequest`.
#[derive(Message)]
struct PipeOutline {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(message, optional, tag = "5")]
    write: Option<WriteOutline>,
    #[prost(message, optional, tag = "7")]
    transact: Option<TransactOutline>,
}

/// The outline of a `MultiGetRequest`, `BatchWriteRequest` or `BulkLoadRequest`, which counts its
/// items.
#[derive(Message)]
struct ListOutline {
    #[prost(message, repeated, tag = "2")]
    items: Vec<()>,
}

/// The outline of a `BatchWriteRequest` whose number of writes is within the limit.
#[derive(Message)]
struct BatchOutline {
    #[prost(message, repeated, tag = "2")]
    writes: Vec<WriteOutline>,
}

/// Decodes the outline of a message that is long enough to have too many elements. Errors are left
/// to the full decoder, which fails at the same byte or earlier.
fn outline<T: Message + Default>(message: &[u8]) -> T {
    let mut outline = T::default();
    if message.len() > 2 * ENTRY_COUNT_MAX {
        let _ = outline.merge(message);
    }
    outline
}

/// Rejects a call with more keys or mutations than the limit.
pub(super) fn check_count(count: usize, noun: &str) -> Result<(), Error> {
    check_limit(count, ENTRY_COUNT_MAX, noun)
}

fn check_limit(count: usize, count_max: usize, noun: &str) -> Result<(), Error> {
    if count <= count_max {
        return Ok(());
    }
    let message = format!("the request has {count} {noun}; the limit is {count_max}");
    Err(new_error(Code::InvalidArgument, ErrorReason::Invalid, message))
}

/// Checks the number of mutations in an encoded `WriteRequest`.
pub(super) fn check_write(message: &[u8]) -> Result<(), Error> {
    check_count(outline::<WriteOutline>(message).mutations.len(), "entries")
}

/// Checks the number of keys in an encoded `MultiGetRequest`.
pub(super) fn check_multi_get(message: &[u8]) -> Result<(), Error> {
    check_count(outline::<ListOutline>(message).items.len(), "keys")
}

/// Checks the number of writes and mutations in an encoded `BatchWriteRequest`.
pub(super) fn check_batch_write(message: &[u8]) -> Result<(), Error> {
    check_count(outline::<ListOutline>(message).items.len(), "writes")?;
    let BatchOutline { writes } = outline(message);
    check_count(writes.iter().map(|write| write.mutations.len()).sum(), "entries")
}

/// Checks the number of rows in an encoded `BulkLoadRequest`.
pub(super) fn check_bulk_load(message: &[u8]) -> Result<(), Error> {
    check_limit(outline::<ListOutline>(message).items.len(), GROUP_ENTRY_COUNT_MAX, "rows")
}

/// Checks the number of conditions and steps in an encoded `TransactRequest`.
pub(super) fn check_transaction(message: &[u8]) -> Result<(), Error> {
    outline::<TransactOutline>(message).check()
}

/// Checks the number of mutations, conditions and steps in an encoded `PipeRequest`. On failure,
/// also returns the request id.
pub(super) fn check_pipe_request(message: &[u8]) -> Result<(), (u64, Error)> {
    let PipeOutline { id, write, transact } = outline(message);
    check_count(write.map_or(0, |outline| outline.mutations.len()), "entries")
        .and_then(|()| transact.as_ref().map_or(Ok(()), TransactOutline::check))
        .map_err(|error| (id, error))
}

/// Returns the error for a request that exceeds the limit derived from the `memory` setting.
pub(super) fn too_large_error(bytes: usize, bytes_max: usize) -> Error {
    let message = format!(
        "the request needs {bytes} bytes of memory, and this node allows {bytes_max} for one \
         request; split it, or raise --memory"
    );
    new_error(Code::InvalidArgument, ErrorReason::Invalid, message)
}

/// Returns the memory of a written entry with this key, sort key, value and encoded context.
#[inline]
pub(super) fn write_bytes([key, sort, value]: [&[u8]; 3], context: Option<&[u8]>) -> usize {
    key.len() + sort.len() + value.len() + context.map_or(0, <[u8]>::len) * CONTEXT_EXPANSION
}

/// Accessors for the [`Operation`] type of the client crate.
pub(super) trait OperationExt {
    /// Returns the keyspace that receives the operation.
    fn keyspace(&self) -> &str;
    /// Returns the timeout in the operation's options, or 0.
    fn timeout_ms(&self) -> u32;
}

impl OperationExt for Operation {
    fn keyspace(&self) -> &str {
        match self {
            Operation::Get(get) => &get.keyspace,
            Operation::Put(put) => &put.keyspace,
            Operation::Delete(delete) => &delete.keyspace,
            Operation::Write(write) => &write.keyspace,
            Operation::Scan(scan) => &scan.keyspace,
            Operation::Transact(transaction) => transaction.first_partition().0,
        }
    }

    fn timeout_ms(&self) -> u32 {
        let write_timeout_ms =
            |options: Option<WriteOptions>| options.map_or(0, |options| options.timeout_ms);
        match self {
            Operation::Get(get) => get.options.map_or(0, |options| options.timeout_ms),
            Operation::Put(put) => write_timeout_ms(put.options),
            Operation::Delete(delete) => write_timeout_ms(delete.options),
            Operation::Write(write) => write_timeout_ms(write.options),
            Operation::Transact(transaction) => write_timeout_ms(transaction.options),
            Operation::Scan(scan) => scan.options.map_or(0, |options| options.timeout_ms),
        }
    }
}

impl KvService {
    /// Returns the cost of an operation in the in-flight window. Fails if a write is too large.
    pub(super) fn cost(&self, operation: &Operation) -> Result<Cost, Error> {
        let bytes = match operation {
            Operation::Get(it) => return Ok(Cost::Get(it.key.len() + it.sort.len())),
            Operation::Scan(it) => {
                let is_short = (1..=PageLimits::SHORT_COUNT_MAX.into()).contains(&it.limit);
                return Ok(if is_short { Cost::ShortScan } else { Cost::Scan });
            }
            Operation::Put(it) => {
                write_bytes([&it.key, &it.sort, &it.value], it.context.as_deref())
            }
            Operation::Delete(it) => write_bytes([&it.key, &it.sort, &[]], it.context.as_deref()),
            Operation::Write(write) => {
                // Every entry gets a copy of the partition key.
                let entries = write.mutations.iter().map(|it| {
                    let value = it.value.as_deref().unwrap_or_default();
                    ENTRY_BYTES + write_bytes([&write.key, &it.sort, value], it.context.as_deref())
                });
                entries.sum()
            }
            Operation::Transact(transaction) => return self.transaction_cost(transaction),
        };
        self.check_size(bytes).map(Cost::Write)
    }

    /// Like [`KvService::cost`], for a transaction.
    pub(super) fn transaction_cost(&self, transaction: &TransactRequest) -> Result<Cost, Error> {
        let conditions = transaction.conditions.iter().map(|it| {
            let value_bytes = match &it.expected {
                Some(condition::Expected::Value(value)) => value.len(),
                _ => 0,
            };
            (&it.keyspace, &it.key, it.sort.len() + value_bytes)
        });
        let steps = transaction.steps.iter().map(|it| {
            let value_bytes = match &it.action {
                Some(step::Action::Put(put) | step::Action::PutKeepingTtl(put)) => put.value.len(),
                _ => 0,
            };
            (&it.keyspace, &it.key, it.sort.len() + value_bytes)
        });
        let (mut bytes, mut last) = (0, None);
        conditions.chain(steps).for_each(|(keyspace, key, other_bytes)| {
            bytes += ENTRY_BYTES + keyspace.len() + transaction.key.len() + key.len() + other_bytes;
            // Comparing only neighbours can overestimate the partitions, but needs no memory.
            if !key.is_empty() && last.replace((keyspace, key)).is_some_and(|it| Some(it) != last) {
                bytes += PARTITION_BYTES;
            }
        });
        self.check_size(transaction.keyspace.len() + bytes).map(Cost::Transaction)
    }

    /// Returns `bytes` if one request may take that much memory.
    pub(super) fn check_size(&self, bytes: usize) -> Result<usize, Error> {
        let bytes_max = self.admission().plan.request_bytes_max;
        if bytes > bytes_max { Err(too_large_error(bytes, bytes_max)) } else { Ok(bytes) }
    }

    /// Waits up to `max_wait` for capacity in the in-flight window. Returns the permit and the time
    /// spent waiting.
    pub(super) async fn admit(
        &self,
        cost: Cost,
        max_wait: Duration,
    ) -> Result<(Permit, Duration), Error> {
        let window = &self.admission().window;
        if let Some(permit) = window.try_admit(window.bytes_of(cost)) {
            return Ok((permit, Duration::ZERO));
        }
        let started_at = self.clock.elapsed();
        match tokio::time::timeout(max_wait, window.admit(|| window.bytes_of(cost))).await {
            Ok(permit) => Ok((permit, self.clock.elapsed() - started_at)),
            Err(_) => Err(reject_overloaded(self.admission(), "requests in flight")),
        }
    }

    /// Converts an admitted get, put, delete or write to a request of the replication layer.
    pub(super) fn build_request(
        &self,
        operation: Operation,
        timing: Timing,
    ) -> Result<Request, Error> {
        let (driver, timeout_ms) = (&self.driver, timing.timeout_ms);
        let mut request = match operation {
            Operation::Get(get) => return request::from_get(&get, timeout_ms),
            Operation::Put(put) => request::from_put(put, driver, timeout_ms)?,
            Operation::Delete(delete) => request::from_delete(&delete, timeout_ms)?,
            Operation::Write(write) => request::from_batch(write, driver, timeout_ms)?,
            Operation::Scan(_) | Operation::Transact(_) => {
                unreachable!("scans and transactions build their own requests")
            }
        };
        if let Request::Write(write) = &mut request {
            timing.adjust(write);
        }
        Ok(request)
    }

    /// Queues an admitted request. It holds its window permit until it completes, even if the
    /// client has disconnected. Returns true if the caller must then call
    /// [`Driver::process_inbox`].
    #[must_use]
    pub(super) fn submit(
        &self,
        keyspace: ResolvedKeyspace,
        request: Request,
        (cost, permit): (Cost, Permit),
        callback: impl FnOnce(Response) + Send + 'static,
    ) -> bool {
        let admission = Arc::clone(self.admission());
        self.driver.enqueue(keyspace.id, request, move |response| {
            admission.window.complete(cost, permit, &response);
            callback(response);
        })
    }
}
