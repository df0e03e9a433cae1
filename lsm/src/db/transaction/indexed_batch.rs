//! [`IndexedBatch`], a write batch that can read its own writes, like RocksDB's
//! `WriteBatchWithIndex`.
//!
//! It uses the same overlay as a transaction, but has no snapshot and no conflict detection.

#[cfg(doc)]
use crate::base::error::Error;
use crate::base::error::Result;
use crate::base::key_range::KeyRange;
use crate::base::slice::PinnedSlice;
use crate::db::api::{Db, Keyspace, WriteFuture};
use crate::db::observability::TimedOperation;
use crate::db::open::DbHandle;
use crate::db::read::ReadOptions;
use crate::db::transaction::overlay::{Overlay, OverlayRange};
use crate::db::write::WriteClass;
use crate::db::write::WriteOptions;
use std::fmt;
use std::sync::Arc;

/// An atomic write batch that can be read before it is written. Reads see the batch's own writes on
/// top of the latest state of the database. Returned by [`Db::indexed_batch`].
///
/// An indexed batch provides no isolation. Its reads see concurrent commits, and
/// [`write`](IndexedBatch::write) overwrites them without a conflict check. Use a
/// [`Transaction`](crate::Transaction) for read-modify-write, or the cheaper
/// [`WriteBatch`](crate::WriteBatch) if the writes need not be read back.
#[derive(Clone)]
pub struct IndexedBatch {
    handle: Arc<DbHandle>,
    overlay: Overlay,
}

impl Db {
    /// Creates an empty [`IndexedBatch`], which can write to any keyspace of this database.
    ///
    /// # Examples
    ///
    /// ```
    /// use treering_lsm::{Db, WriteOptions};
    /// # let directory = tempfile::tempdir()?;
    /// # let db = Db::open(directory.path(), Default::default())?;
    /// let trees = db.default_keyspace();
    /// trees.put(b"elm", b"300 years")?;
    /// trees.put(b"oak", b"600 years")?;
    /// let mut batch = db.indexed_batch();
    /// batch.delete_range(trees, ..&b"f"[..])?;
    /// batch.put(trees, b"yew", b"2000 years")?;
    /// assert!(batch.get(trees, b"elm")?.is_none() && trees.get(b"elm")?.is_some());
    /// let keys: Result<Vec<_>, _> =
    ///     batch.range(trees, ..)?.map(|entry| entry.map(|(key, _)| key)).collect();
    /// assert_eq!(keys?, [b"oak", b"yew"]);
    /// batch.write(&WriteOptions::sync())?;
    /// assert!(trees.get(b"elm")?.is_none());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn indexed_batch(&self) -> IndexedBatch {
        let handle = Arc::clone(&self.default_keyspace().handle);
        IndexedBatch { handle, overlay: Overlay::default() }
    }
}

impl IndexedBatch {
    /// Returns the value that `key` would have if the batch were written now.
    ///
    /// # Errors
    /// [`Error::InvalidOption`] if `keyspace` belongs to another database. Otherwise the same as
    /// [`Keyspace::get_with`].
    pub fn get(&self, keyspace: &Keyspace, key: &[u8]) -> Result<Option<PinnedSlice>> {
        keyspace.check_owner(&self.handle, "batch")?;
        let is_shadowed = self.overlay.shadows(keyspace.id(), key);
        let db_value = if is_shadowed { None } else { keyspace.get(key)? };
        self.overlay.value(keyspace, key, db_value)
    }

