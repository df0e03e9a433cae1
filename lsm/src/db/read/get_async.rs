//! Point reads that do not wait for a data block to be read from disk: cache-only reads, and reads
//! that continue on the reactor thread.
//!
//! Both open tables on the calling thread. An asynchronous read also loads the missing parts of
//! filters and indexes there, and small blocks that are in the page cache. Copying such a block
//! costs less than the two thread switches to the reactor and back.

use crate::base::error::Result;
use crate::base::hash::key_hash;
use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::sync::LoadGuard;
use crate::db::async_read::{GetFuture, PendingGet, UNCOUNTED_BYTES_MAX};
use crate::db::lookup::{KeySearch, SearchOutcome};
use crate::db::read::get::Cached;
use crate::db::read::options::ReadOptions;
use crate::db::state::DbInner;
use crate::version::blob_scan::ValueMode;
use crate::version::read_state::ReadState;
use std::sync::Arc;

impl DbInner {
    /// See [`Keyspace::get_async`](crate::Keyspace::get_async).
    pub(crate) fn get_async(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        snapshot: Option<SequenceNumber>,
        options: &ReadOptions,
        mode: ValueMode,
    ) -> Result<GetFuture> {
        if !self.has_async_threads() {
            return Ok(GetFuture::ready(self.get(
                keyspace,
                key,
                snapshot,
                options.fill_cache,
                mode,
            )));
        }
        let (read_state, mut search) = self.begin_search(keyspace, key, snapshot, mode)?;
        let mut outcome = search.advance(&read_state, key)?;
        let (reader, handle) = loop {
            let (reader, handle) = match outcome {
                SearchOutcome::Done(value) => return Ok(GetFuture::ready(Ok(value))),
                SearchOutcome::NeedsBlock(reader, handle) => (reader, handle),
            };
            match reader.read_from_page_cache(handle, UNCOUNTED_BYTES_MAX, options.fill_cache)? {
                Some(block) => outcome = search.resume(&block, &read_state, key)?,
                None => break (reader, handle),
            }
        };
        let (future, promise) = GetFuture::pending();
        let get = PendingGet {
            key: key.into(),
            fill_cache: options.fill_cache,
            read_state: Arc::clone(&read_state),
            search,
            reader,
            handle,
            promise,
            reservation: None,
            _snapshot: options.snapshot.clone(),
        };
        let memory_limit = self.options.own_memory_limit();
        self.reactor.submit(&self.environment.disk, &self.thread_pool, memory_limit, get);
        Ok(future)
    }

    /// See [`Keyspace::get_cached`](crate::Keyspace::get_cached).
    pub(crate) fn get_cached(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        snapshot: Option<SequenceNumber>,
        mode: ValueMode,
    ) -> Result<Cached> {
        let (read_state, mut search) = self.begin_search(keyspace, key, snapshot, mode)?;
        Ok(match search.try_advance::<true>(&read_state, key)? {
            Some(SearchOutcome::Done(Some(value))) => Cached::Value(value),
            Some(SearchOutcome::Done(None)) => Cached::Nothing,
            Some(SearchOutcome::NeedsBlock(..)) | None => Cached::Unknown,
        })
    }

    fn begin_search(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        snapshot: Option<SequenceNumber>,
        mode: ValueMode,
    ) -> Result<(LoadGuard<ReadState>, KeySearch)> {
        self.health.check_open()?;
        let (read_state, sequence) = self.current.read(keyspace, snapshot);
        if read_state.version(keyspace).is_none() {
            return Err(self.keyspace_dropped_error(keyspace));
        }
        Ok((read_state, KeySearch::new(keyspace, key_hash(key), sequence, mode)))
    }
}
