//! The methods of [`Db`] that forward to its default keyspace.

use crate::base::error::Result;
use crate::base::key_range::KeyRange;
use crate::base::slice::PinnedSlice;
use crate::db::api::async_range::AsyncRange;
use crate::db::api::database::Db;
#[cfg(doc)]
use crate::db::api::keyspace::Keyspace;
use crate::db::api::range::Range;
use crate::db::api::write_future::WriteFuture;
use crate::db::async_read::GetFuture;
use crate::db::read::ReadOptions;
use crate::db::write::WriteOptions;

impl Db {
    /// Sets `key` to `value` in the default keyspace. See [`Keyspace::put`].
    #[inline]
    pub fn put(&self, key: &[u8], value: &[u8]) -> Result<()> {
        self.default.put(key, value)
    }

    /// Like [`Db::put`], with the durability mode in `options`. See [`Keyspace::put_with`].
    #[inline]
    pub fn put_with(&self, key: &[u8], value: &[u8], options: &WriteOptions) -> Result<()> {
        self.default.put_with(key, value, options)
    }

    /// Deletes `key` from the default keyspace. See [`Keyspace::delete`].
    #[inline]
    pub fn delete(&self, key: &[u8]) -> Result<()> {
        self.default.delete(key)
    }

    /// Like [`Db::delete`], with the durability mode in `options`. See [`Keyspace::delete_with`].
    #[inline]
    pub fn delete_with(&self, key: &[u8], options: &WriteOptions) -> Result<()> {
        self.default.delete_with(key, options)
    }

    /// Merges `operand` into the value of `key` in the default keyspace. See [`Keyspace::merge`].
    pub fn merge(&self, key: &[u8], operand: &[u8]) -> Result<()> {
        self.default.merge(key, operand)
    }

    /// Like [`Db::merge`], with the durability mode in `options`. See [`Keyspace::merge_with`].
    pub fn merge_with(&self, key: &[u8], operand: &[u8], options: &WriteOptions) -> Result<()> {
        self.default.merge_with(key, operand, options)
    }

    /// Deletes all keys in `range` from the default keyspace. See [`Keyspace::delete_range`].
    pub fn delete_range(&self, range: impl KeyRange) -> Result<()> {
        self.default.delete_range(range)
    }

    /// Like [`Db::delete_range`], with the durability mode in `options`. See
    /// [`Keyspace::delete_range_with`].
    pub fn delete_range_with(&self, range: impl KeyRange, options: &WriteOptions) -> Result<()> {
        self.default.delete_range_with(range, options)
    }

    /// Like [`Db::put_with`], but returns a future. See [`Keyspace::put_async`].
    pub fn put_async(&self, key: &[u8], value: &[u8], options: &WriteOptions) -> WriteFuture {
        self.default.put_async(key, value, options)
    }

    /// Like [`Db::delete_with`], but returns a future. See [`Keyspace::delete_async`].
    pub fn delete_async(&self, key: &[u8], options: &WriteOptions) -> WriteFuture {
        self.default.delete_async(key, options)
    }

    /// Like [`Db::merge_with`], but returns a future. See [`Keyspace::merge_async`].
    pub fn merge_async(&self, key: &[u8], operand: &[u8], options: &WriteOptions) -> WriteFuture {
        self.default.merge_async(key, operand, options)
    }

    /// Like [`Db::delete_range_with`], but returns a future. See [`Keyspace::delete_range_async`].
    pub fn delete_range_async(&self, range: impl KeyRange, options: &WriteOptions) -> WriteFuture {
        self.default.delete_range_async(range, options)
    }

    /// Returns the value of `key` in the default keyspace, or `None` if the key does not exist. See
    /// [`Keyspace::get`].
    #[inline]
    pub fn get(&self, key: &[u8]) -> Result<Option<PinnedSlice>> {
        self.default.get(key)
    }

    /// Like [`Db::get`], with a snapshot or other read options. See [`Keyspace::get_with`].
    #[inline]
    pub fn get_with(&self, key: &[u8], options: &ReadOptions) -> Result<Option<PinnedSlice>> {
        self.default.get_with(key, options)
    }

    /// Starts an asynchronous read of `key` in the default keyspace, with the default read options.
    /// See [`Keyspace::get_async`].
    pub fn get_async(&self, key: &[u8]) -> GetFuture {
        self.default.get_async(key, &ReadOptions::default())
    }

    /// Returns true if `key` exists in the default keyspace. See [`Keyspace::contains_key`].
    pub fn contains_key(&self, key: &[u8]) -> Result<bool> {
        self.default.contains_key(key)
    }

    /// Returns the entry with the smallest key in the default keyspace. See [`Keyspace::first`].
    pub fn first(&self) -> Result<Option<(Vec<u8>, PinnedSlice)>> {
        self.default.first()
    }

    /// Returns the entry with the largest key in the default keyspace. See [`Keyspace::last`].
    pub fn last(&self) -> Result<Option<(Vec<u8>, PinnedSlice)>> {
        self.default.last()
    }

    /// Returns an iterator over the entries of the default keyspace in `range`, with the default
    /// read options. See [`Keyspace::range`].
    pub fn range(&self, range: impl KeyRange) -> Result<Range> {
        self.default.range(range, &ReadOptions::default())
    }

    /// Returns an iterator over the entries of the default keyspace whose keys start with `prefix`,
    /// with the default read options. See [`Keyspace::prefix`].
    pub fn prefix(&self, prefix: &[u8]) -> Result<Range> {
        self.default.prefix(prefix, &ReadOptions::default())
    }

    /// Like [`Db::range`], but asynchronous. See [`Keyspace::range_async`].
    pub fn range_async(&self, range: impl KeyRange) -> Result<AsyncRange> {
        self.default.range_async(range, &ReadOptions::default())
    }

    /// Like [`Db::prefix`], but asynchronous. See [`Keyspace::prefix_async`].
    pub fn prefix_async(&self, prefix: &[u8]) -> Result<AsyncRange> {
        self.default.prefix_async(prefix, &ReadOptions::default())
    }
}
