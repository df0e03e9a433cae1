//! [`InlineValues`], a view of a keyspace whose reads do not touch blob files.

use crate::base::error::Result;
use crate::base::slice::PinnedSlice;
use crate::db::api::keyspace::Keyspace;
use crate::db::async_read::{GetFuture, MultiGetFuture};
use crate::db::observability::TimedOperation;
use crate::db::read::{Cached, Cursor, ReadOptions};
use crate::version::blob_scan::ValueMode::Inline;

/// A read-only view of a keyspace that returns only the start of each large value. Returned by
/// [`Keyspace::inline_only`].
///
/// For a value in a blob file, a read returns the bytes that are stored in the table: the first
/// [`blob_inline_bytes`](crate::KeyspaceOptions::blob_inline_bytes) as set when the value was
/// flushed, which by default is none, or fewer with
/// [`blob_inline_length`](crate::Options::blob_inline_length). Any other value is returned whole.
/// That includes a large value that is not flushed yet, and the result of a merge, which does read
/// its base value.
///
/// Use it to test for keys, to list keys, or to read a header without the cost of the value. Each
/// method is otherwise the same as the method of [`Keyspace`] with that name.
#[derive(Clone, Copy, Debug)]
pub struct InlineValues<'a> {
    keyspace: &'a Keyspace,
}

impl Keyspace {
    /// Returns a view whose reads do not touch blob files. See [`InlineValues`].
    ///
    /// # Examples
    ///
    /// ```
    /// use treering_lsm::{Db, Options};
    /// # let directory = tempfile::tempdir()?;
    /// let mut options = Options::default();
    /// options.default_keyspace.blob_inline_bytes = 4;
    /// let db = Db::open(directory.path(), options)?;
    /// db.put(b"photo", &[b"JPEG", &[0; 10_000][..]].concat())?;
    /// db.flush()?;
    /// let header = db.default_keyspace().inline_only().get(b"photo")?;
    /// assert_eq!(header.as_deref(), Some(&b"JPEG"[..]));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn inline_only(&self) -> InlineValues<'_> {
        InlineValues { keyspace: self }
    }
}

impl InlineValues<'_> {
    /// See [`Keyspace::get`].
    pub fn get(&self, key: &[u8]) -> Result<Option<PinnedSlice>> {
        self.get_with(key, &ReadOptions::default())
    }

    /// See [`Keyspace::get_with`].
    pub fn get_with(&self, key: &[u8], options: &ReadOptions) -> Result<Option<PinnedSlice>> {
        let Keyspace { handle, id } = self.keyspace;
        let (db, sequence) = (&handle.inner, self.keyspace.snapshot_sequence(options)?);
        db.timed(TimedOperation::Get, || db.get(*id, key, sequence, options.fill_cache, Inline))
    }

    /// See [`Keyspace::get_async`].
    pub fn get_async(&self, key: &[u8], options: &ReadOptions) -> GetFuture {
        let Keyspace { handle, id } = self.keyspace;
        handle.inner.get_async(*id, key, options, Inline)
    }

    /// See [`Keyspace::multi_get_async`].
    pub fn multi_get_async(&self, keys: &[&[u8]], options: &ReadOptions) -> MultiGetFuture {
        self.keyspace.handle.inner.multi_get_async(self.keyspace.id, keys, options, Inline)
    }

    /// See [`Keyspace::get_cached`].
    pub fn get_cached(&self, key: &[u8], options: &ReadOptions) -> Result<Cached> {
        let Keyspace { handle, id } = self.keyspace;
        handle.inner.get_cached(*id, key, options, Inline)
    }

    /// See [`Keyspace::multi_get_cached`].
    pub fn multi_get_cached(&self, keys: &[&[u8]], options: &ReadOptions) -> Vec<Result<Cached>> {
        let Keyspace { handle, id } = self.keyspace;
        let search = |sequence| handle.inner.multi_get_cached(*id, keys, sequence, Inline);
        let results = self.keyspace.snapshot_sequence(options).and_then(search);
        results.unwrap_or_else(|error| vec![Err(error); keys.len()])
    }

    /// See [`Keyspace::cursor`].
    pub fn cursor(&self, options: &ReadOptions) -> Result<Cursor> {
        self.keyspace.handle.inner.cursor(self.keyspace.id, options, Inline)
    }
}
