//! An implementation of [`Store`] on the `treering_lsm` storage engine.
//!
//! Each [`ColumnFamily`] is a keyspace of the database, created on first use. The replicated
//! keyspace `k1` uses `k1` for its records, `k1.sums` for its Merkle leaf digests and `k1.graves`
//! for its tombstone index. The node's own state is in `system`. The digests use the `counter`
//! merge operator, so updating a leaf needs no read.
//!
//! Point reads copy only small values. Any other pins its block or memtable until it is dropped.

use super::bounded_read::LOAD_COUNT_MAX;
use super::lsm_options::{self, options_of};
use super::{
    Change, ColumnFamily, PageLimits, ReadLimit, SYNC_KEY, Span, Store, StoreError, StoreRequest,
    StoreResponse, StoreResult, Values, bounded_read, hash_of, lsm_page, matches_hashes,
};
use crate::base::arena::BytesArena;
use crate::base::ids::{KeyspaceId, TabletId};
use crate::base::token::Tablets;
use bytes::Bytes;
use smallvec::smallvec;
use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Bound;
use std::pin::Pin;
use std::sync::RwLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use treering_lsm::{
    Cached, CorruptRange, Counter, Db, Error, Keyspace, KeyspaceOptions, ReadOptions, WriteBatch,
    WriteOptions,
};

/// The key under which a node stores its [incarnation](crate::version::Incarnation) number.
///
/// A node serves nothing until it has stored a new number. So that it can start on a full disk, the
/// first number of a process is stored as the database's high-water mark if the key is unwritable,
/// and a read of the key returns the larger of the two.
const INCARNATION_KEY: &[u8] = b"birth";

/// Limits on the size of a request that is batched with others, and on the requests per batch. A
/// full batch fits in the smallest memtable.
const BATCHED_REQUEST_BYTES_MAX: usize = 4 << 10;
const BATCH_REQUEST_COUNT_MAX: usize = 64;
/// A batch of reads copies the values of up to this size.
const COPIED_BYTES_MAX: usize = 512;
/// The memtable overhead of one change, in addition to its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 128;
/// The usual size of the same overhead in a write batch.
const CHANGE_HEADER_BYTES: usize = 8;

/// The kind of a small request. Consecutive requests of the same kind are executed as one batch.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum BatchKind {
    Read(ColumnFamily),
    Write,
    /// Conditional writes, and reads of heads.
    Heads(ColumnFamily),
}

impl BatchKind {
    #[inline]
    fn of(request: &StoreRequest) -> Option<BatchKind> {
        let is_small = |changes: &[Change]| {
            let add = |total, change| Some(total + change_bytes(change)? + CHANGE_OVERHEAD_BYTES);
            changes.iter().try_fold(0, add).is_some_and(|it| it <= BATCHED_REQUEST_BYTES_MAX)
        };
        match request {
            StoreRequest::Read(family, keys, _) if reads_incarnation(*family, keys) => None,
            StoreRequest::Read(family, keys, ReadLimit::None) => {
                (1..=LOAD_COUNT_MAX).contains(&keys.len()).then_some(BatchKind::Read(*family))
            }
            StoreRequest::Read(family, keys, ReadLimit::Heads) => {
                (keys.len() == 1).then_some(BatchKind::Heads(*family))
            }
            StoreRequest::WriteIf { family, keys, changes, .. } => {
                (keys.len() == 1 && is_small(changes)).then_some(BatchKind::Heads(*family))
            }
            StoreRequest::Write { changes, is_synced } => {
                (changes.is_empty() || !is_synced && is_small(changes)).then_some(BatchKind::Write)
            }
            StoreRequest::Read(..) | StoreRequest::Scan(..) => None,
        }
    }
}

/// How much of the values is read.
#[derive(Clone, Copy, Debug)]
enum Extent {
    Whole,
    /// Only the bytes that are also stored in the table.
    Inline,
    /// Whole values, until their total exceeds this many bytes.
    Bounded(usize),
}

/// A [`Store`] backed by a `treering_lsm` database.
#[derive(Debug)]
pub struct LsmStore {
    db: Db,
    /// The options for new keyspaces.
    options: KeyspaceOptions,
    keyspaces: RwLock<BTreeMap<ColumnFamily, Keyspace>>,
    /// The first incarnation number written since it was last read, or 0.
    first_incarnation: AtomicU64,
    /// The number of writes that have deleted a span of records.
    span_delete_count: AtomicU64,
}

