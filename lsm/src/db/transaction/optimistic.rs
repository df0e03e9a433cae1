//! Optimistic transactions, which read from a snapshot, buffer their writes in memory, and check
//! for conflicts at commit.
//!
//! The check is backward validation (Kung and Robinson, "On optimistic methods for concurrency
//! control", 1981). While holding the commit lock, a transaction checks whether any key that it
//! depends on was modified after its snapshot. The first committer wins. A running transaction
//! holds no locks, so transactions never wait for each other and cannot deadlock.
//!
//! Guarantees:
//! 1. Reads see the transaction's own writes on top of its snapshot.
//! 2. A commit applies all writes as one batch. If it returns [`Error::Conflict`] or another error,
//!    it applies none, with two exceptions: the batch may have been applied if a `Sync` commit
//!    finds the disk full, or if the disk fails.
//! 3. Under `Isolation::Snapshot`, a commit succeeds only if no key that the transaction wrote,
//!    merged, range-deleted or read with `get_for_update` was modified after the snapshot.
//! 4. Under `Isolation::Serializable`, the same applies to every key and range that it read, which
//!    also prevents phantoms. Committed transactions that write are serializable in commit order.
//! 5. Writes outside transactions also cause conflicts.
//!
//! Pessimistic locking and savepoints are not supported.

#[cfg(doc)]
use crate::base::error::Error;
use crate::base::error::Result;
use crate::base::key::KeyspaceId;
use crate::base::key_range::{KeyRange, half_open_bounds};
use crate::base::slice::PinnedSlice;
use crate::db::api::{Db, Keyspace, WriteFuture};
use crate::db::open::DbHandle;
use crate::db::read::ReadOptions;
use crate::db::snapshot::Snapshot;
use crate::db::transaction::commit::{Bounds, Commit};
use crate::db::transaction::empty_prefix::EmptyPrefix;
use crate::db::transaction::overlay::{Overlay, OverlayRange};
use crate::db::write::WriteOptions;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

/// The isolation level of a [`Transaction`], which determines the conflicts that fail its commit.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Isolation {
    /// Snapshot isolation. The commit fails if a key that the transaction writes was modified after
    /// the transaction began, which prevents lost updates.
    ///
    /// Write skew is possible: two transactions can both commit although each writes a key that the
    /// other read. Use [`Transaction::get_for_update`] to protect individual reads.
    #[default]
    Snapshot,
    /// Serializable isolation. The commit also fails if any key or range that the transaction read
    /// was modified, including keys that did not exist when they were read.
    Serializable,
}

/// An optimistic transaction over any number of keyspaces. Returned by [`Db::transaction`].
///
/// Reads see a snapshot taken at the start, plus the transaction's own writes. Writes are buffered
/// in memory until [`commit`](Transaction::commit) checks for conflicts and applies them
/// atomically. Any other commit can cause a conflict, including a plain write. No locks are held
/// before the commit, so transactions cannot deadlock.
///
/// Keep transactions short: they hold a [`Snapshot`], and conflicts become more likely over time.
/// Dropping a transaction rolls it back. A transaction is used by one thread at a time.
pub struct Transaction {
    handle: Arc<DbHandle>,
    isolation: Isolation,
    snapshot: Snapshot,
    writes: Overlay,
    /// For each keyspace that was scanned after a write, where the last scan found no keys.
    empty_prefixes: BTreeMap<KeyspaceId, EmptyPrefix>,
    /// Keys read with `get_for_update`. They are validated even if the transaction writes nothing.
    keys_for_update: BTreeSet<(KeyspaceId, Vec<u8>)>,
    /// Keys read with `get` under serializable isolation. They are validated if the transaction
    /// writes.
    keys_read: BTreeSet<(KeyspaceId, Vec<u8>)>,
    /// Ranges read under serializable isolation, validated like `keys_read`.
    ranges_read: BTreeSet<(KeyspaceId, Bounds)>,
}

impl Db {
    /// Begins an optimistic [`Transaction`] with the given isolation level. This costs as much as
    /// taking a snapshot.
    ///
    /// # Examples
    ///
    /// ```
    /// use treering_lsm::{Db, Error, Isolation, WriteOptions};
    /// # let directory = tempfile::tempdir()?;
    /// # let db = Db::open(directory.path(), Default::default())?;
    /// let accounts = db.default_keyspace();
    /// accounts.put(b"ann", &[10])?;
    /// accounts.put(b"bob", &[0])?;
    /// loop {
    ///     let mut transfer = db.transaction(Isolation::Serializable);
    ///     let ann = transfer.get(accounts, b"ann")?.map_or(0, |value| value[0]);
    ///     let bob = transfer.get(accounts, b"bob")?.map_or(0, |value| value[0]);
    ///     transfer.put(accounts, b"ann", &[ann - 3])?;
    ///     transfer.put(accounts, b"bob", &[bob + 3])?;
    ///     match transfer.commit(&WriteOptions::sync()) {
    ///         Err(Error::Conflict { .. }) => continue, // Another writer won. Retry.
    ///         other => break other?,
    ///     }
    /// }
    /// assert_eq!(accounts.get(b"bob")?.as_deref(), Some(&[3][..]));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn transaction(&self, isolation: Isolation) -> Transaction {
        Transaction {
            handle: Arc::clone(&self.default_keyspace().handle),
            isolation,
            snapshot: self.snapshot(),
            writes: Overlay::default(),
            empty_prefixes: BTreeMap::new(),
            keys_for_update: BTreeSet::new(),
            keys_read: BTreeSet::new(),
            ranges_read: BTreeSet::new(),
        }
    }
}

