//! Writes the output tables and blob files of a flush or compaction, and deletes them if the job
//! fails. Also defines the context shared by all jobs.

use crate::base::error::{Error, IoContext, Result};
use crate::base::format_version::FormatVersion;
use crate::base::key::{FileNumber, KeyspaceId, Kind, SequenceNumber, Tag};
use crate::base::options::{Compression, KeyspaceOptions};
use crate::base::planted::{Bug, planted};
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::file::name;
use crate::file::table_writer::{SpaceMeter, TableSpec, TableWriter};
use crate::format::blob::BlobPointer;
use crate::format::table_info::{BlobReference, TableInfo};
use crate::io::Disk;
use crate::job::blob_output::BlobOutput;
use crate::job::cpu_throttle::CpuThrottle;
use crate::job::read_activity::ReadActivity;
use crate::mem::cache::BlockCache;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// State shared by all background jobs of a database.
#[derive(Debug)]
pub struct JobContext {
    /// The file system.
    pub disk: Arc<dyn Disk>,
    /// The database directory.
    pub directory: PathBuf,
    /// If true, tables are written with direct I/O.
    pub direct: bool,
    /// The block cache, which jobs warm with output that is likely to be read soon.
    pub cache: Arc<BlockCache>,
    /// Tracks whether the database is currently serving reads.
    pub read_activity: ReadActivity,
    /// The same for values in blob files. A read of only their inline bytes does not count.
    pub blob_read_activity: ReadActivity,
    /// Limits the CPU usage of jobs.
    pub cpu_throttle: CpuThrottle,
    /// A compaction ends a table early once its filter and index take this much memory to build.
    pub table_metadata_bytes_max: u64,
    /// See [`Options::blob_inline_length`](crate::Options::blob_inline_length).
    pub blob_inline_length: Option<fn(&[u8]) -> usize>,
    /// The number of uncompressed values at the end of each keyspace's latest blob files. It is
    /// only a hint, so keyspaces whose ids are equal modulo the length share an entry.
    pub uncompressed_runs: [AtomicU64; 32],
    /// The format version in which jobs write their files.
    pub format_version: Mutex<FormatVersion>,
    /// The next unused file number.
    pub next_file_number: AtomicU64,
    /// Set when the database starts closing, so that long jobs abort.
    pub closing: AtomicBool,
}

impl JobContext {
    /// Allocates a unique file number.
    pub fn new_file_number(&self) -> FileNumber {
        FileNumber(self.next_file_number.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns [`Error::Closed`] if the database is closing.
    pub fn check_open(&self) -> Result<()> {
        if self.closing.load(Ordering::Relaxed) { Err(Error::Closed) } else { Ok(()) }
    }
}

/// Writes sorted entries to a sequence of tables, and large values to blob files. Dropping it
/// without a successful [`finish`](Self::finish) deletes the files.
#[derive(Debug)]
pub struct Output<'a> {
    context: &'a JobContext,
    keyspace: KeyspaceId,
    level: usize,
    options: &'a KeyspaceOptions,
    writer: Option<TableWriter>,
    blobs: BlobOutput<'a>,
    /// The encoding of the last blob pointer.
    pointer_buffer: Vec<u8>,
    /// Values of at least this size go to blob files.
    blob_min_bytes: usize,
    snapshot_bytes: u64,
    created_paths: Vec<PathBuf>,
    tables: Vec<TableInfo>,
    finished: bool,
    warm_cache: bool,
    applied_sequence: SequenceNumber,
}

impl<'a> Output<'a> {
    /// Creates an output for `level` of `keyspace`. No file is created until an entry is added.
    pub fn new(
        context: &'a JobContext,
        keyspace: KeyspaceId,
        level: usize,
        options: &'a KeyspaceOptions,
    ) -> Output<'a> {
        Output {
            context,
            keyspace,
            level,
            options,
            writer: None,
            blobs: BlobOutput::new(context, keyspace, options),
            pointer_buffer: Vec::new(),
            // A value that would be inline in full gains nothing from a blob file.
            blob_min_bytes: options.blob_min_bytes.map_or(usize::MAX, |bytes| {
                (bytes as usize).max(usize::from(options.blob_inline_bytes) + 1)
            }),
            snapshot_bytes: 0,
            created_paths: vec![],
            tables: vec![],
            finished: false,
            warm_cache: false,
            applied_sequence: 0,
        }
    }

