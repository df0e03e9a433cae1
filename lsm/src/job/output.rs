//! Writes the output tables of a flush or compaction, and deletes them if the job fails. Also
//! defines the context shared by all jobs.

use crate::base::error::{Error, Result};
use crate::base::key::{FileNumber, KeyspaceId, SequenceNumber, Tag};
use crate::base::options::KeyspaceOptions;
use crate::base::planted::{Bug, planted};
use crate::base::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::file::name;
use crate::file::table_writer::{TableSpec, TableWriter};
use crate::format::table_info::TableInfo;
use crate::io::Disk;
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
    /// Limits the CPU usage of jobs.
    pub cpu_throttle: CpuThrottle,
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

/// Writes sorted entries to a sequence of tables. Dropping it without a successful
/// [`finish`](Self::finish) deletes the tables.
#[derive(Debug)]
pub struct Output<'a> {
    context: &'a JobContext,
    keyspace: KeyspaceId,
    level: usize,
    options: &'a KeyspaceOptions,
    writer: Option<(PathBuf, TableWriter)>,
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
            created_paths: vec![],
            tables: vec![],
            finished: false,
            warm_cache: false,
            applied_sequence: 0,
        }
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

    /// Returns the current size in bytes of the table being written.
    #[inline]
    pub fn table_bytes(&self) -> u64 {
        self.writer.as_ref().map_or(0, |(_, writer)| writer.file_bytes())
    }

    /// Appends an entry. Entries must be added in sorted order.
    pub fn add(&mut self, key: &[u8], tag: Tag, value: &[u8]) -> Result<()> {
        if let Some((_, writer)) = &mut self.writer {
            return writer.add(key, tag, value);
        }
        self.start_table()?.add(key, tag, value)
    }

    #[cold]
    fn start_table(&mut self) -> Result<&mut TableWriter> {
        let number = self.context.new_file_number();
        let path = name::table(&self.context.directory, number);
        let spec = TableSpec {
            table_id: number.0,
            block_bytes: self.options.block_bytes,
            compression: self.options.compression[self.level],
            filter: self.options.filter,
            prefix_bytes: self.options.prefix_bytes,
            keyspace: self.keyspace,
            level: self.level as u8,
            direct: self.context.direct,
            applied: self.applied_sequence,
        };
        self.created_paths.push(path.clone());
        let mut writer = TableWriter::create(&self.context.disk, &path, spec)?;
        writer.charge_to(self.context.cache.budget());
        if self.warm_cache {
            writer.cache_blocks_in(Arc::clone(&self.context.cache));
        }
        Ok(&mut self.writer.insert((path, writer)).1)
    }

    /// Finishes the current table, so that the next entry starts a new one. Must not be called
    /// between two versions of the same user key.
    pub fn finish_table(&mut self) -> Result<()> {
        if let Some((_, writer)) = self.writer.take() {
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
            self.context
                .disk
                .sync_directory(directory)
                .map_err(|e| Error::io("sync", directory, e))?;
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