/// The state of a request started with [`LsmStore::start`].
#[non_exhaustive]
pub enum Progress {
    /// The request has completed.
    Done(StoreResult),
    /// The request is waiting for disk reads. The future yields its response.
    Reading(Pin<Box<dyn Future<Output = StoreResult> + Send>>),
    /// The request is a scan. Run the closure on a thread that may block.
    Scanning(Box<dyn FnOnce() -> StoreResult + Send>),
    /// The changes are applied and survive a process crash, but are not synced yet. Respond once a
    /// synced [`StoreRequest::Write`] that started later has completed.
    Unsynced,
}

impl LsmStore {
    /// Creates a store in `db`, which should hold no other data. `options` apply to the keyspaces
    /// that the store creates.
    ///
    /// The blob options apply only to records, but also to existing keyspaces. If
    /// `blob_inline_bytes` is set, [`ReadLimit::Heads`] yields only those bytes of a value in a
    /// blob file. See [`record_options`](super::record_options).
    pub fn new(db: Db, options: KeyspaceOptions) -> LsmStore {
        let [first_incarnation, span_delete_count] = [0, 0].map(AtomicU64::new);
        LsmStore { db, options, keyspaces: RwLock::default(), first_incarnation, span_delete_count }
    }

    /// Returns the underlying database.
    pub fn db(&self) -> &Db {
        &self.db
    }

    /// Returns the key ranges that reads or compactions have found to be corrupt. Pass each to
    /// the node as an [`Input::Corruption`](crate::node::Input::Corruption) until it is deleted,
    /// and then to [`LsmStore::remove_corruption`].
    pub fn corruptions(&self) -> Vec<(ColumnFamily, CorruptRange)> {
        let keyspaces = self.keyspaces.read().unwrap_or_else(|it| it.into_inner()).clone();
        let ranges = |(family, keyspace): (ColumnFamily, Keyspace)| {
            keyspace.corrupt_ranges().into_iter().map(move |range| (family, range))
        };
        keyspaces.into_iter().flat_map(ranges).collect()
    }

    /// Removes a corrupt range that is deleted, with a compaction on the calling thread.
    ///
    /// # Errors
    /// Those of [`Keyspace::compact_range`].
    pub fn remove_corruption(
        &self,
        family: ColumnFamily,
        range: &CorruptRange,
    ) -> Result<(), Error> {
        self.keyspace(family)?.compact_range(Some((&range.smallest, &range.largest)))
    }

    /// Returns the approximate size of a tablet's records in SST and blob files.
    ///
    /// # Errors
    /// Those of [`Keyspace::estimate`].
    pub fn tablet_bytes(
        &self,
        id: KeyspaceId,
        tablets: Tablets,
        tablet: TabletId,
    ) -> Result<u64, Error> {
        let Some(keyspace) = self.keyspace_to_read(ColumnFamily::Records(id))? else {
            return Ok(0);
        };
        Ok(keyspace.estimate(span_bounds(&Span::tablet(tablets, tablet)))?.file_bytes)
    }

    /// Returns a counter that increases whenever a tablet or a keyspace is deleted.
    pub fn span_delete_count(&self) -> u64 {
        self.span_delete_count.load(Ordering::Acquire)
    }

    /// Starts the background compactions that free the space of deleted tablets and keyspaces,
    /// including those deleted before a restart. Blocks for a flush if this process deleted any.
    ///
    /// # Errors
    /// Those of [`Keyspace::reclaim_deleted_ranges`] and [`Db::flush`].
    pub fn reclaim_deleted_spans(&self) -> Result<(), Error> {
        // The names of all column families but `System` start with a keyspace id.
        for name in self.db.keyspace_names().iter().filter(|name| name.starts_with('k')) {
            self.db.keyspace(name)?.reclaim_deleted_ranges()?;
        }
        if self.span_delete_count() > 0 { self.db.flush() } else { Ok(()) }
    }

    fn keyspace_name(column_family: ColumnFamily) -> String {
        match column_family {
            ColumnFamily::Records(id) => id.to_string(),
            ColumnFamily::LeafDigests(id) => format!("{id}.sums"),
            ColumnFamily::EngineState(id) => format!("{id}.graves"),
            ColumnFamily::System => "system".to_owned(),
        }
    }

