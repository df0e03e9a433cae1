//! A table (SST file) in a version: its manifest metadata, its lazily opened reader, and its
//! deletion.
//!
//! Guarantees:
//! 1. Opening a database does not open any table. The reader is created on the first read.
//! 2. A table is marked obsolete only after the manifest edit that removes it is durable.
//! 3. An obsolete table is queued for deletion when the last version, cursor or compaction drops
//!    its reference, and never earlier. A background job then deletes the file by calling
//!    [`TableContext::delete_next_obsolete`].

use crate::base::cache_only::check_may_read;
use crate::base::disk_blocks::allocated_bytes;
use crate::base::error::{Error, Result};
use crate::base::key::{FileNumber, SequenceNumber, abbreviated_key};
use crate::base::range_tombstones::RangeTombstones;
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::file::blob::BlobReader;
use crate::file::drop_behind::DropBehind;
use crate::file::name::{self, DataFile};
use crate::file::table_cursor::{ReadAhead, TableCursor, TableCursorOptions};
use crate::file::table_reader::{KeyBounds, OpenPurpose, TableReader};
use crate::format::table_info::TableInfo;
use crate::io::{Disk, prefetch};
use crate::mem::budget::{Charge, MemoryBudget, MemoryCategory};
use crate::mem::cache::BlockCache;
use crate::version::dropped_names::DroppedNames;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

/// State shared by all tables of a database.
#[derive(Debug)]
pub struct TableContext {
    /// The file system.
    pub disk: Arc<dyn Disk>,
    /// The database directory.
    pub directory: PathBuf,
    /// If true, tables are read with direct I/O.
    pub direct: bool,
    /// The block cache.
    pub cache: Arc<BlockCache>,
    /// The database's memory budget.
    pub budget: Arc<MemoryBudget>,
    /// Obsolete files that are no longer referenced and await deletion, with their sizes.
    pub pending_deletions: Mutex<Vec<(ObsoleteFile, u64)>>,
    /// The size of the files that the manifest no longer lists and that have not been deleted.
    pub obsolete_bytes: AtomicU64,
    /// The size of the files that await deletion or are being deleted.
    pub deleting_bytes: AtomicU64,
    pub(crate) dropped_names: DroppedNames,
}

/// A file that awaits deletion, with its reader if it was opened.
#[derive(Debug)]
pub enum ObsoleteFile {
    /// A table.
    Table(FileNumber, Option<Arc<TableReader>>),
    /// A blob file. It has no index of its cached values, so they stay until they are evicted.
    Blob(FileNumber, Option<Arc<BlobReader>>),
}

impl TableContext {
    /// Creates a context with a block cache of its own, which reads through the page cache.
    pub fn new(disk: Arc<dyn Disk>, directory: PathBuf, budget: Arc<MemoryBudget>) -> TableContext {
        TableContext::with_cache(disk, directory, BlockCache::new(Arc::clone(&budget)), budget)
    }

    /// Like [`TableContext::new`], with a block cache that other databases may share.
    pub(crate) fn with_cache(
        disk: Arc<dyn Disk>,
        directory: PathBuf,
        cache: Arc<BlockCache>,
        budget: Arc<MemoryBudget>,
    ) -> TableContext {
        TableContext {
            disk,
            directory,
            direct: false,
            cache,
            budget,
            pending_deletions: Mutex::default(),
            obsolete_bytes: AtomicU64::default(),
            deleting_bytes: AtomicU64::default(),
            dropped_names: DroppedNames::default(),
        }
    }

    /// Queues an obsolete file that is no longer referenced.
    pub(super) fn queue_deletion(&self, file: ObsoleteFile, bytes: u64) {
        self.deleting_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.pending_deletions.lock().push((file, bytes));
    }

    /// Deletes one queued obsolete file, and evicts a table's blocks from the cache. Returns the
    /// file, or `None` if the queue is empty.
    pub fn delete_next_obsolete(&self) -> Option<DataFile> {
        let (file, bytes) = self.pending_deletions.lock().pop()?;
        let file = match file {
            ObsoleteFile::Table(number, reader) => {
                reader.iter().for_each(|reader| reader.evict_blocks());
                DataFile::Table(number)
            }
            ObsoleteFile::Blob(number, _) => DataFile::Blob(number),
        };
        self.obsolete_bytes.fetch_sub(bytes, Ordering::Relaxed);
        // A failure leaves an orphaned file, which the next open deletes.
        let _best_effort = self.disk.remove(&file.path(&self.directory));
        self.deleting_bytes.fetch_sub(bytes, Ordering::Relaxed);
        Some(file)
    }
}

