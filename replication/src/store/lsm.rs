//! An implementation of [`Store`] on the `treering_lsm` storage engine.
//!
//! Each [`ColumnFamily`] is a keyspace of the database, created on first use. The replicated
//! keyspace `k1` uses `k1` for its records, `k1.sums` for its Merkle leaf digests and `k1.graves`
//! for its tombstone index. The node's own state is in `system`. The digests use the `counter`
//! merge operator, so updating a leaf needs no read.
//!
//! Point reads do not copy values. A returned value pins its block or memtable until it is dropped.

use super::{Call, Change, Reply, Span, Store, StoreError, Table, hash_of, matches_hashes};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Bound;
use std::pin::Pin;
use std::sync::RwLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use treering_lsm::{
    Cached, Compression, Counter, Db, Error, FilterPolicy, Keyspace, KeyspaceOptions,
    MergeOperator, ReadOptions, WriteBatch, WriteOptions,
};

/// A dummy key, written when a synced write has no changes so that the WAL is still synced.
const SYNC_KEY: &[u8] = b"sync";

/// The key under which a node stores its [incarnation](crate::version::Incarnation) number.
///
/// A node serves nothing until it has stored a new number. So that it can start on a full disk, the
/// first number of a process is stored as the database's high-water mark if the key is unwritable,
/// and a read of the key returns the larger of the two.
const INCARNATION_KEY: &[u8] = b"birth";

/// The number of level 0 tables that triggers a compaction of the Merkle leaf digests.
const SUMS_LEVEL0_TABLES: u32 = 16;

/// Limits on the size of a request that is batched with others, and on the requests per batch. A
/// full batch fits in the smallest memtable.
const BATCHED_CALL_BYTES_MAX: usize = 4 << 10;
const BATCH_CALL_COUNT_MAX: usize = 64;
/// The memtable overhead of one change, in addition to its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 128;

/// The kind of a small request. Consecutive requests of the same kind are executed as one batch.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum BatchKind {
    Read(Table),
    Write,
    WriteIf(Table),
}

impl BatchKind {
    fn of(call: &Call) -> Option<BatchKind> {
        let kind = match call {
            Call::Read(table, keys) if reads_incarnation(*table, keys) => return None,
            Call::Read(table, keys) if keys.len() == 1 => BatchKind::Read(*table),
            Call::Write { is_synced: false, .. } => BatchKind::Write,
            Call::WriteIf { table, keys, .. } if keys.len() == 1 => BatchKind::WriteIf(*table),
            _ => return None,
        };
        let bytes = changes_of(call).iter().map(|change| match change {
            Change::Put(_, key, value) => Some(key.len() + value.len()),
            Change::Delete(_, key) => Some(key.len()),
            Change::Add(_, leaf, number) => Some(size_of_val(leaf) + size_of_val(number)),
            Change::DeleteSpan(..) => None,
        });
        let bytes = bytes.sum::<Option<usize>>()? + changes_of(call).len() * CHANGE_OVERHEAD_BYTES;
        (bytes <= BATCHED_CALL_BYTES_MAX).then_some(kind)
    }
}

/// A [`Store`] backed by a `treering_lsm` database.
#[derive(Debug)]
pub struct LsmStore {
    db: Db,
    /// The options for new keyspaces.
    options: KeyspaceOptions,
    tables: RwLock<BTreeMap<Table, Keyspace>>,
    /// The first incarnation number written since it was last read, or 0.
    first_incarnation: AtomicU64,
}

/// The state of a request started with [`LsmStore::begin`].
pub enum Progress {
    /// The request has completed.
    Done(Result<Reply, StoreError>),
    /// The request is waiting for disk reads. The future yields its response.
    Reading(Pin<Box<dyn Future<Output = Result<Reply, StoreError>> + Send>>),
    /// The request is a scan. Run the closure on a thread that may block.
    Scanning(Box<dyn FnOnce() -> Result<Reply, StoreError> + Send>),
    /// The changes are applied and survive a process crash, but are not synced yet. Respond once a
    /// synced [`StoreRequest::Write`] that started later has completed.
    Unsynced,
}