    /// Returns the keyspace that stores a column family, and creates it on first use.
    fn keyspace(&self, column_family: ColumnFamily) -> Result<Keyspace, Error> {
        let lookup =
            |keyspaces: &BTreeMap<ColumnFamily, Keyspace>| keyspaces.get(&column_family).cloned();
        let keyspaces = self.keyspaces.read().unwrap_or_else(|poisoned| poisoned.into_inner());
        if let Some(keyspace) = lookup(&keyspaces) {
            return Ok(keyspace);
        }
        drop(keyspaces);
        let options = options_of(column_family, &self.options);
        let keyspace =
            lsm_options::open(&self.db, &LsmStore::keyspace_name(column_family), options)?;
        let mut keyspaces = self.keyspaces.write().unwrap_or_else(|poisoned| poisoned.into_inner());
        Ok(keyspaces.entry(column_family).or_insert(keyspace).clone())
    }

    /// Like `keyspace`, but returns `None` if the keyspace does not exist and the disk is too full
    /// to create it. The column family is empty then.
    fn keyspace_to_read(&self, column_family: ColumnFamily) -> Result<Option<Keyspace>, Error> {
        match self.keyspace(column_family) {
            Err(Error::NoSpace { .. }) => Ok(None),
            keyspace => keyspace.map(Some),
        }
    }

    /// Stores the first incarnation number of the process, durably. Returns `None` if `changes` are
    /// anything else.
    fn write_first_incarnation(&self, changes: &[Change]) -> Option<Result<StoreResponse, Error>> {
        let ([put] | [put, Change::AllowReserve]) = changes else { return None };
        let Change::Put(ColumnFamily::System, key, value) = put else { return None };
        let incarnation = decode_incarnation(value).filter(|_| key == INCARNATION_KEY)?;
        let order = Ordering::Relaxed;
        if self
            .first_incarnation
            .compare_exchange(0, incarnation, order, order)
            .is_err_and(|current| current != incarnation)
        {
            return None;
        }
        Some(match self.write(changes, true) {
            Err(Error::NoSpace { .. }) => {
                self.db.raise_high_water_mark(incarnation).map(|()| StoreResponse::Written)
            }
            result => result,
        })
    }

    /// Reads system keys, one of which is [`INCARNATION_KEY`].
    fn read_with_incarnation(&self, keys: &[Bytes]) -> Result<StoreResponse, Error> {
        self.first_incarnation.store(0, Ordering::Relaxed);
        let (keyspace, high_water_mark) =
            (self.keyspace_to_read(ColumnFamily::System)?, self.db.high_water_mark()?);
        let read = |key: &Bytes| {
            let stored = keyspace.as_ref().map(|keyspace| keyspace.get(key)).transpose()?.flatten();
            let incarnation = stored.as_deref().and_then(decode_incarnation).unwrap_or(0);
            Ok(match key == INCARNATION_KEY && high_water_mark > incarnation {
                true => Some(Bytes::copy_from_slice(&high_water_mark.to_le_bytes())),
                false => stored.map(Bytes::from_owner),
            })
        };
        keys.iter().map(read).collect::<Result<_, Error>>().map(StoreResponse::Values)
    }

    /// Calls `visit` with the index and value of each key that can be resolved from memory. See
    /// [`Keyspace::visit_cached`].
    pub fn read_from_memory(
        &self,
        column_family: ColumnFamily,
        keys: &[&[u8]],
        visit: impl FnMut(usize, Option<&[u8]>),
    ) {
        // The error can be ignored: the caller reads the skipped keys with `StoreRequest::Read`,
        // which reports it.
        let _ = self
            .keyspace(column_family)
            .and_then(|keyspace| keyspace.visit_cached(keys, &ReadOptions::default(), visit));
    }

    /// Returns how much of each value `request` reads.
    fn extent_of(&self, request: &StoreRequest) -> Extent {
        match request {
            StoreRequest::Read(.., ReadLimit::Bytes(bytes_max)) => Extent::Bounded(*bytes_max),
            StoreRequest::Read(ColumnFamily::Records(_), _, ReadLimit::Heads)
            | StoreRequest::WriteIf { family: ColumnFamily::Records(_), .. }
                if self.options.blob_inline_bytes > 0 =>
            {
                Extent::Inline
            }
            _ => Extent::Whole,
        }
    }