    /// Returns an iterator over the entries that `range` would contain if the batch were written
    /// now. The iterator reads the database at one point in time.
    ///
    /// # Errors
    /// [`Error::InvalidOption`] if `keyspace` belongs to another database. Otherwise the same as
    /// [`Keyspace::range`].
    ///
    /// # Cost
    /// A range scan, plus a lookup in the batch for each entry. Entries that a range delete in the
    /// batch covers are skipped one at a time.
    pub fn range(&self, keyspace: &Keyspace, range: impl KeyRange) -> Result<OverlayRange<'_>> {
        keyspace.check_owner(&self.handle, "batch")?;
        self.overlay.range(keyspace, &range, ReadOptions::default())
    }

    /// Sets `key` to `value` in the batch.
    ///
    /// # Errors
    /// - [`Error::KeyTooLarge`] or [`Error::ValueTooLarge`] if a size limit is violated.
    /// - [`Error::InvalidOption`] if `keyspace` belongs to another database.
    ///
    /// On error, the batch is unchanged.
    pub fn put(&mut self, keyspace: &Keyspace, key: &[u8], value: &[u8]) -> Result<()> {
        keyspace.check_owner(&self.handle, "batch")?;
        self.overlay.put(keyspace, key, value)
    }

    /// Deletes `key` in the batch. It is not an error if the key does not exist.
    ///
    /// # Errors
    /// Same as [`put`](IndexedBatch::put).
    pub fn delete(&mut self, keyspace: &Keyspace, key: &[u8]) -> Result<()> {
        keyspace.check_owner(&self.handle, "batch")?;
        self.overlay.delete(keyspace, key)
    }

    /// Merges `operand` into the value of `key` in the batch. See [`Keyspace::merge_with`].
    ///
    /// # Errors
    /// [`Error::InvalidOption`] if the keyspace has no merge operator. Otherwise the same as
    /// [`put`](IndexedBatch::put).
    pub fn merge(&mut self, keyspace: &Keyspace, key: &[u8], operand: &[u8]) -> Result<()> {
        keyspace.check_owner(&self.handle, "batch")?;
        self.overlay.merge(keyspace, key, operand)
    }

    /// Deletes all keys in `range`, including keys written earlier in this batch.
    ///
    /// # Errors
    /// [`Error::InvalidOption`] if the start of the range is greater than its end. Otherwise the
    /// same as [`put`](IndexedBatch::put).
    pub fn delete_range(&mut self, keyspace: &Keyspace, range: impl KeyRange) -> Result<()> {
        keyspace.check_owner(&self.handle, "batch")?;
        self.overlay.delete_range(keyspace, &range)
    }

    /// Returns the number of distinct keys and deleted ranges in the batch.
    pub fn len(&self) -> usize {
        self.overlay.len()
    }

    /// Returns `true` if the batch contains no writes.
    pub fn is_empty(&self) -> bool {
        self.overlay.is_empty()
    }

    /// Discards all writes in the batch.
    pub fn clear(&mut self) {
        self.overlay = Overlay::default();
    }

    /// Applies the batch atomically, like [`Db::write`]. The batch is not cleared, so writing it
    /// again applies its merge operands again.
    ///
    /// # Errors
    /// [`Error::BatchTooLarge`] if the encoded batch exceeds the size limit, in which case nothing
    /// is written. Otherwise the same as [`Keyspace::put_with`].
    pub fn write(&self, options: &WriteOptions) -> Result<()> {
        let db = &self.handle.inner;
        let operations = self.overlay.operations()?;
        let durability = options.durability.unwrap_or(db.options.durability);
        db.timed(TimedOperation::Write, || {
            db.write_batch(&operations, WriteClass::Ordinary, durability)
        })
    }

    /// Like [`write`](IndexedBatch::write), but returns a future. The call copies the batch. See
    /// [`Db::write_async`].
    pub fn write_async(&self, options: &WriteOptions) -> WriteFuture {
        let db = &self.handle.inner;
        let durability = options.durability.unwrap_or(db.options.durability);
        match self.overlay.operations() {
            Ok(operations) => {
                let progress = db.write_batch_async(operations, WriteClass::Ordinary, durability);
                WriteFuture::new(&self.handle, progress)
            }
            Err(error) => WriteFuture::done(&self.handle, Err(error)),
        }
    }
}

impl fmt::Debug for IndexedBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "IndexedBatch({} writes)", self.len())
    }
}