impl LsmStore {
    /// Creates a store in `db`, which should hold no other data. `options` apply to the keyspaces
    /// that the store creates.
    pub fn new(db: Db, options: KeyspaceOptions) -> LsmStore {
        LsmStore { db, options, tables: RwLock::default(), first_incarnation: AtomicU64::new(0) }
    }

    /// Returns the underlying database.
    pub fn db(&self) -> &Db {
        &self.db
    }

    fn name(table: Table) -> String {
        match table {
            Table::Records(id) => id.to_string(),
            Table::Sums(id) => format!("{id}.sums"),
            Table::Graves(id) => format!("{id}.graves"),
            Table::System => "system".to_owned(),
        }
    }

    /// Returns the keyspace that stores a column family, and creates it on first use.
    fn table(&self, table: Table) -> Result<Keyspace, Error> {
        let known = |tables: &BTreeMap<Table, Keyspace>| tables.get(&table).cloned();
        let tables = self.tables.read().unwrap_or_else(|poisoned| poisoned.into_inner());
        if let Some(keyspace) = known(&tables) {
            return Ok(keyspace);
        }
        drop(tables);
        let mut options = self.options.clone();
        if let Table::Sums(_) = table {
            options.merge_operator = Some(Counter.name().to_owned());
            // Every write adds a few bytes here, and reads scan whole tablets. Filters would be
            // useless, and less frequent compactions each combine more merge operands.
            options.filter = FilterPolicy::None;
            options.compression.fill(Compression::None);
            options.level0_tables = SUMS_LEVEL0_TABLES;
        }
        let keyspace = self.db.open_or_create_keyspace(&LsmStore::name(table), options)?;
        let mut tables = self.tables.write().unwrap_or_else(|poisoned| poisoned.into_inner());
        Ok(tables.entry(table).or_insert(keyspace).clone())
    }

    /// Like `keyspace`, but returns `None` if the keyspace does not exist and the disk is too full
    /// to create it. The column family is empty then.
    fn table_to_read(&self, table: Table) -> Result<Option<Keyspace>, Error> {
        match self.table(table) {
            Err(Error::NoSpace { .. }) => Ok(None),
            keyspace => keyspace.map(Some),
        }
    }

    /// Stores the first incarnation number of the process, durably. Returns `None` if `changes` are
    /// anything else.
    fn write_first_incarnation(&self, changes: &[Change]) -> Option<Result<Reply, Error>> {
        let [Change::Put(Table::System, key, value)] = changes else { return None };
        let incarnation = decode_incarnation(value).filter(|_| key == INCARNATION_KEY)?;
        let order = Ordering::Relaxed;
        if self
            .first_incarnation
            .compare_exchange(0, incarnation, order, order)
            .is_err_and(|it| it != incarnation)
        {
            return None;
        }
        Some(match self.write(changes, true) {
            Err(Error::NoSpace { .. }) => {
                self.db.raise_high_water_mark(incarnation).map(|()| Reply::Written)
            }
            written => written,
        })
    }

    /// Reads system keys, one of which is [`INCARNATION_KEY`].
    fn read_with_incarnation(&self, keys: &[Bytes]) -> Result<Reply, Error> {
        self.first_incarnation.store(0, Ordering::Relaxed);
        let (keyspace, mark) = (self.table_to_read(Table::System)?, self.db.high_water_mark()?);
        let read = |key: &Bytes| {
            let stored = keyspace.as_ref().map(|it| it.get(key)).transpose()?.flatten();
            let incarnation = stored.as_deref().and_then(decode_incarnation).unwrap_or(0);
            Ok(match key == INCARNATION_KEY && mark > incarnation {
                true => Some(Bytes::copy_from_slice(&mark.to_le_bytes())),
                false => stored.map(Bytes::from_owner),
            })
        };
        keys.iter().map(read).collect::<Result<_, Error>>().map(Reply::Values)
    }

    /// Calls `visit` with the index and value of each key that can be resolved from memory. See
    /// [`Keyspace::visit_cached`].
    pub fn visit_cached(
        &self,
        table: Table,
        keys: &[&[u8]],
        visit: impl FnMut(usize, Option<&[u8]>),
    ) {
        // The error can be ignored: the caller reads the skipped keys with `StoreRequest::Read`,
        // which reports it.
        let _ =
            self.table(table).and_then(|it| it.visit_cached(keys, &ReadOptions::default(), visit));
    }

