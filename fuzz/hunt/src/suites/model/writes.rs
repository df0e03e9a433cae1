//! The write operations of the `model` suite. Each one is applied to both the database and the
//! oracle.

use super::harness::{Harness, unexpected_error};
use crate::runner::TestFailure;
use crate::workload::{Change, ScratchDir, bounds, ingestible_changes, random_keyspace_options};
use treering_lsm::limits::KEY_BYTES_MAX;
use treering_lsm::{Durability, Error, IngestOptions, WriteOptions};

/// The maximum number of changes in a batch.
const BATCH_CHANGES_MAX: u64 = 12;
/// The maximum number of changes in an ingest.
const INGESTED_CHANGES_MAX: u64 = 60;
/// Once a value is longer than this, a merge on it is replaced by a delete.
const MERGED_BYTES_MAX: usize = 2000;

impl Harness {
    /// Returns random write options, and whether a write with them is logged to the WAL.
    pub(super) fn random_durability(&mut self) -> (WriteOptions, bool) {
        let durability = match self.random.below(24) {
            0 => Some(Durability::Sync),
            1 => Some(Durability::Buffered),
            2 => Some(Durability::None),
            _ => None,
        };
        (WriteOptions { durability }, durability != Some(Durability::None))
    }

    pub(super) fn put(&mut self) -> Result<(), TestFailure> {
        let (keyspace_index, (options, logged)) =
            (self.random_keyspace(), self.random_durability());
        self.keys.random_key(&mut self.random, &mut self.key);
        let value = self.keys.random_value(&mut self.random);
        self.keyspaces[keyspace_index]
            .put_with(&self.key, &value, &options)
            .map_err(unexpected_error)?;
        self.oracle.write([Change::put(keyspace_index as u8, &self.key[..], value)], logged);
        Ok(())
    }

    pub(super) fn delete(&mut self) -> Result<(), TestFailure> {
        let (keyspace_index, (options, logged)) =
            (self.random_keyspace(), self.random_durability());
        self.keys.random_key(&mut self.random, &mut self.key);
        self.keyspaces[keyspace_index]
            .delete_with(&self.key, &options)
            .map_err(unexpected_error)?;
        self.oracle.write([Change::delete(keyspace_index as u8, &self.key[..])], logged);
        Ok(())
    }

    pub(super) fn delete_range(&mut self) -> Result<(), TestFailure> {
        let (keyspace_index, (options, logged)) =
            (self.random_keyspace(), self.random_durability());
        let (start, end) = self.keys.random_range(&mut self.random);
        self.keyspaces[keyspace_index]
            .delete_range_with(bounds(&start, &end), &options)
            .map_err(unexpected_error)?;
        self.oracle.write([Change::delete_range(keyspace_index as u8, start, end)], logged);
        self.coverage.record("ranges_deleted", 1);
        Ok(())
    }

    /// Appends to a value. Flushes first if the key has an unlogged write, so that the result does
    /// not depend on a write that a crash may lose.
    pub(super) fn merge(&mut self) -> Result<(), TestFailure> {
        let keyspace_index = self.random_keyspace();
        self.keys.random_key(&mut self.random, &mut self.key);
        if self.oracle.has_unlogged_write(keyspace_index, &self.key) {
            self.flush()?;
        }
        let operand = format!("+{}", self.random.below(1000)).into_bytes();
        let current_value =
            self.oracle.value_at(keyspace_index, &self.key, self.oracle.now()).unwrap_or_default();
        if current_value.len() > MERGED_BYTES_MAX {
            return self.delete();
        }
        self.keyspaces[keyspace_index].merge(&self.key, &operand).map_err(unexpected_error)?;
        self.oracle.write([Change::merge(keyspace_index as u8, &self.key[..], operand)], true);
        self.coverage.record("operands", 1);
        Ok(())
    }

