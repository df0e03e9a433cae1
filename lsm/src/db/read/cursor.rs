//! Cursors: ordered iteration over a consistent view of the memtables and tables.

use crate::base::cache_only::{SKIPPED_ENTRIES_MAX, is_cache_only};
use crate::base::error::{Error, Result};
use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::process::ProcessLocal;
use crate::base::slice::PinnedSlice;
use crate::db::observability::{Histograms, TimedOperation};
use crate::db::read::options::ReadOptions;
use crate::db::read::prefetch::{Remainder, prefetch};
use crate::db::read::tombstone_runs::TombstoneRun;
use crate::db::state::DbInner;
use crate::file::bounds::Bounds;
use crate::file::table_cursor::{ReadAhead, TableCursorOptions};
use crate::format::table_info::TableInfo;
use crate::mem::memtable::ReadPoint;
use crate::version::blob_scan::{BlobScan, ValueMode};
use crate::version::level_cursor::LevelCursor;
use crate::version::merge::MergeCursor;
use crate::version::range_tombstone_lookup::RangeTombstoneLookup;
use crate::version::read_state::ReadState;
use crate::version::shortcuts::Shortcuts;
use crate::version::source::Source;
use crate::version::tables::Version;
use crate::version::visible::VisibleCursor;
use std::fmt;
use std::sync::{Arc, Weak};

/// A move that skips this many deleted entries requests a flush and a compaction to remove them.
/// Skipping them takes about 1 ms.
const SKIPPED_COMPACTION_THRESHOLD: usize = 4096;
// The request can wait for the WAL, so a cache-only scan must give up before it makes one.
const _: () = assert!(SKIPPED_ENTRIES_MAX < SKIPPED_COMPACTION_THRESHOLD);

/// A move that skips fewer deleted entries than this triggers no cleanup.
const SKIPPED_CLEANUP_THRESHOLD: usize = 32;

/// The state of a keyspace that a cursor reads. Holding it pins the memtables and tables.
#[derive(Clone)]
pub(super) struct CursorView {
    keyspace: KeyspaceId,
    read_state: Arc<ReadState>,
    sequence: SequenceNumber,
    /// The read state contains every commit up to this sequence number.
    complete_through: SequenceNumber,
}

impl DbInner {
    pub(crate) fn cursor(
        self: &Arc<Self>,
        keyspace: KeyspaceId,
        options: &ReadOptions,
        mode: ValueMode,
    ) -> Result<Cursor> {
        self.open_cursor(&self.cursor_view(keyspace, options)?, options, mode)
    }

    /// Returns the current state of `keyspace`, or that of the snapshot in `options`. Does no I/O.
    #[inline]
    pub(super) fn cursor_view(
        &self,
        keyspace: KeyspaceId,
        options: &ReadOptions,
    ) -> Result<CursorView> {
        self.health.check_open()?;
        // The read state loaded next contains every commit up to this sequence number. A later
        // commit may go to a new memtable that the read state lacks.
        let complete_through = self.current.visible_sequence();
        let snapshot = options.snapshot.as_ref().map(|it| it.sequence_in(&self.snapshots));
        let (read_state, sequence) = self.current.read(keyspace, snapshot.transpose()?);
        if read_state.version(keyspace).is_none() {
            return Err(self.keyspace_dropped_error(keyspace));
        }
        Ok(CursorView { keyspace, read_state: Arc::clone(&read_state), sequence, complete_through })
    }