    /// Looks up `keys` in memory only, and returns the results in the same order. An error yields
    /// `Cached::Unknown`, and the [`StoreRequest::Read`] that follows reports it.
    fn read_cached(&self, table: Table, keys: &[&[u8]]) -> Vec<Cached> {
        let Ok(keyspace) = self.table(table) else { return vec![Cached::Unknown; keys.len()] };
        let found = keyspace.multi_get_cached(keys, &ReadOptions::default());
        found.into_iter().map(|found| found.unwrap_or(Cached::Unknown)).collect()
    }

    /// Starts a request without waiting for disk I/O. Any remaining work sees the store as of this
    /// moment. Writes can still block while the storage engine throttles them.
    pub fn begin(&self, call: &Call) -> Progress {
        // This is the one sync that blocks here. A starting node has nothing else to do.
        if let Call::Write { changes, is_synced: true } = call
            && let Some(written) = self.write_first_incarnation(changes)
        {
            return Progress::Done(written.map_err(store_error));
        }
        let progress = match call {
            Call::Read(table, keys) => self.begin_read(*table, keys),
            Call::Scan(table, span, bytes_max) => self.begin_scan(*table, span, *bytes_max),
            Call::Write { changes, is_synced: true } if changes.is_empty() => {
                Ok(Progress::Unsynced)
            }
            Call::Write { changes, is_synced } => match self.write(changes, false) {
                Ok(_) if *is_synced => Ok(Progress::Unsynced),
                written => written.map(|reply| Progress::Done(Ok(reply))),
            },
            Call::WriteIf { table, keys, hashes, changes } => match self.begin_read(*table, keys) {
                Ok(Progress::Done(Ok(Reply::Values(values))))
                    if matches_hashes(&values, hashes) =>
                {
                    self.write(changes, false).map(|reply| Progress::Done(Ok(reply)))
                }
                read => read,
            },
        };
        progress.unwrap_or_else(failed)
    }

    /// Starts each request in order, like [`LsmStore::begin`], and returns their states.
    ///
    /// Consecutive small requests of the same kind are combined into one read or one commit. If
    /// that commit fails, all of its writes fail.
    pub fn begin_all(&self, calls: &[Call]) -> Vec<Progress> {
        let mut progress = Vec::with_capacity(calls.len());
        let batches = calls.chunk_by(|one, next| BatchKind::of(one) == BatchKind::of(next));
        for batch in batches.flat_map(|batch| batch.chunks(BATCH_CALL_COUNT_MAX)) {
            match BatchKind::of(&batch[0]).filter(|_| batch.len() > 1) {
                None => progress.extend(batch.iter().map(|call| self.begin(call))),
                Some(BatchKind::Write) => {
                    let reply = self.write(batch.iter().flat_map(changes_of), false);
                    let reply = reply.map_err(store_error);
                    progress.extend(batch.iter().map(|_| Progress::Done(reply.clone())));
                }
                Some(BatchKind::Read(table) | BatchKind::WriteIf(table)) => {
                    self.begin_single_key_batch(table, batch, &mut progress);
                }
            }
        }
        progress
    }

    /// Starts a batch of single-key reads or single-key conditional writes. The caller must ensure
    /// that no request in the batch changes the key of another.
    fn begin_single_key_batch(&self, table: Table, batch: &[Call], progress: &mut Vec<Progress>) {
        let keys: Vec<&[u8]> = batch.iter().flat_map(keys_of).map(|key| &key[..]).collect();
        // The conditional writes whose condition holds, as (index in `progress`, request).
        let mut matched = Vec::new();
        for (call, found) in batch.iter().zip(self.read_cached(table, &keys)) {
            let done = |reply| Progress::Done(Ok(reply));
            progress.push(match (call, found) {
                (Call::WriteIf { hashes, .. }, Cached::Value(value))
                    if hashes[..] == [hash_of(&value)] =>
                {
                    matched.push((progress.len(), call));
                    done(Reply::Written)
                }
                (_, Cached::Value(value)) => {
                    done(Reply::Values(vec![Some(Bytes::from_owner(value))]))
                }
                (_, Cached::Nothing) => done(Reply::Values(vec![None])),
                (_, Cached::Unknown) => {
                    self.begin_read(table, keys_of(call)).unwrap_or_else(failed)
                }
            });
        }
        if !matched.is_empty()
            && let Err(error) = self.write(matched.iter().flat_map(|it| changes_of(it.1)), false)
        {
            matched.iter().for_each(|(at, _)| progress[*at] = failed(error.clone()));
        }
    }

