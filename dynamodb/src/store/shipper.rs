//! Updates global indexes from the `Pending` records of their items.
//!
//! The node that has written an item ships it at once, together with the others of its tablet.
//! Whatever fails here is left to the sweep.

use super::catalog::{Catalog, Table};
use super::records::{Consistency, Ended, Records};
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::model::layout::{PENDING, with_kind};
use crate::program::Program;
use crate::program::ship::{SHIPMENT_BYTES_MAX, Shipment};
use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
use treering_replication::base::ids::TabletId;
use treering_replication::base::token::Tablets;
use treering_replication::request::VersionedValue;
use treering_replication::storage::Key;
use treering_replication::version::OperationId;

/// The longest that a write waits for its global indexes.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(1);
/// The items of one transaction.
const BATCH_COUNT_MAX: usize = 128;
const QUEUE_LENGTH_MAX: usize = 512;
/// The transactions for one item. A large one can need one for each of its 20 indexes.
const ATTEMPT_COUNT_MAX: usize = 32;

/// An item that may have a `Pending` record.
#[derive(Clone)]
pub(crate) struct Outdated {
    pub(crate) table: Arc<Table>,
    pub(crate) key: Key,
    /// The expected size of the item.
    pub(crate) bytes: usize,
}

/// An item, and the number of its transactions so far.
type Attempt = (Outdated, usize);

/// A tablet, with the count to which its index refers.
type QueueId = (Tablets, TabletId);

#[derive(Default)]
struct Queue {
    items: BTreeMap<Key, Outdated>,
    /// Dropping these ends the waits.
    waiters: Vec<oneshot::Sender<()>>,
    /// The start of the running batch.
    busy_since: Option<Instant>,
    has_failed: bool,
}

pub(crate) struct Shipper {
    records: Records,
    catalog: Arc<Catalog>,
    queues: Mutex<BTreeMap<QueueId, Queue>>,
}

impl Shipper {
    pub(super) fn new(records: Records, catalog: Arc<Catalog>) -> Shipper {
        Shipper { records, catalog, queues: Mutex::default() }
    }

    /// Ships an item in the background. Returns the end of that, unless it is unlikely to be soon.
    pub(super) fn enqueue(self: &Arc<Self>, item: Outdated) -> Option<oneshot::Receiver<()>> {
        let tablets = self.records.tablets();
        let tablet = (tablets, tablets.of(item.key.token()));
        let mut queues = self.queues.lock();
        let queue = queues.entry(tablet).or_default();
        // If the queue is full, the writer still waits, so that the sweep can catch up.
        if queue.items.len() < QUEUE_LENGTH_MAX {
            queue.items.insert(item.key.clone(), item);
        }
        let busy_since = queue.busy_since.get_or_insert_with(|| {
            tokio::spawn(Arc::clone(self).drain(tablet));
            Instant::now()
        });
        (!queue.has_failed && busy_since.elapsed() < WAIT_MAX).then(|| {
            let (sender, receiver) = oneshot::channel();
            queue.waiters.push(sender);
            receiver
        })
    }

    async fn drain(self: Arc<Self>, tablet: QueueId) {
        let mut has_failed = false;
        while let Some(Queue { items, waiters, .. }) = self.take_batch(tablet, has_failed) {
            has_failed = self.ship(items.into_values().collect()).await.is_err();
            drop(waiters);
        }
    }

    /// Records the result of the last batch, and starts the next one.
    fn take_batch(&self, tablet: QueueId, has_failed: bool) -> Option<Queue> {
        let mut queues = self.queues.lock();
        let queue = queues.get_mut(&tablet)?;
        let busy_since = (!queue.items.is_empty()).then(Instant::now);
        // The next write of an idle queue may come long after the failure.
        let has_failed = has_failed && busy_since.is_some();
        let batch = std::mem::replace(queue, Queue { busy_since, has_failed, ..Queue::default() });
        busy_since.map(|_| batch)
    }