impl Transaction {
    /// Returns the snapshot that the transaction reads from. The snapshot does not include the
    /// transaction's own writes.
    pub fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Returns the value of `key`, as seen through the transaction's own writes and its snapshot.
    ///
    /// Under [`Isolation::Serializable`], a concurrent modification of `key` is a conflict.
    ///
    /// # Errors
    /// [`Error::InvalidOption`] if `keyspace` belongs to another database. Otherwise the same as
    /// [`Keyspace::get_with`].
    pub fn get(&mut self, keyspace: &Keyspace, key: &[u8]) -> Result<Option<PinnedSlice>> {
        keyspace.check_owner(&self.handle, "transaction")?;
        if self.writes.shadows(keyspace.id(), key) {
            return self.writes.value(keyspace, key, None);
        }
        // Read first, so that a failed read does not add the key to the read set.
        let db_value = keyspace.get_with(key, &self.read_options())?;
        if self.isolation == Isolation::Serializable {
            self.keys_read.insert((keyspace.id(), key.to_vec()));
        }
        self.writes.value(keyspace, key, db_value)
    }

    /// Like [`get`](Transaction::get), but a concurrent modification of `key` is a conflict at
    /// every isolation level, even if this transaction writes nothing. The key is not locked.
    ///
    /// # Errors
    /// Same as [`get`](Transaction::get).
    pub fn get_for_update(
        &mut self,
        keyspace: &Keyspace,
        key: &[u8],
    ) -> Result<Option<PinnedSlice>> {
        keyspace.check_owner(&self.handle, "transaction")?;
        if self.writes.shadows(keyspace.id(), key) {
            return self.writes.value(keyspace, key, None);
        }
        let db_value = keyspace.get_with(key, &self.read_options())?;
        self.keys_for_update.insert((keyspace.id(), key.to_vec()));
        self.writes.value(keyspace, key, db_value)
    }

