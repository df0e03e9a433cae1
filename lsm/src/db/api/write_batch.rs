//! [`WriteBatch`], a list of writes that are committed atomically.

#[cfg(doc)]
use crate::base::error::Error;
use crate::base::error::Result;
use crate::base::key::KeyspaceId;
use crate::base::key_range::{KeyRange, range_delete_bounds};
use crate::db::api::keyspace::{Keyspace, wrong_database_error};
use crate::db::state::DbInner;
use crate::db::write::WriteClass;
use crate::format::batch::BatchBuilder;
use std::sync::Arc;

/// A list of writes to one or more keyspaces, applied atomically by
/// [`Db::write`](crate::Db::write).
///
/// Operations take effect in the order in which they were added, so the last put or delete of a key
/// wins. All keyspaces must belong to the same open database. See [`limits`](crate::limits) for the
/// maximum sizes. Use [`WriteBatch::clear`] to reuse a batch's allocation.
#[derive(Clone, Debug, Default)]
pub struct WriteBatch {
    pub(crate) operations: BatchBuilder,
    /// Identifies the database that the keyspaces belong to. Set by the first operation.
    owner: Option<Arc<()>>,
    /// The last keyspace that was found to have a merge operator.
    mergeable: Option<KeyspaceId>,
    uses_reserve: bool,
}

impl WriteBatch {
    /// Creates an empty batch.
    pub fn new() -> WriteBatch {
        WriteBatch::default()
    }

    /// Creates an empty batch that can grow to an [encoded size](WriteBatch::bytes) of `bytes`
    /// without reallocating.
    pub fn with_capacity(bytes: usize) -> WriteBatch {
        WriteBatch { operations: BatchBuilder::with_capacity(bytes), ..WriteBatch::default() }
    }

    /// Adds an operation that sets `key` to `value`.
    ///
    /// # Errors
    /// - [`Error::KeyTooLarge`], [`Error::ValueTooLarge`] or [`Error::BatchTooLarge`] if a size
    ///   limit is violated.
    /// - [`Error::InvalidOption`] if the batch already uses a keyspace of another database.
    ///
    /// On error, the operation is not added.
    #[inline(always)]
    pub fn put(&mut self, keyspace: &Keyspace, key: &[u8], value: &[u8]) -> Result<()> {
        self.bind_owner(keyspace)?;
        self.operations.push_put(keyspace.id(), key, value)
    }

    /// Adds an operation that deletes `key`.
    ///
    /// # Errors
    /// Same as [`WriteBatch::put`].
    pub fn delete(&mut self, keyspace: &Keyspace, key: &[u8]) -> Result<()> {
        self.bind_owner(keyspace)?;
        self.operations.push_delete(keyspace.id(), key)
    }

    /// Adds an operation that merges `operand` into the value of `key`. See
    /// [`Keyspace::merge_with`].
    ///
    /// # Errors
    /// [`Error::InvalidOption`] if the keyspace has no merge operator. Otherwise the same as
    /// [`WriteBatch::put`].
    #[inline(always)]
    pub fn merge(&mut self, keyspace: &Keyspace, key: &[u8], operand: &[u8]) -> Result<()> {
        self.bind_owner(keyspace)?;
        if self.mergeable != Some(keyspace.id()) {
            keyspace.handle.inner.check_mergeable(keyspace.id())?;
            self.mergeable = Some(keyspace.id());
        }
        self.operations.push_merge(keyspace.id(), key, operand)
    }

    /// Adds an operation that deletes all keys in `range`, including keys written earlier in this
    /// batch. An empty range adds nothing.
    ///
    /// # Errors
    /// [`Error::InvalidOption`] if the start of the range is greater than its end. Otherwise the
    /// same as [`WriteBatch::put`].
    pub fn delete_range(&mut self, keyspace: &Keyspace, range: impl KeyRange) -> Result<()> {
        self.bind_owner(keyspace)?;
        match range_delete_bounds(&range)? {
            Some((start, end)) => self.operations.push_delete_range(keyspace.id(), &start, &end),
            None => Ok(()),
        }
    }

    /// Allows the batch to use the disk space reserve, so that it is accepted while other writes
    /// fail with [`Error::NoSpace`]. Use it for the few small writes that an application needs in
    /// order to free space, such as its own metadata.
    ///
    /// Marked batches share 1/8 of the reserve, and each needs room for 3 times its size. A batch
    /// that does not fit fails with [`Error::NoSpace`]. A batch that only deletes needs no mark.
    /// A marked batch of a few KiB that has mostly range deletes may also use their space.
    ///
    /// # Examples
    ///
    /// ```
    /// use treering_lsm::{Db, WriteBatch, WriteOptions};
    /// # let directory = tempfile::tempdir()?;
    /// # let db = Db::open(directory.path(), Default::default())?;
    /// let mut batch = WriteBatch::new();
    /// batch.put(db.default_keyspace(), b"purge-from", b"2026-01")?;
    /// batch.allow_reserve();
    /// db.write(&batch, &WriteOptions::sync())?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn allow_reserve(&mut self) {
        self.uses_reserve = true;
    }

    pub(crate) fn class(&self) -> WriteClass {
        if self.uses_reserve { WriteClass::Marked } else { WriteClass::Ordinary }
    }

    /// Returns the number of operations in the batch.
    pub fn len(&self) -> usize {
        self.operations.len() as usize
    }

    /// Returns `true` if the batch contains no operations.
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    /// Returns the encoded size of the batch in bytes.
    pub fn bytes(&self) -> usize {
        self.operations.bytes().len()
    }

    /// Removes all operations and the mark of [`WriteBatch::allow_reserve`], but keeps the
    /// allocated memory. The batch can then be used with any database.
    pub fn clear(&mut self) {
        self.operations.clear();
        (self.owner, self.mergeable, self.uses_reserve) = (None, None, false);
    }

    /// Binds the batch to the database of `keyspace`, or fails if it is bound to another. Keyspace
    /// ids are only meaningful within one database.
    #[inline]
    fn bind_owner(&mut self, keyspace: &Keyspace) -> Result<()> {
        let identity = &keyspace.handle.inner.identity;
        match &self.owner {
            Some(owner) if Arc::ptr_eq(owner, identity) => Ok(()),
            Some(_) => Err(wrong_database_error("batch")),
            None => {
                self.owner = Some(Arc::clone(identity));
                Ok(())
            }
        }
    }

    pub(crate) fn check_owner(&self, db: &DbInner) -> Result<()> {
        match &self.owner {
            Some(owner) if !Arc::ptr_eq(owner, &db.identity) => Err(wrong_database_error("batch")),
            _ => Ok(()),
        }
    }
}