    fn begin_read(&self, table: Table, keys: &[Bytes]) -> Result<Progress, Error> {
        if reads_incarnation(table, keys) {
            return Ok(Progress::Done(Ok(self.read_with_incarnation(keys)?)));
        }
        let Some(keyspace) = self.table_to_read(table)? else {
            return Ok(Progress::Done(Ok(Reply::Values(vec![None; keys.len()]))));
        };
        let options = ReadOptions::default();
        let task_context = &mut Context::from_waker(Waker::noop());
        if let [key] = keys {
            let mut value = keyspace.get_async(key, &options);
            let reply = |value: Result<Option<treering_lsm::PinnedSlice>, Error>| match value {
                Ok(value) => Ok(Reply::Values(vec![value.map(Bytes::from_owner)])),
                Err(error) => Err(store_error(error)),
            };
            return Ok(match Pin::new(&mut value).poll(task_context) {
                Poll::Ready(value) => Progress::Done(reply(value)),
                Poll::Pending => Progress::Reading(Box::pin(async move { reply(value.await) })),
            });
        }
        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        let mut values = Box::pin(keyspace.multi_get_async(&keys, &options));
        let reply = |values: Vec<Result<Option<treering_lsm::PinnedSlice>, Error>>| {
            let values = values.into_iter().map(|value| Ok(value?.map(Bytes::from_owner)));
            values.collect::<Result<_, Error>>().map(Reply::Values).map_err(store_error)
        };
        Ok(match values.as_mut().poll(task_context) {
            Poll::Ready(values) => Progress::Done(reply(values)),
            Poll::Pending => Progress::Reading(Box::pin(async move { reply(values.await) })),
        })
    }

    fn begin_scan(&self, table: Table, span: &Span, bytes_max: usize) -> Result<Progress, Error> {
        let Some(keyspace) = self.table_to_read(table)? else {
            return Ok(Progress::Done(Ok(EMPTY_PAGE)));
        };
        let options = ReadOptions { snapshot: Some(self.db.snapshot()), ..ReadOptions::default() };
        let span = span.clone();
        let scan = move || scan_page(&keyspace, &span, bytes_max, &options).map_err(store_error);
        Ok(Progress::Scanning(Box::new(scan)))
    }

    fn read(&self, table: Table, keys: &[Bytes]) -> Result<Reply, Error> {
        if reads_incarnation(table, keys) {
            return self.read_with_incarnation(keys);
        }
        let Some(keyspace) = self.table_to_read(table)? else {
            return Ok(Reply::Values(vec![None; keys.len()]));
        };
        if let [key] = keys {
            return Ok(Reply::Values(vec![keyspace.get(key)?.map(Bytes::from_owner)]));
        }
        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        let values = keyspace.multi_get(&keys, &ReadOptions::default());
        let values: Result<Vec<Option<Bytes>>, Error> =
            values.into_iter().map(|value| Ok(value?.map(Bytes::from_owner))).collect();
        Ok(Reply::Values(values?))
    }

    fn scan(&self, table: Table, span: &Span, bytes_max: usize) -> Result<Reply, Error> {
        let Some(keyspace) = self.table_to_read(table)? else { return Ok(EMPTY_PAGE) };
        scan_page(&keyspace, span, bytes_max, &ReadOptions::default())
    }