    /// Creates a cursor over `view`. May open L0 tables.
    pub(super) fn open_cursor(
        self: &Arc<Self>,
        view: &CursorView,
        options: &ReadOptions,
        mode: ValueMode,
    ) -> Result<Cursor> {
        let &CursorView { keyspace, ref read_state, sequence, complete_through } = view;
        let version = read_state.version(keyspace).expect("a view contains its keyspace");
        let sources = sources(read_state, keyspace, options)?;
        let range_tombstones = RangeTombstoneLookup::new(read_state, keyspace, sequence);
        let shortcuts = Shortcuts::new(read_state, keyspace, version, sequence);
        let operator = version.merge_operator().cloned();
        let blobs = (!version.blob_files().files().is_empty()).then(|| {
            let budget = options.read_ahead.then(|| Arc::clone(self.table_context.cache.budget()));
            BlobScan::new(Arc::clone(version.blob_files()), mode, options.fill_cache, budget)
        });
        let (db, histograms) = (Arc::downgrade(self), self.histograms.clone());
        let options = options.clone();
        let origin = CursorOrigin { db, keyspace, options, mode, complete_through, histograms };
        let (lower, upper) =
            (origin.options.lower_bound.clone(), origin.options.upper_bound.clone());
        let inner = VisibleCursor::new(MergeCursor::new(sources), sequence, lower, upper);
        let inner = ProcessLocal::new(
            inner
                .with_range_tombstones(range_tombstones)
                .with_shortcuts(shortcuts)
                .with_merge_operator(operator)
                .with_blobs(blobs),
        );
        Ok(Cursor { inner, version: ProcessLocal::new(Arc::clone(version)), origin })
    }
}

/// Returns a cursor for every memtable, L0 table and level that may contain keys within the bounds,
/// newest first.
fn sources(
    read_state: &Arc<ReadState>,
    keyspace: KeyspaceId,
    options: &ReadOptions,
) -> Result<Vec<Source>> {
    let read_ahead = if options.read_ahead { ReadAhead::Auto } else { ReadAhead::Off };
    let table_options = TableCursorOptions { fill_cache: options.fill_cache, read_ahead };
    let is_bounded = options.lower_bound.is_some() || options.upper_bound.is_some();
    let bounds = is_bounded.then(|| {
        let (lower, upper) = (options.lower_bound.clone(), options.upper_bound.clone());
        Arc::new(Bounds { lower, upper })
    });
    let mut sources = Vec::with_capacity(16);
    for generation in read_state.generations() {
        if let Some(memtable) =
            generation.memtable(keyspace).filter(|memtable| !memtable.is_empty())
        {
            sources.push(Source::Memtable(memtable.cursor()));
        }
    }
    let Some(version) = read_state.version(keyspace) else { return Ok(sources) };
    for table in version.level(0).tables() {
        let TableInfo { smallest, largest, .. } = table.info();
        if !bounds.as_ref().is_some_and(|it| it.begins_after(largest) || it.ends_before(smallest)) {
            let mut cursor = table.reader()?.cursor(table_options);
            bounds.iter().for_each(|bounds| cursor.set_bounds(Arc::clone(bounds)));
            if !cursor.is_filtered_out() {
                sources.push(Source::Table(Box::new(cursor)));
            }
        }
    }
    for (index, level) in version.levels().iter().enumerate().skip(1) {
        if !level.is_empty() {
            let mut cursor = LevelCursor::over_level(Arc::clone(version), index, table_options);
            bounds.iter().for_each(|bounds| cursor.set_bounds(Arc::clone(bounds)));
            sources.push(Source::Level(Box::new(cursor)));
        }
    }
    Ok(sources)
}

/// A bidirectional cursor over a keyspace. It reads a consistent view and does not see later
/// writes.
///
/// Each seek or step returns true if the cursor is then positioned on an entry. After an error, the
/// cursor is not valid.
///
/// ```
/// # let directory = tempfile::tempdir()?;
/// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
/// db.put(b"a", b"1")?;
/// db.put(b"c", b"3")?;
/// let mut cursor = db.default_keyspace().cursor(&Default::default())?;
/// assert!(cursor.seek(b"b")?);
/// assert_eq!((cursor.key(), cursor.value()), (&b"c"[..], &b"3"[..]));
/// assert!(cursor.prev()?);
/// assert_eq!(cursor.key(), b"a");
/// assert!(!cursor.prev()?);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Cursor {
    inner: ProcessLocal<MergedCursor>,
    /// Prevents deletion of the table files, which the file cache may have to reopen.
    version: ProcessLocal<Arc<Version>>,
    origin: CursorOrigin,
}

