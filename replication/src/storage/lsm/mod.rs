//! An implementation of [`Store`] on the `treering_lsm` storage engine.
//!
//! Point reads copy only small values. Any other pins its block or memtable until it is dropped.

mod batching;
mod bulk_loads;
mod families;
mod options;
mod page;
mod refusals;

pub use options::{open_without_blobs, record_options};

use super::{
    Change, ColumnFamily, PageLimits, ReadLimit, Span, Store, StoreError, StoreRequest,
    StoreResponse, StoreResult, Values, bounded_read, matches_hashes, record_sums,
};
use crate::base::ids::{KeyspaceId, TabletId};
use crate::base::token::Tablets;
use bulk_loads::Loads;
use bytes::Bytes;
use families::{Families, span_bounds};
use refusals::Refusals;
use smallvec::smallvec;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use treering_lsm::base::yielding::without_yields;
use treering_lsm::{CorruptRange, Db, Error, Keyspace, KeyspaceOptions, ReadOptions};

/// The key under which a node stores its [incarnation](crate::version::Incarnation) number.
///
/// A node serves nothing until it has stored a new number. So that it can start on a full disk, the
/// first number of a process is stored as the database's high-water mark if the key is unwritable,
/// and a read of the key returns the larger of the two.
const INCARNATION_KEY: &[u8] = b"birth";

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
    families: Arc<Families>,
    loads: Arc<Loads>,
    /// The first incarnation number written since it was last read, or 0.
    first_incarnation: AtomicU64,
    /// The number of writes that have deleted a span of records.
    span_delete_count: AtomicU64,
    no_space_count: AtomicU64,
    refusals: Refusals,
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
    /// The request is a load. Run the closure on a thread that may block for long.
    BulkLoading(Box<dyn FnOnce() -> StoreResult + Send>),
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
    /// blob file. See [`record_options`].
    pub fn new(db: Db, options: KeyspaceOptions) -> LsmStore {
        let [first_incarnation, span_delete_count, no_space_count] = [0; 3].map(AtomicU64::new);
        let families = Arc::new(Families::new(db, options));
        let loads = Arc::new(Loads::new(Arc::clone(&families)));
        let refusals = Refusals::default();
        LsmStore { families, loads, first_incarnation, span_delete_count, no_space_count, refusals }
    }

    /// Returns the underlying database.
    pub fn db(&self) -> &Db {
        &self.families.db
    }

    /// Returns the key ranges that reads or compactions have found to be corrupt. Pass each to
    /// the node as an [`Input::Corruption`](crate::node::Input::Corruption) until it is deleted,
    /// and then to [`LsmStore::remove_corruption`].
    pub fn corruptions(&self) -> Vec<(ColumnFamily, CorruptRange)> {
        let ranges = |(family, keyspace): (ColumnFamily, Keyspace)| {
            keyspace.corrupt_ranges().into_iter().map(move |range| (family, range))
        };
        self.families.all().into_iter().flat_map(ranges).collect()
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
        self.families.keyspace(family)?.compact_range(Some((&range.smallest, &range.largest)))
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
        let Some(keyspace) = self.families.keyspace_to_read(ColumnFamily::Records(id))? else {
            return Ok(0);
        };
        Ok(keyspace.estimate(span_bounds(&Span::tablet(tablets, tablet)))?.file_bytes)
    }

    /// Returns a counter that increases whenever a tablet or a keyspace is deleted.
    pub fn span_delete_count(&self) -> u64 {
        self.span_delete_count.load(Ordering::Acquire)
    }

    /// Returns the number of writes that have failed for lack of disk space.
    pub fn no_space_count(&self) -> u64 {
        self.no_space_count.load(Ordering::Relaxed)
    }

    /// Starts the background compactions that free the space of deleted tablets and keyspaces,
    /// including those deleted before a restart. Blocks for a flush if this process deleted any.
    ///
    /// # Errors
    /// Those of [`Keyspace::reclaim_deleted_ranges`] and [`Db::flush`].
    pub fn reclaim_deleted_spans(&self) -> Result<(), Error> {
        // The names of all column families but `System` start with a keyspace id.
        for name in self.db().keyspace_names().iter().filter(|name| name.starts_with('k')) {
            self.db().keyspace(name)?.reclaim_deleted_ranges()?;
        }
        if self.span_delete_count() > 0 { self.db().flush() } else { Ok(()) }
    }

    /// Writes `changes`, which may use the reserve, without a sync.
    fn write_on_reserve(&self, changes: &[Change]) -> StoreResult {
        let is_full = || !self.db().health().accepts_writes();
        self.refusals.attempt(changes, is_full, || self.write(changes, false).map_err(store_error))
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
                self.db().raise_high_water_mark(incarnation).map(|()| StoreResponse::Written)
            }
            result => result,
        })
    }

    /// Reads system keys, one of which is [`INCARNATION_KEY`].
    fn read_with_incarnation(&self, keys: &[Bytes]) -> Result<StoreResponse, Error> {
        self.first_incarnation.store(0, Ordering::Relaxed);
        let (keyspace, high_water_mark) =
            (self.families.keyspace_to_read(ColumnFamily::System)?, self.db().high_water_mark()?);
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
            .families
            .keyspace(column_family)
            .and_then(|keyspace| keyspace.visit_cached(keys, &ReadOptions::default(), visit));
    }

    /// Returns how much of each value `request` reads.
    fn extent_of(&self, request: &StoreRequest) -> Extent {
        match request {
            StoreRequest::Read(.., ReadLimit::Bytes(bytes_max)) => Extent::Bounded(*bytes_max),
            StoreRequest::Read(ColumnFamily::Records(_), _, ReadLimit::Heads)
            | StoreRequest::WriteIf { family: ColumnFamily::Records(_), .. }
                if self.families.options.blob_inline_bytes > 0 =>
            {
                Extent::Inline
            }
            _ => Extent::Whole,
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
            StoreRequest::BulkLoad(load) => {
                Ok(Progress::BulkLoading(Box::new(self.loads.start(load))))
            }
            StoreRequest::SumRecords { keyspace, span, tablets, bytes_max } => {
                Ok(Progress::Scanning(Box::new(
                    self.start_sums(*keyspace, span, *tablets, *bytes_max),
                )))
            }
            _ if is_sync(request) => Ok(Progress::Unsynced),
            StoreRequest::Write { changes, is_synced: false }
                if changes.last() == Some(&Change::AllowReserve) =>
            {
                Ok(Progress::Done(self.write_on_reserve(changes)))
            }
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
        batching::start_all(self, requests)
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
        let Some(keyspace) = self.families.keyspace_to_read(column_family)? else {
            return Ok(Progress::Done(Ok(StoreResponse::Values(smallvec![None; keys.len()]))));
        };
        let options = ReadOptions::default();
        if let [key] = keys {
            let get = || match extent {
                Extent::Whole | Extent::Bounded(_) => keyspace.get_async(key, &options),
                Extent::Inline => keyspace.inline_only().get_async(key, &options),
            };
            return Ok(poll_read(get, |value| Ok(smallvec![value?.map(Bytes::from_owner)])));
        }
        if let Extent::Inline = extent
            && page::are_all_absent(&keyspace, column_family, keys)
        {
            return Ok(Progress::Done(Ok(StoreResponse::Values(smallvec![None; keys.len()]))));
        }
        if let Extent::Bounded(bytes_max) = extent {
            let has_blobs = matches!(column_family, ColumnFamily::Records(_))
                && self.families.options.blob_min_bytes.is_some();
            let values = bounded_read::read(
                keyspace,
                self.db().snapshot(),
                keys.to_vec(),
                bytes_max,
                has_blobs,
            );
            return Ok(poll_read(|| Box::pin(values), |values| values));
        }
        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        let multi_get = || {
            Box::pin(match extent {
                Extent::Whole | Extent::Bounded(_) => keyspace.multi_get_async(&keys, &options),
                Extent::Inline => keyspace.inline_only().multi_get_async(&keys, &options),
            })
        };
        Ok(poll_read(multi_get, |values| {
            values.into_iter().map(|value| Ok(value?.map(Bytes::from_owner))).collect()
        }))
    }

    fn keyspace_to_scan(&self, column_family: ColumnFamily) -> Result<Option<Keyspace>, Error> {
        if let ColumnFamily::LeafDigests(_) = column_family {
            self.loads.recover()?;
        }
        self.families.keyspace_to_read(column_family)
    }

    fn start_scan(
        &self,
        column_family: ColumnFamily,
        span: &Span,
        limits: PageLimits,
    ) -> Result<Progress, Error> {
        let Some(keyspace) = self.keyspace_to_scan(column_family)? else {
            return Ok(Progress::Done(Ok(EMPTY_PAGE)));
        };
        if let Some(page) = page::read_cached(&keyspace, column_family, span, limits) {
            return Ok(Progress::Done(Ok(page)));
        }
        let (span, snapshot) = (span.clone(), Some(self.db().snapshot()));
        let scan = move || page::read(&keyspace, column_family, &span, limits, snapshot);
        Ok(Progress::Scanning(Box::new(|| scan().map_err(store_error))))
    }

    /// Returns the function that executes a [`StoreRequest::SumRecords`] as of this moment.
    fn start_sums(
        &self,
        id: KeyspaceId,
        span: &Span,
        tablets: Tablets,
        bytes_max: usize,
    ) -> impl FnOnce() -> StoreResult + use<> {
        let keyspace =
            self.families.keyspace_to_read(ColumnFamily::Records(id)).map_err(store_error);
        let (span, snapshot) = (span.clone(), self.db().snapshot());
        move || {
            let Some(keyspace) = keyspace? else { return Ok(EMPTY_PAGE) };
            record_sums::read(&keyspace, snapshot, &span, tablets, bytes_max).map_err(store_error)
        }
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
        let Some(keyspace) = self.families.keyspace_to_read(column_family)? else {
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
        let Some(keyspace) = self.keyspace_to_scan(column_family)? else { return Ok(EMPTY_PAGE) };
        page::read(&keyspace, column_family, span, limits, None)
    }

    fn write<'a>(
        &self,
        changes: impl IntoIterator<Item = &'a Change> + Clone,
        is_synced: bool,
    ) -> Result<StoreResponse, Error> {
        self.loads.recover()?;
        let mut deleted_spans = Vec::new();
        let batch = self.families.batch_of(changes, |id, span| deleted_spans.push((id, span)))?;
        deleted_spans.iter().for_each(|(id, span)| self.loads.cancel(*id, span));
        self.families.commit(batch, is_synced).inspect_err(|error| {
            let count = matches!(error, Error::NoSpace { .. }).into();
            self.no_space_count.fetch_add(count, Ordering::Relaxed);
        })?;
        if !deleted_spans.is_empty() {
            self.span_delete_count.fetch_add(1, Ordering::Release);
        }
        Ok(StoreResponse::Written)
    }
}

