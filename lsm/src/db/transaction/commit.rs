//! Validates and commits a transaction.
//!
//! `planted(..)` enables a deliberate bug for mutation testing. It is false in normal builds.

use crate::base::cache_only::scan_cached;
use crate::base::error::{Error, Result};
use crate::base::key::KeyspaceId;
use crate::base::options::Durability;
use crate::base::planted::{Bug, planted};
use crate::db::lookup::ConflictChecker;
use crate::db::snapshot::Snapshot;
use crate::db::state::DbInner;
use crate::db::transaction::overlay::Overlay;
use crate::db::write::{WriteClass, WriteProgress, is_inline_write};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The inclusive lower bound and exclusive upper bound of a range. `None` is unbounded.
pub(super) type Bounds = (Option<Vec<u8>>, Option<Vec<u8>>);

/// The writes of a finished transaction and the reads that they depend on. It holds no database
/// handle, so the thread that commits it never has to close the database.
pub(super) struct Commit {
    pub(super) snapshot: Snapshot,
    pub(super) writes: Overlay,
    pub(super) keys_for_update: BTreeSet<(KeyspaceId, Vec<u8>)>,
    pub(super) keys_read: BTreeSet<(KeyspaceId, Vec<u8>)>,
    pub(super) ranges_read: BTreeSet<(KeyspaceId, Bounds)>,
}

impl Commit {
    /// See [`Transaction::commit`](crate::Transaction::commit).
    pub(super) fn run(self, db: &DbInner, durability: Durability) -> Result<()> {
        if self.writes.is_empty() {
            db.health.check_open()?;
            return self.validate_read_only(db).map_err(|error| error.into_error(db));
        }
        let operations = self.writes.operations()?;
        let write_result =
            db.write_batch_if(&operations, WriteClass::Ordinary, durability, || self.validate(db));
        write_result.map_err(|error| error.into_error(db))
    }

    /// See [`Transaction::commit_async`](crate::Transaction::commit_async).
    pub(super) fn start(self, db: &Arc<DbInner>, durability: Durability) -> WriteProgress {
        let is_read_only = self.writes.is_empty();
        if is_read_only && self.keys_for_update.is_empty() {
            return WriteProgress::Done(db.health.check_open());
        }
        self.try_inline(db, durability).unwrap_or_else(|| {
            let durability = if is_read_only { Durability::None } else { durability };
            let bytes = self.writes.data_bytes();
            db.queue_write(bytes, durability, move |db, durability| self.run(db, durability))
        })
    }

    /// Commits on this thread if the transaction is small and unlogged, and a validation that does
    /// not wait for the disk finds no conflict. A range has no size limit, so it is never small.
    fn try_inline(&self, db: &Arc<DbInner>, durability: Durability) -> Option<WriteProgress> {
        let key_count = self.writes.len() + self.keys_for_update.len() + self.keys_read.len();
        let has_ranges = !self.ranges_read.is_empty() || self.writes.ranges().next().is_some();
        // Measuring the writes visits each key, so check their number first.
        let is_small = is_inline_write(durability, key_count, 0)
            && is_inline_write(durability, 0, self.writes.data_bytes());
        if self.writes.is_empty() || has_ranges || !is_small {
            return None;
        }
        // The queued commit reports any error.
        let operations = self.writes.operations().ok()?;
        let is_valid = || matches!(scan_cached(|| Ok(self.validate(db))), Ok(Some(Ok(()))));
        db.try_write_async(&operations, WriteClass::Ordinary, durability, is_valid)
    }

    /// Validates a transaction without writes, for which only the `get_for_update` keys matter.
    fn validate_read_only(&self, db: &DbInner) -> std::result::Result<(), CommitError> {
        if self.keys_for_update.is_empty() {
            return Ok(());
        }
        let _commit_guard = db.commit.lock();
        check_keys(
            &mut ConflictChecker::new(self.snapshot.sequence(), db.current.state_full()),
            &self.keys_for_update,
        )
    }

    /// Validates the read and write sets. The caller must hold the commit lock.
    fn validate(&self, db: &DbInner) -> std::result::Result<(), CommitError> {
        let snapshot_sequence = self.snapshot.sequence();
        // Fast path: nothing was committed since the snapshot. Dropping a keyspace consumes no
        // sequence number, so check for that separately.
        if db.current.visible_sequence() == snapshot_sequence && self.are_keyspaces_live(db) {
            return Ok(());
        }
        let mut checker = ConflictChecker::new(snapshot_sequence, db.current.state_full());
        for (keyspace, key) in self.writes.keys() {
            check_key(&mut checker, keyspace, key)?;
        }
        for (keyspace, start, end) in self.writes.ranges() {
            check_range(&mut checker, keyspace, Some(start), end)?;
        }
        check_keys(&mut checker, &self.keys_for_update)?;
        check_keys(&mut checker, &self.keys_read)?;
        let skip_ranges = planted(Bug::PhantomsIgnored);
        for (keyspace, (lower, upper)) in self.ranges_read.iter().filter(|_| !skip_ranges) {
            check_range(&mut checker, *keyspace, lower.as_deref(), upper.as_deref())?;
        }
        Ok(())
    }

    /// Returns true if no keyspace in the read and write sets has been dropped.
    fn are_keyspaces_live(&self, db: &DbInner) -> bool {
        let keys = self.keys_for_update.iter().chain(&self.keys_read).map(|(id, _)| *id);
        let ranges = self.ranges_read.iter().map(|(id, _)| *id);
        let read_state = db.current.state();
        keys.chain(ranges).chain(self.writes.keyspaces()).all(|id| read_state.version(id).is_some())
    }
}

fn check_keys(
    checker: &mut ConflictChecker,
    keys: &BTreeSet<(KeyspaceId, Vec<u8>)>,
) -> std::result::Result<(), CommitError> {
    keys.iter().try_for_each(|(keyspace, key)| check_key(checker, *keyspace, key))
}

fn check_key(
    checker: &mut ConflictChecker,
    keyspace: KeyspaceId,
    key: &[u8],
) -> std::result::Result<(), CommitError> {
    match checker.is_modified(keyspace, key)? {
        true => Err(CommitError::Conflict(keyspace, key.to_vec())),
        false => Ok(()),
    }
}

fn check_range(
    checker: &mut ConflictChecker,
    keyspace: KeyspaceId,
    lower: Option<&[u8]>,
    upper: Option<&[u8]>,
) -> std::result::Result<(), CommitError> {
    match checker.find_modified_key(keyspace, lower, upper)? {
        Some(key) => Err(CommitError::Conflict(keyspace, key)),
        None => Ok(()),
    }
}

/// The reason why a commit failed.
enum CommitError {
    /// This key was modified after the snapshot.
    Conflict(KeyspaceId, Vec<u8>),
    Other(Error),
}

impl From<Error> for CommitError {
    fn from(error: Error) -> CommitError {
        CommitError::Other(error)
    }
}

impl CommitError {
    /// Converts this to a public error. Looking up the keyspace name can wait for a manifest write,
    /// so the caller must not hold the commit lock.
    #[cold]
    fn into_error(self, db: &DbInner) -> Error {
        match self {
            CommitError::Conflict(id, key) => {
                Error::Conflict { keyspace: db.keyspace_name(id), key }
            }
            CommitError::Other(error) => error,
        }
    }
}