type MergedCursor = VisibleCursor<MergeCursor<Source>>;

/// The parameters that a cursor was created with, kept for `refresh` and for tombstone cleanup.
struct CursorOrigin {
    /// A weak reference, so that a cursor does not keep the database open.
    db: Weak<DbInner>,
    keyspace: KeyspaceId,
    /// Holds the snapshot, if any. It prevents compaction from dropping versions that the cursor
    /// needs when it opens tables later.
    options: ReadOptions,
    mode: ValueMode,
    /// The cursor's sources contain every commit up to this sequence number.
    complete_through: SequenceNumber,
    histograms: Option<Arc<Histograms>>,
}

impl Cursor {
    /// Releases the memtables and tables that the cursor pins, and switches to the current ones.
    /// Call this periodically on long-lived cursors.
    ///
    /// A cursor without a snapshot then sees the latest state. A cursor with a snapshot sees the
    /// same data as before. The cursor stays on its key, or moves to the next key if that one has
    /// been deleted. Returns true if the cursor is positioned on an entry.
    ///
    /// # Errors
    /// Fails like [`Keyspace::cursor`](crate::db::Keyspace::cursor), in which case the cursor is
    /// unchanged, or like [`Cursor::seek`]. Returns [`Error::Closed`] if the
    /// database has been closed.
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// db.put(b"a", b"1")?;
    /// let mut cursor = db.default_keyspace().cursor(&Default::default())?;
    /// cursor.seek_to_first()?;
    /// db.put(b"a", b"2")?;
    /// assert_eq!(cursor.value(), b"1");
    /// assert!(cursor.refresh()?);
    /// assert_eq!(cursor.value(), b"2");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn refresh(&mut self) -> Result<bool> {
        let db = self.origin.db.upgrade().ok_or(Error::Closed)?;
        let new_cursor = db.cursor(self.origin.keyspace, &self.origin.options, self.origin.mode)?;
        let old_cursor = std::mem::replace(self, new_cursor);
        if old_cursor.valid() { self.seek(old_cursor.key()) } else { Ok(false) }
    }

    /// Returns true if the cursor is positioned on an entry.
    #[inline]
    pub fn valid(&self) -> bool {
        self.inner.valid()
    }

    /// Returns the current key.
    ///
    /// # Panics
    /// Panics if the cursor is not valid, as do `value` and `pin_value`.
    #[inline]
    pub fn key(&self) -> &[u8] {
        self.inner.key()
    }

    /// Returns the current value, borrowed until the cursor moves.
    #[inline]
    pub fn value(&self) -> &[u8] {
        self.inner.value()
    }

    /// Returns the current value without copying it. The slice stays valid after the cursor moves.
    pub fn pin_value(&self) -> PinnedSlice {
        self.inner.pin_value()
    }

    /// Triggers tombstone cleanup if the last move skipped many deleted entries. Returns
    /// `move_result` unchanged.
    #[inline]
    fn clean_up_if_skipped(&self, move_result: Result<bool>) -> Result<bool> {
        if self.inner.skipped_count() >= SKIPPED_CLEANUP_THRESHOLD && move_result.is_ok() {
            self.clean_up_tombstones();
        }
        move_result
    }

    #[cold]
    fn clean_up_tombstones(&self) {
        let Some(db) = self.origin.db.upgrade() else { return };
        let CursorOrigin { keyspace, complete_through, .. } = self.origin;
        let count = self.inner.skipped_count();
        if let Some((smallest, largest)) = self.inner.skipped_run() {
            let epoch = self.version.rules().epoch;
            let reader = ReadPoint { sequence: self.inner.snapshot(), epoch };
            let run = TombstoneRun { keyspace, smallest, largest, count, reader, complete_through };
            db.record_tombstone_run(&run);
        }
        if count >= SKIPPED_COMPACTION_THRESHOLD {
            db.request_tombstone_compaction(keyspace);
        }
    }

    /// Runs a seek, and records its latency if histograms are enabled.
    #[inline]
    fn timed_seek(&mut self, seek: impl FnOnce(&mut MergedCursor) -> Result<bool>) -> Result<bool> {
        self.inner.process().check()?;
        let move_result = match &self.origin.histograms {
            None => seek(&mut self.inner),
            Some(histograms) => histograms.timed(TimedOperation::Seek, || seek(&mut self.inner)),
        };
        self.clean_up_if_skipped(move_result)
    }

    /// Moves to the first key at or after `key`.
    pub fn seek(&mut self, key: &[u8]) -> Result<bool> {
        self.timed_seek(|inner| inner.seek(key))
    }

    /// Moves to the last key at or before `key`.
    pub fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        self.timed_seek(|inner| inner.seek_for_prev(key))
    }

    /// Moves to the first key.
    pub fn seek_to_first(&mut self) -> Result<bool> {
        self.timed_seek(|inner| inner.seek_to_first())
    }

    /// Moves to the last key.
    pub fn seek_to_last(&mut self) -> Result<bool> {
        self.timed_seek(|inner| inner.seek_to_last())
    }

    /// Moves to the next key. Does nothing if the cursor is not valid.
    #[inline]
    #[allow(
        clippy::should_implement_trait,
        reason = "a cursor lends out its entries, which Iterator cannot express"
    )]
    pub fn next(&mut self) -> Result<bool> {
        self.inner.process().check()?;
        if !self.inner.valid() {
            return Ok(false);
        }
        let move_result = self.inner.next();
        self.clean_up_if_skipped(move_result)
    }

    /// Moves to the previous key. Does nothing if the cursor is not valid.
    #[inline]
    pub fn prev(&mut self) -> Result<bool> {
        self.inner.process().check()?;
        if !self.inner.valid() {
            return Ok(false);
        }
        let move_result = self.inner.prev();
        self.clean_up_if_skipped(move_result)
    }

    /// Starts to read the blob values of the next `count` entries into the page cache, in parallel.
    /// It stops early at the entry with which the keys and values reach `bytes`, or after 64
    /// consecutive values that are not in blob files, and covers at most about 8 MiB or 4,096
    /// entries. Call it when you know how far a scan of large values will go. It may wait for table
    /// blocks, does not move the cursor, and leaves errors to later moves.
    ///
    /// Returns false, at almost no cost, unless a blob value has missed the block cache since the
    /// last seek. Repeat the call after each move until it returns true, which does not imply that
    /// anything was read. Prefetching has no effect with direct I/O or a merge operator, or within
    /// [`scan_cached`](crate::scan_cached).
    pub fn prefetch_next(&mut self, count: usize, bytes: usize) -> bool {
        self.prefetch(Remainder { count, bytes, is_reverse: false })
    }

    /// Like [`Cursor::prefetch_next`], for the entries before the cursor.
    pub fn prefetch_prev(&mut self, count: usize, bytes: usize) -> bool {
        self.prefetch(Remainder { count, bytes, is_reverse: true })
    }

    fn prefetch(&mut self, remainder: Remainder) -> bool {
        if !self.valid() || !self.inner.blobs().is_some_and(|blobs| blobs.has_missed()) {
            return false;
        }
        let Some(db) = self.origin.db.upgrade() else { return true };
        let is_empty = remainder.count == 0 || remainder.bytes == 0;
        // A second cursor would apply the merge operator again, which reads values.
        let has_operator = self.version.merge_operator().is_some();
        if !(is_empty || has_operator || db.table_context.direct || is_cache_only()) {
            let scout = db.cursor(self.origin.keyspace, &self.origin.options, ValueMode::Locate);
            // The scan meets the same error if it gets that far. The moves of the inner cursor
            // trigger no tombstone cleanup.
            let _hint = scout.and_then(|mut scout| {
                prefetch(&mut scout.inner, self.key(), remainder, self.version.blob_files())
            });
        }
        true
    }
}

impl fmt::Debug for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.valid() {
            true => write!(f, "Cursor(b\"{}\")", self.key().escape_ascii()),
            false => write!(f, "Cursor(not positioned)"),
        }
    }
}