/// A handle to one table file, shared by all versions that contain the table.
pub struct Table {
    info: TableInfo,
    /// The abbreviated smallest and largest key.
    heads: [u64; 2],
    context: Arc<TableContext>,
    reader: OnceLock<Arc<TableReader>>,
    open_lock: Mutex<()>,
    drop_behind: Arc<DropBehind>,
    busy: AtomicBool,
    split_limit_bytes: AtomicU64,
    keeps_tombstones: AtomicBool,
    growth_factor: AtomicU64,
    obsolete: AtomicBool,
    /// Opening the file has failed because it is corrupt.
    is_unreadable: AtomicBool,
    /// See [`Version::hidden_by`](crate::version::tables::Version::hidden_by).
    pub(super) hidden_bytes: OnceLock<u64>,
    deleted_bytes: AtomicU64,
    /// The newest range tombstone that was considered for `deleted_bytes`.
    measured_sequence: AtomicU64,
    /// Accounts for the handle and `info`, whose key range alone can have 128 KiB.
    _charge: Charge,
}

impl Table {
    /// Creates a handle from the table's manifest metadata, without opening the file.
    pub fn new(info: TableInfo, context: Arc<TableContext>) -> Table {
        let key_bytes = info.smallest.len() + info.largest.len();
        let list_bytes = size_of_val(&*info.blob_references) + size_of_val(&*info.sample.keys);
        let bytes = size_of::<Table>() + key_bytes + list_bytes;
        Table {
            _charge: context.budget.charge(MemoryCategory::TableMetadata, bytes as u64),
            heads: [&info.smallest, &info.largest].map(|key| abbreviated_key(key, 0)),
            info,
            context,
            reader: OnceLock::new(),
            open_lock: Mutex::new(()),
            drop_behind: Arc::default(),
            busy: AtomicBool::new(false),
            split_limit_bytes: AtomicU64::new(0),
            keeps_tombstones: AtomicBool::new(false),
            growth_factor: AtomicU64::new(1),
            obsolete: AtomicBool::new(false),
            is_unreadable: AtomicBool::new(false),
            hidden_bytes: OnceLock::new(),
            deleted_bytes: AtomicU64::new(0),
            measured_sequence: AtomicU64::new(0),
        }
    }

    /// Returns the table's file number.
    pub fn number(&self) -> FileNumber {
        FileNumber(self.info.table_id)
    }

    /// Reads and verifies the whole table, and checks that its properties match the manifest. Any
    /// corruption is recorded.
    ///
    /// # Errors
    /// Same as [`TableReader::open`] and [`TableReader::verify`]. A mismatch is
    /// [`Error::Corruption`].
    pub fn verify(&self) -> Result<()> {
        let TableContext { disk, directory, direct, .. } = &*self.context;
        self.verify_file(disk, &name::table(directory, self.number()), *direct)
            .inspect_err(|error| self.record_error(error))
    }

    /// Verifies that the file at `path` is this table or an intact copy of it. Uses a private
    /// reader, because the shared one would not reread the tail and would stay in memory.
    pub(crate) fn verify_file(
        &self,
        disk: &Arc<dyn Disk>,
        path: &Path,
        direct: bool,
    ) -> Result<()> {
        let TableContext { cache, budget, .. } = &*self.context;
        let (purpose, cache) = (OpenPurpose::Verification, Arc::clone(cache));
        let reader = TableReader::open_for(purpose, disk, path, &self.info, direct, cache, budget)?;
        let stored_info = &reader.properties().info;
        if *stored_info != self.info {
            let detail = format!(
                "the table's properties {stored_info:?} do not match the manifest entry {:?}",
                self.info
            );
            return Err(Error::corruption(path, self.info.tail_offset, detail));
        }
        reader.verify().map(drop)
    }

    /// Returns the table's manifest metadata.
    pub fn info(&self) -> &TableInfo {
        &self.info
    }