    fn write<'a>(
        &self,
        changes: impl IntoIterator<Item = &'a Change> + Clone,
        is_synced: bool,
    ) -> Result<Reply, Error> {
        let mut batch = WriteBatch::new();
        // Take the lock once for all changes, because this runs hundreds of thousands of times per
        // second.
        let tables = self.tables.read().unwrap_or_else(|poisoned| poisoned.into_inner());
        for change in changes.clone() {
            let table = match change {
                Change::Put(table, ..)
                | Change::Delete(table, ..)
                | Change::DeleteSpan(table, ..) => *table,
                Change::Add(id, ..) => Table::Sums(*id),
            };
            let Some(keyspace) = tables.get(&table) else {
                drop(tables);
                self.table(table)?;
                return self.write(changes, is_synced);
            };
            match change {
                Change::Put(_, key, value) => batch.put(keyspace, key, value)?,
                Change::Delete(_, key) => batch.delete(keyspace, key)?,
                Change::Add(_, leaf, number) => {
                    batch.merge(keyspace, &leaf.to_bytes(), &Counter::add(*number))?
                }
                Change::DeleteSpan(_, span) => batch.delete_range(keyspace, range(span))?,
            }
        }
        drop(tables);
        if is_synced && batch.is_empty() {
            batch.put(&self.table(Table::System)?, SYNC_KEY, b"")?;
        }
        let options = if is_synced { WriteOptions::sync() } else { WriteOptions::default() };
        self.db.write(&batch, &options)?;
        Ok(Reply::Written)
    }
}

const EMPTY_PAGE: Reply = Reply::Page { entries: Vec::new(), is_last: true };

fn reads_incarnation(table: Table, keys: &[Bytes]) -> bool {
    table == Table::System && keys.iter().any(|key| key == INCARNATION_KEY)
}

fn decode_incarnation(value: &[u8]) -> Option<u64> {
    value.try_into().ok().map(u64::from_le_bytes)
}

fn scan_page(
    keyspace: &Keyspace,
    span: &Span,
    bytes_max: usize,
    options: &ReadOptions,
) -> Result<Reply, Error> {
    let (mut entries, mut bytes) = (Vec::new(), 0);
    for entry in keyspace.range(range(span), options)? {
        if !entries.is_empty() && bytes >= bytes_max {
            return Ok(Reply::Page { entries, is_last: false });
        }
        let (key, value) = entry?;
        bytes += key.len() + value.len();
        // Copy the value. Otherwise each small value could pin a whole block.
        entries.push((Bytes::from(key), Bytes::copy_from_slice(&value)));
    }
    Ok(Reply::Page { entries, is_last: true })
}

fn keys_of(call: &Call) -> &[Bytes] {
    match call {
        Call::Read(_, keys) | Call::WriteIf { keys, .. } => keys,
        Call::Scan(..) | Call::Write { .. } => &[],
    }
}

fn changes_of(call: &Call) -> &[Change] {
    match call {
        Call::Write { changes, .. } | Call::WriteIf { changes, .. } => changes,
        Call::Read(..) | Call::Scan(..) => &[],
    }
}

fn failed(error: Error) -> Progress {
    Progress::Done(Err(store_error(error)))
}

fn store_error(error: Error) -> StoreError {
    match error {
        Error::NoSpace { .. } => StoreError::NoSpace,
        Error::Corruption { .. } => StoreError::Damaged,
        _ => StoreError::Failed,
    }
}

fn range(span: &Span) -> (Bound<&[u8]>, Bound<&[u8]>) {
    let end = span.end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(&end[..]));
    (Bound::Included(&span.start[..]), end)
}

impl Store for LsmStore {
    fn carry_out(&self, call: &Call) -> Result<Reply, StoreError> {
        let reply = match call {
            Call::Read(table, keys) => self.read(*table, keys),
            Call::Scan(table, span, bytes_max) => self.scan(*table, span, *bytes_max),
            Call::Write { changes, is_synced } => self
                .write_first_incarnation(changes)
                .unwrap_or_else(|| self.write(changes, *is_synced)),
            Call::WriteIf { table, keys, hashes, changes } => match self.read(*table, keys) {
                Ok(Reply::Values(values)) if matches_hashes(&values, hashes) => {
                    self.write(changes, false)
                }
                read => read,
            },
        };
        reply.map_err(store_error)
    }
}
