//! Decides when each batch of an import is written, and hides DynamoDB tables meanwhile.

use super::batch::Batch;
use crate::base::exit::Result;
use crate::connection::dynamodb::{Catalog, Tables, is_epoch};
use crate::connection::writer::Writer;
use bytes::Bytes;
use futures_util::future::{FutureExt, LocalBoxFuture};
use futures_util::stream::{FuturesUnordered, StreamExt};
use std::collections::VecDeque;
use std::rc::Rc;

/// The value of the marker that hides DynamoDB tables during an import.
static MARKER: Bytes = Bytes::from_static(b"import");

pub(super) struct Scheduler<'a> {
    writer: Rc<Writer<'a>>,
    catalog: Option<Catalog<'a>>,
    /// Whether this import, or the one that it continues, has hidden DynamoDB tables.
    hides_tables: bool,
    /// The batches in flight. Each returns the largest timestamp of its writes.
    in_flight: FuturesUnordered<LocalBoxFuture<'a, u64>>,
    last_time: u64,
}

impl<'a> Scheduler<'a> {
    pub(super) async fn new(writer: Writer<'a>, catalog: Option<Catalog<'a>>) -> Result<Self> {
        let hides_tables = match &catalog {
            Some(catalog) => catalog.check(Some(&MARKER)).await? != Tables::None,
            None => false,
        };
        let (writer, in_flight) = (Rc::new(writer.for_import().await), FuturesUnordered::new());
        Ok(Scheduler { writer, catalog, hides_tables, in_flight, last_time: 0 })
    }

    /// Hides the keyspace's DynamoDB tables if `batch`, which is not sent yet, would reveal any.
    pub(super) async fn admit(&mut self, batch: &Batch) -> Result<()> {
        if let Some(catalog) = &self.catalog
            && batch.entries.iter().any(|entry| is_epoch(&entry.key, &entry.sort))
        {
            catalog.hide(&MARKER).await?;
            self.hides_tables = true;
        }
        Ok(())
    }

    /// Ends an import whose whole input is written.
    pub(super) async fn complete(self) -> Result<()> {
        match self.catalog.filter(|_| self.hides_tables) {
            Some(catalog) => catalog.reveal(&MARKER).await,
            None => Ok(()),
        }
    }

    /// Starts each batch that need not wait. After a permanent failure, only the earlier batches
    /// continue, and the failure is returned once none is in flight.
    pub(super) fn start_due(&mut self, batches: &VecDeque<Rc<Batch>>) -> Result<()> {
        let first_id = batches.front().map(|batch| batch.id);
        for (index, batch) in batches.iter().enumerate() {
            if let Some(Err(error)) = batch.result.get() {
                batches.range(index..).for_each(|batch| batch.job.is_stopped.set(true));
                return match self.in_flight.is_empty() {
                    true => Err(error.exit.with_message(&error.message)),
                    false => Ok(()),
                };
            }
            if batch.predecessor < first_id && !batch.is_started.replace(true) {
                let (batch, writer) = (Rc::clone(batch), Rc::clone(&self.writer));
                batch.job.last_time.set(self.last_time);
                let write = async move {
                    batch.write(&writer).await;
                    batch.job.last_time.get()
                };
                self.in_flight.push(write.boxed_local());
            }
        }
        Ok(())
    }

    /// Drives the batches until one ends. Returns `None` if none is in flight. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<()> {
        let time = self.in_flight.next().await?;
        self.last_time = self.last_time.max(time);
        Some(())
    }
}