const EMPTY_PAGE: StoreResponse = StoreResponse::Page { entries: Vec::new(), is_last: true };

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

/// Completes a read of cached data. Only a read that waits for the disk is moved to the heap.
fn poll_read<F: Future + Send + Unpin + 'static>(
    start: impl FnOnce() -> F,
    to_values: impl FnOnce(F::Output) -> Result<Values, Error> + Send + 'static,
) -> Progress {
    let respond = move |output| to_values(output).map(StoreResponse::Values).map_err(store_error);
    let (poll, read) = without_yields(|| {
        let mut read = start();
        (Pin::new(&mut read).poll(&mut Context::from_waker(Waker::noop())), read)
    });
    match poll {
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

impl Store for LsmStore {
    fn execute(&self, request: &StoreRequest) -> StoreResult {
        let response = match request {
            StoreRequest::Read(column_family, keys, _) => {
                self.read(*column_family, keys, self.extent_of(request))
            }
            StoreRequest::Scan(column_family, span, limits) => {
                self.scan(*column_family, span, *limits)
            }
            StoreRequest::BulkLoad(load) => return self.loads.start(load)(),
            StoreRequest::SumRecords { keyspace, span, tablets, bytes_max } => {
                return self.start_sums(*keyspace, span, *tablets, *bytes_max)();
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