    /// Looks up `keys` in memory only, and returns the results in the same order. The
    /// [`StoreRequest::Read`] that follows an error reports it.
    fn read_cached(
        &self,
        column_family: ColumnFamily,
        keys: &[&[u8]],
        extent: Extent,
    ) -> Vec<Result<Cached, Error>> {
        let Ok(keyspace) = self.keyspace(column_family) else {
            return vec![Ok(Cached::Unknown); keys.len()];
        };
        let options = ReadOptions::default();
        match extent {
            Extent::Whole | Extent::Bounded(_) => keyspace.multi_get_cached(keys, &options),
            Extent::Inline => keyspace.inline_only().multi_get_cached(keys, &options),
        }
    }

    /// Starts a request without waiting for disk I/O. Any remaining work sees the store as of this
    /// moment. Writes can still block while the storage engine throttles them.
    pub fn start(&self, request: &StoreRequest) -> Progress {
        // This is the one sync that blocks here. A starting node has nothing else to do.
        if let StoreRequest::Write { changes, is_synced: true } = request
            && let Some(result) = self.write_first_incarnation(changes)
        {
            return Progress::Done(result.map_err(store_error));
        }
        let progress = match request {
            StoreRequest::Read(column_family, keys, _) => {
                self.start_read(*column_family, keys, self.extent_of(request))
            }
            StoreRequest::Scan(column_family, span, limits) => {
                self.start_scan(*column_family, span, *limits)
            }
            _ if is_sync(request) => Ok(Progress::Unsynced),
            StoreRequest::Write { changes, is_synced } => match self.write(changes, false) {
                Ok(_) if *is_synced => Ok(Progress::Unsynced),
                result => result.map(|to_response| Progress::Done(Ok(to_response))),
            },
            StoreRequest::WriteIf { family: column_family, keys, hashes, changes } => match self
                .start_read(*column_family, keys, self.extent_of(request))
            {
                Ok(Progress::Done(Ok(StoreResponse::Values(values))))
                    if matches_hashes(&values, hashes) =>
                {
                    self.write(changes, false).map(|to_response| Progress::Done(Ok(to_response)))
                }
                read_result => read_result,
            },
        };
        progress.unwrap_or_else(failed_progress)
    }

    /// Starts each request in order, like [`LsmStore::start`], and returns their states.
    ///
    /// Consecutive small requests of the same kind are combined into one read or one commit. If
    /// that commit fails, all of its writes fail, except those that may use the reserve.
    pub fn start_all(&self, requests: &[StoreRequest]) -> Vec<Progress> {
        let (mut progress, mut rest) = (Vec::with_capacity(requests.len()), requests);
        while let [first, later @ ..] = rest {
            let kind = BatchKind::of(first);
            let is_same_kind = |it: &&StoreRequest| kind.is_some() && BatchKind::of(it) == kind;
            let count = later.iter().take(BATCH_REQUEST_COUNT_MAX - 1).take_while(is_same_kind);
            let batch;
            (batch, rest) = rest.split_at(1 + count.count());
            match kind.filter(|_| batch.len() > 1) {
                None => progress.push(self.start(first)),
                Some(BatchKind::Write) => self.start_write_batch(batch, &mut progress),
                Some(BatchKind::Read(column_family) | BatchKind::Heads(column_family)) => {
                    self.start_read_batch(column_family, batch, &mut progress);
                }
            }
        }
        progress
    }

    fn start_write_batch(&self, batch: &[StoreRequest], progress: &mut Vec<Progress>) {
        let error = LazyCell::new(|| self.write_together(batch.iter()).err());
        for request in batch {
            progress.push(match is_sync(request) {
                true => Progress::Unsynced,
                false => Progress::Done(match *error {
                    None => Ok(StoreResponse::Written),
                    Some(error) => self.retry_on_reserve(request, error),
                }),
            });
        }
    }