    /// Ingests sorted puts and deletes into one keyspace as a single commit.
    pub(super) fn ingest(&mut self) -> Result<(), TestFailure> {
        let keyspace_index = self.random_keyspace();
        let count = 1 + self.random.below(INGESTED_CHANGES_MAX);
        let changes =
            ingestible_changes((0..count).map(|_| self.random_change(keyspace_index as u8, None)));
        let file_count = 1 + self.random.below(3) as usize;
        let table_options = random_keyspace_options(&mut self.random);
        // The feed consumer reads ingested data from the database when it sees the ingest. Drain
        // the feed before and after, so that no other write intervenes.
        self.drain_feed()?;
        let mut options = IngestOptions::default();
        (options.verify, options.copy) = (self.random.one_in(2), self.random.one_in(3));
        let ingested = ScratchDir::on_sim_disk(&self.disk).ingest(
            &self.keyspaces[keyspace_index],
            &changes,
            file_count,
            &table_options,
            &options,
        );
        ingested.map_err(unexpected_error)?;
        if !changes.is_empty() {
            self.oracle.write(changes, true);
            self.coverage.record("ingests", 1);
            self.drain_feed()?;
        }
        Ok(())
    }

    /// Writes a batch that is larger than a memtable. Such a batch is durable in every durability
    /// mode, unless the change log is enabled, in which case it goes through a memtable like any
    /// other.
    pub(super) fn write_large_batch(&mut self) -> Result<(), TestFailure> {
        self.batch.clear();
        let (options, logged) = self.random_durability();
        let target_bytes = 2 * self.write_buffer_bytes() as usize;
        let mut changes: Vec<Change> = Vec::new();
        while self.batch.bytes() < target_bytes {
            let keyspace_index = self.random_keyspace();
            let change = self.random_change(keyspace_index as u8, changes.last());
            change
                .add_to(&mut self.batch, &self.keyspaces[keyspace_index])
                .map_err(unexpected_error)?;
            changes.push(change);
        }
        self.db().write(&self.batch, &options).map_err(unexpected_error)?;
        self.oracle.write(changes, logged || self.change_log_bytes() == 0);
        self.coverage.record("large_batches", 1);
        Ok(())
    }

    pub(super) fn write_batch(&mut self) -> Result<(), TestFailure> {
        self.batch.clear();
        let (options, logged) = self.random_durability();
        let mut changes: Vec<Change> = Vec::new();
        for _ in 0..self.random.below(BATCH_CHANGES_MAX + 1) {
            let keyspace_index = self.random_keyspace();
            let change = self.random_change(keyspace_index as u8, changes.last());
            change
                .add_to(&mut self.batch, &self.keyspaces[keyspace_index])
                .map_err(unexpected_error)?;
            changes.push(change);
        }
        self.db().write(&self.batch, &options).map_err(unexpected_error)?;
        self.oracle.write(changes, logged);
        Ok(())
    }

    /// Returns a random change for a batch whose last change so far is `previous`.
    fn random_change(&mut self, keyspace: u8, previous: Option<&Change>) -> Change {
        if self.random.one_in(40) {
            let (start, end) = self.keys.random_range(&mut self.random);
            return Change::delete_range(keyspace, start, end);
        }
        match previous {
            // Sometimes write the same key twice in one batch.
            Some(previous) if !previous.key.is_empty() && self.random.one_in(8) => {
                self.key.clone_from(&previous.key);
            }
            _ => self.keys.random_key(&mut self.random, &mut self.key),
        }
        match self.random.one_in(3) {
            true => Change::delete(keyspace, &self.key[..]),
            false => Change::put(keyspace, &self.key[..], self.keys.random_value(&mut self.random)),
        }
    }

    /// Checks that a write with an empty or oversized key is rejected. The oracle is left
    /// unchanged.
    pub(super) fn invalid_write(&mut self) -> Result<(), TestFailure> {
        let keyspace_index = self.random_keyspace();
        let keyspace = &self.keyspaces[keyspace_index];
        let key = if self.random.one_in(2) { vec![b'm'; KEY_BYTES_MAX + 1] } else { Vec::new() };
        let result = match self.random.below(3) {
            0 => keyspace.put(&key, b"value"),
            1 => keyspace.delete(&key),
            _ => {
                self.batch.clear();
                self.batch.put(keyspace, &key, b"value")
            }
        };
        match result {
            Err(Error::KeyTooLarge { length, .. }) if length == key.len() => Ok(()),
            other => Err(format!(
                "a write with an invalid key of {} bytes returned {other:?}",
                key.len()
            )),
        }
    }
}
