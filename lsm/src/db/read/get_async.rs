//! Point reads that do not wait for a data block to be read from disk: cache-only reads, and reads
//! that continue on the reactor thread.
//!
//! Opening a table or reading an index partition still happens on the calling thread.

use crate::base::error::Result;
use crate::base::hash::key_hash;
use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::sync::ViewOf;
use crate::db::async_read::{ColdGet, GetFuture};
use crate::db::lookup::{Looked, Progress};
use crate::db::read::get::Cached;
use crate::db::read::options::ReadOptions;
use crate::db::state::Engine;
use crate::version::view::View;
use std::sync::Arc;

impl Engine {
    /// See [`Keyspace::get_async`](crate::Keyspace::get_async).
    pub(crate) fn get_async(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        snapshot: Option<SequenceNumber>,
        options: &ReadOptions,
    ) -> GetFuture {
        if self.is_manual() || cfg!(any(loom, shuttle)) {
            return GetFuture::known(self.get(keyspace, key, snapshot, options.fill_cache));
        }
        self.look_and_submit(keyspace, key, snapshot, options)
            .unwrap_or_else(|error| GetFuture::known(Err(error)))
    }

    /// See [`Keyspace::get_cached`](crate::Keyspace::get_cached).
    pub(crate) fn get_cached(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        snapshot: Option<SequenceNumber>,
    ) -> Result<Cached> {
        let (_, _, looked) = self.look(keyspace, key, snapshot)?;
        Ok(match looked {
            Looked::Known(Some(value)) => Cached::Value(value),
            Looked::Known(None) => Cached::Nothing,
            Looked::Wants(..) => Cached::Unknown,
        })
    }

    fn look(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        snapshot: Option<SequenceNumber>,
    ) -> Result<(ViewOf<View>, Progress, Looked)> {
        self.health.check_open()?;
        let (view, sequence) = self.current.read(snapshot);
        if view.shape(keyspace).is_none() {
            return Err(self.dropped(keyspace));
        }
        let mut progress = Progress::new(keyspace, key_hash(key), sequence);
        let looked = progress.look(&view, key)?;
        Ok((view, progress, looked))
    }

    fn look_and_submit(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        snapshot: Option<SequenceNumber>,
        options: &ReadOptions,
    ) -> Result<GetFuture> {
        let (view, progress, looked) = self.look(keyspace, key, snapshot)?;
        let (reader, handle) = match looked {
            Looked::Known(found) => return Ok(GetFuture::known(Ok(found))),
            Looked::Wants(reader, handle) => (reader, handle),
        };
        let (future, promise) = GetFuture::promised();
        let get = ColdGet {
            key: key.into(),
            fill_cache: options.fill_cache,
            view: Arc::clone(&view),
            progress,
            reader,
            handle,
            promise,
            share: None,
            _snapshot: options.snapshot.clone(),
        };
        self.reactor.submit(&self.environment.disk, &self.pool, self.options.memory_limit, get);
        Ok(future)
    }
}