    /// Starts a batch of reads, or of single-key conditional writes. The caller must ensure that no
    /// request in the batch changes the key of another.
    fn start_read_batch(
        &self,
        column_family: ColumnFamily,
        batch: &[StoreRequest],
        progress: &mut Vec<Progress>,
    ) {
        let mut keys: Vec<&[u8]> = Vec::with_capacity(2 * batch.len());
        batch.iter().for_each(|request| keys_of(request).iter().for_each(|key| keys.push(key)));
        // The conditional writes whose condition holds, as (index in `progress`, request).
        let mut matched = Vec::new();
        let extent = self.extent_of(&batch[0]);
        let mut results = self.read_cached(column_family, &keys, extent);
        let copied_bytes = results.iter().map(|result| match result {
            Ok(Cached::Value(value)) if value.len() <= COPIED_BYTES_MAX => value.len(),
            _ => 0,
        });
        let mut copies = BytesArena::with_capacity(copied_bytes.sum());
        let mut results = &mut results[..];
        for request in batch {
            let own;
            (own, results) = results.split_at_mut(keys_of(request).len());
            if let (StoreRequest::WriteIf { hashes, .. }, [Ok(Cached::Value(value))]) =
                (request, &*own)
                && hashes[..] == [hash_of(value)]
            {
                matched.push((progress.len(), request));
                progress.push(Progress::Done(Ok(StoreResponse::Written)));
            } else if own.iter().all(|it| matches!(it, Ok(Cached::Value(_) | Cached::Nothing))) {
                let mut values = Values::new();
                own.iter_mut().for_each(|result| values.push(take_value(result, &mut copies)));
                progress.push(Progress::Done(Ok(StoreResponse::Values(values))));
            } else {
                let read = self.start_read(column_family, keys_of(request), extent);
                progress.push(read.unwrap_or_else(failed_progress));
            }
        }
        if !matched.is_empty()
            && let Err(error) = self.write_together(matched.iter().map(|entry| entry.1))
        {
            for (index, request) in matched {
                progress[index] = Progress::Done(self.retry_on_reserve(request, error));
            }
        }
    }