    /// Returns the table's reader, opening the file on first use.
    ///
    /// # Errors
    /// Fails if the file cannot be opened. The next call tries again.
    #[inline]
    pub fn reader(&self) -> Result<&Arc<TableReader>> {
        match self.reader.get() {
            Some(reader) => Ok(reader),
            None => self.open(),
        }
    }

    /// Returns a cursor over the table.
    ///
    /// A streaming cursor over a table that is not open gets a private reader, which loads no
    /// filter and is dropped with the cursor. Otherwise a compaction would hold the filters and
    /// indexes of all its inputs until it ends. The private reader also drops the data that it has
    /// read from the page cache.
    ///
    /// # Errors
    /// Same as [`Table::reader`].
    #[inline]
    pub fn cursor(&self, options: TableCursorOptions) -> Result<TableCursor> {
        let TableContext { disk, directory, direct, cache, budget, .. } = &*self.context;
        let is_stream = matches!(options.read_ahead, ReadAhead::Full { .. });
        // If blocks were cached when the table was written, use the shared reader, which evicts
        // them when the table is deleted.
        if !is_stream || self.reader_if_open().is_some() || cache.contains(self.info.table_id, 0) {
            return Ok(self.reader()?.cursor(options));
        }
        let (path, cache) = (name::table(directory, self.number()), Arc::clone(cache));
        let purpose = OpenPurpose::Compaction(Arc::clone(&self.drop_behind));
        let reader =
            TableReader::open_for(purpose, disk, &path, &self.info, *direct, cache, budget);
        Ok(reader?.cursor(options))
    }

    /// If the table has since been opened for reads, prefetches the range that its compaction
    /// dropped from the page cache.
    pub(crate) fn restore_page_cache_if_read(&self) {
        if let Some(reader) = self.reader_if_open() {
            prefetch(&**reader.file(), self.drop_behind.undo());
        }
    }

    /// Returns the reader if it is already open.
    pub fn reader_if_open(&self) -> Option<&Arc<TableReader>> {
        self.reader.get()
    }

    #[cold]
    fn open(&self) -> Result<&Arc<TableReader>> {
        check_may_read(&self.context.directory)?;
        let _open_guard = self.open_lock.lock();
        if let Some(reader) = self.reader.get() {
            return Ok(reader);
        }
        let context = &self.context;
        let path = name::table(&context.directory, self.number());
        let cache = Arc::clone(&context.cache);
        let reader = TableReader::open(
            &context.disk,
            &path,
            &self.info,
            context.direct,
            cache,
            &context.budget,
        );
        if let Err(Error::Corruption { .. }) = reader {
            self.is_unreadable.store(true, Ordering::Relaxed);
        }
        let reader = reader?;
        Ok(self.reader.get_or_init(|| reader))
    }

    /// Returns the key ranges that were found to be corrupt.
    pub(crate) fn corrupt_ranges(&self) -> Vec<KeyBounds> {
        match self.reader_if_open() {
            Some(reader) => reader.corrupt_ranges().into_iter().map(|(_, range)| range).collect(),
            None if self.is_unreadable.load(Ordering::Relaxed) => {
                vec![(self.info.smallest.clone(), self.info.largest.clone())]
            }
            None => Vec::new(),
        }
    }

    /// Remembers `error` if it reports corruption in this table. A private reader does not outlive
    /// the failure.
    pub(crate) fn record_error(&self, error: &Error) {
        if let Error::Corruption { path, offset, .. } = error
            && *path == name::table(&self.context.directory, self.number())
            && let Ok(reader) = self.reader()
        {
            reader.record_corruption(*offset);
        }
    }

    /// Returns true if `key` is within the table's key range.
    #[inline]
    pub fn covers(&self, key: &[u8]) -> bool {
        let (head, [smallest, largest]) = (abbreviated_key(key, 0), self.heads);
        (head > smallest || head == smallest && key >= &self.info.smallest[..])
            && (head < largest || head == largest && key <= &self.info.largest[..])
    }

    /// Returns true if the table's key range overlaps `smallest..=largest`.
    pub fn overlaps(&self, smallest: &[u8], largest: &[u8]) -> bool {
        &self.info.smallest[..] <= largest && &self.info.largest[..] >= smallest
    }

