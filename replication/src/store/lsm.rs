//! The store on Treering's own engine.
//!
//! Values that are read by their keys are not copied: they stay where the engine has them, which keeps a block or a memtable for as long as they are held.
//!
//! Each [`Table`] is a keyspace of the database, made when it is first written to: `k1`, `k1.sums`, `k1.graves`, `system`. Sums are kept by the merge operator `counter`, so adding to a leaf reads nothing.

use super::{Call, Change, Reply, Span, Store, StoreError, Table, are_held, hash_of};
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

/// Written when something is to be synced and nothing changed.
const SYNC_KEY: &[u8] = b"sync";

/// The key under which a node stores its incarnation number.
///
/// A node serves nothing until it has stored a new number. So that it can start on a full disk, the
/// first number of a process goes to the database's high-water mark if the key cannot be written,
/// and a read of the key returns the larger of the two.
const BIRTH_KEY: &[u8] = b"birth";

/// Level 0 tables that start a compaction of sums.
const SUM_TABLES: u32 = 16;

/// Bytes of a write that is committed with others, and how many are at most: together they fit the smallest memtable.
const SMALL_BYTES_MAX: usize = 4 << 10;
const RUN_COUNT_MAX: usize = 64;
/// What a change takes there beside key and value.
const CHANGE_BYTES: usize = 128;

/// Kinds of calls that are carried out together.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Small {
    Read(Table),
    Write,
    WriteIf(Table),
}

impl Small {
    fn of(call: &Call) -> Option<Small> {
        let kind = match call {
            Call::Read(table, keys) if reads_birth(*table, keys) => return None,
            Call::Read(table, keys) if keys.len() == 1 => Small::Read(*table),
            Call::Write { is_synced: false, .. } => Small::Write,
            Call::WriteIf { table, keys, .. } if keys.len() == 1 => Small::WriteIf(*table),
            _ => return None,
        };
        let bytes = changes_of(call).iter().map(|change| match change {
            Change::Put(_, key, value) => Some(key.len() + value.len()),
            Change::Delete(_, key) => Some(key.len()),
            Change::Add(_, leaf, number) => Some(size_of_val(leaf) + size_of_val(number)),
            Change::DeleteSpan(..) => None,
        });
        let bytes = bytes.sum::<Option<usize>>()? + changes_of(call).len() * CHANGE_BYTES;
        (bytes <= SMALL_BYTES_MAX).then_some(kind)
    }
}

/// A database as a store.
#[derive(Debug)]
pub struct LsmStore {
    db: Db,
    /// What keyspaces are made with.
    options: KeyspaceOptions,
    tables: RwLock<BTreeMap<Table, Keyspace>>,
    /// The first incarnation number written since it was last read, or 0.
    first_birth: AtomicU64,
}

/// How far a call has come that was begun and not waited for.
pub enum Progress {
    /// It is done.
    Done(Result<Reply, StoreError>),
    /// Blocks are being read from the device.
    Reading(Pin<Box<dyn Future<Output = Result<Reply, StoreError>> + Send>>),
    /// It takes as long as it takes: to be called on a thread that may wait.
    Scanning(Box<dyn FnOnce() -> Result<Reply, StoreError> + Send>),
    /// The changes are made and survive the death of the process; to be answered once a [`Call::Write`] that is synced, and was begun later, is done.
    Unsynced,
}

impl LsmStore {
    /// The store in an open database, which should hold nothing else. `options` are for the keyspaces that will be made.
    pub fn new(db: Db, options: KeyspaceOptions) -> LsmStore {
        LsmStore { db, options, tables: RwLock::default(), first_birth: AtomicU64::new(0) }
    }

