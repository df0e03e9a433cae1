//! Raft log storage, kept in a keyspace of the storage engine.
//!
//! The keyspace holds one key per log entry, the vote, and the id of the last purged entry. Entries
//! and votes are synced before they are acknowledged to Raft. The storage engine preserves the
//! order of writes, so all earlier writes are then durable too.
//!
//! Raft shuts down permanently at the first failed write, and the node with it. A full disk is
//! usually temporary, however, and tends to affect several nodes at once. Writes are therefore
//! allowed to use the reserve, which drops and drains depend on, and retried once that is used up.

use crate::base::codec::{decode, encode};
use crate::storage::entry::LogTypes;
use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{
    AnyError, Entry, LogId, LogState, OptionalSend, RaftLogReader, StorageError, StorageIOError,
    Vote,
};
use std::fmt::Debug;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use treering_dataplane::base::stall::CallTracker;
use treering_lsm::{Db, Error, Keyspace, ReadOptions, WriteBatch, WriteOptions};

const VOTE_KEY: &[u8] = b"vote";
const PURGED_KEY: &[u8] = b"purged";
const ENTRY_PREFIX: &[u8] = b"log/";

/// An `AppendEntries` request ends with the entry that takes it past this size.
const APPEND_BYTES_MAX: usize = 512 << 10;

/// The delay before a write is retried on a full disk.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Retries writes while the disk is full, and exposes whether a write is currently blocked. Raft
/// processes no messages during that time, so callers must not queue more for it.
#[derive(Clone, Debug, Default)]
pub(crate) struct DiskFullRetry {
    is_blocked: Arc<AtomicBool>,
    /// The attempts, which all run on the Raft thread.
    pub(crate) writes: Arc<CallTracker>,
}

impl DiskFullRetry {
    pub(crate) fn is_blocked(&self) -> bool {
        self.is_blocked.load(Ordering::Relaxed)
    }

    pub(crate) async fn write<T>(
        &self,
        mut write: impl FnMut() -> Result<T, Error>,
    ) -> Result<T, Error> {
        loop {
            match self.writes.track(&mut write) {
                Err(Error::NoSpace { .. }) => {
                    if !self.is_blocked.swap(true, Ordering::Relaxed) {
                        tracing::warn!(
                            "the disk is full; writes to the metadata log are blocked until space \
                             is freed"
                        );
                    }
                    tokio::time::sleep(DISK_FULL_RETRY_DELAY).await;
                }
                result => {
                    self.is_blocked.store(false, Ordering::Relaxed);
                    return result;
                }
            }
        }
    }
}

/// The Raft log. Clones refer to the same log.
#[derive(Clone)]
pub(crate) struct Log {
    db: Db,
    keyspace: Keyspace,
    disk_retry: DiskFullRetry,
    /// The last entry that the stored state includes.
    stored: watch::Receiver<Option<LogId<u64>>>,
}

type RaftStorageError = StorageError<u64>;

/// Returns an empty batch that may use the reserve of a full disk.
pub(crate) fn new_batch() -> WriteBatch {
    let mut batch = WriteBatch::new();
    batch.allow_reserve();
    batch
}

fn entry_key(index: u64) -> Vec<u8> {
    [ENTRY_PREFIX, &index.to_be_bytes()].concat()
}

fn read_error(error: impl std::error::Error + 'static) -> RaftStorageError {
    StorageIOError::read_logs(AnyError::new(&error)).into()
}

fn write_error(error: impl std::error::Error + 'static) -> RaftStorageError {
    StorageIOError::write_logs(AnyError::new(&error)).into()
}

fn decode_error(noun: &str) -> RaftStorageError {
    let error = AnyError::error(format!(
        "cannot decode the Raft {noun}: it is corrupt or was written by a newer version"
    ));
    StorageIOError::read_logs(error).into()
}

impl Log {
    pub(crate) fn new(
        db: Db,
        keyspace: Keyspace,
        disk_retry: DiskFullRetry,
        stored: watch::Receiver<Option<LogId<u64>>>,
    ) -> Log {
        Log { db, keyspace, disk_retry, stored }
    }

    fn read<T: serde::de::DeserializeOwned>(
        &self,
        key: &[u8],
    ) -> Result<Option<T>, RaftStorageError> {
        let encoded = self.keyspace.get(key).map_err(read_error)?;
        encoded.map(|bytes| decode(&bytes).ok_or_else(|| decode_error("vote"))).transpose()
    }

