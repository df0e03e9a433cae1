//! Executes transactions and indexed batches. The runner records what their reads return, which
//! includes their own writes, and whether each commit conflicts.

use super::list::{Act, TRANSACTIONS};
use super::play::Player;
use crate::world::{Batch, bounds};
use std::ops::Bound;
use treering_lsm::{
    Error, IndexedBatch, Isolation, Keyspace, OverlayRange, PinnedSlice, Transaction, WriteOptions,
};

/// The isolation level of each transaction slot.
const ISOLATION: [Isolation; TRANSACTIONS] = [Isolation::Snapshot, Isolation::Serializable];
/// The maximum number of entries read from a range.
const RANGE_MAX: usize = 20;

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

impl Player<'_> {
    pub(super) fn indexed_batch(&mut self, acts: &[Act]) -> Result<(), Error> {
        let mut batch = self.db().indexed_batch();
        self.act(&mut batch, acts)?;
        batch.write(&WriteOptions::default())
    }

    pub(super) fn transaction(&mut self, number: usize, acts: &[Act]) -> Result<(), Error> {
        let open = self.transactions[number].take();
        let mut transaction = open.unwrap_or_else(|| self.db().transaction(ISOLATION[number]));
        self.act(&mut transaction, acts)?;
        self.transactions[number] = Some(transaction);
        Ok(())
    }

    pub(super) fn commit(&mut self, number: usize) -> Result<(), Error> {
        let Some(transaction) = self.transactions[number].take() else { return Ok(()) };
        match transaction.commit(&WriteOptions::default()) {
            Ok(()) => self.answer.extend_from_slice(b"committed"),
            Err(Error::Conflict { .. } | Error::KeyspaceDropped { .. }) => {
                self.answer.extend_from_slice(b"refused");
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn act(&mut self, batch: &mut impl ReadableBatch, acts: &[Act]) -> Result<(), Error> {
        for access in acts {
            match access {
                Act::Write(change) => {
                    let added = change.add_to(batch, self.keyspace(change.keyspace.into()));
                    self.refusal(added)?;
                }
                Act::Get(at, key) => {
                    let found = batch.value(self.keyspace(*at), key)?;
                    self.note_value(found.as_ref());
                }
                Act::Range(at, (start, end)) => {
                    let mut range = batch.entries(self.keyspace(*at), bounds(start, end))?;
                    self.note_entry(range.next_back().transpose()?);
                    for entry in range.take(RANGE_MAX) {
                        self.note_entry(Some(entry?));
                    }
                }
            }
        }
        Ok(())
    }
}