    /// The database.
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
            // Every write adds a few bytes here, and only whole tablets are read: filters would serve nobody, and the fewer compactions there are, the more operands each of them folds.
            options.filter = FilterPolicy::None;
            options.compression.fill(Compression::None);
            options.level0_tables = SUM_TABLES;
        }
        let keyspace = self.db.open_or_create_keyspace(&LsmStore::name(table), options)?;
        let mut tables = self.tables.write().unwrap_or_else(|poisoned| poisoned.into_inner());
        Ok(tables.entry(table).or_insert(keyspace).clone())
    }

    /// Like `table`, but returns `None` if the keyspace does not exist and the disk is too full to
    /// create it. The table is empty then.
    fn table_to_read(&self, table: Table) -> Result<Option<Keyspace>, Error> {
        match self.table(table) {
            Err(Error::NoSpace { .. }) => Ok(None),
            keyspace => keyspace.map(Some),
        }
    }

    /// Stores the first incarnation number of the process, durably. Returns `None` if `changes` are
    /// anything else.
    fn write_first_birth(&self, changes: &[Change]) -> Option<Result<Reply, Error>> {
        let [Change::Put(Table::System, key, value)] = changes else { return None };
        let birth = decode_birth(value).filter(|_| key == BIRTH_KEY)?;
        let order = Ordering::Relaxed;
        if self.first_birth.compare_exchange(0, birth, order, order).is_err_and(|it| it != birth) {
            return None;
        }
        Some(match self.write(changes, true) {
            Err(Error::NoSpace { .. }) => {
                self.db.raise_high_water_mark(birth).map(|()| Reply::Written)
            }
            written => written,
        })
    }

    /// Reads system keys, one of which is [`BIRTH_KEY`].
    fn read_with_birth(&self, keys: &[Bytes]) -> Result<Reply, Error> {
        self.first_birth.store(0, Ordering::Relaxed);
        let (keyspace, mark) = (self.table_to_read(Table::System)?, self.db.high_water_mark()?);
        let read = |key: &Bytes| {
            let stored = keyspace.as_ref().map(|it| it.get(key)).transpose()?.flatten();
            let birth = stored.as_deref().and_then(decode_birth).unwrap_or(0);
            Ok(match key == BIRTH_KEY && mark > birth {
                true => Some(Bytes::copy_from_slice(&mark.to_le_bytes())),
                false => stored.map(Bytes::from_owner),
            })
        };
        keys.iter().map(read).collect::<Result<_, Error>>().map(Reply::Values)
    }

    /// Calls `visit` with the place and the value of the keys that memory alone can tell of, as [`Keyspace::visit_cached`].
    pub fn visit_cached(
        &self,
        table: Table,
        keys: &[&[u8]],
        visit: impl FnMut(usize, Option<&[u8]>),
    ) {
        // What is left out for an error takes a `Call::Read`, which says why.
        let _ =
            self.table(table).and_then(|it| it.visit_cached(keys, &ReadOptions::default(), visit));
    }

    /// What memory alone can tell of these keys, in their order. Of one that cannot be read it can tell nothing: a [`Call::Read`] says why.
    fn read_cached(&self, table: Table, keys: &[&[u8]]) -> Vec<Cached> {
        let Ok(keyspace) = self.table(table) else { return vec![Cached::Unknown; keys.len()] };
        let found = keyspace.multi_get_cached(keys, &ReadOptions::default());
        found.into_iter().map(|found| found.unwrap_or(Cached::Unknown)).collect()
    }

    /// Begins a call and waits for no device: whatever is left of it sees the store as it is now. Writes still wait where the engine slows them down.
    pub fn begin(&self, call: &Call) -> Progress {
        // The exception: a node that is starting has nothing else to do than to wait for this sync.
        if let Call::Write { changes, is_synced: true } = call
            && let Some(written) = self.write_first_birth(changes)
        {
            return Progress::Done(written.map_err(store_error));
        }
        let begun = match call {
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
                Ok(Progress::Done(Ok(Reply::Values(values)))) if are_held(&values, hashes) => {
                    self.write(changes, false).map(|reply| Progress::Done(Ok(reply)))
                }
                read => read,
            },
        };
        begun.unwrap_or_else(failed)
    }

    /// As [`LsmStore::begin`] for one call after the other, and says how far each has come. Small calls of one kind that follow each other are one read or one commit of the engine; if that fails, all of its writes have.
    pub fn begin_all(&self, calls: &[Call]) -> Vec<Progress> {
        let mut begun = Vec::with_capacity(calls.len());
        let runs = calls.chunk_by(|one, next| Small::of(one) == Small::of(next));
        for run in runs.flat_map(|run| run.chunks(RUN_COUNT_MAX)) {
            match Small::of(&run[0]).filter(|_| run.len() > 1) {
                None => begun.extend(run.iter().map(|call| self.begin(call))),
                Some(Small::Write) => {
                    let reply = self.write(run.iter().flat_map(changes_of), false);
                    let reply = reply.map_err(store_error);
                    begun.extend(run.iter().map(|_| Progress::Done(reply.clone())));
                }
                Some(Small::Read(table) | Small::WriteIf(table)) => {
                    self.begin_keyed(table, run, &mut begun);
                }
            }
        }
        begun
    }

    /// Reads, or conditional writes, of one key each. Of those none changes the key of another: who asks sees to that.
    fn begin_keyed(&self, table: Table, run: &[Call], begun: &mut Vec<Progress>) {
        let keys: Vec<&[u8]> = run.iter().flat_map(keys_of).map(|key| &key[..]).collect();
        let mut held = Vec::new();
        for (call, found) in run.iter().zip(self.read_cached(table, &keys)) {
            let done = |reply| Progress::Done(Ok(reply));
            begun.push(match (call, found) {
                (Call::WriteIf { hashes, .. }, Cached::Value(value))
                    if hashes[..] == [hash_of(&value)] =>
                {
                    held.push((begun.len(), call));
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
        if !held.is_empty()
            && let Err(error) = self.write(held.iter().flat_map(|it| changes_of(it.1)), false)
        {
            held.iter().for_each(|(at, _)| begun[*at] = failed(error.clone()));
        }
    }

    fn begin_read(&self, table: Table, keys: &[Bytes]) -> Result<Progress, Error> {
        if reads_birth(table, keys) {
            return Ok(Progress::Done(Ok(self.read_with_birth(keys)?)));
        }
        let Some(keyspace) = self.table_to_read(table)? else {
            return Ok(Progress::Done(Ok(Reply::Values(vec![None; keys.len()]))));
        };
        let options = ReadOptions::default();
        let now = &mut Context::from_waker(Waker::noop());
        if let [key] = keys {
            let mut value = keyspace.get_async(key, &options);
            let reply = |value: Result<Option<treering_lsm::PinnedSlice>, Error>| match value {
                Ok(value) => Ok(Reply::Values(vec![value.map(Bytes::from_owner)])),
                Err(error) => Err(store_error(error)),
            };
            return Ok(match Pin::new(&mut value).poll(now) {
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
        Ok(match values.as_mut().poll(now) {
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
        let scan = move || page(&keyspace, &span, bytes_max, &options).map_err(store_error);
        Ok(Progress::Scanning(Box::new(scan)))
    }

    fn read(&self, table: Table, keys: &[Bytes]) -> Result<Reply, Error> {
        if reads_birth(table, keys) {
            return self.read_with_birth(keys);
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
        page(&keyspace, span, bytes_max, &ReadOptions::default())
    }

    fn write<'a>(
        &self,
        changes: impl IntoIterator<Item = &'a Change> + Clone,
        is_synced: bool,
    ) -> Result<Reply, Error> {
        let mut batch = WriteBatch::new();
        // Looked up under one lock: there are hundreds of thousands of small batches a second.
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

fn reads_birth(table: Table, keys: &[Bytes]) -> bool {
    table == Table::System && keys.iter().any(|key| key == BIRTH_KEY)
}

fn decode_birth(value: &[u8]) -> Option<u64> {
    value.try_into().ok().map(u64::from_le_bytes)
}

fn page(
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
        // Copied: many small values would keep a block each.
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
            Call::Write { changes, is_synced } => {
                self.write_first_birth(changes).unwrap_or_else(|| self.write(changes, *is_synced))
            }
            Call::WriteIf { table, keys, hashes, changes } => match self.read(*table, keys) {
                Ok(Reply::Values(values)) if are_held(&values, hashes) => {
                    self.write(changes, false)
                }
                read => read,
            },
        };
        reply.map_err(store_error)
    }
}