    /// Returns the id of the last entry, or `None` if all entries were purged.
    pub(crate) fn last_log_id(&self) -> Result<Option<LogId<u64>>, RaftStorageError> {
        let mut cursor = self.keyspace.cursor(&ReadOptions::default()).map_err(read_error)?;
        if cursor.seek_for_prev(&entry_key(u64::MAX)).map_err(read_error)?
            && cursor.key().starts_with(ENTRY_PREFIX)
        {
            let entry: Entry<LogTypes> =
                decode(cursor.value()).ok_or_else(|| decode_error("log"))?;
            return Ok(Some(entry.log_id));
        }
        Ok(None)
    }

    /// Reads the entries in `keys`, stopping once their encoded size reaches `bytes_max`.
    fn read_entries(
        &self,
        keys: Range<Vec<u8>>,
        bytes_max: usize,
    ) -> Result<Vec<Entry<LogTypes>>, RaftStorageError> {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        if keys.is_empty() {
            return Ok(entries);
        }
        for entry in self.keyspace.range(keys, &ReadOptions::default()).map_err(read_error)? {
            let (_, encoded) = entry.map_err(read_error)?;
            entries.push(decode(&encoded).ok_or_else(|| decode_error("log"))?);
            bytes += encoded.len();
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(entries)
    }
}

impl RaftLogReader<LogTypes> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<Entry<LogTypes>>, RaftStorageError> {
        let first = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => entry_key(index.saturating_add(1)),
            Bound::Excluded(index) => entry_key(*index),
            Bound::Unbounded => entry_key(u64::MAX),
        };
        self.read_entries(entry_key(first)..end, usize::MAX)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry<LogTypes>>, RaftStorageError> {
        self.read_entries(entry_key(start)..entry_key(end), APPEND_BYTES_MAX)
    }
}

impl RaftLogStorage<LogTypes> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> Result<LogState<LogTypes>, RaftStorageError> {
        let purged: Option<LogId<u64>> = self.read(PURGED_KEY)?;
        Ok(LogState { last_purged_log_id: purged, last_log_id: self.last_log_id()?.or(purged) })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Result<(), RaftStorageError> {
        let vote = encode(vote);
        let mut batch = new_batch();
        batch.put(&self.keyspace, VOTE_KEY, &vote).map_err(write_error)?;
        let save = || self.db.write(&batch, &WriteOptions::sync());
        self.disk_retry
            .write(save)
            .await
            .map_err(|error| StorageIOError::write_vote(AnyError::new(&error)).into())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<u64>>, RaftStorageError> {
        self.read(VOTE_KEY)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<LogTypes>,
    ) -> Result<(), RaftStorageError>
    where
        I: IntoIterator<Item = Entry<LogTypes>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut batch = new_batch();
        for entry in entries {
            let bytes = encode(&entry);
            batch
                .put(&self.keyspace, &entry_key(entry.log_id.index), &bytes)
                .map_err(write_error)?;
        }
        let write = || self.db.write(&batch, &WriteOptions::sync());
        self.disk_retry.write(write).await.map_err(write_error)?;
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, from: LogId<u64>) -> Result<(), RaftStorageError> {
        let truncate = || self.keyspace.delete_range(entry_key(from.index)..entry_key(u64::MAX));
        self.disk_retry.write(truncate).await.map_err(write_error)
    }

    async fn purge(&mut self, to: LogId<u64>) -> Result<(), RaftStorageError> {
        // openraft purges the log while it is still installing a snapshot. After a crash between
        // the two, the node would have neither the entries nor their result.
        let is_stored = self.stored.wait_for(|stored| *stored >= Some(to)).await.map(drop);
        is_stored.map_err(write_error)?;
        let mut batch = new_batch();
        batch.put(&self.keyspace, PURGED_KEY, &encode(&to)).map_err(write_error)?;
        let purged = entry_key(0)..entry_key(to.index.saturating_add(1));
        batch.delete_range(&self.keyspace, purged).map_err(write_error)?;
        let write = || self.db.write(&batch, &WriteOptions::default());
        self.disk_retry.write(write).await.map_err(write_error)
    }
}
