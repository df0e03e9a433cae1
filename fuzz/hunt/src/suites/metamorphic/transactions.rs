//! Executes transactions and indexed batches. The runner records what their reads return, which
//! includes their own writes, and whether each commit conflicts.

use super::operations::{Access, TRANSACTION_SLOTS};
use super::runner::Runner;
use crate::workload::{Batch, bounds};
use std::ops::Bound;
use treering_lsm::{
    Error, IndexedBatch, Isolation, Keyspace, OverlayRange, PinnedSlice, Transaction, WriteOptions,
};

/// The isolation level of each transaction slot.
const ISOLATION: [Isolation; TRANSACTION_SLOTS] = [Isolation::Snapshot, Isolation::Serializable];
/// The maximum number of entries read from a range.
const RANGE_ENTRIES_MAX: usize = 20;

/// A batch whose reads see its own uncommitted writes.
trait ReadableBatch: Batch {
    fn value(&mut self, keyspace: &Keyspace, key: &[u8]) -> Result<Option<PinnedSlice>, Error>;
    fn entries(
        &mut self,
        keyspace: &Keyspace,
        range: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> Result<OverlayRange<'_>, Error>;
}

macro_rules! impl_readable_batch {
    ($($kind:ty),*) => {$(
        impl ReadableBatch for $kind {
            fn value(
                &mut self,
                keyspace: &Keyspace,
                key: &[u8],
            ) -> Result<Option<PinnedSlice>, Error> {
                self.get(keyspace, key)
            }

            fn entries(
                &mut self,
                keyspace: &Keyspace,
                range: (Bound<&[u8]>, Bound<&[u8]>),
            ) -> Result<OverlayRange<'_>, Error> {
                self.range(keyspace, range)
            }
        }
    )*};
}

impl_readable_batch!(IndexedBatch, Transaction);

impl Runner<'_> {
    pub(super) fn indexed_batch(&mut self, accesses: &[Access]) -> Result<(), Error> {
        let mut batch = self.db().indexed_batch();
        self.apply_accesses(&mut batch, accesses)?;
        batch.write(&WriteOptions::default())
    }

    pub(super) fn transaction(&mut self, slot: usize, accesses: &[Access]) -> Result<(), Error> {
        let existing = self.transactions[slot].take();
        let mut transaction = existing.unwrap_or_else(|| self.db().transaction(ISOLATION[slot]));
        self.apply_accesses(&mut transaction, accesses)?;
        self.transactions[slot] = Some(transaction);
        Ok(())
    }

    pub(super) fn commit(&mut self, slot: usize) -> Result<(), Error> {
        let Some(transaction) = self.transactions[slot].take() else { return Ok(()) };
        match transaction.commit(&WriteOptions::default()) {
            Ok(()) => self.output.extend_from_slice(b"committed"),
            Err(Error::Conflict { .. } | Error::KeyspaceDropped { .. }) => {
                self.output.extend_from_slice(b"refused");
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn apply_accesses(
        &mut self,
        batch: &mut impl ReadableBatch,
        accesses: &[Access],
    ) -> Result<(), Error> {
        for access in accesses {
            match access {
                Access::Write(change) => {
                    let added = change.add_to(batch, self.keyspace(change.keyspace.into()));
                    self.record_rejection(added)?;
                }
                Access::Get(keyspace_index, key) => {
                    let value = batch.value(self.keyspace(*keyspace_index), key)?;
                    self.record_value(value.as_ref());
                }
                Access::Range(keyspace_index, (start, end)) => {
                    let mut range =
                        batch.entries(self.keyspace(*keyspace_index), bounds(start, end))?;
                    self.record_entry(range.next_back().transpose()?);
                    for entry in range.take(RANGE_ENTRIES_MAX) {
                        self.record_entry(Some(entry?));
                    }
                }
            }
        }
        Ok(())
    }
}
