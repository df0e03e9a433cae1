//! The asynchronous write methods of [`Keyspace`] and [`Db`].

use crate::base::key::Kind;
use crate::base::key_range::{KeyRange, range_delete_bounds};
use crate::db::api::database::Db;
use crate::db::api::keyspace::Keyspace;
use crate::db::api::write_batch::WriteBatch;
use crate::db::api::write_future::WriteFuture;
use crate::db::write::WriteOptions;

impl Keyspace {
    /// Like [`Keyspace::put_with`], but returns a future instead of blocking the calling thread.
    /// [`WriteFuture`] describes ordering, cancellation and memory use.
    ///
    /// # Errors
    /// The future returns the errors of [`Keyspace::put_with`].
    ///
    /// # Cost
    /// The call copies `key` and `value`. Another thread then commits a logged write, which takes
    /// several times as long as a blocking put. Both threads poll briefly before they sleep.
    /// Pending `Sync` writes share one disk write. For throughput, use batches or keep several
    /// writes pending.
    ///
    /// # Examples
    ///
    /// ```
    /// use treering_lsm::{Db, WriteOptions};
    /// # let directory = tempfile::tempdir()?;
    /// # let db = Db::open(directory.path(), Default::default())?;
    /// # tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
    /// let trees = db.default_keyspace();
    /// trees.put_async(b"oak", b"600 years", &WriteOptions::sync()).await?;
    ///
    /// // Start several writes before awaiting them, so that they share syncs.
    /// let names = [b"ash", b"elm", b"yew"];
    /// for write in names.map(|name| trees.put_async(name, b"young", &WriteOptions::sync())) {
    ///     write.await?;
    /// }
    /// assert!(db.get_async(b"yew").await?.is_some());
    /// # Ok::<(), treering_lsm::Error>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn put_async(&self, key: &[u8], value: &[u8], options: &WriteOptions) -> WriteFuture {
        self.write_one_async(Kind::Put, key, value, options)
    }

    /// Like [`Keyspace::delete_with`], but returns a future. See [`Keyspace::put_async`].
    pub fn delete_async(&self, key: &[u8], options: &WriteOptions) -> WriteFuture {
        self.write_one_async(Kind::Delete, key, &[], options)
    }

    /// Like [`Keyspace::merge_with`], but returns a future. See [`Keyspace::put_async`].
    pub fn merge_async(&self, key: &[u8], operand: &[u8], options: &WriteOptions) -> WriteFuture {
        self.write_one_async(Kind::Merge, key, operand, options)
    }

    /// Like [`Keyspace::delete_range_with`], but returns a future. See [`Keyspace::put_async`].
    pub fn delete_range_async(&self, range: impl KeyRange, options: &WriteOptions) -> WriteFuture {
        match range_delete_bounds(&range) {
            Ok(Some((start, end))) => {
                self.write_one_async(Kind::DeleteRange, &start, &end, options)
            }
            Ok(None) => WriteFuture::done(&self.handle, self.handle.inner.check_modifiable()),
            Err(error) => WriteFuture::done(&self.handle, Err(error)),
        }
    }

    fn write_one_async(
        &self,
        kind: Kind,
        key: &[u8],
        value: &[u8],
        options: &WriteOptions,
    ) -> WriteFuture {
        let db = &self.handle.inner;
        match db.write_one_async(kind, self.id, key, value, self.durability(options)) {
            Ok(progress) => WriteFuture::new(&self.handle, progress),
            Err(error) => WriteFuture::done(&self.handle, Err(error)),
        }
    }
}

impl Db {
    /// Like [`Db::write`], but returns a future instead of blocking the calling thread. It takes
    /// the batch by value, so that a large one is not copied. [`WriteFuture`] describes ordering,
    /// cancellation and memory use.
    ///
    /// # Errors
    /// The future returns the errors of [`Db::write`].
    ///
    /// # Examples
    ///
    /// ```
    /// use treering_lsm::{Db, WriteBatch, WriteOptions};
    /// # let directory = tempfile::tempdir()?;
    /// # let db = Db::open(directory.path(), Default::default())?;
    /// # tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
    /// let mut batch = WriteBatch::new();
    /// batch.delete(db.default_keyspace(), b"sapling/17")?;
    /// batch.put(db.default_keyspace(), b"tree/17", b"oak")?;
    /// db.write_async(batch, &WriteOptions::sync()).await?;
    /// assert!(db.get_async(b"tree/17").await?.is_some());
    /// # Ok::<(), treering_lsm::Error>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn write_async(&self, batch: WriteBatch, options: &WriteOptions) -> WriteFuture {
        let db = self.inner();
        if let Err(error) = batch.check_owner(db) {
            return WriteFuture::done(&self.default.handle, Err(error));
        }
        let (class, durability) = (batch.class(), self.default.durability(options));
        let progress = db.write_batch_async(batch.operations, class, durability);
        WriteFuture::new(&self.default.handle, progress)
    }

    /// Like [`Db::sync_wal`], but returns a future instead of blocking the calling thread.
    ///
    /// The sync covers every write that was acknowledged before this call. It does not wait for
    /// asynchronous writes whose futures are still pending.
    ///
    /// # Errors
    /// The future returns the errors of [`Db::sync_wal`].
    ///
    /// # Examples
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// # tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
    /// for name in [b"ash", b"elm", b"yew"] {
    ///     db.put_async(name, b"young", &Default::default()).await?;
    /// }
    /// db.sync_wal_async().await?;
    /// assert_eq!(db.stats().wal_syncs, 1);
    /// # Ok::<(), treering_lsm::Error>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn sync_wal_async(&self) -> WriteFuture {
        WriteFuture::new(&self.default.handle, self.inner().sync_wal_async())
    }
}