    /// Sets whether the files are written with direct I/O, instead of as the context says.
    pub(crate) fn direct(mut self, is_direct: bool) -> Output<'a> {
        self.blobs.is_direct = is_direct;
        self
    }

    /// Limits the disk space of the files.
    pub(super) fn metered(mut self, meter: Arc<dyn SpaceMeter>) -> Output<'a> {
        self.blobs.meter = Some(meter);
        self
    }

    /// Returns true if the job stops before its files exceed the disk space that it may take.
    pub(super) fn is_metered(&self) -> bool {
        self.blobs.meter.is_some()
    }

    /// Returns true if the meter, if any, has room for `bytes` that the job need not write.
    pub(super) fn admit_optional(&self, bytes: u64) -> bool {
        self.blobs.meter.as_ref().is_none_or(|meter| meter.admit_optional(bytes))
    }

    /// Sets whether blocks are inserted into the block cache as they are written.
    pub fn warm_cache(mut self, warm_cache: bool) -> Output<'a> {
        self.warm_cache = warm_cache;
        self
    }

    /// Records in each output table that all range tombstones up to `sequence` have been applied to
    /// it.
    pub fn applied_sequence(mut self, sequence: SequenceNumber) -> Output<'a> {
        self.applied_sequence = sequence;
        self
    }

    /// Returns true if the filter and index of the table being written have used up their memory.
    #[inline]
    pub fn is_metadata_full(&self) -> bool {
        let bytes_max = self.context.table_metadata_bytes_max;
        self.writer.as_ref().is_some_and(|writer| writer.metadata_bytes() >= bytes_max)
    }

    /// Returns true if the table being written has an entry.
    #[inline]
    pub fn has_table(&self) -> bool {
        self.writer.is_some()
    }

    /// Returns true if the table being written has reached about `bytes`. Must not be called
    /// between two versions of the same user key.
    #[inline]
    pub fn has_reached(&mut self, bytes: u64) -> Result<bool> {
        self.writer.as_mut().map_or(Ok(false), |writer| writer.has_reached(bytes))
    }

    /// Returns the size in bytes of the values that the table being written points to.
    #[inline]
    pub fn blob_bytes(&self) -> u64 {
        self.blobs.referenced_bytes
    }

    /// Records that the current table keeps an entry of `bytes` only for a snapshot.
    pub fn count_snapshot_version(&mut self, bytes: u64) {
        self.snapshot_bytes += bytes;
    }

    /// Appends an entry, which must not be a blob pointer. Entries must be added in sorted order.
    #[inline]
    pub fn add(&mut self, key: &[u8], tag: Tag, value: &[u8]) -> Result<()> {
        self.add_value(key, tag, value, self.warm_cache)
    }

    /// Appends a put whose value comes from another blob file. The value is not cached, because
    /// being relocated does not make it likely to be read.
    pub(super) fn add_relocated(&mut self, key: &[u8], tag: Tag, value: &[u8]) -> Result<()> {
        self.add_value(key, tag, value, false)
    }

    #[inline(always)]
    fn add_value(&mut self, key: &[u8], tag: Tag, value: &[u8], warm: bool) -> Result<()> {
        debug_assert!(!tag.is_blob_pointer());
        if value.len() >= self.blob_min_bytes && tag.kind() == Kind::Put {
            return self.add_separated(key, tag, value, warm);
        }
        self.add_to_table(key, tag, value)
    }

    #[inline(never)]
    fn add_separated(&mut self, key: &[u8], tag: Tag, value: &[u8], warm: bool) -> Result<()> {
        self.ensure_table()?;
        let pointer = self.blobs.add(value, warm && self.context.blob_read_activity.is_active())?;
        let mut inline_bytes = usize::from(self.options.blob_inline_bytes);
        if let Some(length) = self.context.blob_inline_length.filter(|_| inline_bytes > 0) {
            inline_bytes = inline_bytes.min(length(value));
        }
        let start = if planted(Bug::BlobInlineBytesWrong) { value.len() - inline_bytes } else { 0 };
        self.add_pointer(key, tag, pointer, &value[start..][..inline_bytes])
    }

    /// Returns true if the next value, which a blob file stores without a dictionary, would be
    /// stored in the same way again.
    pub(super) fn can_copy_stored(&self, value_bytes: u32, inline: &[u8]) -> bool {
        let inline_bytes_max = usize::from(self.options.blob_inline_bytes);
        let may_be_shorter = self.context.blob_inline_length.is_some() && !inline.is_empty();
        value_bytes as usize >= self.blob_min_bytes
            && (inline.len() == inline_bytes_max
                || may_be_shorter && inline.len() < inline_bytes_max)
            && self.blobs.stores_alone(value_bytes)
    }

    /// Appends a put, and copies its value from another blob file without recompressing it.
    pub(super) fn add_stored_blob(
        &mut self,
        key: &[u8],
        tag: Tag,
        stored: (Compression, &[u8]),
        value_bytes: u32,
        inline: &[u8],
    ) -> Result<()> {
        self.ensure_table()?;
        let pointer = self.blobs.add_stored(stored, value_bytes)?;
        self.add_pointer(key, tag, pointer, inline)
    }

    /// Appends a pointer whose value stays where it is. `file` describes that one value, and
    /// `index` is the file's index among the blob files of the job's input.
    #[inline]
    pub(super) fn add_blob_pointer(
        &mut self,
        key: &[u8],
        tag: Tag,
        encoded: &[u8],
        index: usize,
        file: BlobReference,
    ) -> Result<()> {
        self.blobs.add_reference(index, file);
        self.add_to_table(key, tag, encoded)
    }

    fn add_pointer(
        &mut self,
        key: &[u8],
        tag: Tag,
        pointer: BlobPointer,
        inline: &[u8],
    ) -> Result<()> {
        let mut encoded = std::mem::take(&mut self.pointer_buffer);
        encoded.clear();
        pointer.encode(inline, &mut encoded);
        let result = self.add_to_table(key, tag.as_blob_pointer(), &encoded);
        self.pointer_buffer = encoded;
        result
    }

    /// Starts the table before its blob files, as [`TableInfo::new_blob_files`] requires.
    fn ensure_table(&mut self) -> Result<()> {
        if self.writer.is_none() {
            self.start_table()?;
        }
        Ok(())
    }

    fn add_to_table(&mut self, key: &[u8], tag: Tag, value: &[u8]) -> Result<()> {
        if let Some(writer) = &mut self.writer {
            return writer.add(key, tag, value);
        }
        self.start_table()?.add(key, tag, value)
    }

    #[cold]
    fn start_table(&mut self) -> Result<&mut TableWriter> {
        let number = self.context.new_file_number();
        let path = name::table(&self.context.directory, number);
        let mut spec = TableSpec::new(number.0, self.keyspace, self.level as u8, self.options);
        (spec.direct, spec.applied) = (self.blobs.is_direct, self.applied_sequence);
        self.created_paths.push(path.clone());
        let mut writer = TableWriter::create(&self.context.disk, &path, spec)?;
        writer.set_meter(self.blobs.meter.clone());
        writer.charge_to(self.context.cache.budget());
        if self.warm_cache {
            writer.cache_blocks_in(Arc::clone(&self.context.cache));
        }
        Ok(self.writer.insert(writer))
    }

    /// Finishes the current table, so that the next entry starts a new one. Must not be called
    /// between two versions of the same user key.
    pub fn finish_table(&mut self) -> Result<()> {
        if let Some(mut writer) = self.writer.take() {
            writer.set_blob_references(self.blobs.finish_table()?);
            writer.set_snapshot_bytes(std::mem::take(&mut self.snapshot_bytes));
            self.tables.push(writer.finish()?);
        }
        Ok(())
    }

    /// Finishes the last table, syncs the directory, and returns the metadata of all tables.
    ///
    /// # Errors
    /// Returns an I/O error if a write or sync fails. The tables are then deleted.
    pub fn finish(mut self) -> Result<Vec<TableInfo>> {
        self.finish_table()?;
        // `planted` is always false except in mutation-testing builds.
        if !self.tables.is_empty() && !planted(Bug::TableDirectorySyncSkipped) {
            let directory = &self.context.directory;
            self.context.disk.sync_directory(directory).context("sync", directory)?;
        }
        self.finished = true;
        Ok(std::mem::take(&mut self.tables))
    }
}

impl Drop for Output<'_> {
    fn drop(&mut self) {
        self.writer = None;
        if !self.finished {
            remove_files(&*self.context.disk, &self.created_paths);
            remove_files(&*self.context.disk, self.blobs.abandon());
        }
    }
}

/// Deletes files that no manifest refers to. Errors are ignored, because the next open deletes
/// orphaned files.
pub fn remove_files(disk: &dyn Disk, paths: &[impl AsRef<Path>]) {
    for path in paths {
        let _ = disk.remove(path.as_ref());
    }
}