    /// Commits the changes of several requests at once, without the reserve and without a sync.
    fn write_together<'a>(
        &self,
        requests: impl Iterator<Item = &'a StoreRequest> + Clone,
    ) -> StoreResult {
        let changes =
            requests.flat_map(changes_of).filter(|it| !matches!(it, Change::AllowReserve));
        self.write(changes, false).map_err(store_error)
    }

    /// Repeats a write on its own if its batch has failed for lack of the reserve.
    fn retry_on_reserve(&self, request: &StoreRequest, error: StoreError) -> StoreResult {
        let changes = changes_of(request);
        match error == StoreError::NoSpace && changes.contains(&Change::AllowReserve) {
            true => self.write(changes, false).map_err(store_error),
            false => Err(error),
        }
    }

    fn start_read(
        &self,
        column_family: ColumnFamily,
        keys: &[Bytes],
        extent: Extent,
    ) -> Result<Progress, Error> {
        if reads_incarnation(column_family, keys) {
            return Ok(Progress::Done(Ok(self.read_with_incarnation(keys)?)));
        }
        let Some(keyspace) = self.keyspace_to_read(column_family)? else {
            return Ok(Progress::Done(Ok(StoreResponse::Values(smallvec![None; keys.len()]))));
        };
        let options = ReadOptions::default();
        if let [key] = keys {
            let value = match extent {
                Extent::Whole | Extent::Bounded(_) => keyspace.get_async(key, &options),
                Extent::Inline => keyspace.inline_only().get_async(key, &options),
            };
            return Ok(poll_once(value, |value| Ok(smallvec![value?.map(Bytes::from_owner)])));
        }
        if let Extent::Bounded(bytes_max) = extent {
            let has_blobs = matches!(column_family, ColumnFamily::Records(_))
                && self.options.blob_min_bytes.is_some();
            let values = bounded_read::read(
                keyspace,
                self.db.snapshot(),
                keys.to_vec(),
                bytes_max,
                has_blobs,
            );
            return Ok(poll_once(Box::pin(values), |values| values));
        }
        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        let values = Box::pin(match extent {
            Extent::Whole | Extent::Bounded(_) => keyspace.multi_get_async(&keys, &options),
            Extent::Inline => keyspace.inline_only().multi_get_async(&keys, &options),
        });
        Ok(poll_once(values, |values| {
            values.into_iter().map(|value| Ok(value?.map(Bytes::from_owner))).collect()
        }))
    }

    fn start_scan(
        &self,
        column_family: ColumnFamily,
        span: &Span,
        limits: PageLimits,
    ) -> Result<Progress, Error> {
        let Some(keyspace) = self.keyspace_to_read(column_family)? else {
            return Ok(Progress::Done(Ok(EMPTY_PAGE)));
        };
        if let Some(page) = lsm_page::read_cached(&keyspace, column_family, span, limits) {
            return Ok(Progress::Done(Ok(page)));
        }
        let (span, snapshot) = (span.clone(), Some(self.db.snapshot()));
        let scan = move || lsm_page::read(&keyspace, column_family, &span, limits, snapshot);
        Ok(Progress::Scanning(Box::new(|| scan().map_err(store_error))))
    }

    fn read(
        &self,
        column_family: ColumnFamily,
        keys: &[Bytes],
        extent: Extent,
    ) -> Result<StoreResponse, Error> {
        if reads_incarnation(column_family, keys) {
            return self.read_with_incarnation(keys);
        }
        let Some(keyspace) = self.keyspace_to_read(column_family)? else {
            return Ok(StoreResponse::Values(smallvec![None; keys.len()]));
        };
        if let Extent::Inline = extent {
            // The caller prevents changes, so no snapshot is needed.
            let get = |key: &Bytes| Ok(keyspace.inline_only().get(key)?.map(Bytes::from_owner));
            return keys.iter().map(get).collect::<Result<_, Error>>().map(StoreResponse::Values);
        }
        if let [key] = keys {
            return Ok(StoreResponse::Values(smallvec![keyspace.get(key)?.map(Bytes::from_owner)]));
        }
        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        let values = keyspace.multi_get(&keys, &ReadOptions::default());
        let values: Result<Values, Error> =
            values.into_iter().map(|value| Ok(value?.map(Bytes::from_owner))).collect();
        Ok(StoreResponse::Values(values?))
    }

    fn scan(
        &self,
        column_family: ColumnFamily,
        span: &Span,
        limits: PageLimits,
    ) -> Result<StoreResponse, Error> {
        let Some(keyspace) = self.keyspace_to_read(column_family)? else { return Ok(EMPTY_PAGE) };
        lsm_page::read(&keyspace, column_family, span, limits, None)
    }

    fn write<'a>(
        &self,
        changes: impl IntoIterator<Item = &'a Change> + Clone,
        is_synced: bool,
    ) -> Result<StoreResponse, Error> {
        let sizes = changes.clone().into_iter().filter_map(change_bytes);
        let mut batch = WriteBatch::with_capacity(sizes.map(|it| it + CHANGE_HEADER_BYTES).sum());
        let mut deletes_records = false;
        // Take the lock once for all changes, because this runs hundreds of thousands of times per
        // second.
        let keyspaces = self.keyspaces.read().unwrap_or_else(|poisoned| poisoned.into_inner());
        // Most writes alternate between 2 column families.
        let mut recent: [Option<(ColumnFamily, &Keyspace)>; 2] = [None; 2];
        for change in changes.clone() {
            let column_family = match change {
                Change::Put(column_family, ..)
                | Change::Delete(column_family, ..)
                | Change::DeleteSpan(column_family, ..) => *column_family,
                Change::Add(id, ..) => ColumnFamily::LeafDigests(*id),
                Change::AllowReserve => {
                    batch.allow_reserve();
                    continue;
                }
            };
            let slot = &mut recent[usize::from(matches!(column_family, ColumnFamily::Records(_)))];
            if slot.is_none_or(|(family, _)| family != column_family) {
                *slot = keyspaces.get(&column_family).map(|keyspace| (column_family, keyspace));
            }
            let Some((_, keyspace)) = *slot else {
                drop(keyspaces);
                self.keyspace(column_family)?;
                return self.write(changes, is_synced);
            };
            match change {
                Change::Put(_, key, value) => batch.put(keyspace, key, value)?,
                Change::Delete(_, key) => batch.delete(keyspace, key)?,
                Change::Add(_, leaf, number) => {
                    batch.merge(keyspace, &leaf.to_bytes(), &Counter::add(*number))?
                }
                Change::DeleteSpan(_, span) => {
                    deletes_records |= matches!(column_family, ColumnFamily::Records(_));
                    batch.delete_range(keyspace, span_bounds(span))?
                }
                Change::AllowReserve => {}
            }
        }
        drop(keyspaces);
        if is_synced && batch.is_empty() {
            batch.put(&self.keyspace(ColumnFamily::System)?, SYNC_KEY, b"")?;
            batch.allow_reserve();
        }
        let options = if is_synced { WriteOptions::sync() } else { WriteOptions::default() };
        self.db.write(&batch, &options)?;
        if deletes_records {
            self.span_delete_count.fetch_add(1, Ordering::Release);
        }
        Ok(StoreResponse::Written)
    }
}

