//! Point reads that do not wait for the disk: cache-only reads, and asynchronous ones.
//!
//! ```text
//!   call: search the caches ──(found, or absent)───────────────────────────────> done
//!           │        └────────(a data block is missing)────────────> reactor ─────^
//!           └─(a table is not open, or metadata is missing)─> read thread ──^
//! ```
//!
//! The call also takes small blocks from the page cache. Copying one costs less than the two thread
//! switches to the reactor and back. A read thread repeats the search, and may block in it.

use crate::base::cache_only::{PAGE_CACHE_BYTES_MAX, scan_cached_counting};
use crate::base::error::{Error, Result};
use crate::base::hash::key_hash;
use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::sync::LoadGuard;
use crate::base::yielding::must_yield;
use crate::db::async_read::{GetFuture, MultiGetFuture, PendingGet, UNCOUNTED_BYTES_MAX};
use crate::db::lookup::{KeySearch, SearchOutcome};
use crate::db::read::get::Cached;
use crate::db::read::options::ReadOptions;
use crate::db::state::DbInner;
use crate::version::blob_scan::ValueMode;
use crate::version::read_state::ReadState;
use std::sync::Arc;

/// The parameters of an asynchronous get, other than its key and its read state.
#[derive(Clone, Copy)]
struct Get {
    keyspace: KeyspaceId,
    sequence: SequenceNumber,
    mode: ValueMode,
    fill_cache: bool,
}

impl Get {
    fn search(self, key: &[u8]) -> KeySearch {
        KeySearch::new(self.keyspace, key_hash(key), self.sequence, self.mode)
    }

    /// Advances `search` until it needs a data block that the page cache cannot supply.
    #[inline]
    fn advance(
        self,
        search: &mut KeySearch,
        read_state: &ReadState,
        key: &[u8],
    ) -> Result<SearchOutcome> {
        let mut outcome = search.advance(read_state, key)?;
        while let SearchOutcome::NeedsBlock(reader, handle) = &outcome
            && let Some(block) =
                reader.read_from_page_cache(*handle, UNCOUNTED_BYTES_MAX, self.fill_cache)?
        {
            outcome = search.resume(&block, read_state, key)?;
        }
        Ok(outcome)
    }
}

impl DbInner {
    /// See [`Keyspace::get_async`](crate::Keyspace::get_async).
    pub(crate) fn get_async(
        self: &Arc<Self>,
        keyspace: KeyspaceId,
        key: &[u8],
        options: &ReadOptions,
        mode: ValueMode,
    ) -> GetFuture {
        match self.begin_get(keyspace, options, mode) {
            Ok((read_state, get)) => self.start_get(get, &read_state, key),
            Err(error) => self.failed_get(error),
        }
    }

    /// See [`Keyspace::multi_get_async`](crate::Keyspace::multi_get_async). The gets share a read
    /// state, so they need no snapshot, whose creation can wait for a manifest write.
    pub(crate) fn multi_get_async(
        self: &Arc<Self>,
        keyspace: KeyspaceId,
        keys: &[&[u8]],
        options: &ReadOptions,
        mode: ValueMode,
    ) -> MultiGetFuture {
        let begun = self.begin_get(keyspace, options, mode);
        let start = |key: &&[u8]| match &begun {
            Ok((read_state, get)) => self.start_get(*get, read_state, key),
            Err(error) => self.failed_get(error.clone()),
        };
        let must_yield = keys.is_empty() && self.has_async_threads() && must_yield(1, 0);
        MultiGetFuture::new(keys.iter().map(start).collect(), must_yield)
    }

    /// See [`Keyspace::get_cached`](crate::Keyspace::get_cached).
    pub(crate) fn get_cached(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        options: &ReadOptions,
        mode: ValueMode,
    ) -> Result<Cached> {
        let (read_state, get) = self.begin_get(keyspace, options, mode)?;
        Ok(match get.search(key).try_advance::<true>(&read_state, key)? {
            Some(SearchOutcome::Done(Some(value))) => Cached::Value(value),
            Some(SearchOutcome::Done(None)) => Cached::Nothing,
            Some(SearchOutcome::NeedsBlock(..)) | None => Cached::Unknown,
        })
    }

    #[inline]
    fn begin_get(
        &self,
        keyspace: KeyspaceId,
        options: &ReadOptions,
        mode: ValueMode,
    ) -> Result<(LoadGuard<ReadState>, Get)> {
        let snapshot = options.snapshot.as_ref().map(|it| it.sequence_in(&self.snapshots));
        let snapshot = snapshot.transpose()?;
        self.health.check_open()?;
        let (read_state, sequence) = self.current.read(keyspace, snapshot);
        if read_state.version(keyspace).is_none() {
            return Err(self.keyspace_dropped_error(keyspace));
        }
        Ok((read_state, Get { keyspace, sequence, mode, fill_cache: options.fill_cache }))
    }

    fn start_get(self: &Arc<Self>, get: Get, read_state: &Arc<ReadState>, key: &[u8]) -> GetFuture {
        let mut search = get.search(key);
        if !self.has_async_threads() {
            return GetFuture::ready(search.finish(read_state, key, get.fill_cache));
        }
        match scan_cached_counting(|| get.advance(&mut search, read_state, key)) {
            (Ok(Some(SearchOutcome::Done(value))), bytes) if must_yield(1, bytes) => {
                GetFuture::yielding(Ok(value))
            }
            // At the limit, a filter may have been skipped, so the block may not be needed.
            (Ok(None), _) | (Ok(Some(SearchOutcome::NeedsBlock(..))), PAGE_CACHE_BYTES_MAX) => {
                self.repeat_on_thread(get, Arc::clone(read_state), key.into())
            }
            (Ok(Some(outcome)), _) => self.continue_get(get, search, outcome, read_state, key),
            (Err(error), _) => self.failed_get(error),
        }
    }

    #[cold]
    fn failed_get(&self, error: Error) -> GetFuture {
        match self.has_async_threads() && must_yield(1, 0) {
            true => GetFuture::yielding(Err(error)),
            false => GetFuture::ready(Err(error)),
        }
    }

    #[cold]
    fn repeat_on_thread(
        self: &Arc<Self>,
        get: Get,
        read_state: Arc<ReadState>,
        key: Box<[u8]>,
    ) -> GetFuture {
        let db = Arc::clone(self);
        GetFuture::starting(self.workers.reads.submit(&self.thread_pool, move || {
            let mut search = get.search(&key);
            match db.health.check_open().and_then(|()| get.advance(&mut search, &read_state, &key))
            {
                Ok(outcome) => db.continue_get(get, search, outcome, &read_state, &key),
                Err(error) => GetFuture::ready(Err(error)),
            }
        }))
    }

    /// Returns the value of a finished search, or passes the search to the reactor.
    #[inline]
    fn continue_get(
        &self,
        Get { fill_cache, .. }: Get,
        search: KeySearch,
        outcome: SearchOutcome,
        read_state: &Arc<ReadState>,
        key: &[u8],
    ) -> GetFuture {
        let (reader, handle) = match outcome {
            SearchOutcome::Done(value) => return GetFuture::ready(Ok(value)),
            SearchOutcome::NeedsBlock(reader, handle) => (reader, handle),
        };
        let (future, promise) = GetFuture::pending();
        let get = PendingGet {
            key: key.into(),
            fill_cache,
            read_state: Arc::clone(read_state),
            search,
            reader,
            handle,
            promise,
            reservation: None,
        };
        let memory_limit = self.options.own_memory_limit();
        self.reactor.submit(&self.environment.disk, &self.thread_pool, memory_limit, get);
        future
    }
}