    /// Makes the global indexes reflect all earlier writes of distinct `items` in one tablet. Some
    /// may succeed despite an error.
    pub(crate) async fn ship(&self, items: Vec<Outdated>) -> Result<()> {
        let (mut items, mut result) =
            (VecDeque::from_iter(items.into_iter().map(|it| (it, 0))), Ok(()));
        let mut is_singly = false;
        while !items.is_empty() {
            let batch = self.prepare(&mut items).await?;
            let parts = Vec::from_iter(batch.chunks(if is_singly { 1 } else { BATCH_COUNT_MAX }));
            let sends = Vec::from_iter(parts.iter().map(|part| self.send(part)));
            let ends = join_all(sends).await;
            for (part, ended) in parts.into_iter().zip(ends) {
                match ended? {
                    Ended::Committed(unfinished) => items.extend(unfinished),
                    // A tablet that is full or unavailable must not hold up the other items.
                    Ended::Aborted(_) if part.len() > 1 => {
                        is_singly = true;
                        items.extend(part.iter().map(|it| it.0.clone()));
                    }
                    Ended::Aborted(error) => result = Err(error),
                }
            }
            if items.iter().any(|it| it.1 == ATTEMPT_COUNT_MAX) {
                items.retain(|it| it.1 < ATTEMPT_COUNT_MAX);
                result = Err(Error::new(
                    ErrorKind::Throttling,
                    "An item changes faster than its indexes",
                ));
            }
        }
        result
    }

    /// Reads each item at one moment with its `Pending` record, and returns both in turn.
    async fn read(&self, batch: &[Attempt]) -> Result<Vec<Option<VersionedValue>>> {
        let keys = |(item, _): &Attempt| [item.key.clone(), with_kind(&item.key, PENDING)];
        let all = batch.iter().flat_map(keys).collect();
        match self.records.get_all(all, Consistency::Strong).await {
            Err(error) if error.cause == Some(Cause::Split) => {}
            values => return Ok(values?.collect()),
        }
        let reads =
            Vec::from_iter(batch.iter().map(|it| self.records.get(keys(it), Consistency::Strong)));
        Ok(try_join_all(reads).await?.into_flattened())
    }

    /// Reads the first items, and returns the shipments for one transaction.
    async fn prepare(&self, items: &mut VecDeque<Attempt>) -> Result<Vec<(Attempt, Shipment)>> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while batch.len() < BATCH_COUNT_MAX
            && bytes < SHIPMENT_BYTES_MAX
            && let Some((item, count)) = items.pop_front()
        {
            bytes += item.bytes * item.table.schema.indexes.len().max(1);
            batch.push((item, count));
        }
        let mut values = match self.read(&batch).await {
            // The items have grown beyond the limit of a read.
            Err(error) if error.cause == Some(Cause::TooLarge) && batch.len() > 1 => {
                batch.iter_mut().for_each(|it| it.0.bytes = SHIPMENT_BYTES_MAX);
                items.extend(batch);
                return Ok(Vec::new());
            }
            values => values?.into_iter(),
        };
        let (mut shipments, mut bytes) = (Vec::new(), 0);
        for (mut item, count) in batch {
            let (state, pending) = (values.next().flatten(), values.next().flatten());
            let Some(pending) = pending else { continue };
            item.bytes = state.as_ref().map_or(0, |it| it.value.len());
            if bytes >= SHIPMENT_BYTES_MAX {
                items.push_back((item, count));
                continue;
            }
            let Table { epoch, schema, .. } = &*item.table;
            let shipment = Shipment::new((*epoch, schema), (item.key.clone(), state), &pending)?;
            bytes += shipment.byte_count();
            shipments.push(((item, count + 1), shipment));
        }
        Ok(shipments)
    }

    /// Runs one transaction, and returns the items that need another.
    async fn send(&self, batch: &[(Attempt, Shipment)]) -> Result<Ended<Vec<Attempt>>> {
        let steps = Program::Ship(batch.iter().map(|it| it.1.clone()).collect()).steps();
        let mut unfinished = Vec::new();
        match self.records.run::<Vec<bool>>(OperationId::NONE, steps).await? {
            Ended::Aborted(error) => return Ok(Ended::Aborted(error)),
            Ended::Committed(Ok(are_done)) => {
                unfinished
                    .extend(batch.iter().zip(are_done).filter(|it| !it.1).map(|it| it.0.0.clone()));
            }
            Ended::Committed(Err(failure)) => {
                let epoch = self.catalog.record_failure(failure)?;
                for ((item, count), _) in batch {
                    let table = self.catalog.refresh(&item.table, epoch).await?;
                    unfinished
                        .extend(table.map(|table| (Outdated { table, ..item.clone() }, *count)));
                }
            }
        }
        Ok(Ended::Committed(unfinished))
    }
}