const EMPTY_PAGE: StoreResponse = StoreResponse::Page { entries: Vec::new(), is_last: true };

/// Takes the value out of a result. A copy of a small one costs less than an owner for its pin.
fn take_value(result: &mut Result<Cached, Error>, copies: &mut BytesArena) -> Option<Bytes> {
    match result {
        Ok(Cached::Value(value)) if value.len() <= COPIED_BYTES_MAX => Some(copies.copy(value)),
        Ok(Cached::Value(_)) => match std::mem::replace(result, Ok(Cached::Unknown)) {
            Ok(Cached::Value(value)) => Some(Bytes::from_owner(value)),
            _ => None,
        },
        _ => None,
    }
}

fn reads_incarnation(column_family: ColumnFamily, keys: &[Bytes]) -> bool {
    column_family == ColumnFamily::System && keys.iter().any(|key| key == INCARNATION_KEY)
}

fn decode_incarnation(value: &[u8]) -> Option<u64> {
    value.try_into().ok().map(u64::from_le_bytes)
}

/// Returns true if `request` only waits for a sync of the earlier writes.
fn is_sync(request: &StoreRequest) -> bool {
    matches!(request, StoreRequest::Write { changes, is_synced: true } if changes.is_empty())
}

fn keys_of(request: &StoreRequest) -> &[Bytes] {
    match request {
        StoreRequest::Read(_, keys, _) | StoreRequest::WriteIf { keys, .. } => keys,
        StoreRequest::Scan(..) | StoreRequest::Write { .. } => &[],
    }
}

fn changes_of(request: &StoreRequest) -> &[Change] {
    match request {
        StoreRequest::Write { changes, .. } | StoreRequest::WriteIf { changes, .. } => changes,
        StoreRequest::Read(..) | StoreRequest::Scan(..) => &[],
    }
}

/// Returns the size of a change's key and value, or `None` for a range delete.
fn change_bytes(change: &Change) -> Option<usize> {
    match change {
        Change::Put(_, key, value) => Some(key.len() + value.len()),
        Change::Delete(_, key) => Some(key.len()),
        Change::Add(_, leaf, number) => Some(size_of_val(leaf) + size_of_val(number)),
        Change::AllowReserve => Some(0),
        Change::DeleteSpan(..) => None,
    }
}

/// Polls a read once. Only a read that waits for the disk is moved to the heap.
fn poll_once<F: Future + Send + Unpin + 'static>(
    mut read: F,
    to_values: impl FnOnce(F::Output) -> Result<Values, Error> + Send + 'static,
) -> Progress {
    let respond = move |output| to_values(output).map(StoreResponse::Values).map_err(store_error);
    match Pin::new(&mut read).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Progress::Done(respond(output)),
        Poll::Pending => Progress::Reading(Box::pin(async move { respond(read.await) })),
    }
}

fn failed_progress(error: Error) -> Progress {
    Progress::Done(Err(store_error(error)))
}

fn store_error(error: Error) -> StoreError {
    match error {
        Error::NoSpace { .. } => StoreError::NoSpace,
        Error::Corruption { .. } => StoreError::Corruption,
        _ => StoreError::Failed,
    }
}

fn span_bounds(span: &Span) -> (Bound<&[u8]>, Bound<&[u8]>) {
    let end = span.end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(&end[..]));
    (Bound::Included(&span.start[..]), end)
}

impl Store for LsmStore {
    fn execute(&self, request: &StoreRequest) -> StoreResult {
        let response = match request {
            StoreRequest::Read(column_family, keys, _) => {
                self.read(*column_family, keys, self.extent_of(request))
            }
            StoreRequest::Scan(column_family, span, limits) => {
                self.scan(*column_family, span, *limits)
            }
            StoreRequest::Write { changes, is_synced } => self
                .write_first_incarnation(changes)
                .unwrap_or_else(|| self.write(changes, *is_synced)),
            StoreRequest::WriteIf { family: column_family, keys, hashes, changes } => {
                match self.read(*column_family, keys, self.extent_of(request)) {
                    Ok(StoreResponse::Values(values)) if matches_hashes(&values, hashes) => {
                        self.write(changes, false)
                    }
                    read_result => read_result,
                }
            }
        };
        response.map_err(store_error)
    }
}