    pub(super) fn context(&self) -> &Arc<TableContext> {
        &self.context
    }

    /// Returns true if the range tombstones up to `sequence` have yet to be measured against this
    /// table, and records that they are.
    pub(crate) fn begin_measuring(&self, sequence: u64) -> bool {
        self.measured_sequence.swap(sequence, Ordering::Relaxed) != sequence
    }

    /// Makes the next call of [`Table::begin_measuring`] return true.
    pub(crate) fn forget_measurement(&self) {
        self.measured_sequence.store(0, Ordering::Relaxed);
    }

    /// Records the size of the data blocks that range tombstones cover.
    pub(crate) fn set_deleted_bytes(&self, bytes: u64) {
        self.deleted_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns the size from the last call of [`Table::set_deleted_bytes`], or 0.
    pub(crate) fn deleted_bytes(&self) -> u64 {
        self.deleted_bytes.load(Ordering::Relaxed)
    }

    /// Records that a rewrite within the level has split its output after this table, when tables
    /// were limited to `table_bytes`. 0 removes the record.
    pub(crate) fn record_split(&self, table_bytes: u64) {
        self.split_limit_bytes.store(table_bytes, Ordering::Relaxed);
    }

    /// Returns true if a split was recorded, unless the limit has since doubled to `table_bytes`.
    pub(crate) fn ends_at_split(&self, table_bytes: u64) -> bool {
        table_bytes / 2 < self.split_limit_bytes.load(Ordering::Relaxed)
    }

    /// Records that a rewrite cannot drop the tombstones, such as those under operands that fail to
    /// merge.
    pub(crate) fn record_kept_tombstones(&self) {
        self.keeps_tombstones.store(true, Ordering::Relaxed);
    }

    /// Returns the number of tombstones, or 0 after `record_kept_tombstones`.
    pub(crate) fn droppable_tombstone_count(&self) -> u64 {
        u64::from(!self.keeps_tombstones.load(Ordering::Relaxed)) * self.info.tombstone_count
    }

    /// Returns the oldest snapshot from which `tombstones` delete every entry of the table.
    pub(crate) fn covered_since(&self, tombstones: &RangeTombstones) -> Option<SequenceNumber> {
        let info = &self.info;
        // Entries with zeroed sequence numbers are newer than every applied range tombstone.
        let zeroed_bound = if info.sequence_min > 0 { 0 } else { info.applied };
        let newest = info.sequence_max.max(zeroed_bound);
        tombstones.fully_covered_since(&info.smallest, &info.largest, newest)
    }

    /// Returns how many times its size a rewrite of the table is expected to write.
    pub(crate) fn growth_factor(&self) -> u64 {
        self.growth_factor.load(Ordering::Relaxed)
    }

    pub(crate) fn set_growth_factor(&self, factor: u64) {
        self.growth_factor.store(factor, Ordering::Relaxed);
    }

    /// Reserves the table for a compaction. Returns false if it is already reserved.
    pub fn try_reserve(&self) -> bool {
        !self.busy.swap(true, Ordering::Relaxed)
    }

    /// Releases the reservation.
    pub fn release(&self) {
        self.busy.store(false, Ordering::Relaxed);
    }

    /// Returns true if a compaction has reserved the table.
    pub fn is_busy(&self) -> bool {
        self.busy.load(Ordering::Relaxed)
    }

    /// Marks the table as removed from the manifest, so that the file is deleted after the last
    /// reference is dropped.
    pub fn mark_obsolete(&self) {
        if !self.obsolete.swap(true, Ordering::Release) {
            self.context
                .obsolete_bytes
                .fetch_add(allocated_bytes(self.info.file_bytes), Ordering::Relaxed);
        }
    }
}

impl Drop for Table {
    fn drop(&mut self) {
        if self.obsolete.load(Ordering::Acquire) {
            let deletion = ObsoleteFile::Table(self.number(), self.reader.take());
            self.context.queue_deletion(deletion, allocated_bytes(self.info.file_bytes));
        }
    }
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:06}.sst[{}..={}, {} bytes]",
            self.info.table_id,
            self.info.smallest.escape_ascii(),
            self.info.largest.escape_ascii(),
            self.info.file_bytes
        )
    }
}
