//! The reads of [`Transaction`] and [`IndexedBatch`] that are built on their `get` and `range`.

use crate::base::error::Result;
use crate::base::slice::PinnedSlice;
use crate::db::api::{Keyspace, prefix_range};
use crate::db::transaction::indexed_batch::IndexedBatch;
use crate::db::transaction::optimistic::Transaction;
use crate::db::transaction::overlay::OverlayRange;

impl Transaction {
    /// Returns true if `key` exists. It costs and conflicts like [`get`](Transaction::get).
    ///
    /// # Errors
    /// Same as [`get`](Transaction::get).
    pub fn contains_key(&mut self, keyspace: &Keyspace, key: &[u8]) -> Result<bool> {
        Ok(self.get(keyspace, key)?.is_some())
    }

    /// Returns the entry with the smallest key, or `None` if the keyspace is empty. For conflict
    /// detection, this is a [`range`](Transaction::range) over the whole keyspace.
    ///
    /// # Errors
    /// Same as [`range`](Transaction::range), and the errors of [`Keyspace::get_with`].
    pub fn first(&mut self, keyspace: &Keyspace) -> Result<Option<(Vec<u8>, PinnedSlice)>> {
        self.range(keyspace, ..)?.next().transpose()
    }

    /// Like [`first`](Transaction::first), but returns the entry with the largest key.
    ///
    /// # Errors
    /// Same as [`first`](Transaction::first).
    pub fn last(&mut self, keyspace: &Keyspace) -> Result<Option<(Vec<u8>, PinnedSlice)>> {
        self.range(keyspace, ..)?.next_back().transpose()
    }

    /// Like [`range`](Transaction::range), for the keys that start with `prefix`.
    ///
    /// # Errors
    /// Same as [`range`](Transaction::range).
    pub fn prefix(&mut self, keyspace: &Keyspace, prefix: &[u8]) -> Result<OverlayRange<'_>> {
        self.range(keyspace, prefix_range(prefix))
    }
}

impl IndexedBatch {
    /// Returns true if `key` would exist if the batch were written now.
    ///
    /// # Errors
    /// Same as [`get`](IndexedBatch::get).
    pub fn contains_key(&self, keyspace: &Keyspace, key: &[u8]) -> Result<bool> {
        Ok(self.get(keyspace, key)?.is_some())
    }

    /// Returns the entry that would have the smallest key if the batch were written now.
    ///
    /// # Errors
    /// Same as [`range`](IndexedBatch::range), and the errors of [`Keyspace::get_with`].
    pub fn first(&self, keyspace: &Keyspace) -> Result<Option<(Vec<u8>, PinnedSlice)>> {
        self.range(keyspace, ..)?.next().transpose()
    }

    /// Like [`first`](IndexedBatch::first), but returns the entry with the largest key.
    ///
    /// # Errors
    /// Same as [`first`](IndexedBatch::first).
    pub fn last(&self, keyspace: &Keyspace) -> Result<Option<(Vec<u8>, PinnedSlice)>> {
        self.range(keyspace, ..)?.next_back().transpose()
    }

    /// Like [`range`](IndexedBatch::range), for the keys that start with `prefix`.
    ///
    /// # Errors
    /// Same as [`range`](IndexedBatch::range).
    pub fn prefix(&self, keyspace: &Keyspace, prefix: &[u8]) -> Result<OverlayRange<'_>> {
        self.range(keyspace, prefix_range(prefix))
    }
}