    /// Returns an iterator over the entries in `range`, as seen through the transaction's own
    /// writes and its snapshot.
    ///
    /// Under [`Isolation::Serializable`], a concurrent modification anywhere in `range` is a
    /// conflict, even in a part that the iterator never reached.
    ///
    /// # Errors
    /// [`Error::InvalidOption`] if `keyspace` belongs to another database. Otherwise the same as
    /// [`Keyspace::range`].
    pub fn range(&mut self, keyspace: &Keyspace, range: impl KeyRange) -> Result<OverlayRange<'_>> {
        keyspace.check_owner(&self.handle, "transaction")?;
        let (mut options, bounds) = (self.read_options(), half_open_bounds(&range));
        let mut empty_prefix =
            (!self.is_empty()).then(|| self.empty_prefixes.entry(keyspace.id()).or_default());
        let lower = bounds.0.as_deref().unwrap_or_default();
        options.lower_bound = empty_prefix.as_mut().and_then(|prefix| prefix.begin_scan(lower));
        let entries = self.writes.range(keyspace, &range, options)?;
        if self.isolation == Isolation::Serializable {
            self.ranges_read.insert((keyspace.id(), bounds));
        }
        Ok(entries.reporting_to(empty_prefix))
    }

    /// Sets `key` to `value` when the transaction commits.
    ///
    /// # Errors
    /// - [`Error::KeyTooLarge`] or [`Error::ValueTooLarge`] if a size limit is violated.
    /// - [`Error::InvalidOption`] if `keyspace` belongs to another database.
    ///
    /// On error, the transaction is unchanged.
    pub fn put(&mut self, keyspace: &Keyspace, key: &[u8], value: &[u8]) -> Result<()> {
        keyspace.check_owner(&self.handle, "transaction")?;
        self.exclude_from_empty_prefix(keyspace, key);
        self.writes.put(keyspace, key, value)
    }

    /// Deletes `key` when the transaction commits. It is not an error if the key does not exist.
    ///
    /// # Errors
    /// Same as [`put`](Transaction::put).
    pub fn delete(&mut self, keyspace: &Keyspace, key: &[u8]) -> Result<()> {
        keyspace.check_owner(&self.handle, "transaction")?;
        self.writes.delete(keyspace, key)
    }

    /// Merges `operand` into the value of `key` when the transaction commits. See
    /// [`Keyspace::merge_with`].
    ///
    /// A merge counts as a write, so a concurrent modification of `key` is a conflict.
    ///
    /// # Errors
    /// [`Error::InvalidOption`] if the keyspace has no merge operator. Otherwise the same as
    /// [`put`](Transaction::put).
    pub fn merge(&mut self, keyspace: &Keyspace, key: &[u8], operand: &[u8]) -> Result<()> {
        keyspace.check_owner(&self.handle, "transaction")?;
        self.exclude_from_empty_prefix(keyspace, key);
        self.writes.merge(keyspace, key, operand)
    }

    /// Deletes all keys in `range` when the transaction commits, including keys written earlier in
    /// this transaction.
    ///
    /// This counts as a write to the whole range, so a concurrent modification or insertion of any
    /// key in it is a conflict.
    ///
    /// # Errors
    /// [`Error::InvalidOption`] if the start of the range is greater than its end. Otherwise the
    /// same as [`put`](Transaction::put).
    pub fn delete_range(&mut self, keyspace: &Keyspace, range: impl KeyRange) -> Result<()> {
        keyspace.check_owner(&self.handle, "transaction")?;
        self.writes.delete_range(keyspace, &range)
    }

    /// Returns the number of distinct keys and deleted ranges that a commit would write.
    pub fn len(&self) -> usize {
        self.writes.len()
    }

    /// Returns `true` if the transaction has no writes.
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Checks for conflicts and, if there are none, applies all writes atomically with the
    /// durability mode in `options`. [`Isolation`] defines what counts as a conflict.
    ///
    /// A transaction without writes has read a consistent snapshot, so only the keys that it read
    /// with [`get_for_update`](Transaction::get_for_update) are checked.
    ///
    /// # Errors
    /// - [`Error::Conflict`] if a conflicting write was committed first. Nothing is written. Retry
    ///   with a new transaction.
    /// - [`Error::BatchTooLarge`] if the writes exceed the batch size limit. Nothing is written.
    /// - The errors of [`Keyspace::put_with`].
    ///
    /// # Cost
    /// A batch write, plus a memtable lookup for each checked key. A checked range is compared with
    /// the writes since the snapshot. After more than 1,024 of them, it is scanned entry by entry
    /// instead. The checks hold the commit lock and block other writers, so keep transactions
    /// short. Tables are read only if they contain entries newer than the transaction's snapshot.
    pub fn commit(self, options: &WriteOptions) -> Result<()> {
        let (handle, commit) = self.into_commit();
        commit.run(&handle.inner, options.durability.unwrap_or(handle.inner.options.durability))
    }

    /// Like [`commit`](Transaction::commit), but returns a future instead of blocking the calling
    /// thread. [`WriteFuture`] describes ordering and cancellation.
    ///
    /// The transaction's own reads block. [`Keyspace::get_async`] can read from its
    /// [`snapshot`](Transaction::snapshot), but such a key is checked only if it is also written.
    ///
    /// # Errors
    /// The future returns the errors of [`commit`](Transaction::commit).
    ///
    /// # Examples
    ///
    /// ```
    /// use treering_lsm::{Db, Isolation, ReadOptions, WriteOptions};
    /// # let directory = tempfile::tempdir()?;
    /// # let db = Db::open(directory.path(), Default::default())?;
    /// # tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
    /// let counters = db.default_keyspace();
    /// let mut increment = db.transaction(Isolation::Snapshot);
    /// let snapshot = Some(increment.snapshot().clone());
    /// let visits = counters.get_async(b"visits", &ReadOptions { snapshot, ..Default::default() });
    /// let visits = visits.await?.map_or(0, |value| value[0]);
    /// increment.put(counters, b"visits", &[visits + 1])?;
    /// increment.commit_async(&WriteOptions::sync()).await?;
    /// # Ok::<(), treering_lsm::Error>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn commit_async(self, options: &WriteOptions) -> WriteFuture {
        let (handle, commit) = self.into_commit();
        let durability = options.durability.unwrap_or(handle.inner.options.durability);
        WriteFuture::new(&handle, commit.start(&handle.inner, durability))
    }

    fn into_commit(self) -> (Arc<DbHandle>, Commit) {
        let Transaction {
            handle, snapshot, writes, keys_for_update, keys_read, ranges_read, ..
        } = self;
        (handle, Commit { snapshot, writes, keys_for_update, keys_read, ranges_read })
    }

    /// Discards the transaction's writes. This is equivalent to dropping it.
    pub fn rollback(self) {}

    fn exclude_from_empty_prefix(&mut self, keyspace: &Keyspace, key: &[u8]) {
        if let Some(empty_prefix) = self.empty_prefixes.get_mut(&keyspace.id()) {
            empty_prefix.exclude(key);
        }
    }

    fn read_options(&self) -> ReadOptions {
        ReadOptions { snapshot: Some(self.snapshot.clone()), ..ReadOptions::default() }
    }
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (isolation, sequence) = (self.isolation, self.snapshot.sequence());
        write!(f, "Transaction({isolation:?} at {sequence}, {} keys)", self.len())
    }
}
